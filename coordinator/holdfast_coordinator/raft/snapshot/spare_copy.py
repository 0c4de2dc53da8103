"""A second copy of the newest snapshot's payload, from which a running node rewrites that file if it is damaged.

Only the start of the payload stays in memory. The rest is in a file without a name, which the system frees when the node ends.
The copy needs no lock table, quorum or new log entry, so it also serves during a repair and at shutdown.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import os
import tempfile
import weakref
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.errors import SnapshotFileError
from holdfast_coordinator.raft.snapshot import attachments
from holdfast_coordinator.raft.storage import disk

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger("holdfast_coordinator.raft.scrub")

HEAD_BYTES: Final = 256 << 10
"""The bytes after the manifest that stay in memory, which include the members."""


class SpareCopy:
    """A copy of the payload of `length` bytes that `read(offset, length)` returns. Its `head` has the manifest and the members.

    With `syncs`, it is written in synced pieces, which is slow but spares the journal's syncs one large write. If the disk has no
    room, only `head` is kept.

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
        syncs: bool = False,
    ) -> None:
        self.head = read(0, min(length, attachments.read_manifest(read)[1] + HEAD_BYTES))
        self.length = length
        self._digest = digest
        self._rest: disk.OsFile | None = None
        found, can_write = hashlib.sha256(self.head), True
        for offset in range(len(self.head), length, attachments.SYNC_BYTES):
            piece = read(offset, min(attachments.SYNC_BYTES, length - offset))
            found.update(piece)
            can_write = can_write and self._append(files, piece, syncs=syncs)
        if found.digest() != digest:
            raise SnapshotFileError(
                "the snapshot is corrupt: its payload does not match its SHA-256"
            )

    def read_payload(self) -> bytes:
        """Return the whole payload, or raise `OSError` if the copy is incomplete or damaged."""
        payload = self.head + (self._rest.read(0, self.length) if self._rest else b"")
        if hashlib.sha256(payload).digest() != self._digest:
            raise OSError(errno.EIO, "the snapshot has no intact spare copy")
        return payload

    def _append(self, files: disk.Directory, piece: bytes, *, syncs: bool) -> bool:
        try:
            self._rest = rest = self._rest or _create_unnamed_file(files, self.length)
            rest.write(rest.size(), piece)
            if syncs:
                rest.sync()
        except OSError as error:
            self._rest = None
            log.warning(
                "scrub_failed", extra={"reason": f"the snapshot has no spare copy: {error}"}
            )
        return self._rest is not None


def _create_unnamed_file(files: disk.Directory, size: int) -> disk.OsFile:
    """Create a file that is freed with the returned object, unless `size` bytes would leave no room for the next snapshot."""
    if files.free_bytes() < 3 * size + disk.SPARE_BYTES:
        raise OSError(errno.ENOSPC, "the disk is nearly full")
    with tempfile.TemporaryFile(dir=files.path) as created:
        descriptor = os.dup(created.fileno())
    file = disk.OsFile("spare copy", descriptor)
    weakref.finalize(file, disk.close_unlinked_file, descriptor, size).atexit = False
    return file
