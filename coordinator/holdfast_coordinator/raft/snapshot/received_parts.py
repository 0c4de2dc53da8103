"""A follower's cache of the snapshot files that it already has, so that a snapshot transfer copies only the missing files.

The cache is the directory `received`. It holds hard links to complete and partial files, each named after the file's path and
SHA-256. The files come from earlier transfers and from the node's own RocksDB databases. The directory survives failed transfers
and restarts, and is removed once the node has caught up.

A transfer skips each cached file, and hashes it in the background unless it is already verified. The snapshot is complete only when
every reused file has matched its SHA-256. A mismatching file is dropped from the cache, and the transfer starts over.

The links are safe: a record store's files never change, only an incomplete file is appended to, and a removal shrinks a file only
after its last link is gone. On a file system without hard links every transfer copies everything.
"""

from __future__ import annotations

import hashlib
import os
from collections import deque
from contextlib import closing
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.errors import NoRoomError
from holdfast_coordinator.raft.snapshot import attachments, snapshots
from holdfast_coordinator.raft.storage import disk

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

    from holdfast_coordinator.raft.snapshot.attachments import AttachedFile, Manifest

CHECK_STEP_BYTES: Final = 1 << 20
"""The number of bytes of reused files that are hashed in one tick, which takes a few milliseconds."""


class ReceivedParts:
    """A follower's cache of snapshot files that need not be downloaded again. It serves one snapshot transfer at a time."""

    def __init__(self, store: snapshots.SnapshotStore) -> None:
        self.checked_bytes = 0
        """The bytes of reused files that were hashed for the current transfer."""
        self.wrong_paths: list[str] = []
        """The reused files of the current transfer that did not match their SHA-256."""
        self.is_prepared = False
        """Whether the current transfer's manifest has arrived, so that `received` holds only files that the transfer needs."""
        self._store = store
        self._linked: set[AttachedFile] = set()
        self._verified: set[AttachedFile] = set()
        self._wrong: set[AttachedFile] = set()
        self._unchecked: deque[AttachedFile] = deque()
        self._check: Generator[None] | None = None

    @property
    def is_checking(self) -> bool:
        """Whether any local file that the snapshot transfer reuses still awaits its checksum check."""
        return bool(self._unchecked)

    def prepare(self, manifest: Manifest) -> None:
        """Collect the files in `manifest` that are already on disk. Raise `NoRoomError` if the missing files would not fit."""
        self.end_transfer()
        store = self._store
        earlier = store.set_aside(snapshots.PARTS_NAME)
        store.parts_path.mkdir(disk.DIRECTORY_MODE)
        self._linked, self.is_prepared = set(), True
        self._verified &= set(manifest)
        self._wrong &= set(manifest)
        own, directories = set(store.manifest), store.list_attachment_directories()
        if store.newest is not None:
            directories = [store.attachments_path(snapshots.file_name(store.newest.index))]
        for file in manifest:
            kept = None if earlier is None else earlier / self._path(file).name
            if kept is not None and 0 < _size(kept) <= file.size and _link(kept, self._path(file)):
                self._linked.add(file)
                continue
            if file not in own:
                self._verified.discard(file)
            # A node that has started in repair has no list of its files; the path and the size are a good guess.
            is_likely = file in own or (not own and file.size > attachments.SMALL_FILE_BYTES)
            if is_likely and file not in self._wrong:
                found = [each / file.path for each in directories]
                if any(
                    _size(path) == file.size and _link(path, self._path(file)) for path in found
                ):
                    self._linked.add(file)
        if earlier is not None:
            attachments.remove_directory(earlier, in_background=True)
        missing = attachments.total_size(manifest) - self.measure_kept_bytes()
        if missing and store.free_bytes() < missing + disk.SPARE_BYTES:
            raise NoRoomError("the leader's snapshot does not fit into the free disk space")

    def reuse(self, file: AttachedFile, target: Path) -> int:
        """Create `target` from the part of `file` that is already on disk, and return its size. Return 0 if there is no part."""
        if file not in self._linked:
            return 0
        size = _size(self._path(file))
        if size < file.size:
            self._verified.discard(file)
        if 0 < size <= file.size and _link(self._path(file), target):
            return size
        self._drop(file)
        return 0

    def keep(self, file: AttachedFile, path: Path) -> None:
        """Hard-link the file being downloaded to `path` into the cache, so that a later snapshot transfer can reuse it."""
        self._verified.discard(file)
        if _link(path, self._path(file)):
            self._linked.add(file)

    def on_received(self, file: AttachedFile, *, is_intact: bool) -> None:
        """Mark the downloaded and synced `file` as verified, or drop it from the cache if it did not match its SHA-256."""
        if not is_intact:
            self._drop(file)
        elif file in self._linked:
            self._verified.add(file)

    def on_reused(self, file: AttachedFile) -> None:
        """Schedule a checksum check of `file`, which came wholly or partly from a local copy, unless it is already verified."""
        if file not in self._verified:
            self._unchecked.append(file)

    def check_next_piece(self) -> None:
        """Hash the next chunk of the local files that the transfer reuses. Add any file with a wrong SHA-256 to `wrong_paths`."""
        if self._check is None:
            self._check = self._check_in_steps(self._unchecked[0])
        try:
            next(self._check)
        except StopIteration:
            self._check = None
            self._unchecked.popleft()

    def _check_in_steps(self, file: AttachedFile) -> Generator[None]:
        path, digest = self._path(file), hashlib.sha256()
        try:
            opened = disk.OsDirectory(path.parent).open(path.name)
        except FileNotFoundError:
            self._linked.discard(file)
            self.wrong_paths.append(file.path)
            return
        with closing(opened):
            for offset in range(0, file.size, CHECK_STEP_BYTES):
                try:
                    piece = opened.read(offset, CHECK_STEP_BYTES)
                except OSError:  # a bad sector, after which the digest is wrong
                    break
                digest.update(piece)
                self.checked_bytes += len(piece)
                yield
            if digest.digest() == file.digest and opened.size() == file.size:
                opened.sync()  # the process that wrote it may have been killed before its sync
                self._verified.add(file)
                return
        self._drop(file)
        self._wrong.add(file)
        self.wrong_paths.append(file.path)

    def end_transfer(self) -> None:
        """Cancel the checksum checks of the current snapshot transfer, and keep the received files for the next transfer."""
        if self._check is not None:
            self._check.close()
        self._check, self.checked_bytes, self.wrong_paths = None, 0, []
        self.is_prepared = False
        self._unchecked.clear()

    def distrust(self) -> None:
        """Forget which files were verified, so that each is hashed again before reuse; a file may have been damaged since."""
        self._verified.clear()

    def clear(self) -> None:
        """Remove the directory `received` with all files kept for reuse, if it exists."""
        self.end_transfer()
        self._linked, self._wrong = set(), set()
        if (directory := self._store.set_aside(snapshots.PARTS_NAME)) is not None:
            attachments.remove_directory(directory, in_background=True)

    def measure_kept_bytes(self) -> int:
        """Return how many bytes of the incoming snapshot's files are already on this node's disk."""
        return sum(_size(self._path(file)) for file in self._linked)

    def measure_outdated_bytes(self) -> int:
        """Return the bytes freed by deleting this node's old RocksDB files, except files that the incoming snapshot reuses."""
        shared = {(file.path, file.size) for file in self._linked}
        found = {
            (f"{folder.name}/{path.name}", _size(path))
            for directory in self._store.list_attachment_directories()
            for folder in directory.iterdir()
            if folder.is_dir()
            for path in folder.iterdir()
        }
        return sum(size for _, size in found - shared)

    def _path(self, file: AttachedFile) -> Path:
        return self._store.parts_path / f"{file.path.replace('/', '.')}.{file.digest[:32].hex()}"

    def _drop(self, file: AttachedFile) -> None:
        self._verified.discard(file)
        if file in self._linked:
            self._linked.remove(file)
            if (path := self._path(file)).exists():
                disk.OsDirectory(path.parent).remove(path.name)


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:  # a file that is missing or unreadable is copied instead
        return 0


def _link(old: Path, new: Path) -> bool:
    try:
        os.link(old, new)
    except OSError:  # the file is copied instead, and a failing disk makes that fail too
        return False
    return True
