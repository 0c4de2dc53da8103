"""A second copy of the newest snapshot's payload, from which a running node rewrites that file if it is damaged.

Only the start of the payload stays in memory. The rest is in a file without a name, which the system frees when the node ends.
The copy needs no lock table, quorum or new log entry, so it also serves during a repair and at shutdown.

`df` counts that file, and `du` does not. On a nearly full disk, the whole copy stays in memory instead.
"""

from __future__ import annotations

import errno
import hashlib
import os
import tempfile
import weakref
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.errors import SnapshotFileError
from holdfast_coordinator.raft.snapshot import attachments
from holdfast_coordinator.raft.storage import disk

if TYPE_CHECKING:
    from collections.abc import Callable

FREE_BYTES_MIN: Final = 256 << 20
"""The room that the copy leaves for the journal and the record store, besides that for the next snapshot and its copy."""

HEAD_BYTES: Final = 256 << 10
"""The bytes after the manifest that stay in memory, which include the members."""


class SpareCopy:
    """A second copy of a snapshot's payload, kept on disk so that a damaged snapshot file can be rewritten.

    It copies `length` bytes from `read(offset, length)`. Only `head`, with the manifest and the members, stays in memory.
    With `in_background`, the payload is verified, and written in synced pieces, which spares the journal's syncs one large write.
    Otherwise the caller must have verified it. If the disk has no room, `head` has the whole payload.

    Raises:
        SnapshotFileError: The payload does not have the SHA-256 `digest`.
    """

    def __init__(
        self,
        files: disk.Directory,
        read: Callable[[int, int], bytes],
        length: int,
        digest: bytes,
        *,
        in_background: bool = False,
    ) -> None:
        self.head = read(0, min(length, attachments.read_manifest(read)[1] + HEAD_BYTES))
        self.length = length
        self._files = files
        self._digest = digest
        self._rest: disk.OsFile | None = None
        found = hashlib.sha256(self.head)
        try:
            for offset in range(len(self.head), length, attachments.SYNC_BYTES):
                self._rest = rest = self._rest or self._create_unnamed_file()
                piece = read(offset, min(attachments.SYNC_BYTES, length - offset))
                rest.write(offset - len(self.head), piece)
                if in_background:
                    found.update(piece)
                    rest.sync()
        except OSError:  # if it was a read that failed, the next one raises
            self.head, self._rest = read(0, length), None
            found = hashlib.sha256(self.head)
        if in_background and found.digest() != digest:
            raise SnapshotFileError(
                "the snapshot is corrupt: its payload does not match its SHA-256"
            )

    def read_payload(self) -> bytes:
        """Return the snapshot's whole payload, or raise `OSError` if this spare copy is damaged."""
        payload = self.head + (self._rest.read(0, self.length) if self._rest else b"")
        if hashlib.sha256(payload).digest() != self._digest:
            raise OSError(errno.EIO, "the snapshot has no intact spare copy")
        return payload

    def leave_full_disk(self) -> None:
        """Move the copy into memory if the disk has become too full for it."""
        with suppress(OSError):  # a damaged or unreadable copy is reported when it is needed
            if (rest := self._rest) is not None and not self._has_room():
                self._rest = None
                self.head += rest.read(0, self.length)

    def _has_room(self) -> bool:
        return self._files.free_bytes() >= 3 * self.length + FREE_BYTES_MIN

    def _create_unnamed_file(self) -> disk.OsFile:
        """Create a file that is freed with the returned object."""
        if not self._has_room():
            raise OSError(errno.ENOSPC, "the disk is nearly full")
        with tempfile.TemporaryFile(dir=self._files.path) as created:
            descriptor = os.dup(created.fileno())
        file = disk.OsFile("spare copy", descriptor)
        weakref.finalize(file, disk.close_unlinked_file, descriptor, self.length).atexit = False
        return file
