"""Tests of snapshot files: their headers, and the detection of any corruption."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest
from snapshot_lives import PATH, MemoryDisk

from holdfast_coordinator.raft.errors import SnapshotError
from holdfast_coordinator.raft.snapshot.snapshot_transfer import SnapshotReceiver
from holdfast_coordinator.raft.snapshot.snapshots import (
    HEADER_BYTES,
    MAGIC,
    SnapshotFileError,
    SnapshotHeader,
    SnapshotInfo,
    SnapshotStore,
    compute_snapshot_info,
    decode_header,
    encode_header,
    file_name,
    parse_snapshot_index,
    read_verified_snapshot,
    write_snapshot,
)
from holdfast_jepsen.doubles.memory_disk import DiskOperation, MemoryDirectory

PAYLOAD = b"the state after entry 12"


@pytest.fixture
def files() -> MemoryDirectory:
    return MemoryDisk().open_directory(PATH)


def store(files: MemoryDirectory) -> SnapshotStore:
    return SnapshotStore(files, cluster="c", life=1)


def write(files: MemoryDirectory, *, index: int = 12, payload: bytes = PAYLOAD) -> SnapshotStore:
    made = store(files)
    name = made.new_temporary_name(index)
    info = write_snapshot(files, name, cluster="c", index=index, term=3, payload=payload)
    made.commit_temporary(name, info)
    return made


def test_snapshot_file_round_trips(files: MemoryDirectory) -> None:
    made = write(files)
    assert made.newest == compute_snapshot_info(12, 3, PAYLOAD)
    header, payload = made.load(12)
    assert (header, payload) == (SnapshotHeader(made.newest, "c", installed=False), PAYLOAD)
    assert made.open_reader(made.newest).read(4, 5) == b"state"
    assert files.list_files() == ["members", file_name(12)]


def test_every_bit_flip_and_truncation_is_detected(files: MemoryDirectory) -> None:
    made = write(files)
    disk = files._disk
    whole = disk.file_contents(PATH, file_name(12))
    for at in range(len(whole)):
        for damaged in (whole[:at], whole[:at] + bytes([whole[at] ^ 0x10]) + whole[at + 1 :]):
            disk.corrupt_file(PATH, file_name(12), damaged)
            with pytest.raises(SnapshotFileError):
                made.load(12)
    disk.corrupt_file(PATH, file_name(12), whole + b"\0")
    with pytest.raises(SnapshotFileError, match="the header says"):
        made.load(12)


def test_newer_format_and_wrong_magic_number_are_reported(files: MemoryDirectory) -> None:
    header = encode_header(
        SnapshotHeader(compute_snapshot_info(12, 3, PAYLOAD), "c", installed=True)
    )
    with pytest.raises(SnapshotFileError, match=r"format version 3.*newer version of holdfast"):
        decode_header(MAGIC + b"\3" + header[9:])
    with pytest.raises(SnapshotFileError, match="wrong magic number"):
        decode_header(bytes(HEADER_BYTES))
    assert decode_header(header).installed


def test_misnamed_or_foreign_cluster_snapshot_is_rejected(
    files: MemoryDirectory,
) -> None:
    made = write(files)
    files.rename(file_name(12), file_name(13))
    with pytest.raises(SnapshotFileError, match="holds the state at entry 12"):
        made.load(13)
    other = SnapshotStore(files, cluster="d", life=1)
    with pytest.raises(SnapshotFileError, match="belongs to cluster c, not to d"):
        other.load(13)


def test_files_with_non_snapshot_names_are_ignored(files: MemoryDirectory) -> None:
    made = write(files, index=20)
    strangers = ["snapshot-5", "snapshot-notes", "snapshot-0000000000000000000x", "journal-1"]
    for name in strangers:
        assert parse_snapshot_index(name) == 0
        files.create(name)
    made.remove_older_snapshots()
    made.remove_temporary_files()
    assert files.list_files() == sorted([*strangers, "members", file_name(20)])
    assert made.snapshot_indices() == [20]


def test_temporary_snapshot_with_unexpected_term_or_length_is_not_committed(
    files: MemoryDirectory,
) -> None:
    made = write(files)
    name = made.new_temporary_name(20)
    info = write_snapshot(files, name, cluster="c", index=20, term=3, payload=PAYLOAD)
    with pytest.raises(SnapshotFileError, match="another snapshot"):
        made.commit_temporary(name, SnapshotInfo(20, 4, info.length, info.digest))
    cut = files.open(name).read(0, HEADER_BYTES + 3)
    files.remove(name)
    files.create(name).write(0, cut)
    with pytest.raises(SnapshotFileError, match="bytes, "):
        made.commit_temporary(name, info)
    assert made.newest == compute_snapshot_info(12, 3, PAYLOAD)


@pytest.mark.parametrize("call", ["create", "write", "sync", "rename", "sync directory"])
def test_disk_error_while_receiving_is_reported_and_keeps_old_snapshot(
    files: MemoryDirectory, call: str
) -> None:
    made = write(files)
    receiver = SnapshotReceiver(made)
    info = compute_snapshot_info(30, 5, PAYLOAD)

    def fail(step: DiskOperation) -> None:
        if step.call == call:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    files._disk.before = fail

    def arrive() -> None:
        receiver.accept_offer(info)
        receiver.receive_chunk(30, 0, PAYLOAD)
        complete = receiver.finish_if_complete()
        assert complete is not None
        made.commit_temporary(complete.name, info)

    with pytest.raises(SnapshotError, match="No space left"):
        arrive()
    assert made.newest == compute_snapshot_info(12, 3, PAYLOAD)
    found = store(files._disk.copy_after_power_cut().open_directory(PATH))
    assert found.snapshot_indices() == [12]
    assert found.load(12)[1] == PAYLOAD


def test_inspect_verifies_snapshot_at_any_path_without_modifying_it(tmp_path: Path) -> None:
    info = compute_snapshot_info(12, 3, PAYLOAD)
    path = tmp_path / "copy of a snapshot"
    path.write_bytes(encode_header(SnapshotHeader(info, "c", installed=True)) + PAYLOAD)
    path.chmod(0o400)
    assert read_verified_snapshot(path) == (SnapshotHeader(info, "c", installed=True), PAYLOAD)
    path.chmod(0o600)
    path.write_bytes(path.read_bytes()[:-1] + b"?")
    with pytest.raises(SnapshotFileError, match="SHA-256"):
        read_verified_snapshot(path)


def test_chunk_beyond_announced_size_is_not_written(files: MemoryDirectory) -> None:
    receiver = SnapshotReceiver(store(files))
    receiver.accept_offer(compute_snapshot_info(30, 5, b"four"))
    assert receiver.receive_chunk(30, 0, b"fours") is None
    assert receiver.receive_chunk(30, 1, b"our") is None
    assert receiver.receive_chunk(31, 0, b"four") is None
    assert receiver.receive_chunk(30, 0, b"four") == 4
