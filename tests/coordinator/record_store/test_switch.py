"""Tests that the switch to a new generation of the record store does little work in one step."""

import asyncio
import gc
from contextlib import closing
from unittest import mock

import pytest

from coordinator.record_store.stored_node import StoredNode
from holdfast.table.entities import Closure
from holdfast.table.formats import stored_records
from holdfast.table.formats.record_store import DONE
from holdfast_coordinator.node import node_store
from holdfast_jepsen.doubles.memory_record_store import MemoryRecordStore


def put(records, number, deadline_ms):
    records.put_done(Closure(f"k{number}", "done", number, "completed", deadline_ms, "paid"))


@pytest.fixture
def records():
    made = stored_records.StoredRecords()
    made.expects_store = True
    for number in range(100):
        put(made, number, 1_000 + number)
    return made


def test_switch_visits_and_keeps_only_the_changes_that_the_store_lacks(records):
    store = MemoryRecordStore.build(records)
    records.delete("k1")
    records.delete("k2")
    put(records, 1, 500)
    expected = [each for each in records.sorted_changes() if each[0] in ("k1", "k2")]
    changes, heap, _ = records.list_containers()
    changes["k98"] = heap[-1] = None  # a visit would raise TypeError
    records.attach_store(store)
    assert (records.change_count, records.sorted_changes()) == (2, expected)
    overhead = stored_records.CHANGE_OVERHEAD_BYTES
    assert records.change_bytes == 2 * (overhead + len("k1")) + len(expected[0][1])
    assert [records.drop_first(DONE).key for _ in range(3)] == ["k1", "k0", "k3"]


def test_deleted_records_are_not_skipped_again_after_a_switch(records, monkeypatch):
    monkeypatch.setattr(stored_records, "READ_AHEAD_RECORDS", 4)
    records.attach_store(store := MemoryRecordStore.build(records))
    for number in range(90):
        records.delete(f"k{number}")
    assert records.first_position(DONE) == 1_090
    records.attach_store(watched := mock.Mock(wraps=store, writes=store.writes))
    assert (records.first_position(DONE), watched.scan_index.call_count) == (1_090, 1)


@pytest.mark.slow
def test_changes_stay_tracked_by_the_collector_so_that_they_never_become_young_again(records):
    gc.collect()
    assert gc.is_tracked(records.list_containers()[0])


async def test_idle_node_frees_stored_changes_a_few_at_a_time(tmp_path, monkeypatch):
    monkeypatch.setattr(node_store, "FREED_PER_TURN", 4)
    with closing(StoredNode(tmp_path)) as node:
        for number in range(12):
            node.complete(f"k{number}")
        replaced = node.machine.state.records.list_containers()
        node.take_snapshot()
        for remaining in (20, 16, 12, 8, 4):
            assert sum(map(len, replaced)) == remaining
            await asyncio.sleep(0)
        assert node.machine.snapshot() == node.twin.snapshot()
