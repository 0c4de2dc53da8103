"""Reading of a snapshot for a backup. The data is verified on the way, so that the node notices corruption on its own disk."""

from __future__ import annotations

import hashlib
import logging
from collections import deque
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.snapshot.attachments import AttachedFile
from holdfast_coordinator.raft.snapshot.snapshots import file_name

if TYPE_CHECKING:
    from holdfast_coordinator.raft.snapshot.snapshots import SnapshotInfo, SnapshotStore

log = logging.getLogger("holdfast_coordinator.raft.backup")


class BackupReader:
    """A sequential reader that streams the snapshot `info` for a backup, and verifies the checksums of its files.

    Corrupt data is still returned, because the backup client verifies the data too and reports which node sent it. Corruption also
    triggers an immediate checksum scan of this node's snapshot, which starts a repair.
    """

    def __init__(self, store: SnapshotStore, info: SnapshotInfo) -> None:
        self.info = info
        self._store = store
        self._reader = store.open_reader(info)
        payload = AttachedFile(
            file_name(info.index), info.length - store.attached_bytes, info.digest
        )
        self._unread = deque(each for each in (payload, *store.manifest) if each.size)
        self._digest, self._hashed_bytes, self._offset = hashlib.sha256(), 0, 0

    def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes of the snapshot at `offset`, stopping at a file's end. Only sequential reads are verified."""
        if offset != self._offset or not self._unread:
            return self._reader.read(offset, length)
        file = self._unread[0]
        try:
            piece = self._reader.read(offset, length)
        except OSError:
            self._report(file)
            raise
        self._offset += len(piece)
        self._hashed_bytes += len(piece)
        self._digest.update(piece)
        if not piece or self._hashed_bytes == file.size:
            self._unread.popleft()
            if file.has_data and self._digest.digest() != file.digest:
                self._report(file)
            self._digest, self._hashed_bytes = hashlib.sha256(), 0
        return piece

    def close(self) -> None:
        """Close the snapshot's files."""
        self._reader.close()

    def _report(self, file: AttachedFile) -> None:
        self._unread.clear()
        log.error("backup_damaged", extra={"file": file.path})
        self._store.suspect()
