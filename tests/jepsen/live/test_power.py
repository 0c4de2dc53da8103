"""Tests of the file-backed disk that simulates power loss in live runs by discarding unsynced writes."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast_coordinator.raft.snapshot.attachments import seal_directory
from holdfast_coordinator.raft.storage.disk import Directory, OsDirectory, replace_file
from holdfast_jepsen.doubles.memory_disk import MemoryDisk
from holdfast_jepsen.live.disks import power, store_power
from holdfast_jepsen.live.disks.power import VolatileDisk, count_unsynced_writes

NAMES = st.sampled_from("abc")
STEPS = st.lists(
    st.one_of(
        st.tuples(st.sampled_from(["create", "remove", "reserve", "sync"]), NAMES),
        st.tuples(st.just("rename"), NAMES, NAMES),
        st.tuples(st.just("write"), NAMES, st.integers(0, 9), st.binary(min_size=1, max_size=5)),
        st.just(("sync directory",)),
    ),
    max_size=25,
)


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(power, "SYNC_SECONDS", 0.0)


def contents(directory: Directory) -> dict[str, bytes]:
    """Return the contents of each file in a directory, keyed by name."""
    found = {}
    for name in directory.list_files():
        file = directory.open(name)
        found[name] = file.read(0, 1_000)
        assert file.size() == len(found[name])
        file.close()
    return found


def take(directory: Directory, step: tuple[object, ...]) -> None:
    """Apply one generated file operation to a directory, skipping operations on files that do not exist."""
    match step:
        case ("sync directory",):
            directory.sync()
        case ("create", str(name)):
            directory.create(name).close()
        case (_, str(name), *_) if name not in directory.list_files():
            pass
        case ("remove", str(name)):
            directory.remove(name)
        case ("rename", str(name), str(other)):
            if other != name:
                directory.rename(name, other)
        case (_, str(name), *rest):
            file = directory.open(name)
            match rest:
                case [int(offset), bytes(data)]:
                    file.write(offset, data)
                case _ if step[0] == "reserve":
                    file.preallocate(12)
                case _:
                    file.sync()
            file.close()


@pytest.mark.slow
@given(STEPS)
def test_power_loss_drops_the_same_data_on_the_file_backed_and_in_memory_test_disks(
    tmp_path_factory: pytest.TempPathFactory, steps: list[tuple[object, ...]]
) -> None:
    path = tmp_path_factory.mktemp("power") / "n1"
    memory = MemoryDisk()
    real, model = VolatileDisk().open_directory(path), memory.open_directory(path)
    for step in steps:
        take(real, step)
        take(model, step)
        assert contents(real) == contents(model)
    left = memory.copy_after_power_cut().open_directory(path)
    real.close()
    assert contents(VolatileDisk().open_directory(path)) == contents(left)
    shutil.rmtree(path.parent)


def test_unsynced_write_count_is_visible_outside_process_and_resets_on_restart(
    tmp_path: Path,
) -> None:
    directory = VolatileDisk().open_directory(tmp_path / "n1")
    replace_file(directory, "vote", b"for n2")
    assert count_unsynced_writes(tmp_path / "n1") == 0
    directory.open("vote").write(4, b"n3")
    assert count_unsynced_writes(tmp_path / "n1") == 1
    assert (tmp_path / "n1" / "vote").read_bytes() == b"for n2"
    VolatileDisk().open_directory(tmp_path / "n1")
    assert count_unsynced_writes(tmp_path / "n1") == 0


def test_simulated_power_loss_discards_store_files_and_contents_that_were_not_fsynced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in store_power.SYNC_CALLS:
        monkeypatch.setattr(os, name, store_power.with_sync_log(getattr(os, name)))
    folder = tmp_path / "n1" / "store-7.tmp" / "records"
    folder.mkdir(parents=True)
    (folder / "sealed").write_bytes(b"kept")
    seal_directory(folder.parent, ())
    (folder / "named").write_bytes(b"lost")
    OsDirectory(folder).sync()
    (folder / "unnamed").write_bytes(b"lost")
    store = folder.parent.rename(tmp_path / "n1" / "store-7")
    store_power.lose_unsynced_store_files(tmp_path / "n1")
    left = {path.name: path.read_bytes() for path in (store / "records").iterdir()}
    assert left == {"sealed": b"kept", "named": b""}
