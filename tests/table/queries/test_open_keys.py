"""Tests that the indexes of listings give the same keys as a full scan, at a cost independent of the keys on other pages."""

from __future__ import annotations

import random

import pytest

from holdfast.table import event_log
from holdfast.table.containers import sorted_keys
from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.incarnations import begin_incarnation, incarnation_of
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.once import open_keys
from holdfast.table.once.import_rules import WITH_RECORD
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Complete,
    Entry,
    ImportRecords,
    MarkAttempt,
    MarkWithNote,
    OpenSession,
    Origin,
    Release,
    ReleaseWithOutcome,
    Resolve,
    ResolveDone,
    SetVerification,
    Terms,
)
from holdfast.table.portable import PortableDoubt, PortableRecord
from holdfast.table.queries import key_index, scanning
from holdfast.table.queries.scanning import IN_USE, KeyPageScan, closed_key_filter
from holdfast_jepsen.doubles.memory_record_store import MemoryRecordStore

KEYS = [f"{prefix}/{number}" for prefix in "ab" for number in range(8)]


class Table:
    def __init__(self):
        self.machine, self.sequence = Machine(Limits()), 0

    def do(self, operation, elapsed_ms=0):
        self.sequence += 1
        addressed = ((Origin("n1", 1, self.sequence), operation),)
        return self.machine.apply(Entry(1, elapsed_ms, addressed, 1, HIGHEST_LEVEL))[-1][1]

    def load(self, keys, check_after_ms):
        doubt = PortableDoubt("expired", check_after_ms=check_after_ms)
        for start in range(0, len(keys), 100):
            records = tuple(PortableRecord(key, "d", doubt=doubt) for key in keys[start:][:100])
            self.do(ImportRecords(records, 0, "", "ivan"))

    def list_keys(self, prefix, by, limit=3):
        keys, after = self.machine.list_keys(closed_key_filter(by), prefix, None, limit)
        while after is not None:
            page, after = self.machine.list_keys(closed_key_filter(by), prefix, after, limit)
            keys += page
        return keys


def change_at_random(table, rng):
    key, state = rng.choice(KEYS), table.machine.state
    session, after_ms = f"s{state.cluster_time_ms // 500}", rng.choice((0, 50, 400))
    table.do(OpenSession(session, 1_000), rng.choice((0, 0, 30)))
    attempt = Attempt(key, "d", True, None, rng.random() < 0.5, payment=True, reopen=True)
    choices = [Acquire((key,), session, terms=Terms(attempt=attempt))] * 2
    if state.holds:
        hold = rng.choice(list(state.holds.values()))
        own = hold.session, hold.token
        choices += [
            *[MarkAttempt(*own, "pending", after_ms)] * 3,
            MarkAttempt(*own, "not_done", 0),
            MarkWithNote(*own, "pending", after_ms, "paid"),
            Release(*own),
            ReleaseWithOutcome(*own, "no_effect"),
            Complete(*own, "r", 1_000),
        ]
    if (closure := state.find_closure(key)) is None:
        doubt = PortableDoubt("expired", check_after_ms=rng.choice((None, after_ms)))
        choices.append(ImportRecords((PortableRecord(key, "d", doubt=doubt),), 0, "", "ivan"))
    else:
        resolving = key, closure.token, "why", "ivan"
        choices.append(rng.choice((Resolve(*resolving), ResolveDone(*resolving, "r", 1_000))))
    table.do(rng.choice(choices))


@pytest.mark.parametrize("slack", [-20, 10_000])
def test_listings_equal_a_scan_after_changes_snapshot_loads_and_restores(monkeypatch, slack):
    monkeypatch.setattr(sorted_keys, "CHUNK_KEYS_MAX", 2)
    monkeypatch.setattr(open_keys, "KEYS_PER_STEP", 3)
    monkeypatch.setattr(open_keys, "BACKLOG_SLACK", slack)
    table, rng, seen = Table(), random.Random(slack), set()  # noqa: S311 - a seeded walk
    for step in range(1, 1_400):
        for _ in range(rng.randint(1, 3)):
            change_at_random(table, rng)
        if step % 150 == 0:
            table.machine = Machine.restore(table.machine.snapshot(), Limits())
        if step % 110 == 0:
            incarnation = incarnation_of(table.machine) + 1
            begin_incarnation(table.machine, incarnation, keep_holds=step % 220 == 0)
            table.sequence = 0
            table.do(SetVerification("end", "", 0, "or new keys are refused", "ivan"))
        prefix = rng.choice(("", "a/", "b/"))
        scanned = table.machine.closures(prefix, None, None, 100)[0]
        overdue = [each for each in scanned if each.by == "in_doubt"]
        checks = [e for e in overdue if e.doubt.check_after_ms is not None and not e.doubt.note]
        for by, expected in {
            "pending": [each for each in scanned if each.by == "pending"],
            "in_doubt": overdue,
            "checks": checks,
            "doubts": [each for each in overdue if each not in checks],
        }.items():
            assert table.list_keys(prefix, by) == [each.key for each in expected]
            seen |= {by} if len(expected) > 3 else set()
    assert len(seen) == 4


def test_listing_examines_only_the_keys_of_its_pages(monkeypatch):
    table, examined = Table(), []
    overdue = [f"a/{number:04}" for number in range(500)]
    table.load(overdue, 0)
    table.load([f"b/{number}" for number in range(500)], 60_000)
    table.load(["b/lost"], None)
    assert len(table.list_keys("", "pending", 1_000)) == 500
    classify = open_keys.classify_open_key
    for module in (open_keys, scanning):
        monkeypatch.setattr(
            module, "classify_open_key", lambda *args: examined.append(args) or classify(*args)
        )
    assert table.list_keys("b/", "checks") == []
    assert table.list_keys("", "doubts") == ["b/lost"]
    assert len(examined) == 1
    assert table.list_keys("a/", "checks") == overdue
    assert len(examined) == 501


def test_index_is_built_in_steps_and_dropped_when_nobody_reads_it(monkeypatch):
    monkeypatch.setattr(open_keys, "KEYS_PER_STEP", 10)
    monkeypatch.setattr(open_keys, "BACKLOG_SLACK", 0)
    table = Table()
    table.load(KEYS, None)
    state = table.machine.state
    assert state.open_keys is None
    scan = KeyPageScan(closed_key_filter("doubts"), ("",), None, 100)
    assert [scan.step(state), scan.step(state)] == [False, True]
    for key in KEYS:
        table.do(Resolve(key, state.closures[key].token, "why", "ivan"))
    assert state.open_keys is None


def test_page_and_cursor_omit_the_keys_that_the_caller_may_not_read():
    table = Table()
    table.load(KEYS, None)
    kind = closed_key_filter("doubts")._replace(has=lambda _, key: key in ("a/5", "b/7"))
    assert table.machine.list_keys(kind, "", None, 2) == (["a/5"], "a/5")
    assert table.machine.list_keys(kind, "", "a/5", 2) == (["b/7"], None)


LISTINGS = {
    "locks": IN_USE,
    "export": WITH_RECORD,
    **{str(by): closed_key_filter(by) for by in (None, "done", "delay")},
}


def read_all_pages(machine, kind, limit):
    keys, after = machine.list_keys(kind, "", None, limit)
    while after is not None:
        page, after = machine.list_keys(kind, "", after, limit)
        keys += page
    return keys


def flush_records(machine):
    machine.state.records.expects_store = True
    machine.attach_store(MemoryRecordStore.build(machine.state.records))


@pytest.mark.parametrize(("slack", "blocks"), [(0, 100), (10**9, 100), (10**9, 1)])
def test_every_listing_has_the_matching_keys_while_its_index_follows_the_events(
    monkeypatch, slack, blocks
):
    monkeypatch.setattr(event_log, "EVENT_BLOCK_RECORDS", 3)
    monkeypatch.setattr(scanning, "KEYS_PER_STEP", 2)
    monkeypatch.setattr(key_index, "KEYS_PER_STEP", 3)
    monkeypatch.setattr(key_index, "EVENTS_PER_STEP", 2)
    monkeypatch.setattr(key_index, "OUTDATED_SLACK", slack)
    table, rng = Table(), random.Random(slack + blocks)  # noqa: S311 - a seeded walk
    state = table.machine.state
    state.event_log.blocks_max = blocks
    flush_records(table.machine)
    for _ in range(500):
        change_at_random(table, rng)
        if rng.random() < 0.03:
            table.do(ImportRecords((PortableRecord(rng.choice(KEYS), generation=1),), 0, "", "o"))
        if rng.random() < 0.05:
            flush_records(table.machine)
        for kind in rng.sample(list(LISTINGS.values()), 2):
            expected = [key for key in KEYS if kind.has(state, key)]
            assert read_all_pages(table.machine, kind, 3) == expected


@pytest.mark.parametrize("name", ["locks", "export", "None", "done"])
def test_pages_of_a_listing_together_read_each_key_a_few_times(monkeypatch, name):
    """The keys are stored results, results in memory, pending keys and held locks, so some of them never match."""
    monkeypatch.setattr(scanning, "KEYS_PER_STEP", 10)
    table, count, reads = Table(), 100, []
    table.do(OpenSession("s", 60_000))
    for prefix in "ab":
        flush_records(table.machine)
        done = [PortableRecord(f"{prefix}/{each}", "d", "r", 60_000) for each in range(count)]
        table.do(ImportRecords(tuple(done), 0, "", "ivan"))
    table.load([f"c/{each}" for each in range(count)], 60_000)
    for each in range(count):
        table.do(Acquire((f"d/{each}",), "s"))
    iterate, indexes = key_index.KeyIndex.iterate_from, set()

    def count_reads(index, first):
        indexes.add(index)
        return (reads.append(key) or key for key in iterate(index, first))

    monkeypatch.setattr(key_index.KeyIndex, "iterate_from", count_reads)
    keys = read_all_pages(table.machine, LISTINGS[name], 10)
    assert len(keys) == {"locks": count, "done": 2 * count}.get(name, 3 * count)
    assert len(indexes) == 1
    assert len(reads) <= 3 * 4 * count


def test_index_of_a_listing_is_dropped_when_nobody_has_read_it_for_a_minute():
    table = Table()
    table.load(KEYS, None)
    assert table.list_keys("", None) == KEYS
    table.do(OpenSession("s", 1_000))
    assert table.machine.state.key_indexes
    while table.machine.cluster_time_ms <= key_index.IDLE_MS_MAX:
        table.do(OpenSession("s", 1_000), 1_000)
    assert not table.machine.state.key_indexes
