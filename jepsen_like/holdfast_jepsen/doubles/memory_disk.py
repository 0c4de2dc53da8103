"""An in-memory disk that loses unsynced changes, for tests and the simulator.

The disk may lose more than a real one, never less. Every effect (a write, a resize, a directory change) is volatile
until the matching `sync`. Any subset of the volatile effects can survive a power cut, and a write can survive in part.
A failed sync drops its data, as on Linux, and the next sync succeeds without that data.

`MemoryDisk.before` is called before every operation. It may raise OSError to inject a fault, or another exception to
end the run there. `copy_after_process_kill` and `copy_after_power_cut` return the disk as the next process would find it.
"""

from __future__ import annotations

import errno
import functools
import itertools
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from holdfast_coordinator.raft.storage.disk import DirectoryLocked

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator


SUBDIRECTORIES = Path("/inodes")
"""The parent of the keys under which the names in subdirectories are kept."""
EFFECTS_MAX = 6
"""The maximum number of unsynced changes for which a simulated power cut tries every subset."""


class Write(NamedTuple):
    """A recorded write of bytes to a file."""

    inode: int
    offset: int
    data: bytes


class Resize(NamedTuple):
    """A recorded change of a file's size; added bytes are zeros."""

    inode: int
    size: int


class Link(NamedTuple):
    """A recorded creation of a file name, or a rename from `old`."""

    path: Path
    name: str
    inode: int
    old: str | None = None


class Unlink(NamedTuple):
    """A recorded removal of a file name."""

    path: Path
    name: str


Effect = Write | Resize | Link | Unlink


class DiskOperation(NamedTuple):
    """A disk operation that is about to run: create, rename, remove, sync directory, write, reserve or sync."""

    call: str
    name: str


@dataclass(slots=True)
class _FileSystemState:
    """File names and contents, either in the page cache or on durable storage."""

    names: dict[Path, dict[str, int]] = field(default_factory=dict)
    bytes: dict[int, bytearray] = field(default_factory=dict)

    def copy(self) -> _FileSystemState:
        return _FileSystemState(
            {path: dict(names) for path, names in self.names.items()},
            {inode: bytearray(data) for inode, data in self.bytes.items()},
        )

    def apply_change(self, effect: Effect) -> None:
        match effect:
            case Write(inode, offset, data):
                file = self.bytes.setdefault(inode, bytearray())
                if len(file) < offset:
                    file.extend(bytes(offset - len(file)))
                file[offset : offset + len(data)] = data
            case Resize(inode, size):
                file = self.bytes.setdefault(inode, bytearray())
                del file[size:]
                file.extend(bytes(size - len(file)))
            case Link(path, name, inode, old):
                names = self.names.setdefault(path, {})
                if old is not None and names.get(old) == inode:
                    del names[old]
                names[name] = inode
                self.bytes.setdefault(inode, bytearray())
            case Unlink(path, name):
                self.names.setdefault(path, {}).pop(name, None)


class MemoryDisk:
    """An in-memory disk that simulates process kills, power cuts and I/O errors."""

    def __init__(self) -> None:
        self.before: Callable[[DiskOperation], None] | None = None
        self.before_read: Callable[[str], None] | None = None
        """Called with the name of a database before each read of it. It may raise OSError."""
        self.unsynced: list[Effect] = []
        """The changes that a power cut may lose, oldest first."""
        self.steps = 0
        self._seen = _FileSystemState()
        self._safe = _FileSystemState()
        self._inodes = 0
        self._locks: dict[tuple[Path, str], str] = {}

    def open_directory(self, path: Path) -> MemoryDirectory:
        """Open the directory at `path`, creating it if necessary."""
        for state in (self._seen, self._safe):
            state.names.setdefault(path, {})
        return MemoryDirectory(self, path)

    def create_subdirectory(self, parent: Path, name: str) -> None:
        """Create the empty subdirectory `name` in the directory that `parent` identifies."""
        self.open_directory(_subdirectory_key(self.create_link(parent, name)))

    def find_subdirectory(self, parent: Path, name: str) -> Path | None:
        """Return the internal path that identifies the subdirectory `name` of the directory `parent`, or None if there is none."""
        key = _subdirectory_key(self._seen.names[parent].get(name, 0))
        return key if key in self._seen.names else None

    def list_tree(self, path: Path) -> list[tuple[Path, str]]:
        """Return (internal path of its directory, file name) for every file in the directory `path` and its subdirectories."""
        found: list[tuple[Path, str]] = []
        for name in sorted(self._seen.names.get(path, ())):
            below = self.find_subdirectory(path, name)
            found += [(path, name)] if below is None else self.list_tree(below)
        return found

    def is_durable(self, path: Path, name: str, *, ignored: str = "") -> bool:
        """Return whether a file, or a subdirectory with all its contents but `ignored`, would survive a power cut unchanged."""
        inode = self._seen.names[path][name]
        below = _subdirectory_key(inode)
        contents = self._seen.names.get(below, {}).keys() - {ignored}
        return (
            self._safe.names[path].get(name) == inode
            and self._safe.bytes[inode] == self._seen.bytes[inode]
            and all(self.is_durable(below, each) for each in contents)
        )

    # Crashes.

    def copy_after_process_kill(self) -> MemoryDisk:
        """Return a copy of the disk after a process kill: unsynced changes remain visible and volatile."""
        disk = MemoryDisk()
        disk._seen, disk._safe = self._seen.copy(), self._safe.copy()
        disk.unsynced, disk._inodes = list(self.unsynced), self._inodes
        return disk

    def copy_after_power_cut(self, survivors: Iterable[Effect] = ()) -> MemoryDisk:
        """Return a copy of the disk with only the synced data and the unsynced changes in `survivors`."""
        disk = MemoryDisk()
        disk._safe, disk._inodes = self._safe.copy(), self._inodes
        for effect in survivors:
            disk._safe.apply_change(effect)
        disk._seen = disk._safe.copy()
        return disk

    def possible_power_cut_states(self, *, stride: int = 1) -> Iterator[MemoryDisk]:
        """Yield the disk states that a power cut could leave.

        There is one state per subset of the unsynced changes. Also, each write is torn at every `stride`-th byte, so that
        only its beginning or only its end survives: once with all other unsynced changes, and once with none.

        Raises:
            ValueError: There are more than `EFFECTS_MAX` unsynced changes.
        """
        effects = self.unsynced
        if len(effects) > EFFECTS_MAX:
            raise ValueError(
                f"cannot enumerate {len(effects)} unsynced changes; the limit is {EFFECTS_MAX}"
            )
        for chosen in itertools.product((False, True), repeat=len(effects)):
            yield self.copy_after_power_cut(itertools.compress(effects, chosen))
        for position, effect in enumerate(effects):
            if not isinstance(effect, Write):
                continue
            for torn in _generate_torn_writes(effect, stride):
                yield self.copy_after_power_cut([torn])
                yield self.copy_after_power_cut(
                    [*effects[:position], torn, *effects[position + 1 :]]
                )

    # Direct access for tests.

    def file_contents(self, path: Path, name: str) -> bytes:
        """Return a file's contents, including unsynced writes."""
        return bytes(self._seen.bytes[self._seen.names[path][name]])

    def read_worst_case(self, path: Path, name: str) -> bytes:
        """Return a file's durable contents, with zeros wherever a power cut could tear an unsynced write."""
        inode = self._seen.names[path][name]
        data = bytearray(self._safe.bytes.get(inode, b""))
        for effect in self.unsynced:
            if isinstance(effect, Write) and effect.inode == inode:
                data[effect.offset : effect.offset + len(effect.data)] = bytes(len(effect.data))
        return bytes(data)

    def corrupt_file(self, path: Path, name: str, data: bytes) -> None:
        """Overwrite a file's cached and durable contents to simulate corruption."""
        inode = self._seen.names[path][name]
        for state in (self._seen, self._safe):
            if inode in state.bytes:
                state.bytes[inode] = bytearray(data)

    # Used by directories and files.

    def count_operation(self, call: str, name: str) -> None:
        """Count a disk operation and call the fault injection hook."""
        self.steps += 1
        if self.before is not None:
            self.before(DiskOperation(call, name))

    def report_read(self, name: str) -> None:
        """Call the fault injection hook `before_read`, if it is set, before a read from the fake RocksDB database `name`."""
        if self.before_read is not None:
            self.before_read(name)

    def apply_unsynced_change(self, effect: Effect) -> None:
        """Apply a change to the cache and record it as unsynced."""
        self._seen.apply_change(effect)
        self.unsynced.append(effect)

    def create_link(self, parent: Path, name: str, inode: int | None = None) -> int:
        """Give `inode`, or else a new inode, a name in the directory that `parent` identifies. Return the inode."""
        self.count_operation("create", name)
        if inode is None:  # never reused: a power cut may bring back a replaced file
            inode = self._inodes = self._inodes + 1
        self.apply_unsynced_change(Link(parent, name, inode))
        return inode

    def persist_or_drop_changes(
        self, synced: int | Path | None = None, *, is_lost: bool = False
    ) -> None:
        """Make the unsynced changes of one inode or directory durable, or discard them if `is_lost`.

        With `synced=None`, all changes are affected. The first field of each effect is its inode or directory.
        """
        left = []
        for effect in self.unsynced:
            if synced is not None and effect[0] != synced:
                left.append(effect)
            elif not is_lost:
                self._safe.apply_change(effect)
        self.unsynced = left


@functools.lru_cache(maxsize=1 << 14)
def _subdirectory_key(inode: int) -> Path:
    return SUBDIRECTORIES / str(inode)


def _generate_torn_writes(write: Write, stride: int) -> Iterator[Write]:
    for at in range(stride, len(write.data), stride):
        yield write._replace(data=write.data[:at])
        yield write._replace(offset=write.offset + at, data=write.data[at:])


class MemoryDirectory:
    """An open directory on the in-memory disk. `key` is the internal path under which the disk stores the directory's entries."""

    def __init__(self, disk: MemoryDisk, path: Path) -> None:
        self.path = self.key = path
        self._disk = disk
        self._locked: set[str] = set()

    @property
    def _inodes_by_name(self) -> dict[str, int]:
        return self._disk._seen.names[self.key]

    def list_files(self) -> list[str]:
        """Return the sorted file names in the directory."""
        return sorted(self._inodes_by_name)

    def free_bytes(self) -> int:
        """Return a free disk space that no test can exhaust. A test simulates a full disk by failing an operation instead."""
        return 1 << 40

    def create(self, name: str) -> MemoryFile:
        """Create an empty file, replacing any file with that name."""
        return MemoryFile(self._disk, name, self._disk.create_link(self.key, name))

    def open(self, name: str) -> MemoryFile:
        """Open an existing file, or raise FileNotFoundError."""
        if name not in self._inodes_by_name:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self.path / name))
        return MemoryFile(self._disk, name, self._inodes_by_name[name])

    def rename(self, old: str, new: str) -> None:
        """Rename a file, replacing any file with the new name."""
        self._disk.count_operation("rename", new)
        self._disk.apply_unsynced_change(Link(self.key, new, self._inodes_by_name[old], old))

    def remove(self, name: str) -> None:
        """Remove a file from the directory."""
        self._disk.count_operation("remove", name)
        self._disk.apply_unsynced_change(Unlink(self.key, name))

    def sync(self) -> None:
        """Make the directory's file names durable."""
        self._disk.count_operation("sync directory", "")
        self._disk.persist_or_drop_changes(self.key)

    def lock(self, name: str, holder: str) -> None:
        """Take the named lock file, or raise if it is already held."""
        if (self.key, name) in self._disk._locks:
            raise DirectoryLocked(self._disk._locks[self.key, name])
        self._disk._locks[self.key, name] = holder
        self._locked.add(name)

    def close(self) -> None:
        """Release the lock files taken through this directory."""
        for name in self._locked:
            del self._disk._locks[self.key, name]
        self._locked.clear()


class MemoryFile:
    """An open file on the in-memory disk."""

    def __init__(self, disk: MemoryDisk, name: str, inode: int) -> None:
        self.name = name
        self._disk = disk
        self.inode = inode

    @property
    def _bytes(self) -> bytearray:
        return self._disk._seen.bytes[self.inode]

    def size(self) -> int:
        """Return the file's size in bytes."""
        return len(self._bytes)

    def read(self, offset: int, length: int) -> bytes:
        """Return up to `length` bytes of the file, starting at `offset`."""
        return bytes(self._bytes[offset : offset + length])

    def write(self, offset: int, data: bytes) -> None:
        """Write `data` to the file at `offset`, without syncing."""
        self._disk.count_operation("write", self.name)
        self._disk.apply_unsynced_change(Write(self.inode, offset, bytes(data)))

    def preallocate(self, size: int) -> None:
        """Extend the file with zeros to at least `size` bytes."""
        if len(self._bytes) < size:
            self._disk.count_operation("reserve", self.name)
            self._disk.apply_unsynced_change(Resize(self.inode, size))

    def sync(self) -> None:
        """Make the file's changes durable, or lose them if an I/O error is injected."""
        try:
            self._disk.count_operation("sync", self.name)
        except OSError:
            self._disk.persist_or_drop_changes(self.inode, is_lost=True)
            raise
        self._disk.persist_or_drop_changes(self.inode)

    def close(self) -> None:
        """Close the file without syncing it."""
