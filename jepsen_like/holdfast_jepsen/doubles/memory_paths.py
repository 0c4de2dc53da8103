"""Subdirectories on the in-memory disk, with the subset of `pathlib`, `os` and `shutil` that a snapshot's extra files need.

A subdirectory is an inode with its own entries. Like a file, it can be lost in a power cut until its parent is synced, and it
keeps its contents when it is renamed.
"""

from __future__ import annotations

import errno
import fnmatch
import io
import os
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from holdfast_jepsen.doubles.memory_disk import MemoryDirectory, MemoryDisk

if TYPE_CHECKING:
    from collections.abc import Iterator


@dataclass(frozen=True, slots=True)
class TreeDisk:
    """A view of an in-memory disk whose directories can have subdirectories."""

    disk: MemoryDisk

    def open_directory(self, path: Path) -> TreeDirectory:
        """Open the top-level directory at `path`, creating it if necessary."""
        self.disk.open_directory(path)
        return TreeDirectory(MemoryPath(self.disk, path))


class TreeDirectory(MemoryDirectory):
    """An open directory on the in-memory disk whose `path` is a `MemoryPath`. It stands in for the product's `OsDirectory`."""

    path: Any

    def __init__(self, path: MemoryPath) -> None:
        super().__init__(path.disk, path.resolve_directory())
        self.path = path


class PathText(str):
    """The string form of a `MemoryPath`, whose `path` attribute leads back to it through APIs that accept only strings."""

    __slots__ = ("path",)
    path: MemoryPath


@dataclass(frozen=True, slots=True)
class MemoryPath:
    """A path at or below the top-level directory `root` of an in-memory disk, with methods named after those of `Path`."""

    disk: MemoryDisk
    root: Path
    parts: tuple[str, ...] = ()

    def __truediv__(self, name: str) -> MemoryPath:
        return MemoryPath(self.disk, self.root, (*self.parts, *name.split("/")))

    def __lt__(self, other: MemoryPath) -> bool:
        return self.parts < other.parts

    def __str__(self) -> str:
        text = PathText("/".join((str(self.root), *self.parts)))
        text.path = self
        return text

    @property
    def name(self) -> str:
        """Return the last component of the path."""
        return self.parts[-1]

    @property
    def parent(self) -> MemoryPath:
        """Return the path without its last component."""
        return MemoryPath(self.disk, self.root, self.parts[:-1])

    def with_name(self, name: str) -> MemoryPath:
        """Return the path with another last component."""
        return self.parent / name

    def resolve_directory(self) -> Path:
        """Return the internal path under which the disk stores this directory's entries, or raise `FileNotFoundError`."""
        key = self.root
        for part in self.parts:
            found = self.disk.find_subdirectory(key, part)
            if found is None:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self))
            key = found
        return key

    def is_dir(self) -> bool:
        """Return whether this is an existing directory."""
        try:
            self.resolve_directory()
        except FileNotFoundError:
            return False
        return True

    def is_file(self) -> bool:
        """Return whether this is an existing file."""
        return self.exists() and not self.is_dir()

    def exists(self) -> bool:
        """Return whether a file or directory exists at this path."""
        return self.parent.is_dir() and self.name in TreeDirectory(self.parent).list_files()

    def mkdir(self, mode: int = 0, *, exist_ok: bool = False) -> None:
        """Create this directory, without syncing its parent. `mode` is ignored."""
        del mode
        if not self.exists():
            self.disk.create_subdirectory(self.parent.resolve_directory(), self.name)
        elif not exist_ok:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(self))

    def iterdir(self) -> Iterator[MemoryPath]:
        """Iterate over the directory's entries, sorted by name."""
        return (self / name for name in TreeDirectory(self).list_files())

    def glob(self, pattern: str) -> list[MemoryPath]:
        """Return the directory's entries whose names match `pattern`."""
        return [self / name for name in fnmatch.filter(TreeDirectory(self).list_files(), pattern)]

    def stat(self) -> SimpleNamespace:
        """Return the file's status, which has only `st_size`."""
        return SimpleNamespace(st_size=TreeDirectory(self.parent).open(self.name).size())

    def read_bytes(self) -> bytes:
        """Return the file's contents."""
        file = TreeDirectory(self.parent).open(self.name)
        return file.read(0, file.size())

    def write_bytes(self, data: bytes) -> None:
        """Create or replace the file, without syncing it."""
        TreeDirectory(self.parent).create(self.name).write(0, data)

    def open(self, mode: str, buffering: int = -1) -> _OpenFile:
        """Open the file for reading. It stays readable after its removal."""
        del mode, buffering
        return _OpenFile(self.read_bytes())

    def rename(self, target: MemoryPath) -> None:
        """Rename this file or directory within its parent, without syncing the parent."""
        assert target.parent == self.parent
        TreeDirectory(self.parent).rename(self.name, target.name)

    def unlink(self, *, missing_ok: bool = False) -> None:
        """Remove this file, or this directory with its contents, without syncing the parent."""
        if not missing_ok or self.exists():
            TreeDirectory(self.parent).remove(self.name)


class _OpenFile(io.BytesIO):
    def fileno(self) -> Any:
        return self


def pread(file: io.BytesIO, length: int, offset: int) -> bytes:
    """Return up to `length` bytes at `offset`, like `os.pread`. `file` is what `fileno` returns for an opened `MemoryPath`."""
    return file.getvalue()[offset : offset + length]


def copy(old: MemoryPath, new: MemoryPath) -> None:
    """Copy a file, without syncing the copy."""
    new.write_bytes(old.read_bytes())


def link(old: MemoryPath, new: MemoryPath) -> None:
    """Create a hard link, without syncing its directory."""
    inode = TreeDirectory(old.parent).open(old.name).inode
    new.disk.create_link(new.parent.resolve_directory(), new.name, inode)
