"""A disk that kill -9 can take the power from: what a node writes stays in its process until the node has synced it.

Rules:
* It is an adapter of the product's own port (raft/storage/disk.py) over real files. Bytes and sizes reach a file when that file is
  synced, names reach the directory when that is: only then come the real writes and the real sync. So a killed process loses
  what was never synced, and all of it. Any subset of it, torn writes and syncs that fail are for the simulator.
* What is held back is counted beside the directory, so that whoever ended the process knows what was lost.
* The process that takes snapshots has the real disk. Its file is nothing until the node has named it, which goes through here.
  The contents of a store are left to `store_power.py`.
"""

from __future__ import annotations

import errno
import os
import time
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.storage.disk import OsDisk
from holdfast_jepsen.live.store_power import lose_unsynced_store_files

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast_coordinator.raft.storage.disk import OsDirectory, OsFile

SYNC_SECONDS: Final = 0.005
"""A sync takes so long, as on a hard disk: long enough for the power to go in the middle of one."""
UNNAMED: Final = ".unnamed"
"""Ends the name of a file that has none yet, as far as a loss of power is concerned."""
Write = tuple[int, bytes]
"""(offset, data); without data: the file is so long at least."""


def unsynced(path: Path) -> int:
    """How many writes to files of this directory are held back, or were when the process ended."""
    try:
        return int.from_bytes(_counter(path).read_bytes(), "little")
    except FileNotFoundError:
        return 0


def _counter(path: Path) -> Path:
    return path.with_name(f"{path.name}.unsynced")


class VolatileDisk:
    """Fulfils `disk.Disk`."""

    def open_directory(self, path: Path) -> VolatileDirectory:
        return VolatileDirectory(OsDisk().open_directory(path))


class VolatileDirectory:
    """Fulfils `disk.Directory`."""

    def __init__(self, real: OsDirectory) -> None:
        self.path = real.path
        self._real = real
        self._changes: list[tuple[str, str | None]] = []
        """(a name, what it was changed to; None: removed), since the last sync."""
        self._writes: dict[int, list[Write]] = {}
        """By inode: what is held back."""
        self._made = 0
        self._counter = os.open(_counter(self.path), os.O_RDWR | os.O_CREAT, 0o600)
        self.count()

    def list_files(self) -> list[str]:
        real = self._real.list_files()
        known = {*real, *(new for _, new in self._changes if new is not None)}
        return sorted(n for n in known if not n.endswith(UNNAMED) and self._on_disk(n) in real)

    def create(self, name: str) -> VolatileFile:
        self._made += 1
        unnamed = f"{self._made}{UNNAMED}"
        real = self._real.create(unnamed)
        self._writes[self._inode(unnamed)] = []
        self._changes.append((unnamed, name))
        return self._file(name, unnamed, real)

    def open(self, name: str) -> VolatileFile:
        there = self._found(name)
        return self._file(name, there, self._real.open(there))

    def rename(self, old: str, new: str) -> None:
        self._found(old)
        self._changes.append((old, new))

    def remove(self, name: str) -> None:
        self._found(name)
        self._changes.append((name, None))

    def sync(self) -> None:
        for old, new in self._changes:
            if new is None:
                self._real.remove(old)
            else:
                self._real.rename(old, new)
        self._changes.clear()
        self._real.sync()

    def lock(self, name: str, holder: str) -> None:
        """The lock itself is no data, and real."""
        self._real.lock(name, holder)
        for left in self._real.list_files():
            if left.endswith(UNNAMED):
                self._real.remove(left)
        lose_unsynced_store_files(self.path)

    def close(self) -> None:
        os.close(self._counter)
        self._real.close()

    def count(self) -> None:
        """Tell how much is held back; to be called whenever that changes."""
        held = sum(map(len, self._writes.values()))
        os.pwrite(self._counter, held.to_bytes(8, "little"), 0)

    def _on_disk(self, name: str) -> str | None:
        """The name that a loss of power would leave to this file; None: there is no such file any more."""
        for old, new in reversed(self._changes):
            if name == new:
                name = old
            elif name == old:
                return None
        return name

    def _found(self, name: str) -> str:
        there = self._on_disk(name)
        if there is None or not (self.path / there).exists():
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self.path / name))
        return there

    def _inode(self, name: str) -> int:
        return (self.path / name).stat().st_ino

    def _file(self, name: str, there: str, real: OsFile) -> VolatileFile:
        return VolatileFile(name, real, self, self._writes.setdefault(self._inode(there), []))


class VolatileFile:
    """Fulfils `disk.File`. `writes` are those that are held back, in their order; whoever opens the file again sees them too."""

    def __init__(
        self, name: str, real: OsFile, directory: VolatileDirectory, writes: list[Write]
    ) -> None:
        self.name = name
        self.writes = writes
        self._real = real
        self._directory = directory

    def size(self) -> int:
        return max([self._real.size(), *(offset + len(data) for offset, data in self.writes)])

    def read(self, offset: int, length: int) -> bytes:
        end = min(offset + length, self.size())
        found = bytearray(self._real.read(offset, length)).ljust(end - offset, b"\0")
        for begin, data in self.writes:
            first, last = max(begin, offset), min(begin + len(data), end)
            if first < last:
                found[first - offset : last - offset] = data[first - begin : last - begin]
        return bytes(found)

    def write(self, offset: int, data: bytes) -> None:
        self.writes.append((offset, bytes(data)))
        self._directory.count()

    def preallocate(self, size: int) -> None:
        if size > self.size():
            self.write(size, b"")

    def sync(self) -> None:
        time.sleep(SYNC_SECONDS)
        writes = self.writes.copy()
        self.writes.clear()
        self._directory.count()  # before any of it is real: what was counted when the process ended is lost
        for offset, data in writes:
            if data:
                self._real.write(offset, data)
            else:
                self._real.preallocate(offset)
        self._real.sync()

    def close(self) -> None:
        """Closing syncs nothing."""
        self._real.close()
