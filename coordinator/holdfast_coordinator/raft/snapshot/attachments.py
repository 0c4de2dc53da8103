"""Attachments: files of the host that belong to a snapshot, and are too large to be part of its payload.

In a data directory they are in a subdirectory beside the snapshot file, and never change. The next snapshot shares the large ones
through hard links. In a transfer or a backup they follow the payload, in the order of the manifest.

The payload of such a snapshot begins with the manifest, so the payload's SHA-256 covers every attached byte:

    magic, length of the payload, length of the manifest                            20 bytes, little-endian
    manifest     msgpack: [[relative path, size, SHA-256], ...]
    the rest of the payload
"""

from __future__ import annotations

import errno
import hashlib
import os
import re
import shutil
import struct
import threading
from bisect import bisect_right
from contextlib import ExitStack, closing
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

import msgspec

from holdfast_coordinator.raft.errors import AttachedFileError, SnapshotFileError
from holdfast_coordinator.raft.storage import disk

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

MAGIC: Final = b"\xc1HFFILE1"
"""The start of a payload that has attachments; no msgpack value starts with 0xc1."""
PREFIX: Final = struct.Struct("<8sQI")

PIECE_BYTES: Final = 256 << 10
SYNC_BYTES: Final = 512 << 10
"""The number of snapshot bytes written between syncs, so that no single sync takes long.

This also applies to the subprocess, because the node's syncs may wait for other processes' unsynced data.
"""

SMALL_FILE_BYTES: Final = 1 << 20
"""The size up to which a file is hashed at every start. The host must checksum what it reads from larger ones."""

ERRNOS_WITHOUT_DAMAGE: Final = frozenset(
    {errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN, errno.ENOSPC, errno.EDQUOT}
    | {errno.EFBIG, errno.EACCES, errno.EPERM, errno.EROFS}
)
"""The reasons why a sound file cannot be used: a lack of resources or rights. Even a reader of the store writes one small file."""

_PATH_PATTERN: Final = re.compile(r"[\w-]{1,64}/[\w-][\w.-]{0,63}", re.ASCII)


class AttachedFile(NamedTuple):
    """One attached file, whose `path` has the form `folder/name`."""

    path: str
    size: Annotated[int, msgspec.Meta(ge=0)]
    digest: bytes


Manifest = tuple[AttachedFile, ...]


def total_size(manifest: Manifest) -> int:
    """Return the size of all attached files."""
    return sum(each.size for each in manifest)


def prepend_manifest(manifest: Manifest, rest: bytes) -> bytes:
    """Return a snapshot payload that lists `manifest`, or `rest` unchanged if there are no attachments."""
    if not manifest:
        return rest
    packed = msgspec.msgpack.encode(manifest)
    length = PREFIX.size + len(packed) + len(rest)
    return PREFIX.pack(MAGIC, length, len(packed)) + packed + rest


def read_payload_length(start: bytes, total: int) -> int:
    """Return the length of the payload of a snapshot of `total` bytes, given its first bytes."""
    if len(start) < PREFIX.size or not start.startswith(MAGIC):
        return total
    length: int = PREFIX.unpack_from(start)[1]
    return max(PREFIX.size, min(length, total))


def read_manifest(read: Callable[[int, int], bytes]) -> tuple[Manifest, int]:
    """Return a payload's manifest and the offset of its rest, given a function that reads the payload.

    Raises:
        SnapshotFileError: The manifest is malformed.
    """
    start = read(0, PREFIX.size)
    if len(start) < PREFIX.size or not start.startswith(MAGIC):
        return (), 0
    length = PREFIX.unpack(start)[2]
    try:
        manifest = msgspec.msgpack.decode(read(PREFIX.size, length), type=Manifest)
    except msgspec.DecodeError as error:
        raise SnapshotFileError(f"the list of the store's files is malformed: {error}") from error
    paths = {each.path for each in manifest}
    if len(paths) < len(manifest) or not all(map(_PATH_PATTERN.fullmatch, paths)):
        raise SnapshotFileError("the list of the store's files has an invalid or repeated name")
    return manifest, PREFIX.size + length


def split_manifest(payload: bytes) -> tuple[Manifest, bytes]:
    """Split a payload into its manifest and its rest, or raise `SnapshotFileError`."""
    manifest, offset = read_manifest(lambda at, length: payload[at : at + length])
    return manifest, payload[offset:]


# --- directories ----------------------------------------------------------------------------------------------------------


def verify_directory(directory: Path, manifest: Manifest, *, thoroughly: bool) -> None:
    """Check that a directory has the attached files. Large files are hashed only `thoroughly`.

    Raises:
        AttachedFileError: A file is missing, unreadable or different.
    """
    for each in manifest:
        path = directory / each.path
        try:
            size = path.stat().st_size
            if size != each.size:
                raise AttachedFileError(f"its store file {path} has {size} bytes, not {each.size}")
            if (thoroughly or size <= SMALL_FILE_BYTES) and _hash_file(path) != each.digest:
                raise AttachedFileError(f"its store file {path} is corrupt: wrong SHA-256")
        except OSError as error:
            raise AttachedFileError(
                f"its store file {path} cannot be read: {error.strerror}"
            ) from error


def clone_directory(source: Path, manifest: Manifest, target: Path) -> None:
    """Create `target` with the attached files of `source`. Large files are hard links, which must not be modified."""
    target.mkdir(disk.DIRECTORY_MODE)
    for each in manifest:
        old, new = source / each.path, target / each.path
        new.parent.mkdir(disk.DIRECTORY_MODE, exist_ok=True)
        if each.size <= SMALL_FILE_BYTES or not _try_to_link(old, new):
            shutil.copy(old, new)


def _try_to_link(old: Path, new: Path) -> bool:
    try:
        os.link(old, new)
    except OSError:  # some file systems have no hard links; any other cause makes the copy fail too
        return False
    return True


def seal_directory(directory: Path, cloned: Manifest) -> Manifest:
    """Sync a directory's files and return their manifest. Large files that are still those of `cloned` keep their digest."""
    known = {(each.path, each.size): each for each in cloned if each.size > SMALL_FILE_BYTES}
    manifest = []
    for folder in sorted(directory.iterdir()):
        files = disk.OsDirectory(folder)
        for name in files.list_files():
            with closing(files.open(name)) as file:
                file.sync()
                path, size = f"{folder.name}/{name}", file.size()
            manifest.append(
                known.get((path, size)) or AttachedFile(path, size, _hash_file(folder / name))
            )
        files.sync()
    disk.OsDirectory(directory).sync()
    return tuple(manifest)


def remove_directory(directory: Path, *, in_background: bool) -> None:
    """Remove a directory of attachments. In the background, space is freed slowly, so that the journal's syncs stay fast."""
    if in_background:
        threading.Thread(target=disk.remove_tree_slowly, args=(directory,), daemon=True).start()
    else:
        shutil.rmtree(directory)


def _hash_file(path: Path) -> bytes:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


# --- streams --------------------------------------------------------------------------------------------------------------


class AttachmentReader:
    """A reader of the attached files as one stream, which keeps working if they are removed."""

    def __init__(self, directory: Path, manifest: Manifest) -> None:
        self._ends = list(accumulate(each.size for each in manifest))
        with ExitStack() as stack:
            self._files = [
                stack.enter_context((directory / each.path).open("rb", buffering=0))
                for each in manifest
            ]
            self._stack = stack.pop_all()

    def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes at `offset`, from one file."""
        number = bisect_right(self._ends, offset)
        if number == len(self._ends):
            return b""
        start = self._ends[number - 1] if number else 0
        length = min(length, self._ends[number] - offset)
        return os.pread(self._files[number].fileno(), length, offset - start)

    def close(self) -> None:
        """Close the files in the background, because closing a removed file frees its space."""
        threading.Thread(target=self._stack.close, daemon=True).start()


class AttachmentWriter:
    """A writer that splits a stream into the attached files and verifies each. Without a directory, it only verifies."""

    def __init__(self, directory: Path | None, manifest: Manifest) -> None:
        self._directory = directory
        self._remaining = list(reversed(manifest))
        self._file: disk.File | None = None
        self._written = 0
        self._digest = hashlib.sha256()
        self._corrupt_path: str | None = None
        if directory is not None:
            directory.mkdir(disk.DIRECTORY_MODE)
        self._finish_complete_files()

    def write(self, data: bytes) -> None:
        """Append the next bytes of the stream, which must not exceed the manifest's total size."""
        while data:
            room = self._remaining[-1].size - self._written
            piece, data = data[:room], data[room:]
            self._digest.update(piece)
            before, self._written = self._written, self._written + len(piece)
            if (file := self._open_current_file()) is not None:
                file.write(before, piece)
                if before // SYNC_BYTES < self._written // SYNC_BYTES:
                    file.sync()
            self._finish_complete_files()

    def verify_and_close(self) -> None:
        """Sync the directory, or raise `SnapshotFileError` if a file is incomplete or has the wrong SHA-256."""
        self.close()
        if wrong := self._corrupt_path or (self._remaining and self._remaining[-1].path):
            raise SnapshotFileError(f"the store file {wrong} is truncated or corrupt")
        if self._directory is not None:
            for folder in (*self._directory.iterdir(), self._directory):
                disk.OsDirectory(folder).sync()

    def close(self) -> None:
        """Close the file that is being written."""
        file, self._file = self._file, None
        if file is not None:
            file.close()

    def _open_current_file(self) -> disk.File | None:
        if self._file is None and self._directory is not None:
            path = self._directory / self._remaining[-1].path
            path.parent.mkdir(disk.DIRECTORY_MODE, exist_ok=True)
            self._file = disk.OsDirectory(path.parent).create(path.name)
        return self._file

    def _finish_complete_files(self) -> None:
        while self._remaining and self._written == self._remaining[-1].size:
            if (file := self._open_current_file()) is not None:
                file.sync()
                self.close()
            finished = self._remaining.pop()
            if self._digest.digest() != finished.digest:
                self._corrupt_path = self._corrupt_path or finished.path
            self._written, self._digest = 0, hashlib.sha256()


def extract_attachments(
    source: Path,
    manifest: Manifest,
    directory: Path | None,
    on_progress: Callable[[int, int], None] | None = None,
) -> None:
    """Verify the attachments at the end of the backup file `source`, and write them to a new `directory` if one is given.

    `on_progress` receives the bytes done and the total.

    Raises:
        SnapshotFileError: An attached file is corrupt.
        OSError: A disk operation failed.
    """
    total, done = total_size(manifest), 0
    with closing(AttachmentWriter(directory, manifest)) as writer:
        for piece in _read_tail(source, total):
            writer.write(piece)
            done += len(piece)
            if on_progress is not None:
                on_progress(done, total)
        writer.verify_and_close()


def _read_tail(path: Path, length: int) -> Iterator[bytes]:
    with path.open("rb") as file:
        file.seek(-length, os.SEEK_END)
        while length and (piece := file.read(min(PIECE_BYTES, length))):
            length -= len(piece)
            yield piece
