"""Exceptions raised by the Raft engine."""

from __future__ import annotations

from typing import Final, Literal

RESCUE_ADVICE: Final = ". If no majority can start, keep all directories: `holdfast backup --data-dir` rescues their records"
REPLACEMENT_ADVICE: Final = (
    "only while `holdfast status` shows a ready majority without this node, move its data directory away and "
    "replace the node, starting it with an empty data directory" + RESCUE_ADVICE
)
"""Advice on replacing a node that cannot start. Without a healthy majority, its directory may hold the only copy of a grant."""


class EngineFailure(Exception):
    """The Raft engine cannot start, or has stopped itself after a fatal error.

    The message is written for the operator. The caller must stop the node and send no more responses.
    """


class AdminRefused(Exception):
    """An operator command was refused, or its outcome is unknown.

    `code` is one of:

        no_leader   nothing was done; retry later
        conflict    nothing was done; the cluster's current state does not allow the command
        unknown     the command was started and may have succeeded; check the cluster, then retry
    """

    def __init__(self, code: Literal["no_leader", "conflict", "unknown"], message: str) -> None:
        super().__init__(message)
        self.code = code


class JournalError(EngineFailure):
    """The journal's files cannot be read, written or synced.

    The node must acknowledge nothing after this error until it has restarted from its files.
    """


class SnapshotError(EngineFailure):
    """A snapshot cannot be read, written or installed.

    The previous snapshot and its journal remain intact on disk.
    """


class NoRoomError(SnapshotError):
    """The leader's snapshot does not fit on this node's disk. If a write failed, its `OSError` is the `__cause__`."""


class SnapshotFileError(ValueError):
    """A snapshot file, or a file attached to it, is incomplete, corrupt or in an unsupported format."""


class AttachmentsDamaged(SnapshotError):
    """A file of this node's snapshot is missing or corrupt, so the node needs a peer's snapshot (snapshot/repair.py)."""

    @classmethod
    def because(cls, cause: object) -> AttachmentsDamaged:
        """Build the error that reports a damaged record store, with `cause` in its message."""
        return cls(f"the store of done records is damaged: {cause}")


class AttachedFileError(SnapshotFileError):
    """A file attached to a snapshot in a data directory is missing or corrupt."""
