"""A disk adapter that turns SIGKILL into a power cut, by buffering a node's writes in memory until they are synced.

* The adapter implements the product's disk interface (raft/storage/disk.py) over real files. Data and sizes reach a file when the
  file is synced, and names when the directory is synced. A killed process therefore loses all unsynced changes. Partial loss, torn
  writes and failed syncs are left to the simulator.
* The number of buffered writes is kept in a file beside the directory, so that the nemesis can tell what a kill lost.
* The subprocess that writes snapshots bypasses the adapter, but a snapshot takes effect only once the node renames it through the
  adapter. `store_power.py` simulates power cuts for the RocksDB directories.
"""

from __future__ import annotations

import errno
import os
import time
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.snapshot.snapshots import is_temporary
from holdfast_coordinator.raft.storage.disk import OsDisk
from holdfast_jepsen.live.disks.store_power import lose_unsynced_store_files

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast_coordinator.raft.storage.disk import OsDirectory, OsFile

SYNC_SECONDS: Final = 0.005
"""The duration of a sync, as on a hard disk. It is long enough for a power cut to interrupt one."""
UNSYNCED_NAME_SUFFIX: Final = ".unnamed"
"""The suffix of a new file whose directory entry has not been synced yet."""
Write = tuple[int, bytes]
"""A buffered write as (offset, data). Empty data extends the file to at least `offset` bytes."""


def count_unsynced_writes(path: Path) -> int:
    """Return the number of buffered writes in the data directory `path`; after a kill, the number that were lost."""
    try:
        return int.from_bytes(_counter_path(path).read_bytes(), "little")
    except FileNotFoundError:
        return 0


def _counter_path(path: Path) -> Path:
    return path.with_name(f"{path.name}.unsynced")


class VolatileDisk:
    """A `disk.Disk` that loses all unsynced changes when its process is killed."""

    def open_directory(self, path: Path) -> VolatileDirectory:
        """Open the real directory at `path`, wrapped so that its changes are buffered until synced."""
        return VolatileDirectory(OsDisk().open_directory(path))


class VolatileDirectory:
    """A `disk.Directory` that buffers file creations, renames and removals in memory until `sync`."""

    def __init__(self, real: OsDirectory) -> None:
        self.path = real.path
        self._real = real
        self._changes: list[tuple[str, str | None]] = []
        """The renames since the last sync, as (old name, new name). A new name of None is a removal."""
        self._writes: dict[int, list[Write]] = {}
        """The buffered writes of each file, by inode."""
        self._made = 0
        self._counter = os.open(_counter_path(self.path), os.O_RDWR | os.O_CREAT, 0o600)
        self.publish_unsynced_count()

    def list_files(self) -> list[str]:
        """Return the sorted file names, including the effects of unsynced changes."""
        real = self._real.list_files()
        known = {*real, *(new for _, new in self._changes if new is not None)}
        return sorted(
            n for n in known if not n.endswith(UNSYNCED_NAME_SUFFIX) and self._real_name(n) in real
        )

    def free_bytes(self) -> int:
        """Return the space that is available on the real disk."""
        return self._real.free_bytes()

    def create(self, name: str) -> VolatileFile:
        """Create an empty file, which has a temporary name on the real disk until the directory is synced."""
        if is_temporary(
            name
        ):  # the store reads a received snapshot by its path, and a start removes it anyway
            real = self._real.create(name)
            self._writes[self._inode(name)] = []
            return self._file(name, name, real)
        self._made += 1
        unnamed = f"{self._made}{UNSYNCED_NAME_SUFFIX}"
        real = self._real.create(unnamed)
        self._writes[self._inode(unnamed)] = []
        self._changes.append((unnamed, name))
        return self._file(name, unnamed, real)

    def open(self, name: str) -> VolatileFile:
        """Open an existing file, or raise FileNotFoundError."""
        real_name = self._existing_real_name(name)
        return self._file(name, real_name, self._real.open(real_name))

    def rename(self, old: str, new: str) -> None:
        """Buffer the rename of a file until the next directory sync."""
        self._existing_real_name(old)
        self._changes.append((old, new))

    def remove(self, name: str) -> None:
        """Buffer the removal of a file until the next directory sync."""
        self._existing_real_name(name)
        self._changes.append((name, None))

    def sync(self) -> None:
        """Apply the buffered name changes to the real directory, and fsync it."""
        for old, new in self._changes:
            if new is None:
                self._real.remove(old)
            else:
                self._real.rename(old, new)
        self._changes.clear()
        self._real.sync()

    def lock(self, name: str, holder: str) -> None:
        """Take the real directory lock, and discard the files that the previous process left unsynced."""
        self._real.lock(name, holder)
        for left in self._real.list_files():
            if left.endswith(UNSYNCED_NAME_SUFFIX):
                self._real.remove(left)
        lose_unsynced_store_files(self.path)

    def close(self) -> None:
        """Close the directory without syncing it."""
        os.close(self._counter)
        self._real.close()

    def publish_unsynced_count(self) -> None:
        """Write the number of buffered writes to the counter file. Call this whenever the number changes."""
        held = sum(map(len, self._writes.values()))
        os.pwrite(self._counter, held.to_bytes(8, "little"), 0)

    def _real_name(self, name: str) -> str | None:
        """Return the file's name on the real disk, before the unsynced renames, or None if it was removed or renamed away."""
        for old, new in reversed(self._changes):
            if name == new:
                name = old
            elif name == old:
                return None
        return name

    def _existing_real_name(self, name: str) -> str:
        real_name = self._real_name(name)
        if real_name is None or not (self.path / real_name).exists():
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self.path / name))
        return real_name

    def _inode(self, name: str) -> int:
        return (self.path / name).stat().st_ino

    def _file(self, name: str, real_name: str, real: OsFile) -> VolatileFile:
        return VolatileFile(name, real, self, self._writes.setdefault(self._inode(real_name), []))


class VolatileFile:
    """A `disk.File` that buffers writes in memory until `sync`. All handles of one file share the ordered list `writes`."""

    def __init__(
        self, name: str, real: OsFile, directory: VolatileDirectory, writes: list[Write]
    ) -> None:
        self.name = name
        self.writes = writes
        self._real = real
        self._directory = directory

    def size(self) -> int:
        """Return the file's size in bytes, including buffered writes."""
        return max([self._real.size(), *(offset + len(data) for offset, data in self.writes)])

    def read(self, offset: int, length: int) -> bytes:
        """Return up to `length` bytes from `offset`, including buffered writes."""
        end = min(offset + length, self.size())
        found = bytearray(self._real.read(offset, length)).ljust(end - offset, b"\0")
        for begin, data in self.writes:
            first, last = max(begin, offset), min(begin + len(data), end)
            if first < last:
                found[first - offset : last - offset] = data[first - begin : last - begin]
        return bytes(found)

    def write(self, offset: int, data: bytes) -> None:
        """Buffer a write of `data` at `offset` until the next sync."""
        self.writes.append((offset, bytes(data)))
        self._directory.publish_unsynced_count()

    def preallocate(self, size: int) -> None:
        """Buffer an extension of the file to at least `size` bytes."""
        if size > self.size():
            self.write(size, b"")

    def sync(self) -> None:
        """Wait `SYNC_SECONDS`, then apply the buffered writes to the real file and fsync it."""
        time.sleep(SYNC_SECONDS)
        writes = self.writes.copy()
        self.writes.clear()
        self._directory.publish_unsynced_count()  # before the real writes, so that every counted write is lost in a kill
        for offset, data in writes:
            if data:
                self._real.write(offset, data)
            else:
                self._real.preallocate(offset)
        self._real.sync()

    def close(self) -> None:
        """Close the file without syncing it."""
        self._real.close()
