"""Runs the product's on-disk record stores, the RocksDB databases that accompany snapshots, on the in-memory disk.

The product's code is unchanged. Only RocksDB and the file functions of `os` and `shutil` are replaced, so the files of a store
suffer the same power cuts, disk errors and corruption as the Raft log.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, cast
from unittest import mock

from holdfast.table.machine import Machine
from holdfast_coordinator.raft.membership.configuration import split_snapshot_payload
from holdfast_coordinator.raft.snapshot import attachments, received_parts, snapshots
from holdfast_coordinator.raft.snapshot.backup_reader import BackupReader
from holdfast_coordinator.raft.snapshot.spare_copy import SpareCopy
from holdfast_coordinator.raft.storage import disk
from holdfast_coordinator.record_store import database, history, history_salvage
from holdfast_coordinator.record_store.generation import StoreGeneration
from holdfast_jepsen.doubles import memory_paths, memory_rocksdb
from holdfast_jepsen.doubles.memory_disk import MemoryDisk
from holdfast_jepsen.doubles.memory_paths import MemoryPath, TreeDirectory, TreeDisk

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from holdfast.table.limits.definitions import Limits

CLUSTER: Final = "simulated"
DISK_BYTES: Final = 1 << 30


@dataclass(frozen=True, slots=True)
class StoreSettings:
    """The retention settings of a node that keeps its records and its history of lock events on disk, in RocksDB."""

    retention_ms: int = history.DEFAULT_RETENTION_MS
    bytes_max: int = history.DEFAULT_BYTES_MAX
    """The size budget of the history."""


def _create_inline_thread(
    target: Callable[..., None], args: tuple[Any, ...] = (), *, daemon: bool
) -> SimpleNamespace:
    del daemon
    return SimpleNamespace(start=lambda: target(*args))


def _create_unnamed_file(copy: SpareCopy) -> disk.File:
    if copy.length % 4 == 0:  # some copies find no room, and stay in memory
        raise OSError("the disk is nearly full")
    return MemoryDisk().open_directory(Path("/unnamed")).create("spare copy")


@contextlib.contextmanager
def simulated_stores() -> Iterator[None]:
    """Redirect the product's RocksDB stores and their file operations to in-memory disks, for the duration of the context."""
    files = SimpleNamespace(
        copy=memory_paths.copy,
        rmtree=MemoryPath.unlink,
        disk_usage=lambda path: SimpleNamespace(total=DISK_BYTES),
    )
    directories = {"OsDirectory": TreeDirectory, "remove_tree_slowly": MemoryPath.unlink}
    with (
        mock.patch.multiple(
            attachments,
            disk=SimpleNamespace(**{**vars(disk), **directories}),
            os=SimpleNamespace(link=memory_paths.link, pread=memory_paths.pread, SEEK_END=2),
            shutil=files,
            threading=SimpleNamespace(Thread=_create_inline_thread),
        ),
        mock.patch.multiple(
            received_parts,
            disk=SimpleNamespace(**{**vars(disk), **directories}),
            os=SimpleNamespace(link=memory_paths.link),
        ),
        mock.patch.object(database, "rocksdict", memory_rocksdb.LIBRARY),
        mock.patch.object(history, "shutil", files),
        mock.patch.object(SpareCopy, "_create_unnamed_file", _create_unnamed_file),
        mock.patch.object(history_salvage, "shutil", files),
    ):
        yield


def write_backup(info: snapshots.SnapshotInfo, stream: bytes) -> Path:
    """Write a snapshot's content, `stream`, as a backup file on a new in-memory disk, and return the file's path."""
    has_attachments = stream.startswith(attachments.MAGIC)
    header = snapshots.SnapshotHeader(info, CLUSTER, False, has_attachments)
    path = TreeDisk(MemoryDisk()).open_directory(Path("/backups")).path / "backup"
    path.write_bytes(snapshots.encode_header(header) + stream)
    return cast("Path", path)


def download_backup(reader: snapshots.SnapshotReader | BackupReader) -> Path:
    """Read a snapshot to its end, close it, and return it as a backup file."""
    stream = b""
    with contextlib.closing(reader):
        while piece := reader.read(len(stream), reader.info.length - len(stream)):
            stream += piece
    return write_backup(reader.info, stream)


def load_backup(path: Path, limits: Limits) -> Machine:
    """Verify a backup file, and return the state machine restored from it, using a copy of the backup's database if it has one."""
    manifest, payload = attachments.split_manifest(snapshots.read_verified_snapshot(path)[1])
    machine = Machine.restore(split_snapshot_payload(payload)[1], limits)
    if manifest:
        directory = path.parent / f"store-{len(list(path.parent.iterdir()))}"
        attachments.extract_attachments(path, manifest, directory)
        StoreGeneration(directory).attach_to(machine)
    return machine


def read_whole_state(reader: snapshots.SnapshotReader | BackupReader, limits: Limits) -> bytes:
    """Restore a snapshot with its database files, and return the whole state serialized as one self-contained payload."""
    return load_backup(download_backup(reader), limits).snapshot()
