"""Snapshot files, each holding the checksummed state as of one log entry.

* A file gets its final name only when complete. It is written under a temporary name unique to this boot, verified,
  synced and renamed, and then the directory is synced.
* Only the node renames files. A snapshot subprocess that outlives its node leaves only a temporary file (D1 and D32 in
  docs/internals/engine.md).
* A file that does not match its header raises `SnapshotFileError`; storage/recovery.py decides what follows.
* A running node keeps a spare copy of the newest file (spare_copy.py), and so can write the file again if it is damaged.

The file format:

    header   magic, format, flags, length of the cluster's name, last index, last term,
             payload length, SHA-256 of the payload, cluster, padding, crc32c        512 bytes
    payload  the serialized state machine                                          (little-endian)

A snapshot of format 2 also has RocksDB files, called attachments (attachments.py), and the length in its header includes them.
Their directory `store-<index>` is renamed before the snapshot file, so the file's rename commits both.
"""

from __future__ import annotations

import hashlib
import logging
import re
import struct
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Protocol

from crc32c import crc32c

from holdfast_coordinator.raft.errors import SnapshotError
from holdfast_coordinator.raft.errors import SnapshotFileError as SnapshotFileError
from holdfast_coordinator.raft.snapshot import attachments, members_file
from holdfast_coordinator.raft.snapshot.spare_copy import SpareCopy
from holdfast_coordinator.raft.storage import disk
from holdfast_coordinator.raft.storage.disk import TEMPORARY_SUFFIX, Directory, File

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from holdfast_coordinator.raft.membership.configuration import Configuration
    from holdfast_coordinator.raft.snapshot.attachments import Manifest

log = logging.getLogger("holdfast_coordinator.raft.scrub")

FORMAT_VERSION = 1
FORMAT_VERSION_WITH_ATTACHMENTS = 2
MAGIC = b"HFSNAPSH"
HEADER_BYTES = 512
PIECE_BYTES = 256 << 10
"""The block size for writing and hashing a snapshot, which bounds the memory needed to verify it."""
SYNC_BYTES = attachments.SYNC_BYTES
PAYLOAD_BYTES_MAX = 4 << 30
"""The largest payload that is accepted from a leader, since it is loaded into memory."""

ATTACHMENTS_PREFIX = "store-"
PREFIX = "snapshot-"
PARTS_NAME = "received"
"""The directory in which a follower keeps files from one transfer to the next (received_parts.py)."""
_INDEX_DIGITS = 20
_ATTACHMENTS_PATTERN = re.compile(
    rf"{ATTACHMENTS_PREFIX}\d{{{_INDEX_DIGITS}}}(\..*{TEMPORARY_SUFFIX})?"
)
_HEADER = struct.Struct("<8sIHHQQQ32s")
_CRC = struct.Struct("<I")
_FLAG_INSTALLED = 1


@dataclass(frozen=True, slots=True)
class SnapshotInfo:
    """A snapshot's log position, length and digest; equal only for identical payloads."""

    index: int
    """The index of the last log entry included in the snapshot."""
    term: int
    """The term of the last log entry included in the snapshot."""
    length: int
    """The size of the payload and the attachments."""
    digest: bytes
    """The SHA-256 of the payload."""


def compute_snapshot_info(index: int, term: int, payload: bytes) -> SnapshotInfo:
    """Compute the `SnapshotInfo` of a snapshot payload."""
    length = len(payload) + attachments.total_size(list_attachments(payload))
    return SnapshotInfo(index, term, length, hashlib.sha256(payload).digest())


@dataclass(frozen=True, slots=True)
class SnapshotHeader:
    """The header of a snapshot file.

    `installed` is True if the snapshot came from a leader, in which case the local journal may end before it.
    """

    info: SnapshotInfo
    cluster: str
    installed: bool
    has_attachments: bool = False

    @property
    def format_version(self) -> int:
        """The version of the file format."""
        return FORMAT_VERSION_WITH_ATTACHMENTS if self.has_attachments else FORMAT_VERSION


def file_name(index: int) -> str:
    """Return the file name of the snapshot at `index`, zero-padded so that names sort by index."""
    return f"{PREFIX}{index:0{_INDEX_DIGITS}d}"


def attachments_name(name: str) -> str:
    """Return the name of the directory of attachments that belongs to the snapshot file `name`."""
    return ATTACHMENTS_PREFIX + name.removeprefix(PREFIX)


def is_temporary(name: str) -> bool:
    """Return whether `name` is a temporary snapshot file or directory, which is either unfinished or being deleted."""
    is_ours = name.startswith(PREFIX) or _ATTACHMENTS_PATTERN.fullmatch(name) is not None
    return is_ours and name.endswith(TEMPORARY_SUFFIX)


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
        header.format_version,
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
    if version not in (FORMAT_VERSION, FORMAT_VERSION_WITH_ATTACHMENTS):
        raise SnapshotFileError(
            f"unsupported format version {version} (expected 1 or 2); if a newer version of holdfast wrote"
            " this snapshot, start that version"
        )
    if _CRC.unpack_from(data, len(body))[0] != crc32c(body):
        raise SnapshotFileError("the snapshot header's checksum is wrong")
    cluster = body[_HEADER.size : _HEADER.size + name_bytes].decode()
    return SnapshotHeader(
        SnapshotInfo(index, term, length, digest),
        cluster,
        bool(flags & _FLAG_INSTALLED),
        version != FORMAT_VERSION,
    )


class ReadableFile(Protocol):
    """The read-only file operations needed to verify a snapshot."""

    def size(self) -> int:
        """Return the file size in bytes."""

    def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes at `offset`."""


def verify_snapshot_file(file: ReadableFile, *, is_backup: bool = False) -> SnapshotHeader:
    """Verify a snapshot file's size and its payload's checksum and return its header, or raise `SnapshotFileError`.

    In a backup, the attachments follow the payload; the caller verifies their contents.
    """
    header = decode_header(file.read(0, HEADER_BYTES))
    end = HEADER_BYTES + _read_payload_length(file, header.info)
    size = HEADER_BYTES + header.info.length if is_backup else end
    if file.size() != size:
        raise SnapshotFileError(
            f"the snapshot file has {file.size()} bytes, the header says {size}"
        )
    digest = hashlib.sha256()
    for offset in range(HEADER_BYTES, end, PIECE_BYTES):
        digest.update(file.read(offset, min(PIECE_BYTES, end - offset)))
    if digest.digest() != header.info.digest:
        raise SnapshotFileError(
            f"offset {HEADER_BYTES}: the snapshot is corrupt: its payload does not match the SHA-256 in the header"
        )
    if end + attachments.total_size(_read_manifest(file)) != HEADER_BYTES + header.info.length:
        raise SnapshotFileError("the sizes of the store's files do not add up to the header's")
    return header


def read_verified_snapshot(
    path: Path, on_progress: Callable[[int, int], None] | None = None, *, rescue: bool = False
) -> tuple[SnapshotHeader, bytes]:
    """Verify the snapshot or backup at `path`, including its RocksDB files, and return its header and payload.

    `on_progress` receives the bytes verified so far and the total. With `rescue`, damage in the event history is tolerated.

    Raises:
        SnapshotFileError: The file is not a valid snapshot.
        OSError: The file cannot be read.
    """
    file = ReadOnlyFile(path)
    is_backup = not has_attachments_beside(path)
    header = verify_snapshot_file(file, is_backup=is_backup)
    source = path if is_backup else path.with_name(attachments_name(path.name))
    attachments.extract_attachments(source, _read_manifest(file), None, on_progress, rescue=rescue)
    return header, _read_payload(file, header.info)


def read_manifest_beside(directory: Path) -> Manifest:
    """List the files that `directory` should hold, read from the adjacent snapshot file. The caller verifies that file."""
    name = PREFIX + directory.name.removeprefix(ATTACHMENTS_PREFIX)
    return _read_manifest(ReadOnlyFile(directory.with_name(name)))


def has_attachments_beside(path: Path) -> bool:
    """Return whether `path` is a data directory's snapshot file, which ends before its attachments, rather than a backup."""
    file = ReadOnlyFile(path)
    info = decode_header(file.read(0, HEADER_BYTES)).info
    length = _read_payload_length(file, info)
    is_named = parse_snapshot_index(path.name) > 0
    return is_named and length < info.length and file.size() == HEADER_BYTES + length


def _read_payload_length(file: ReadableFile, info: SnapshotInfo) -> int:
    start = file.read(HEADER_BYTES, attachments.PREFIX.size)
    return attachments.read_payload_length(start, info.length)


def _read_payload(file: ReadableFile, info: SnapshotInfo) -> bytes:
    return file.read(HEADER_BYTES, _read_payload_length(file, info))


def _read_verified_payload(file: ReadableFile, info: SnapshotInfo) -> bytes:
    """Read a payload and verify the SHA-256 of the returned bytes, because a failing disk may answer two reads differently."""
    payload = _read_payload(file, info)
    if hashlib.sha256(payload).digest() != info.digest:
        raise SnapshotFileError("the snapshot is corrupt: its payload does not match its SHA-256")
    return payload


def list_attachments(payload: bytes) -> Manifest:
    """Return the list of attached files that is stored in the snapshot `payload`, or raise `SnapshotFileError`."""
    return attachments.read_manifest(lambda at, length: payload[at : at + length])[0]


def _read_manifest(file: ReadableFile) -> Manifest:
    return attachments.read_manifest(lambda at, length: file.read(HEADER_BYTES + at, length))[0]


class SnapshotWriter:
    """A writer that stores a snapshot chunk by chunk: the payload in a temporary file, the RocksDB files in a temporary directory.

    Attached files that `source` already has are not written again, and count as `received`.
    """

    def __init__(
        self,
        files: Directory,
        name: str,
        header: SnapshotHeader,
        source: attachments.FileSource | None = None,
    ) -> None:
        self.info = header.info
        self.name = name
        self.received = 0
        self._header = header
        self._source = source
        self._files = files
        self._digest = hashlib.sha256()
        self._unsynced_bytes = 0
        self._start = b""
        self._payload_length = header.info.length
        self._attachments: attachments.AttachmentWriter | None = None
        self._is_corrupt = False
        self._file: File | None = files.create(name)
        try:
            self._file.write(0, encode_header(header))
        except OSError:
            self.discard()
            raise

    def write(self, data: bytes) -> None:
        """Append a chunk to the snapshot, raising `ValueError` if it exceeds the announced length."""
        if self.received + len(data) > self.info.length:
            raise ValueError(f"the snapshot has more bytes than the {self.info.length} announced")
        if len(self._start) < attachments.PREFIX.size:
            self._start += data[: attachments.PREFIX.size]
            self._payload_length = attachments.read_payload_length(self._start, self.info.length)
            self._is_corrupt = self._payload_length > PAYLOAD_BYTES_MAX
        room = max(0, self._payload_length - self.received)
        if room and not self._is_corrupt:
            self._write_payload(data[:room])
        self.received += len(data)
        is_at_attachments = self.received == self._payload_length < self.info.length
        if len(data) > room or (is_at_attachments and self._source is not None):
            self._write_attachments(self.received - len(data[room:]), data[room:])

    def _write_attachments(self, offset: int, data: bytes) -> None:
        if (writer := self._open_attachments()) is not None:
            writer.write(data[self._payload_length + writer.position - offset :])
            self.received = self._payload_length + writer.position

    def _write_payload(self, data: bytes) -> None:
        assert self._file is not None  # noqa: S101 - never called after close
        self._file.write(HEADER_BYTES + self.received, data)
        self._digest.update(data)
        self._unsynced_bytes += len(data)
        if self._unsynced_bytes >= SYNC_BYTES:
            self._unsynced_bytes = 0
            self._file.sync()

    def _open_attachments(self) -> attachments.AttachmentWriter | None:
        """Return the writer of the attachments, or None if the payload, which lists them, is corrupt."""
        assert self._file is not None  # noqa: S101 - never called after close
        if self._attachments is None and not self._is_corrupt:
            try:
                is_intact = self._digest.digest() == self.info.digest
                manifest = _read_manifest(self._file) if is_intact else ()
            except SnapshotFileError:
                manifest = ()
            size = attachments.total_size(manifest)
            self._is_corrupt = self._payload_length + size != self.info.length
            if not self._is_corrupt:
                directory = self._files.path / attachments_name(self.name)
                self._attachments = attachments.AttachmentWriter(directory, manifest, self._source)
        return self._attachments

    def write_all(self, payload: bytes) -> None:
        """Append a whole snapshot payload, block by block."""
        for offset in range(0, len(payload), PIECE_BYTES):
            self.write(payload[offset : offset + PIECE_BYTES])

    def skip_attachments(self) -> None:
        """Count the attachments as written, because the caller has put them into the temporary directory."""
        if self.received == self._payload_length:
            self.received = self.info.length

    @property
    def is_complete(self) -> bool:
        """Whether all of the snapshot's bytes have been written; `verify_and_close` verifies them."""
        return self.received == self.info.length

    def verify_and_close(self) -> None:
        """Verify, sync and close the snapshot file, raising `SnapshotFileError` on a wrong length or digest."""
        assert self._file is not None  # noqa: S101 - never called after close
        if not self.is_complete or self._is_corrupt or self._digest.digest() != self.info.digest:
            raise SnapshotFileError(
                f"the received snapshot ({self.received} bytes) does not match the announced length ({self.info.length} "
                "bytes) or SHA-256"
            )
        if self._attachments is not None:
            self._attachments.verify_and_close()
        if self._payload_length < self.info.length:
            self._file.write(0, encode_header(replace(self._header, has_attachments=True)))
        self._file.sync()
        self.close()

    def close(self) -> None:
        """Close the temporary files without removing them."""
        if self._attachments is not None:
            self._attachments.close()
        if self._file is not None:
            self._file.close()
            self._file = None

    def discard(self) -> None:
        """Close and remove the temporary files."""
        self.close()
        names = self._files.list_files()
        if self.name in names:
            self._files.remove(self.name)
        if attachments_name(self.name) in names:
            directory = self._files.path / attachments_name(self.name)
            attachments.remove_directory(directory, in_background=True)


class SnapshotReader:
    """A reader of a snapshot's payload and attachments as one stream, which keeps working if the files are removed."""

    def __init__(
        self,
        info: SnapshotInfo,
        payload: File | bytes,
        length: int,
        attached: attachments.AttachmentReader | None,
    ) -> None:
        self.info = info
        self._payload = payload
        self._payload_length = length
        self._attached = attached

    def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes at `offset` within the stream."""
        if (left := self._payload_length - offset) <= 0:
            return b"" if self._attached is None else self._attached.read(-left, length)
        if isinstance(self._payload, bytes):
            return self._payload[offset : offset + length]
        return self._payload.read(HEADER_BYTES + offset, min(length, left))

    def close(self) -> None:
        """Close the snapshot's files."""
        payload, self._payload = self._payload, b""
        if not isinstance(payload, bytes):
            payload.close()
        if self._attached is not None:
            self._attached.close()


class SnapshotStore:
    """The snapshot files in one data directory.

    `life` is the node's boot counter, which keeps temporary file names unique across restarts.
    """

    def __init__(self, files: Directory, *, cluster: str, life: int) -> None:
        self.newest: SnapshotInfo | None = None
        """The current snapshot, from which the journal continues."""
        self.attached_bytes = 0
        """The size of the current snapshot's attachments."""
        self.manifest: Manifest = ()
        """The current snapshot's attachments."""
        self.damaged_history: frozenset[attachments.AttachedFile] = frozenset()
        """The expendable attachments that the last complete scrub found damaged."""
        self.members: Configuration | None = None
        """The current snapshot's membership, or None if the cluster had its initial members."""
        self.is_file_damaged = False
        """Whether the current snapshot's file is damaged and could not be rewritten, so that a new snapshot must replace it."""
        self._contents: tuple[SnapshotHeader, SpareCopy] | None = None
        self.suspicions = self.verified_suspicions = 0
        """How often `suspect` was called, and how many of these calls were followed by a complete scrub."""
        self._files = files
        self._cluster = cluster
        self._boot = life
        self._temporary_count = 0
        self._may_have_orphans = True
        self._replaced_index = 0

    @property
    def is_suspect(self) -> bool:
        """Whether a transfer or a backup saw corrupt data in the snapshot, and no checksum scan has verified the files since."""
        return self.suspicions > self.verified_suspicions

    def suspect(self) -> None:
        """Mark the snapshot as possibly damaged, which triggers an immediate checksum scan of its files."""
        self.suspicions += 1

    def path(self, index: int) -> Path:
        """Return the path of the snapshot at log index `index`."""
        return self._files.path / file_name(index)

    def attachments_path(self, name: str) -> Path:
        """Return the directory for the attachments of the snapshot file `name`, which may be temporary."""
        return self._files.path / attachments_name(name)

    @property
    def parts_path(self) -> Path:
        """The directory that caches downloaded snapshot files, so that a later snapshot transfer can reuse them."""
        return self._files.path / PARTS_NAME

    def free_bytes(self) -> int:
        """Return the free space on the disk."""
        return self._files.free_bytes()

    def list_attachment_directories(self) -> list[Path]:
        """Return the snapshots' RocksDB directories, oldest first, excluding temporary directories."""
        names = filter(_ATTACHMENTS_PATTERN.fullmatch, self._files.list_files())
        return [self._files.path / name for name in names if not is_temporary(name)]

    def set_newest(self, header: SnapshotHeader, payload: bytes | SpareCopy) -> None:
        """Make a verified snapshot the current one, and save its membership; raise `SnapshotError` if the disk fails."""
        copy = (
            payload
            if isinstance(payload, SpareCopy)
            else SpareCopy(
                self._files,
                lambda at, length: payload[at : at + length],
                len(payload),
                header.info.digest,
            )
        )
        self._replaced_index = 0 if self.newest is None else self.newest.index
        self.newest, self.attached_bytes = header.info, header.info.length - copy.length
        self._contents, self.manifest = (header, copy), list_attachments(copy.head)
        self.members, self.is_file_damaged = members_file.read_members(copy.head), False
        (members,) = self.list_rewritable_files()
        try:
            if not members.is_intact(self.read_members_file()):
                members.rewrite()
        except OSError as error:
            problem = f"{self._files.path / members.name} cannot be written: {error}"
            if error.errno not in disk.ERRNOS_OF_FULL_DISK:
                raise SnapshotError(f"{problem}; check the disk") from error
            log.warning("scrub_failed", extra={"reason": problem})  # the next scrub writes it

    def forget_newest(self) -> None:
        """Continue without a snapshot, because the state was rebuilt from the whole log. The next snapshot removes old files."""
        self.newest, self.attached_bytes, self._contents, self.manifest = None, 0, None, ()
        self.members, self.is_file_damaged = None, False

    def list_rewritable_files(self) -> list[disk.RewritableFile]:
        """Return the `members` file, so that the background checksum scan can verify and rewrite it."""
        if self._contents is None:
            return []
        header, copy = self._contents
        data = members_file.encode(header.info.index, header.info.term, copy.head)
        return [disk.RewritableFile.with_contents(self._files, members_file.NAME, data)]

    def read_members_file(self) -> bytes:
        """Return the contents of the `members` file, or empty bytes if the file is missing or unreadable."""
        try:
            return disk.read_file(self._files, members_file.NAME)
        except OSError:
            return b""

    def list_newest_file(self) -> list[disk.RewritableFile]:
        """Return the current snapshot's file, if any, in a list. The file may be too large to verify on the event loop."""
        if self._contents is None:
            return []
        header, copy = self._contents
        name, start = file_name(header.info.index), encode_header(header)

        def is_intact(data: bytes) -> bool:
            digest = hashlib.sha256(memoryview(data)[HEADER_BYTES:]).digest()
            return data.startswith(start) and digest == header.info.digest

        def rewrite() -> None:
            self.is_file_damaged = True
            disk.replace_file(self._files, name, start + copy.read_payload())
            self.is_file_damaged = False

        return [disk.RewritableFile(name, is_intact, rewrite)]

    def rewrite_newest(self, reason: object) -> None:
        """Rewrite the current snapshot's damaged file from its spare copy and log `reason`, or raise `OSError`."""
        for file in self.list_newest_file():
            path = self._files.path / file.name
            log.error("file_damaged", extra={"reason": f"{path}: {reason}"})
            file.rewrite()
            log.info("file_rewritten", extra={"file": str(path)})

    def make_room(self) -> None:
        """Give up the disk space of the current snapshot's spare copy, if the disk is nearly full."""
        if self._contents is not None:
            self._contents[1].leave_full_disk()

    def snapshot_indices(self) -> list[int]:
        """Return the log indexes of the completed snapshots, newest first."""
        return sorted(
            filter(None, map(parse_snapshot_index, self._files.list_files())), reverse=True
        )

    def load(self, index: int, *, checks_attachments: bool = True) -> tuple[SnapshotHeader, bytes]:
        """Read and verify the snapshot at `index`, returning its header and payload.

        Large attached files are checked only by size; the background checksum scan verifies their contents.

        Raises:
            SnapshotFileError: The file or an attachment is missing or damaged, or the file is misnamed or from another cluster.
            SnapshotError: The file cannot be read for lack of resources or rights.
        """
        try:
            with closing(self._files.open(file_name(index))) as file:
                header = verify_snapshot_file(file)
                payload = _read_verified_payload(file, header.info)
        except OSError as error:
            if error.errno in attachments.ERRNOS_WITHOUT_DAMAGE:
                raise SnapshotError(f"{self.path(index)} cannot be read: {error}") from error
            raise SnapshotFileError(f"the snapshot cannot be read: {error.strerror}") from error
        if header.cluster != self._cluster:
            raise SnapshotFileError(
                f"the snapshot belongs to cluster {header.cluster}, not to {self._cluster}"
            )
        if header.info.index != index:
            raise SnapshotFileError(
                f"the snapshot holds the state at entry {header.info.index}, but its file name says {index}"
            )
        if checks_attachments:
            directory = self.attachments_path(file_name(index))
            attachments.verify_directory(directory, list_attachments(payload))
        return header, payload

    def open_reader(self, info: SnapshotInfo, *, skips_damage: bool = False) -> SnapshotReader:
        """Open the snapshot `info` for sending in chunks. Its files are not verified here, but by the receiver.

        With `skips_damage`, the corrupt event history files in `damaged_history` are sent as empty files. The receiver then
        rebuilds the history from the remaining files.
        """
        name = file_name(info.index)
        try:
            with ExitStack() as stack:
                file = stack.enter_context(closing(self._files.open(name)))
                manifest = self.manifest if info == self.newest else _read_manifest(file)
                length, payload = info.length - attachments.total_size(manifest), b""
                if skips_damage and not self.damaged_history.isdisjoint(manifest):
                    payload = attachments.empty_files(
                        _read_verified_payload(file, info), self.damaged_history
                    )
                    info, length = (
                        compute_snapshot_info(info.index, info.term, payload),
                        len(payload),
                    )
                    manifest = tuple(each for each in manifest if each not in self.damaged_history)
                directory = self.attachments_path(name)
                attached = attachments.AttachmentReader(directory, manifest) if manifest else None
                if not payload:
                    stack.pop_all()
                return SnapshotReader(info, payload or file, length, attached)
        except (OSError, SnapshotFileError) as error:
            raise SnapshotError(f"{self.path(info.index)} cannot be read: {error}") from error

    def new_temporary_name(self, index: int) -> str:
        """Return a unique temporary file name for a snapshot at `index`."""
        self._temporary_count += 1
        return f"{file_name(index)}.{self._boot}-{self._temporary_count}{TEMPORARY_SUFFIX}"

    def create_writer(
        self, info: SnapshotInfo, source: attachments.FileSource | None = None
    ) -> SnapshotWriter:
        """Create a writer for a snapshot arriving from the leader."""
        header = SnapshotHeader(info, self._cluster, installed=True)
        return SnapshotWriter(self._files, self.new_temporary_name(info.index), header, source)

    def read_payload(self, name: str, info: SnapshotInfo) -> bytes:
        """Read and verify the payload of the finished snapshot file `name`, or raise `SnapshotError`."""
        try:
            with closing(self._files.open(name)) as file:
                return _read_verified_payload(file, info)
        except (OSError, SnapshotFileError) as error:
            raise SnapshotError(f"{self._files.path / name} cannot be read: {error}") from error

    def copy_payload(self, name: str, info: SnapshotInfo) -> SpareCopy:
        """Verify the finished snapshot file `name` and return a spare copy of it, or raise `SnapshotError`. This blocks."""
        try:
            with closing(self._files.open(name)) as file:
                length = _read_payload_length(file, info)
                return SpareCopy(
                    self._files,
                    lambda at, count: file.read(HEADER_BYTES + at, count),
                    length,
                    info.digest,
                    in_background=True,
                )
        except (OSError, SnapshotFileError) as error:
            raise SnapshotError(f"{self._files.path / name} cannot be read: {error}") from error

    def commit_temporary(
        self, name: str, info: SnapshotInfo, payload: bytes | SpareCopy | None = None
    ) -> None:
        """Durably rename the temporary file `name`, making it the current snapshot. If `payload` is None, it is read from disk.

        Raises:
            SnapshotFileError: The file does not match `info`. Nothing was changed.
            SnapshotError: A disk operation failed.
        """
        try:
            with closing(self._files.open(name)) as file:
                header = decode_header(file.read(0, HEADER_BYTES))
                size, length = file.size(), _read_payload_length(file, header.info)
            if (header.info, header.cluster) != (info, self._cluster):
                raise SnapshotFileError(f"{name} contains another snapshot than the one expected")
            if size != HEADER_BYTES + length:
                raise SnapshotFileError(
                    f"the snapshot file has {size} bytes, {HEADER_BYTES + length} were expected"
                )
            payload = self.read_payload(name, info) if payload is None else payload
            if header.has_attachments:
                final = attachments_name(file_name(info.index))
                self._remove_matching(final.__eq__, in_background=False)  # of a damaged snapshot
                self._files.rename(attachments_name(name), final)
                self._files.sync()
            self._files.rename(name, file_name(info.index))
            self._files.sync()
        except OSError as error:
            where = self._files.path / name
            raise SnapshotError(
                f"snapshot {where} cannot be renamed to its final name: {error}; check the disk"
            ) from error
        self.set_newest(header, payload)

    def remove_older_snapshots(self) -> None:
        """Remove all snapshots older than the current one, with their attachments; trim or reset the journal first."""
        if (newest := self.newest) is not None:
            if self._may_have_orphans:  # the node has started in repair
                self._remove_directories(self._take_orphans())
            older = [file_name(index) for index in self.snapshot_indices() if index < newest.index]
            if self._replaced_index < newest.index:
                older.append(file_name(self._replaced_index))  # a missing file still has its store
            self._remove_matching({*older, *map(attachments_name, older)}.__contains__)

    def remove_temporary_files(self) -> None:
        """Remove the files and directories of unfinished snapshots. This is safe only at startup, before any writer exists."""
        self._remove_matching(is_temporary, in_background=False)

    def remove_orphaned_attachments(self) -> None:
        """Remove the RocksDB directories that have no snapshot file. Call this only after startup has recovered a usable state.

        If recovery fails, such a directory may belong to a lost snapshot file that an operator can still put back.
        """
        self._remove_matching(self._take_orphans().__contains__, in_background=False)

    def _take_orphans(self) -> list[str]:
        """Return the names of the RocksDB directories that have no snapshot file. The caller must remove these directories."""
        self._may_have_orphans = False
        needed = {attachments_name(file_name(index)) for index in self.snapshot_indices()}
        return [path.name for path in self.list_attachment_directories() if path.name not in needed]

    def set_aside(self, name: str) -> Path | None:
        """Move the directory `name` to a temporary path, which startup deletes. Return that path, or None if `name` is missing."""
        if name not in self._files.list_files():
            return None
        temporary = attachments_name(self.new_temporary_name(0))
        self._files.rename(name, temporary)
        self._files.sync()  # a crash during its removal leaves no incomplete directory under the old name
        return self._files.path / temporary

    def remove_all_attachments(self) -> None:
        """Delete the RocksDB files of every snapshot. Afterwards, only a peer's snapshot can restore this node's state."""
        self._remove_directories([path.name for path in self.list_attachment_directories()])

    def _remove_directories(self, names: list[str]) -> None:
        """Rename directories to temporary names at once, and delete their contents in the background."""
        try:
            aside = [self.set_aside(name) for name in names]
        except OSError as error:
            raise SnapshotError(
                f"the store in {self._files.path} cannot be removed: {error}; check the disk"
            ) from error
        for path in filter(None, aside):
            attachments.remove_directory(path, in_background=True)

    def remove_temporary(self, name: str) -> None:
        """Remove an unwanted temporary snapshot file and its attachments, if they exist."""
        self._remove_matching({name, attachments_name(name)}.__contains__)

    def _remove_matching(
        self, matches: Callable[[str], bool], *, in_background: bool = True
    ) -> None:
        names = self._files.list_files()
        try:
            for name in filter(matches, names):
                if name.startswith(ATTACHMENTS_PREFIX):
                    path = self._files.path / name
                    attachments.remove_directory(path, in_background=in_background)
                else:
                    self._files.remove(name)
        except OSError as error:
            raise SnapshotError(
                f"old snapshot files in {self._files.path} cannot be removed: {error}; check the disk"
            ) from error


def write_snapshot(
    files: Directory, name: str, *, cluster: str, index: int, term: int, payload: bytes
) -> SnapshotInfo:
    """Write a locally taken snapshot to the temporary file `name`, sync it and verify it by reading it back.

    The attachments that the payload lists must already be synced in their temporary directory.

    Raises:
        SnapshotFileError: The file read back is invalid.
        OSError: A disk operation failed.
    """
    info = compute_snapshot_info(index, term, payload)
    writer = SnapshotWriter(files, name, SnapshotHeader(info, cluster, installed=False))
    writer.write_all(payload)
    writer.skip_attachments()
    writer.verify_and_close()
    with closing(files.open(name)) as file:
        verify_snapshot_file(file)
    return info


class ReadOnlyFile:
    """A read-only file that is reopened for every read, so it needs no closing."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def size(self) -> int:
        """Return the file size in bytes."""
        return self._path.stat().st_size

    def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes at `offset`."""
        with self._path.open("rb") as file:
            file.seek(offset)
            return file.read(length)
