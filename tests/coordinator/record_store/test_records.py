"""Tests that a lock table on the RocksDB record store gives the same answers as one that keeps everything in memory."""

import random

import pytest

from coordinator.record_store.stored_node import StoredNode, read_whole_state
from holdfast.table.formats.stored_records import StoreNotAttached
from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import Resolve, ResolveDone, Terms
from holdfast.table.outcomes import Granted


def list_pages(machine, prefix, by, limit):
    pages, after = [], None
    while True:
        page, after = machine.closures(prefix, by, after, limit)
        pages += page
        if after is None:
            return pages


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_lock_table_gives_the_same_results_with_records_in_rocksdb_and_in_memory(
    tmp_path, monkeypatch, seed
):
    monkeypatch.setattr("holdfast.table.formats.stored_records.READ_AHEAD_RECORDS", 3)
    monkeypatch.setattr("holdfast.table.queries.scanning.KEYS_PER_STEP", 3)
    rng = random.Random(seed)  # noqa: S311 - seeded test data
    node = StoredNode(tmp_path, Limits(previous_max=5, unclean_max=6))
    keys = [f"{prefix}/{number}" for prefix in ("a", "ü", "\U0001f4b3") for number in range(12)]
    built = None
    for step in range(400):
        key, choice = rng.choice(keys), rng.random()
        view = node.machine.lock(key)
        token = (view.closed or view.previous).token if view.closed or view.previous else 0
        if choice < 0.4 and not view.closed and not view.holders:
            node.complete(key, "r" * rng.randrange(9), rng.randrange(1_000, 20_000))
        elif choice < 0.6:
            node.acquire(key, terms=Terms(require_clean=rng.random() < 0.5))
        elif choice < 0.65:
            node.apply(Resolve(key, token, "checked", "operator"))
        elif choice < 0.75:
            node.apply(ResolveDone(key, token, "checked", "operator", str(step), 5_000))
        else:
            node.apply(elapsed_ms=rng.randrange(500))
        if step % 70 == 30:
            built = node.build_snapshot()
        if step % 70 == 50:  # a node goes on while the subprocess works
            node.commit_snapshot(*built)
        if step % 10 == 0:
            check_invariants(node.machine)
            assert node.machine.snapshot() == node.twin.snapshot()
            assert node.machine.state_hash() == node.twin.state_hash()
            for prefix in ("", "ü/1"):
                expected = node.twin.closures(prefix, "done", None, 100)[0]
                assert list_pages(node.machine, prefix, "done", 4) == expected
    assert node.machine.counts().done > 3
    node.take_snapshot()
    assert node.machine.state.records.change_count == 0
    assert read_whole_state(node.snapshots) == node.twin.snapshot()
    node.close()


def test_lock_lookup_raises_if_a_snapshot_is_restored_without_its_database_files(node):
    node.complete("pay/1")
    node.take_snapshot()
    machine = Machine.restore(node.machine.snapshot_beside_store())
    assert machine.counts().done == 1
    with pytest.raises(StoreNotAttached):
        machine.lock("pay/1")


def test_database_records_the_last_applied_raft_index_when_a_snapshot_is_taken(node):
    node.complete("pay/1")
    node.take_snapshot()
    assert node.machine.state.records.store.applied_index == len(node.journal)


@pytest.mark.slow
def test_the_space_of_expired_records_is_reused(node):
    rng, sizes = random.Random(1), []  # noqa: S311 - seeded test data
    for _ in range(9):
        for _ in range(60):
            node.complete(rng.randbytes(8).hex(), rng.randbytes(1_000).hex(), retain_ms=1_000)
        node.take_snapshot()
        sizes.append(sum(each.stat().st_size for each in node.store_path.glob("records/*.sst")))
        for _ in range(3):
            node.apply(elapsed_ms=500)
    assert max(sizes) < 4 * sizes[0]
    assert node.machine.counts().done == 0
    assert isinstance(node.acquire("any"), Granted)
