"""Snapshot files, each holding the checksummed state as of one log entry.

* A file gets its final name only when complete. It is written under a temporary name unique to this boot, verified,
  synced and renamed, and then the directory is synced.
* Only the node renames files. A snapshot subprocess that outlives its node leaves only a temporary file (D1 and D32 in
  docs/internals/engine.md).
* A file that does not match its header raises `SnapshotFileError`; storage/recovery.py decides what follows.

The file format:

    header   magic, format, flags, length of the cluster's name, last index, last term,
             payload length, SHA-256 of the payload, cluster, padding, crc32c        512 bytes
    payload  bytes of the host                                                     (little-endian)
"""

from __future__ import annotations

import hashlib
import struct
from contextlib import closing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from crc32c import crc32c

from holdfast_coordinator.raft.errors import SnapshotError
from holdfast_coordinator.raft.storage.disk import TEMPORARY_SUFFIX, Directory, File

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

FORMAT_VERSION = 1
MAGIC = b"HFSNAPSH"
HEADER_BYTES = 512
PIECE_BYTES = 256 << 10
"""The block size for writing and hashing a snapshot, which bounds the memory needed to verify it."""
SYNC_BYTES = 512 << 10
"""The number of snapshot bytes written between syncs, so that no single sync takes long.

This also applies to the subprocess, because the node's syncs may wait for other processes' unsynced data.
"""

PREFIX = "snapshot-"
_INDEX_DIGITS = 20
_HEADER = struct.Struct("<8sIHHQQQ32s")
_CRC = struct.Struct("<I")
_FLAG_INSTALLED = 1


class SnapshotFileError(ValueError):
    """A snapshot file is incomplete, corrupt or in an unsupported format."""


@dataclass(frozen=True, slots=True)
class SnapshotInfo:
    """A snapshot's log position, length and digest; equal only for identical payloads."""

    index: int
    """The index of the last log entry included in the snapshot."""
    term: int
    """The term of the last log entry included in the snapshot."""
    length: int
    digest: bytes


def compute_snapshot_info(index: int, term: int, payload: bytes) -> SnapshotInfo:
    """Compute the `SnapshotInfo` of a snapshot payload."""
    return SnapshotInfo(index, term, len(payload), hashlib.sha256(payload).digest())


@dataclass(frozen=True, slots=True)
class SnapshotHeader:
    """The header of a snapshot file.

    `installed` is True if the snapshot came from a leader, in which case the local journal may end before it.
    """

    info: SnapshotInfo
    cluster: str
    installed: bool


def file_name(index: int) -> str:
    """Return the file name of the snapshot at `index`, zero-padded so that names sort by index."""
    return f"{PREFIX}{index:0{_INDEX_DIGITS}d}"


def parse_snapshot_index(name: str) -> int:
    """Return the log index in a snapshot's file name, or 0 for temporary and unrelated files."""
    digits = name.removeprefix(PREFIX)
    is_number = digits.isascii() and digits.isdigit()
    return int(digits) if is_number and name == file_name(int(digits)) else 0


def encode_header(header: SnapshotHeader) -> bytes:
    """Encode a snapshot header as `HEADER_BYTES` bytes."""
    info, cluster = header.info, header.cluster.encode()
    fields = _HEADER.pack(
        MAGIC,
        FORMAT_VERSION,
        _FLAG_INSTALLED if header.installed else 0,
        len(cluster),
        info.index,
        info.term,
        info.length,
        info.digest,
    )
    body = (fields + cluster).ljust(HEADER_BYTES - _CRC.size, b"\0")
    if len(body) != HEADER_BYTES - _CRC.size:
        raise ValueError(
            f"a cluster name of {len(cluster)} bytes does not fit in a snapshot header; shorten it"
        )
    return body + _CRC.pack(crc32c(body))


def decode_header(data: bytes) -> SnapshotHeader:
    """Decode and validate a snapshot header, raising `SnapshotFileError` if it is invalid."""
    if len(data) < HEADER_BYTES:
        raise SnapshotFileError(
            f"the snapshot is truncated: only {len(data)} bytes, but its header needs {HEADER_BYTES}"
        )
    body = data[: HEADER_BYTES - _CRC.size]
    magic, version, flags, name_bytes, index, term, length, digest = _HEADER.unpack_from(data)
    if magic != MAGIC:
        raise SnapshotFileError("not a holdfast snapshot (wrong magic number)")
    if version != FORMAT_VERSION:
        raise SnapshotFileError(
            f"unsupported format version {version} (expected {FORMAT_VERSION}); if a newer version of holdfast wrote"
            " this snapshot, start that version"
        )
    if _CRC.unpack_from(data, len(body))[0] != crc32c(body):
        raise SnapshotFileError("the snapshot header's checksum is wrong")
    cluster = body[_HEADER.size : _HEADER.size + name_bytes].decode()
    return SnapshotHeader(
        SnapshotInfo(index, term, length, digest), cluster, bool(flags & _FLAG_INSTALLED)
    )


class ReadableFile(Protocol):
    """The read-only file operations needed to verify a snapshot."""

    def size(self) -> int:
        """Return the file size in bytes."""

    def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes at `offset`."""


def verify_snapshot_file(file: ReadableFile) -> SnapshotHeader:
    """Verify a snapshot file's size and checksums and return its header, or raise `SnapshotFileError`."""
    header = decode_header(file.read(0, HEADER_BYTES))
    size = HEADER_BYTES + header.info.length
    if file.size() != size:
        raise SnapshotFileError(
            f"the snapshot file has {file.size()} bytes, the header says {size}"
        )
    digest = hashlib.sha256()
    for offset in range(HEADER_BYTES, size, PIECE_BYTES):
        digest.update(file.read(offset, min(PIECE_BYTES, size - offset)))
    if digest.digest() != header.info.digest:
        raise SnapshotFileError(
            f"offset {HEADER_BYTES}: the snapshot is corrupt: its payload does not match the SHA-256 in the header"
        )
    return header


def read_verified_snapshot(path: Path) -> tuple[SnapshotHeader, bytes]:
    """Verify the snapshot file at `path`, without changing it, and return its header and payload.

    Raises:
        SnapshotFileError: The file is not a valid snapshot.
        OSError: The file cannot be read.
    """
    file = _ReadOnlyFile(path)
    header = verify_snapshot_file(file)
    return header, file.read(HEADER_BYTES, header.info.length)


class SnapshotWriter:
    """A writer that appends a snapshot's chunks to a temporary file."""

    def __init__(self, files: Directory, name: str, header: SnapshotHeader) -> None:
        self.info = header.info
        self.name = name
        self.received = 0
        self._files = files
        self._digest = hashlib.sha256()
        self._unsynced_bytes = 0
        self._file: File | None = files.create(name)
        self._file.write(0, encode_header(header))

    def write(self, data: bytes) -> None:
        """Append a chunk to the snapshot, raising `ValueError` if it exceeds the announced length."""
        assert self._file is not None  # noqa: S101 - never called after close
        if self.received + len(data) > self.info.length:
            raise ValueError(f"the snapshot has more bytes than the {self.info.length} announced")
        self._file.write(HEADER_BYTES + self.received, data)
        self._digest.update(data)
        self.received += len(data)
        self._unsynced_bytes += len(data)
        if self._unsynced_bytes >= SYNC_BYTES:
            self._unsynced_bytes = 0
            self._file.sync()

    def write_all(self, payload: bytes) -> None:
        """Append a whole snapshot payload, block by block."""
        for offset in range(0, len(payload), PIECE_BYTES):
            self.write(payload[offset : offset + PIECE_BYTES])

    @property
    def is_complete(self) -> bool:
        """Whether all of the snapshot's bytes have been written; `finish` verifies them."""
        return self.received == self.info.length

    def verify_and_close(self) -> None:
        """Verify, sync and close the snapshot file, raising `SnapshotFileError` on a wrong length or digest."""
        assert self._file is not None  # noqa: S101 - never called after close
        if not self.is_complete or self._digest.digest() != self.info.digest:
            raise SnapshotFileError(
                f"the received snapshot ({self.received} bytes) does not match the announced length ({self.info.length} "
                "bytes) or SHA-256"
            )
        self._file.sync()
        self.close()

    def close(self) -> None:
        """Close the temporary file without removing it."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def discard(self) -> None:
        """Close and remove the temporary file."""
        self.close()
        if self.name in self._files.list_files():
            self._files.remove(self.name)


class SnapshotReader:
    """A reader of a snapshot's payload that keeps working if the file is removed."""

    def __init__(self, info: SnapshotInfo, file: File) -> None:
        self.info = info
        self._file = file

    def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes at `offset` within the snapshot's payload."""
        return self._file.read(HEADER_BYTES + offset, min(length, self.info.length - offset))

    def close(self) -> None:
        """Close the snapshot file."""
        self._file.close()


class SnapshotStore:
    """The snapshot files in one data directory.

    `life` is the node's boot counter, which keeps temporary file names unique across restarts.
    """

    def __init__(self, files: Directory, *, cluster: str, life: int) -> None:
        self.newest: SnapshotInfo | None = None
        """The current snapshot, from which the journal continues."""
        self._files = files
        self._cluster = cluster
        self._boot = life
        self._temporary_count = 0

    def path(self, index: int) -> Path:
        """Return the path of the snapshot at log index `index`."""
        return self._files.path / file_name(index)

    def snapshot_indices(self) -> list[int]:
        """Return the log indexes of the completed snapshots, newest first."""
        return sorted(
            filter(None, map(parse_snapshot_index, self._files.list_files())), reverse=True
        )

    def load(self, index: int) -> tuple[SnapshotHeader, bytes]:
        """Read and verify the snapshot at `index`, returning its header and payload.

        Raises:
            SnapshotFileError: The file is damaged, misnamed or from another cluster.
            SnapshotError: The file cannot be read.
        """
        try:
            with closing(self._files.open(file_name(index))) as file:
                header = verify_snapshot_file(file)
                payload = file.read(HEADER_BYTES, header.info.length)
        except OSError as error:
            raise SnapshotError(f"{self.path(index)} cannot be read: {error}") from error
        if header.cluster != self._cluster:
            raise SnapshotFileError(
                f"the snapshot belongs to cluster {header.cluster}, not to {self._cluster}"
            )
        if header.info.index != index:
            raise SnapshotFileError(
                f"the snapshot holds the state at entry {header.info.index}, but its file name says {index}"
            )
        return header, payload

    def open_reader(self, info: SnapshotInfo) -> SnapshotReader:
        """Open a snapshot for sending in chunks, leaving verification to the receiver."""
        try:
            return SnapshotReader(info, self._files.open(file_name(info.index)))
        except OSError as error:
            raise SnapshotError(f"{self.path(info.index)} cannot be read: {error}") from error

    def new_temporary_name(self, index: int) -> str:
        """Return a unique temporary file name for a snapshot at `index`."""
        self._temporary_count += 1
        return f"{file_name(index)}.{self._boot}-{self._temporary_count}{TEMPORARY_SUFFIX}"

    def create_writer(self, info: SnapshotInfo) -> SnapshotWriter:
        """Create a writer for a snapshot arriving from the leader."""
        header = SnapshotHeader(info, self._cluster, installed=True)
        return SnapshotWriter(self._files, self.new_temporary_name(info.index), header)

    def read_payload(self, complete: SnapshotWriter) -> bytes:
        """Read the payload of a finished snapshot that still has its temporary name."""
        try:
            with closing(self._files.open(complete.name)) as file:
                return file.read(HEADER_BYTES, complete.info.length)
        except OSError as error:
            where = self._files.path / complete.name
            raise SnapshotError(f"{where} cannot be read: {error}") from error

    def commit_temporary(self, name: str, info: SnapshotInfo) -> None:
        """Rename a finished temporary file durably, making it the current snapshot.

        Raises:
            SnapshotFileError: The file does not match `info`. Nothing was changed.
            SnapshotError: A disk operation failed.
        """
        try:
            with closing(self._files.open(name)) as file:
                header = decode_header(file.read(0, HEADER_BYTES))
                size = file.size()
            if (header.info, header.cluster) != (info, self._cluster):
                raise SnapshotFileError(f"{name} contains another snapshot than the one expected")
            if size != HEADER_BYTES + info.length:
                raise SnapshotFileError(
                    f"the snapshot file has {size} bytes, {HEADER_BYTES + info.length} were expected"
                )
            self._files.rename(name, file_name(info.index))
            self._files.sync()
        except OSError as error:
            where = self._files.path / name
            raise SnapshotError(
                f"snapshot {where} cannot be renamed to its final name: {error}; check the disk"
            ) from error
        self.newest = info

    def remove_older_snapshots(self) -> None:
        """Remove all snapshots older than the current one; trim or reset the journal first."""
        if (newest := self.newest) is not None:
            self._remove_matching(lambda name: 0 < parse_snapshot_index(name) < newest.index)

    def remove_temporary_files(self) -> None:
        """Remove leftover temporary snapshot files; safe only at startup, before any writer exists."""
        self._remove_matching(
            lambda name: name.startswith(PREFIX) and name.endswith(TEMPORARY_SUFFIX)
        )

    def remove_temporary(self, name: str) -> None:
        """Remove an unwanted temporary snapshot file, if it exists."""
        self._remove_matching(lambda each: each == name)

    def _remove_matching(self, matches: Callable[[str], bool]) -> None:
        names = self._files.list_files()
        try:
            for name in filter(matches, names):
                self._files.remove(name)
        except OSError as error:
            raise SnapshotError(
                f"old snapshot files in {self._files.path} cannot be removed: {error}; check the disk"
            ) from error


def write_snapshot(
    files: Directory, name: str, *, cluster: str, index: int, term: int, payload: bytes
) -> SnapshotInfo:
    """Write a locally taken snapshot to the temporary file `name`, sync it and verify it by reading it back.

    Raises:
        SnapshotFileError: The file read back is invalid.
        OSError: A disk operation failed.
    """
    info = compute_snapshot_info(index, term, payload)
    writer = SnapshotWriter(files, name, SnapshotHeader(info, cluster, installed=False))
    writer.write_all(payload)
    writer.verify_and_close()
    with closing(files.open(name)) as file:
        verify_snapshot_file(file)
    return info


class _ReadOnlyFile:
    """A read-only file that is reopened for every read, so it needs no closing."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def size(self) -> int:
        return self._path.stat().st_size

    def read(self, offset: int, length: int) -> bytes:
        with self._path.open("rb") as file:
            file.seek(offset)
            return file.read(length)
