"""The file system interface of Raft storage, and its operating system implementation.

Nothing is durable until `sync` returns. `File.sync` covers one file's contents and size; `Directory.sync` covers
created, renamed and removed names. A simulated disk may lose any part of the unsynced data.

Every method may raise `OSError`, and none retries.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import shutil
import sys
import threading
import time
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

TEMPORARY_SUFFIX = ".tmp"
DIRECTORY_MODE = 0o700  # entries contain keys, which may be personal data
FILE_MODE = 0o600
LARGE_FILE_BYTES = 1 << 20  # freeing this much takes about as long as starting a thread
TRUNCATE_STEP_BYTES = 2 << 20  # a large removed file is truncated in steps of this size
TRUNCATE_INTERVAL_SECONDS = 0.01
ZEROS_CHUNK_BYTES = (
    1 << 20
)  # write size for filling a file with zeros where fallocate is unavailable
SPARE_BYTES = (
    6 << 20
)  # room for the journal's next step of 4 MiB, and for the small files of a start
ERRNOS_OF_FULL_DISK = (errno.ENOSPC, errno.EDQUOT)


class DirectoryLocked(Exception):
    """Another process holds the directory lock; `args[0]` identifies that process."""


class File(Protocol):
    """An open file, read and written at byte offsets."""

    @property
    def name(self) -> str:
        """The file's name within its directory."""

    def size(self) -> int:
        """Return the file size in bytes."""

    def read(self, offset: int, length: int) -> bytes:
        """Read `length` bytes at `offset`, or fewer at the end of the file."""

    def write(self, offset: int, data: bytes) -> None:
        """Write all of `data` at `offset`."""

    def preallocate(self, size: int) -> None:
        """Preallocate zero-filled space so that the file has at least `size` bytes.

        After an `OSError` the file has its previous size.
        """

    def sync(self) -> None:
        """Flush the file's contents and size to disk."""

    def close(self) -> None:
        """Close the file."""


class Directory(Protocol):
    """A flat directory that holds one node's files."""

    @property
    def path(self) -> Path:
        """The directory's path, for use in error messages."""

    def list_files(self) -> list[str]:
        """Return the sorted names of the directory's files."""

    def free_bytes(self) -> int:
        """Return the space that the directory's disk reports as available."""

    def create(self, name: str) -> File:
        """Create an empty file, truncating any existing file of that name."""

    def open(self, name: str) -> File:
        """Open an existing file for reading and writing."""

    def rename(self, old: str, new: str) -> None:
        """Rename a file atomically, replacing `new`; the change is durable after `sync`."""

    def remove(self, name: str) -> None:
        """Remove a file; the change is durable after `sync`."""

    def sync(self) -> None:
        """Flush all file creations, renames and removals to disk."""

    def lock(self, name: str, holder: str) -> None:
        """Lock the file `name` exclusively and write `holder` into it.

        The lock lasts until `close` or the end of the process.

        Raises:
            DirectoryLocked: The lock is already held.
        """

    def close(self) -> None:
        """Release the directory lock, if held."""


class Disk(Protocol):
    """A file system, real or simulated, on which directories are opened."""

    def open_directory(self, path: Path) -> Directory:
        """Open the directory at `path`, creating it durably with owner-only access if it is missing."""


class RewritableFile(NamedTuple):
    """A metadata file whose contents the node keeps in memory, so that the file can be verified and rewritten if corrupt."""

    name: str
    is_intact: Callable[[bytes], bool]
    """A function that returns whether the given contents, just read from the disk, are correct."""
    rewrite: Callable[[], None]
    """Replaces the file atomically. After an `OSError` the node may go on; after an `EngineFailure` it must stop."""

    @classmethod
    def with_contents(cls, directory: Directory, name: str, data: bytes) -> RewritableFile:
        """Create a `RewritableFile` for the file `name`, which is intact only if it contains exactly `data`."""
        return cls(name, data.__eq__, partial(replace_file, directory, name, data))


def replace_file(directory: Directory, name: str, data: bytes) -> None:
    """Replace a file's contents atomically, so that a crash leaves either the old or the new file.

    The data is synced under a temporary name and then renamed.
    """
    write_temporary_file(directory, name, data)
    commit_temporary_file(directory, name)


def write_temporary_file(directory: Directory, name: str, data: bytes) -> None:
    """Write and sync the future contents of the file `name` under a temporary name."""
    with closing(directory.create(name + TEMPORARY_SUFFIX)) as file:
        file.write(0, data)
        file.sync()


def commit_temporary_file(directory: Directory, name: str) -> None:
    """Durably replace the file `name` by its temporary file, which must be synced."""
    directory.rename(name + TEMPORARY_SUFFIX, name)
    directory.sync()


def read_file(directory: Directory, name: str, *, bypasses_cache: bool = False) -> bytes:
    """Read a whole file into memory; with `bypasses_cache`, from the disk rather than the page cache."""
    with closing(directory.open(name)) as file:
        if bypasses_cache and isinstance(file, OsFile):
            file.drop_cached_pages()
        return file.read(0, file.size())


class OsDisk:
    """The `Disk` implementation backed by the real file system."""

    def open_directory(self, path: Path) -> OsDirectory:
        """Open the directory at `path`, durably creating it and any missing parents."""
        missing = []
        parent = path
        while not parent.exists():
            missing.append(parent)
            parent = parent.parent
        for each in reversed(missing):
            each.mkdir(mode=DIRECTORY_MODE, exist_ok=True)
            _sync_directory(each.parent)  # otherwise a power failure could lose the directory
        return OsDirectory(path)


class OsDirectory:
    """The `Directory` implementation backed by the real file system."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._locks: dict[Path, int] = {}
        if not path.is_dir():
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(path))

    def list_files(self) -> list[str]:
        """Return the sorted names of the directory's files."""
        return sorted(entry.name for entry in self.path.iterdir())

    def free_bytes(self) -> int:
        """Return the available space, or `sys.maxsize` on a file system that reports no size."""
        usage = shutil.disk_usage(self.path)
        return usage.free if usage.total else sys.maxsize

    def create(self, name: str) -> OsFile:
        """Create or truncate a file that only its owner can access."""
        flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC
        return OsFile(name, os.open(self.path / name, flags, FILE_MODE))

    def open(self, name: str) -> OsFile:
        """Open an existing file for reading and writing."""
        return OsFile(name, os.open(self.path / name, os.O_RDWR))

    def rename(self, old: str, new: str) -> None:
        """Rename a file atomically, replacing `new`."""
        (self.path / old).replace(self.path / new)

    def remove(self, name: str) -> None:
        """Unlink a file, freeing a large file's space in a background thread.

        On ext4, freeing 64 MiB takes about 40 ms, which must not block the event loop.
        """
        descriptor = os.open(self.path / name, os.O_RDWR)
        try:
            size = os.fstat(descriptor).st_size
            (self.path / name).unlink()
        except BaseException:
            os.close(descriptor)
            raise
        close_unlinked_file(descriptor, size)

    def sync(self) -> None:
        """Flush the directory's entries to disk."""
        _sync_directory(self.path)

    def lock(self, name: str, holder: str) -> None:
        """Take an flock on the file `name` and write `holder` into it, or raise `DirectoryLocked`.

        The directory itself is locked too, so a second process stays locked out even if the lock file is deleted.
        """
        path = self.path / name
        try:
            try:
                self._take_lock(self.path, os.O_RDONLY)
            except OSError as error:  # NFS locks only what is open for writing
                if error.errno not in (errno.EBADF, errno.ENOLCK, *_UNSUPPORTED_ERRNOS):
                    raise
            descriptor = self._take_lock(path, os.O_RDWR | os.O_CREAT)
        except BlockingIOError:
            self.close()
            other = path.read_bytes()[:64] if path.exists() else b""
            raise DirectoryLocked(other.decode("ascii", "replace").strip()) from None
        except OSError:
            self.close()
            raise
        os.ftruncate(descriptor, 0)
        try:
            os.pwrite(descriptor, holder.encode("ascii"), 0)
        except OSError as error:
            # The text only improves a message, and the holder needs the lock to free space.
            if error.errno not in ERRNOS_OF_FULL_DISK:
                raise

    def _take_lock(self, path: Path, flags: int) -> int:
        descriptor = self._locks[path] = os.open(path, flags, FILE_MODE)
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return descriptor

    def is_still_at_path(self) -> bool:
        """Return whether the directory is locked and `path` still leads to it; an operator may have moved the directory away."""
        return self.path in self._locks and _leads_to(self.path, self._locks[self.path])

    def close(self) -> None:
        """Release the directory lock, if held."""
        while self._locks:
            os.close(self._locks.popitem()[1])


class ReadOnlyDirectory(OsDirectory):
    """A directory whose existing files are opened for reading only."""

    def open(self, name: str) -> OsFile:
        """Open an existing file for reading."""
        return OsFile(name, os.open(self.path / name, os.O_RDONLY))


class OsFile:
    """The `File` implementation backed by a file descriptor."""

    def __init__(self, name: str, descriptor: int) -> None:
        self.name = name
        self._descriptor = descriptor

    def size(self) -> int:
        """Return the file size in bytes."""
        return os.fstat(self._descriptor).st_size

    def read(self, offset: int, length: int) -> bytes:
        """Read `length` bytes at `offset`, or fewer at the end of the file."""
        pieces = []
        while length:
            piece = os.pread(self._descriptor, length, offset)
            if not piece:
                break
            pieces.append(piece)
            offset += len(piece)
            length -= len(piece)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def is_at_path(self, path: Path) -> bool:
        """Return whether `path` leads to this open file."""
        return _leads_to(path, self._descriptor)

    def drop_cached_pages(self) -> None:
        """Make the next read come from the disk."""
        if hasattr(os, "posix_fadvise"):  # not on macOS
            os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

    def write(self, offset: int, data: bytes) -> None:
        """Write all of `data` at `offset`, continuing after short writes."""
        written = os.pwrite(self._descriptor, data, offset)
        while written < len(data):  # a nearly full disk gives a short write before ENOSPC
            written += os.pwrite(self._descriptor, memoryview(data)[written:], offset + written)

    def preallocate(self, size: int) -> None:
        """Preallocate the file to `size` bytes, restoring its previous size on failure."""
        current_size = self.size()
        if current_size >= size:
            return
        try:
            self._grow(current_size, size)
        except OSError:
            os.ftruncate(self._descriptor, current_size)
            raise

    def _grow(self, current_size: int, size: int) -> None:
        if sys.platform == "darwin":
            zeros = bytes(ZEROS_CHUNK_BYTES)
            for offset in range(current_size, size, ZEROS_CHUNK_BYTES):
                self.write(offset, zeros[: size - offset])
        else:
            # Preallocation costs nothing up front and syncs as fast as written zeros (median 115 and 127 us, against
            # 171 us for an append that grows the file).
            os.posix_fallocate(self._descriptor, current_size, size - current_size)

    def sync(self) -> None:
        """Flush the file's contents and size to disk."""
        if "F_FULLFSYNC" in vars(fcntl):  # cheaper than looking up a missing attribute
            _sync_descriptor(self._descriptor, getattr(os, "fdatasync", os.fsync))
        else:
            os.fdatasync(self._descriptor)

    def close(self) -> None:
        """Close the file descriptor. If the file is large and has been removed, its space is freed in the background."""
        status = os.fstat(self._descriptor)
        close_unlinked_file(self._descriptor, 0 if status.st_nlink else status.st_size)


def remove_tree_slowly(path: Path) -> None:
    """Remove a directory with its contents, freeing the space of large files in small steps. This blocks.

    What cannot be removed is logged and left for the next start.
    """
    try:
        for file in [each for each in path.rglob("*") if each.is_file()]:
            descriptor = os.open(file, os.O_RDWR)
            try:
                file.unlink()
            finally:
                _shrink_and_close(descriptor, os.fstat(descriptor).st_size)
        shutil.rmtree(path)
    except OSError as error:
        if path.exists():
            logging.getLogger(__name__).warning("%s cannot be removed: %s", path, error)


def close_unlinked_file(descriptor: int, size: int) -> None:
    """Close a file that has no name, freeing a large file's space in a background thread."""
    if size > LARGE_FILE_BYTES:
        threading.Thread(target=_shrink_and_close, args=(descriptor, size), daemon=True).start()
    else:
        os.close(descriptor)


def _shrink_and_close(descriptor: int, size: int) -> None:
    """Truncate an unlinked file in small steps, then close it.

    A sync of any other file waits until the file system has recorded all freed space, which takes tens of milliseconds
    per hundred megabytes.
    """
    try:
        is_read_only = not fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_RDWR
        if is_read_only or os.fstat(descriptor).st_nlink or _is_open_elsewhere(descriptor):
            return  # a hard link or a reader may still need the contents
        for end in range(size - TRUNCATE_STEP_BYTES, 0, -TRUNCATE_STEP_BYTES):
            time.sleep(TRUNCATE_INTERVAL_SECONDS)
            os.ftruncate(descriptor, end)
    finally:
        os.close(descriptor)


def _is_open_elsewhere(descriptor: int) -> bool:
    """Return whether the file may be open through another descriptor.

    Linux grants a write lease only on a file with no other descriptor. Without lease support, assume that there is one.
    """
    lease: int | None = getattr(fcntl, "F_SETLEASE", None)
    if lease is None:
        return True
    try:
        fcntl.fcntl(descriptor, lease, fcntl.F_WRLCK)
        fcntl.fcntl(descriptor, lease, fcntl.F_UNLCK)
    except OSError:
        return True
    return False


def _sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        _sync_descriptor(descriptor, os.fsync)
    finally:
        os.close(descriptor)


def _sync_descriptor(descriptor: int, fallback: Callable[[int], None]) -> None:
    """Flush a descriptor with F_FULLFSYNC where supported, and with `fallback` otherwise.

    On macOS, `fsync` does not flush the drive's cache. F_FULLFSYNC does, but network file systems may not support it.
    """
    full: int | None = getattr(fcntl, "F_FULLFSYNC", None)
    if full is not None:
        try:
            fcntl.fcntl(descriptor, full)
        except OSError as error:
            if error.errno not in _UNSUPPORTED_ERRNOS:
                raise
        else:
            return
    fallback(descriptor)


_UNSUPPORTED_ERRNOS = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)


def _leads_to(path: Path, descriptor: int) -> bool:
    try:
        return os.path.samestat(path.stat(), os.fstat(descriptor))
    except OSError:
        return False
