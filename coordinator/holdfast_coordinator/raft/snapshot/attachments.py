"""Snapshot attachments: the state machine's RocksDB files, which belong to a snapshot but are too large for its payload.

In a data directory they are in a subdirectory beside the snapshot file, and never change. The next snapshot shares the large ones
through hard links. In a transfer or a backup they follow the payload, in the order of the manifest.

The payload of such a snapshot begins with the manifest, so the payload's SHA-256 covers every attached byte:

    magic, length of the payload, length of the manifest                            20 bytes, little-endian
    manifest     msgpack: [[relative path, size, SHA-256], ...]
    the rest of the payload

`EXPENDABLE_FOLDER` holds the event history, which is not replicated state. Damage there does not prevent a start, a snapshot or a
restore. A copy of the directory then gets a `DAMAGE_FILE`, which tells the state machine to rebuild the history in that copy.

Files that RocksDB can recreate (see `AttachedFile.has_data`) are never verified or copied. A transfer sends filler for them.

Every start and every snapshot checks for missing and truncated files. Transfers, backups and scrubs verify each SHA-256.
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
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple, Protocol

import msgspec

from holdfast_coordinator.raft.errors import (
    AttachedFileError,
    AttachmentsDamaged,
    SnapshotFileError,
)
from holdfast_coordinator.raft.storage import disk

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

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

EXPENDABLE_FOLDER: Final = "history"
DAMAGE_FILE: Final = "history-damage"
"""The file that marks the history folder as damaged. In a copied directory, it has a line "path: reason" for each damaged file."""

ERRNOS_WITHOUT_DAMAGE: Final = frozenset(
    {errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN, errno.ENOSPC, errno.EDQUOT}
    | {errno.EFBIG, errno.EACCES, errno.EPERM, errno.EROFS}
)
"""The errno values that mean a lack of resources or permissions, not damage. Even a read-only RocksDB needs space for one file."""

TABLE_SUFFIX: Final = ".sst"
"""The suffix of RocksDB's immutable SST files. Any other file may be replaced by a different file of the same name and size."""

POINTER_FILE: Final = "CURRENT"
"""RocksDB's file that names the current MANIFEST file. The record store rewrites this pointer if it is wrong."""

SCRATCH_NAME_PATTERN: Final = re.compile(
    r"\d+\.log|IDENTITY|OPTIONS-\d+|LOCK|LOG(\.old\.\d+)?|rocksdict-config\.json"
)
"""The files that RocksDB creates and does not need; its write-ahead logs stay empty. Snapshots of release 0.2.0 list such files."""

_PATH_PATTERN: Final = re.compile(r"[\w-]{1,64}/[\w-][\w.-]{0,63}", re.ASCII)


class AttachedFile(NamedTuple):
    """One attached file, whose `path` has the form `folder/name`."""

    path: str
    size: Annotated[int, msgspec.Meta(ge=0)]
    digest: bytes

    @property
    def is_expendable(self) -> bool:
        """Whether the snapshot can be used without this file."""
        return is_expendable(self.path)

    @property
    def has_data(self) -> bool:
        """Whether this file holds data, unlike RocksDB's CURRENT file and scratch files, which can be recreated."""
        name = self.path.partition("/")[2]
        return name != POINTER_FILE and not SCRATCH_NAME_PATTERN.fullmatch(name)


Manifest = tuple[AttachedFile, ...]


def is_expendable(path: str) -> bool:
    """Return whether a snapshot can be used without the attached file at the relative `path`."""
    return path.partition("/")[0] == EXPENDABLE_FOLDER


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


def empty_files(payload: bytes, files: frozenset[AttachedFile]) -> bytes:
    """Return a copy of the snapshot `payload` whose file list (manifest) records each of `files` as empty."""
    (manifest, rest), digest = split_manifest(payload), hashlib.sha256().digest()
    listed = (AttachedFile(each.path, 0, digest) if each in files else each for each in manifest)
    return prepend_manifest(tuple(listed), rest)


# --- directories ----------------------------------------------------------------------------------------------------------


def verify_directory(directory: Path, manifest: Manifest) -> None:
    """Verify the files in `directory` against `manifest`, skipping the event history. Large files are checked only by size.

    Raises:
        AttachedFileError: A file is missing, unreadable or different.
        OSError: A file cannot be read for another reason than damage.
    """
    files = [each for each in manifest if not each.is_expendable]
    _raise_for_damage(directory, find_damage(directory, files, thoroughly=False))


def find_damage(
    directory: Path, files: Iterable[AttachedFile], *, thoroughly: bool
) -> dict[str, str]:
    """Map each damaged file's path to its problem, or raise `OSError`. Large files are hashed only if `thoroughly` is set."""
    damage = {}
    for each in files:
        if not each.has_data:
            continue
        path = directory / each.path
        try:
            size = path.stat().st_size
            if size != each.size:
                damage[each.path] = f"has {size} bytes, not {each.size}"
            elif (thoroughly or size <= SMALL_FILE_BYTES) and _hash_file(path) != each.digest:
                damage[each.path] = "is corrupt: wrong SHA-256"
        except OSError as error:
            damage[each.path] = describe_unreadable_file(error)
    return damage


def describe_unreadable_file(error: OSError) -> str:
    """Describe `error` as file damage. Re-raise `error` instead if its cause is a lack of resources or permissions."""
    if error.errno in ERRNOS_WITHOUT_DAMAGE:
        raise error
    return f"cannot be read: {error.strerror}"


def _raise_for_damage(directory: Path, damage: Mapping[str, str]) -> None:
    """Raise `AttachedFileError` if `damage` lists any file. The message names an essential file in preference to a history file."""
    if damage:
        path = min(damage, key=is_expendable)
        remark = "; only the history is damaged, and `holdfast restore` can do without it"
        raise AttachedFileError(
            f"its store file {directory / path} {damage[path]}{remark * is_expendable(path)}"
        )


def clone_directory(source: Path, manifest: Manifest, target: Path) -> None:
    """Copy the snapshot files in `manifest` from `source` to `target`. Large files are hard-linked, and must not be modified.

    The copies are verified, because `seal_directory` would otherwise record a valid checksum for damaged data. If a file of the
    event history is damaged, or `source` has a `DAMAGE_FILE`, all history files are hashed and `target` gets a `DAMAGE_FILE`.

    Raises:
        AttachmentsDamaged: A file outside the event history is damaged.
        OSError: A disk operation failed for another reason.
    """
    damage = {}
    target.mkdir(disk.DIRECTORY_MODE)
    for each in manifest:
        old, new = source / each.path, target / each.path
        new.parent.mkdir(disk.DIRECTORY_MODE, exist_ok=True)
        try:
            if each.has_data:
                link_or_copy(old, new)
        except OSError as error:
            if not (each.is_expendable or find_damage(source, [each], thoroughly=True)):
                raise  # the write has failed, not the read
            damage[each.path] = describe_unreadable_file(error)
    damage = find_damage(target, manifest, thoroughly=False) | damage
    for path, reason in damage.items():
        if not is_expendable(path):
            raise AttachmentsDamaged.because(f"{source / path} {reason}")
    if damage or (source / DAMAGE_FILE).exists():
        expendable = [each for each in manifest if each.is_expendable]
        mark_damage(target, find_damage(target, expendable, thoroughly=True) | damage)


def mark_damage(directory: Path, damage: Mapping[str, str]) -> None:
    """Write a directory's `DAMAGE_FILE`, which lists the path and the problem of each damaged file."""
    lines = (f"{path}: {reason}\n" for path, reason in damage.items())
    (directory / DAMAGE_FILE).write_bytes("".join(lines).encode())


def read_marked_damage(directory: Path) -> dict[str, str] | None:
    """Return the problem of each file listed in a directory's `DAMAGE_FILE`, by path, or None if there is no `DAMAGE_FILE`."""
    if not (directory / DAMAGE_FILE).exists():
        return None
    lines = (directory / DAMAGE_FILE).read_bytes().decode("utf-8", "replace").splitlines()
    return {path: reason for path, _, reason in (line.partition(": ") for line in lines)}


def link_or_copy(old: Path, new: Path) -> None:
    """Hard-link `new` to `old` if the file is large. Copy the file if it is small or cannot be linked."""
    if old.stat().st_size <= SMALL_FILE_BYTES or not _try_to_link(old, new):
        shutil.copy(old, new)


def _try_to_link(old: Path, new: Path) -> bool:
    try:
        os.link(old, new)
    except OSError:  # some file systems have no hard links; any other cause makes the copy fail too
        return False
    return True


def seal_directory(directory: Path, cloned: Manifest) -> Manifest:
    """Sync the files in `directory` to disk, and return a manifest with the path, size and SHA-256 of each.

    An SST file that the previous manifest, `cloned`, lists with the same path and size keeps its old SHA-256. This saves reading
    the file, and keeps any later corruption detectable. Every other file is hashed.
    """
    known = {(each.path, each.size): each for each in cloned if each.path.endswith(TABLE_SUFFIX)}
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
                if each.has_data
                else _read_or_substitute(directory, each, manifest)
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
        if isinstance(file := self._files[number], bytes):
            return file[offset - start :][:length].ljust(length, b"\0")
        return os.pread(file.fileno(), length, offset - start)

    def close(self) -> None:
        """Close the files in the background, because closing a removed file frees its space."""
        threading.Thread(target=self._stack.close, daemon=True).start()


def _read_or_substitute(directory: Path, file: AttachedFile, manifest: Manifest) -> bytes:
    """Return the bytes to send for a file that RocksDB can recreate, such as CURRENT. An unreadable file yields no bytes.

    The receiver does not verify these files. Scratch files occur only in the snapshots that release 0.2.0 has stored.
    """
    for each in manifest if file.path.endswith(POINTER_FILE) else ():
        pointer = f"{each.path.partition('/')[2]}\n".encode()
        if hashlib.sha256(pointer).digest() == file.digest:
            return pointer
    try:
        with (directory / file.path).open("rb") as opened:
            return opened.read(file.size)
    except OSError:
        return b""


class FileSource(Protocol):
    """A follower's cache of snapshot files that it already has and need not download. `ReceivedParts` is the implementation."""

    def prepare(self, manifest: Manifest) -> None:
        """Prepare for the download of a snapshot that has the files in `manifest`."""

    def reuse(self, file: AttachedFile, target: Path) -> int:
        """Create `target` from the part of `file` that is already on disk, and return its size. Return 0 if there is no part."""

    def keep(self, file: AttachedFile, path: Path) -> None:
        """Keep the file being downloaded to `path`, so that a later transfer can reuse it."""

    def on_received(self, file: AttachedFile, *, is_intact: bool) -> None:
        """Record whether a fully downloaded file matched its SHA-256."""

    def on_reused(self, file: AttachedFile) -> None:
        """Schedule a checksum check of `file`, which is now complete but came wholly or partly from a local copy."""


class AttachmentWriter:
    """A writer that splits a byte stream into the files in `manifest` and verifies each. If `directory` is None, it only verifies.

    `source` supplies and verifies the files that are already on disk. The writer skips their bytes, so `position` in the stream may
    advance by more than was written.
    """

    def __init__(
        self, directory: Path | None, manifest: Manifest, source: FileSource | None = None
    ) -> None:
        self.position = 0
        self._directory = directory
        self._source = source
        self._remaining = list(reversed(manifest))
        self._file: disk.File | None = None
        self._written = self._reused = 0
        self._digest = hashlib.sha256()
        self._corrupt_path: str | None = None
        if source is not None:
            source.prepare(manifest)
        if directory is not None:
            directory.mkdir(disk.DIRECTORY_MODE)
        self._begin_file()
        self._finish_complete_files()

    def write(self, data: bytes) -> None:
        """Write `data`, the part of the stream that starts at `position`. `data` must not extend past the last file's end."""
        start = self.position
        while (offset := self.position - start) < len(data):
            piece = data[offset : offset + self._remaining[-1].size - self._written]
            self._digest.update(piece)
            before, self._written = self._written, self._written + len(piece)
            self.position += len(piece)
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

    def _begin_file(self) -> None:
        self._reused, self._digest = 0, hashlib.sha256()
        if self._remaining and self._directory is not None:
            path = self._directory / self._remaining[-1].path
            path.parent.mkdir(disk.DIRECTORY_MODE, exist_ok=True)
            if self._source is not None:
                self._reused = self._source.reuse(self._remaining[-1], path)
        self._written = self._reused
        self.position += self._reused

    def _open_current_file(self) -> disk.File | None:
        if self._file is None and self._directory is not None:
            path = self._directory / self._remaining[-1].path
            folder = disk.OsDirectory(path.parent)
            self._file = folder.open(path.name) if self._reused else folder.create(path.name)
            if self._source is not None and not self._reused:
                self._source.keep(self._remaining[-1], path)
        return self._file

    def _finish_complete_files(self) -> None:
        while self._remaining and self._written == self._remaining[-1].size:
            if not self._reused and (file := self._open_current_file()) is not None:
                file.sync()
            self.close()
            finished = self._remaining.pop()
            is_intact = self._digest.digest() == finished.digest
            if finished.has_data and not (is_intact or self._reused):
                self._corrupt_path = self._corrupt_path or finished.path
            if self._source is not None and self._reused:
                self._source.on_reused(finished)
            elif self._source is not None:
                self._source.on_received(finished, is_intact=is_intact)
            self._begin_file()


def extract_attachments(
    source: Path,
    manifest: Manifest,
    directory: Path | None,
    on_progress: Callable[[int, int], None] | None = None,
    *,
    rescue: bool = False,
) -> None:
    """Verify a snapshot's attached files in `source`. If `directory` is given, also copy the files there, without fsync.

    Args:
        source: A directory or a backup file that contains the files. It is only read.
        manifest: The attached files.
        directory: The directory to create, or None.
        on_progress: A callback for the bytes done and the total.
        rescue: Whether to accept damaged event history files, and list them in the `DAMAGE_FILE` of `directory`.

    Raises:
        AttachedFileError: An attached file is damaged.
        OSError: A disk operation failed.
    """
    total, done, is_backup = total_size(manifest), 0, source.is_file()
    damage: dict[str, str] = {}
    if directory is not None:
        directory.mkdir(disk.DIRECTORY_MODE)
    for each in manifest:
        if not each.has_data:
            done += each.size
            continue
        path, start = (source, done - total) if is_backup else (source / each.path, None)
        digest, copied = hashlib.sha256(), 0
        with _create_copy(directory, each) as file:
            for piece in _read_pieces(path, start, each, damage):
                digest.update(piece)
                if file is not None:
                    file.write(copied, piece)
                copied += len(piece)
                if on_progress is not None:
                    on_progress(done + copied, total)
        done += each.size
        if digest.digest() != each.digest:
            damage.setdefault(each.path, "is truncated or corrupt")
    if on_progress is not None and manifest and not manifest[-1].has_data:
        on_progress(total, total)
    refused = {path: why for path, why in damage.items() if not (rescue and is_expendable(path))}
    _raise_for_damage(Path() if is_backup else source, refused)
    if damage and directory is not None:
        mark_damage(directory, damage)


def _create_copy(
    directory: Path | None, attached: AttachedFile
) -> AbstractContextManager[disk.File | None]:
    if directory is None:
        return nullcontext()
    path = directory / attached.path
    path.parent.mkdir(disk.DIRECTORY_MODE, exist_ok=True)
    return closing(disk.OsDirectory(path.parent).create(path.name))


def _read_pieces(
    path: Path, start: int | None, attached: AttachedFile, damage: dict[str, str]
) -> Iterator[bytes]:
    """Yield the contents of the snapshot file `attached` in chunks, and record any read error in `damage`.

    If `start` is None, `path` is that file. Otherwise `path` is a backup, and `start` is the file's negative offset from its end.
    """
    try:
        with path.open("rb") as file:
            if start is None and (size := path.stat().st_size) != attached.size:
                damage[attached.path] = f"has {size} bytes, not {attached.size}"
            if start is not None:
                file.seek(start, os.SEEK_END)
            length = attached.size
            while length and (piece := file.read(min(PIECE_BYTES, length))):
                length -= len(piece)
                yield piece
    except OSError as error:
        damage[attached.path] = describe_unreadable_file(error)
