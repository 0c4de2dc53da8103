"""Tests of the data directory: its owner's identity, its exclusive lock, and its boot counter."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_jepsen.doubles.memory_disk import MemoryDisk

PATH = Path("/data/n1")


def opened(disk: MemoryDisk, cluster: str = "c", node: str = "n1") -> DataDirectory:
    return DataDirectory.open(PATH, cluster=cluster, node=node, disk=disk)


def test_missing_directory_is_created_with_owner_only_permissions(tmp_path) -> None:
    directory = DataDirectory.open(tmp_path / "a" / "n1", cluster="c", node="n1")
    assert directory.path.stat().st_mode & 0o777 == 0o700
    assert directory.boot == 1
    assert len(directory.id) == 32
    directory.close()


def test_each_open_increments_boot_counter_and_keeps_directory_id(tmp_path) -> None:
    identities = set()
    for boot in (1, 2, 3):
        directory = DataDirectory.open(tmp_path / "n1", cluster="c", node="n1")
        assert directory.boot == boot
        identities.add(directory.id)
        directory.close()
    assert len(identities) == 1


def test_directory_in_use_is_refused_with_holder_pid(tmp_path) -> None:
    first = DataDirectory.open(tmp_path / "n1", cluster="c", node="n1")
    with pytest.raises(EngineFailure, match=rf"in use by a running node \(pid {os.getpid()}\)"):
        DataDirectory.open(tmp_path / "n1", cluster="c", node="n1")
    first.close()
    second = DataDirectory.open(tmp_path / "n1", cluster="c", node="n1")
    assert second.boot == 2, "the refused opening counts nothing"
    second.close()


@pytest.mark.parametrize(("cluster", "node"), [("other", "n1"), ("c", "n2")])
def test_the_directory_of_another_node_is_refused_unchanged(cluster, node) -> None:
    disk = MemoryDisk()
    opened(disk).close()
    steps = disk.steps
    with pytest.raises(EngineFailure, match="belongs to node n1 of cluster c, not to node"):
        opened(disk, cluster, node)
    assert disk.steps == steps
    opened(disk).close()  # and the lock was given back


def test_directory_with_unrelated_files_is_refused(tmp_path) -> None:
    (tmp_path / "thesis.txt").write_text("years of work")
    with pytest.raises(EngineFailure, match=r"not empty \(thesis\.txt\)"):
        DataDirectory.open(tmp_path, cluster="c", node="n1")
    (tmp_path / "thesis.txt").unlink()
    DataDirectory.open(tmp_path, cluster="c", node="n1").close()


@pytest.mark.parametrize(
    "content", [b"", b"{", b"[]", b"\xff\xfe", b'{"format": 1, "cluster": "c", "node": "n1"}']
)
def test_unreadable_identity_file_is_refused(content) -> None:
    disk = MemoryDisk()
    opened(disk).close()
    disk.corrupt_file(PATH, "identity.json", content)
    with pytest.raises(EngineFailure, match=r"identity\.json cannot be read"):
        opened(disk)


def test_newer_directory_format_is_refused() -> None:
    disk = MemoryDisk()
    opened(disk).close()
    fields = json.loads(disk.file_contents(PATH, "identity.json")) | {"format": 2}
    disk.corrupt_file(PATH, "identity.json", json.dumps(fields).encode())
    with pytest.raises(EngineFailure, match="has format 2"):
        opened(disk)


@pytest.mark.parametrize("content", [b"", b"4", b"four\n", b"-4\n", b"\n"])
def test_unreadable_boot_counter_is_refused(content) -> None:
    disk = MemoryDisk()
    opened(disk).close()
    disk.corrupt_file(PATH, "boot", content)
    with pytest.raises(EngineFailure, match="boot cannot be read"):
        opened(disk)


def test_a_flipped_bit_in_the_boot_counter_is_refused() -> None:
    """A node must refuse to start if the file that counts its starts is corrupt.

    The count marks the node's operations in the Raft log, so a reused value could give a new client an old result.
    """
    disk = MemoryDisk()
    for _ in range(3):
        opened(disk).close()
    content = disk.file_contents(PATH, "boot")
    for bit in range(8 * len(content)):
        flipped = bytearray(content)
        flipped[bit // 8] ^= 1 << bit % 8
        disk.corrupt_file(PATH, "boot", bytes(flipped))
        with pytest.raises(EngineFailure, match="boot cannot be read"):
            opened(disk)


def test_manually_repaired_boot_counter_is_accepted() -> None:
    disk = MemoryDisk()
    opened(disk).close()
    disk.corrupt_file(PATH, "boot", b"70\n")
    assert opened(disk).boot == 71


def test_data_directory_path_that_is_a_file_is_refused(tmp_path) -> None:
    (tmp_path / "n1").write_text("")
    with pytest.raises(EngineFailure, match="cannot be used"):
        DataDirectory.open(tmp_path / "n1", cluster="c", node="n1")


def test_power_cut_during_open_never_repeats_boot_number_or_blocks_startup() -> None:
    disk = MemoryDisk()
    returned = 0
    tried = 0

    def cut(_) -> None:
        nonlocal tried
        for left in disk.possible_power_cut_states():
            assert opened(left).boot > returned
            tried += 1

    disk.before = cut
    for _ in range(2):
        directory = opened(disk)
        returned = directory.boot
        directory.close()
    assert tried > 100
