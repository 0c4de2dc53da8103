"""Tests of export and import in the lock table: round trips, conflicts, limits, the token floor and paging."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import astuple, replace

from holdfast import wire
from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.formats.packing import pack
from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.once import verification
from holdfast.table.once.import_rules import WITH_RECORD
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Checkpoint,
    Complete,
    Entry,
    ImportRecords,
    OpenSession,
    Origin,
    Release,
    ReleaseWithOutcome,
    Resolve,
    SetVerification,
    Terms,
)
from holdfast.table.portable import RECORDS_PER_IMPORT_MAX, PortableDoubt, PortableRecord
from holdfast.table.queries import scanning
from holdfast_jepsen.doubles.memory_record_store import MemoryRecordStore
from holdfast_jepsen.sim.table import life_cycle, transfers
from holdfast_jepsen.sim.table.operations import KEYS, WIDE
from holdfast_jepsen.sim.table.pair import Pair, export_records

BASE = 1 << 40
DOUBT = PortableDoubt("expired", 70)


class Store:
    """A lock table with one session, which checks its invariants after every operation."""

    def __init__(self, **limits):
        self.machine = Machine(Limits(**limits))
        self.sequence = 0
        self.do(OpenSession("s", 60_000))

    def entry(self, operation, elapsed_ms=0):
        self.sequence += 1
        addressed = ((Origin("n1", 1, self.sequence), operation),)
        return Entry(1, elapsed_ms, addressed, 1_700_000_000_000, HIGHEST_LEVEL)

    def do(self, operation, elapsed_ms=0):
        outcome = self.machine.apply(self.entry(operation, elapsed_ms))[-1][1]
        check_invariants(self.machine)
        return outcome

    def load(self, *records, floor=0, prefix="", elapsed_ms=0):
        return self.do(ImportRecords(records, floor, prefix, "ivan"), elapsed_ms)

    def attempt(self, key):
        return self.do(Acquire((key,), "s", terms=Terms(attempt=Attempt(key, "d1", True))))

    def export(self):
        return export_records(self.machine, 3)


def done(key, result="paid", retain_ms=9_000):
    return PortableRecord(key, "d1", result, retain_ms)


def in_doubt(key, digest="d1", **fields):
    return PortableRecord(key, digest, doubt=replace(DOUBT, **fields))


@pytest.mark.parametrize("seed", range(6))
def test_export_of_an_import_equals_the_first_export_and_a_second_import_changes_nothing(seed):
    rng = random.Random(seed)  # noqa: S311 -- reproducible
    source, moved = Pair(WIDE, HIGHEST_LEVEL), 0
    for _ in range(12):
        for _ in range(8):
            step = life_cycle.draw_next_step(rng, source.model, rng.choice(KEYS))
            source.step([("n1", "next", step)], rng.choice((0, 0, 30)), 1)
        records, target = export_records(source.machine, 3), Store()
        first = target.load(*records, floor=source.machine.last_token)
        assert first.outcomes == ("added",) * len(records)
        assert first.floor > source.machine.last_token
        assert target.export() == records
        listed, revision = (
            target.machine.closures("", None, None, 9),
            target.machine.counts().revision,
        )
        assert target.load(*records).outcomes == ("unchanged",) * len(records)
        assert target.export() == records
        assert target.machine.closures("", None, None, 9) == listed
        assert target.machine.counts().revision == revision
        moved += len(records)
    assert moved >= 12


def test_later_import_turns_an_imported_doubt_into_a_result_unless_a_body_ran_here():
    store = Store()
    store.load(in_doubt("a"), in_doubt("b"))
    store.do(Release("s", store.attempt("b").token))
    own = store.export()[1]
    assert store.load(done("a"), done("b")).outcomes == ("updated", "other_attempt")
    assert store.export() == [done("a"), own]
    assert store.load(in_doubt("a")).outcomes == ("already_done",)


def test_import_does_not_let_an_attempt_take_over_the_doubt_of_a_plain_lock():
    store = Store()
    token = store.do(Acquire(("a",), "s", terms=Terms(on_unclean="refuse"))).token
    store.do(ReleaseWithOutcome("s", token, "unclean"))
    assert store.load(in_doubt("a")).outcomes == ("other_attempt",)
    assert store.attempt("a").code == "in_doubt"


def test_imported_result_drops_the_checkpoint_of_unfinished_work():
    store = Store()
    token = store.do(Acquire(("a",), "s")).token
    store.do(Checkpoint("s", token, "half"))
    store.do(ReleaseWithOutcome("s", token, "failed"))
    assert store.machine.lock("a").checkpoint is not None
    store.load(done("a"))
    assert store.machine.lock("a").checkpoint is None


def test_import_leaves_a_free_key_alone_while_a_request_waits_for_it():
    store = Store()
    token = store.do(Acquire(("b",), "s")).token
    store.do(Acquire(("a", "b"), "waiter", 9_000, 9_000))
    assert store.load(done("a"), done("b"), done("c")).outcomes == ("held", "held", "added")
    assert store.do(Release("s", token)).keys == ("a", "b")


@pytest.mark.parametrize(
    ("floor", "token"),
    [
        (0, 1),
        (77, 78),
        (BASE // 2 - 1, BASE // 2),
        (BASE - 2, BASE + 1),
        (BASE - 1, BASE + 1),
        (16 * BASE + 5, 17 * BASE + 1),
        (wire.IMPORTED_FLOOR_MAX, wire.IMPORTED_FLOOR_MAX + BASE + 1),
    ],
)
def test_tokens_after_an_import_are_above_its_floor_and_far_from_running_out(floor, token):
    store = Store()
    assert store.load(floor=floor).floor == token
    assert store.load(floor=floor).floor == token + 1
    assert store.attempt("a").token == token + 2


def test_tokens_after_an_import_are_above_its_generations():
    store = Store()
    store.load(PortableRecord("a", generation=900))
    granted = store.attempt("a")
    assert (granted.attempt.generation, granted.token) == (900, 902)


@pytest.mark.parametrize(
    ("limit", "value", "records"),
    [
        ("done_max", 1, (done("a"), in_doubt("b"))),
        ("done_bytes_max", 7, (done("a"), done("b"))),
        ("in_doubt_max", 1, (in_doubt("a"), in_doubt("b", None))),
        ("in_doubt_max", 1, (PortableRecord("a", generation=1), PortableRecord("b", generation=1))),
    ],
)
def test_batch_beyond_a_limit_changes_nothing_and_its_first_record_fits(limit, value, records):
    store = Store(**{limit: value})
    assert store.load(*records, floor=50).limit == limit
    assert (store.export(), store.machine.last_token, store.machine.state.periods) == ([], 0, {})
    assert store.load(records[0]).outcomes == ("added",)
    assert store.load(records[0]).outcomes == ("unchanged",)


def test_full_table_accepts_a_batch_that_takes_no_further_room():
    store = Store(done_max=1, in_doubt_max=1)
    store.load(in_doubt("a"))
    assert store.load(in_doubt("b", None), done("a")).outcomes == ("added", "updated")


def test_ended_periods_do_not_count_towards_the_limit_of_a_continued_import(monkeypatch):
    monkeypatch.setattr(verification, "PERIODS_MAX", 2)
    store = Store()
    store.load(prefix="b")
    store.do(SetVerification("start", "a", 400, "moved", "olga"))
    assert store.load(prefix="b/1", elapsed_ms=399).limit == "verification_periods"
    assert store.load(prefix="b/1", elapsed_ms=1).outcomes == ()


TOO_MANY = tuple(done(f"k{number}") for number in range(RECORDS_PER_IMPORT_MAX + 1))


@pytest.mark.parametrize(
    "record",
    [*transfers.INVALID_RECORDS, done("a", "\ud800"), in_doubt("a", arguments="\ud800")],
)
def test_invalid_record_refuses_its_batch_and_is_named_by_position(record):
    store = Store()
    refusal = store.load(done("z"), record)
    assert (refusal.code, refusal.field) == ("bad_request", "records[1]")
    assert store.export() == []


@pytest.mark.parametrize(
    ("operation", "field"),
    [
        (ImportRecords(TOO_MANY, 0, "", "ivan"), "records"),
        (ImportRecords((done("a"), done("a")), 0, "", "ivan"), "records"),
        (ImportRecords((done("a"),), 0, "b", "ivan"), "records[0]"),
        (ImportRecords((), -1, "", "ivan"), "floor"),
        (ImportRecords((), 0, "\ud800", "ivan"), "prefix"),
        (ImportRecords((), 0, "", ""), "operator"),
        (SetVerification("start", "", -1, "why", "olga"), "duration_ms"),
        (SetVerification("start", "a\n", 5, "why", "olga"), "prefix"),
        (SetVerification("end", "", 0, "", "olga"), "reason"),
    ],
)
def test_invalid_request_is_refused_with_its_field_and_starts_no_period(operation, field):
    store = Store()
    assert store.do(operation).field == field
    assert store.machine.state.periods == {}


def test_largest_batch_is_applied_in_steps_with_the_same_result_as_at_once():
    store, other = Store(), Store()
    batch = ImportRecords(TOO_MANY[1:], 0, "", "ivan")
    outcomes = []
    steps = sum(1 for _ in store.machine.apply_in_steps(store.entry(batch), outcomes))
    assert steps >= RECORDS_PER_IMPORT_MAX
    assert outcomes[0][1] == other.do(batch)
    assert store.machine.snapshot() == other.machine.snapshot()


def test_snapshot_keeps_the_origin_of_a_doubt_and_stores_an_own_one_without_the_later_fields():
    store = Store()
    store.do(Release("s", store.attempt("own").token))
    store.load(in_doubt("imported"))
    snapshot = store.machine.snapshot()
    assert pack(astuple(store.machine.state.closures["own"].details)[:-4]) in snapshot
    store.machine = Machine.restore(snapshot)
    assert store.machine.snapshot() == snapshot
    assert store.load(done("imported"), done("own")).outcomes == ("updated", "other_attempt")


@pytest.mark.parametrize("seed", range(8))
def test_paged_export_lists_each_lasting_record_once_while_keys_and_the_store_change(
    seed, monkeypatch
):
    monkeypatch.setattr(scanning, "KEYS_PER_STEP", 2)
    rng = random.Random(seed)  # noqa: S311 -- reproducible
    store, lasting = Store(), [f"k{number:02}" for number in range(16)]
    store.load(*(rng.choice((done, in_doubt))(key) for key in lasting))
    records = store.machine.state.records

    def change():
        key = rng.choice(lasting)
        view = store.machine.lock(key)
        if view.holders:
            store.do(Complete("s", view.holders[0].token, "paid", 9_000))
        elif view.closed.by == "in_doubt":
            store.attempt(key)
        elif passing := store.machine.lock(f"{key}+").closed:
            store.do(Resolve(passing.key, passing.token, "gone", "olga"))
        else:
            store.load(done(f"{key}+"))
        if rng.random() < 0.2:
            records.expects_store = True
            store.machine.attach_store(MemoryRecordStore.build(records))

    listed, after = [], None
    for _ in range(40):
        scan = scanning.KeyPageScan(WITH_RECORD, ("k",), after, 3)
        while not scan.step(store.machine.state):
            change()
        listed += scan.keys
        if (after := scan.following) is None:
            break
    assert listed == sorted(set(listed))
    assert [key for key in listed if not key.endswith("+")] == lasting


@pytest.mark.parametrize("field", ["age_ms", "ended_wall_ms", "later_wall_ms", "later_attempts"])
def test_doubt_with_a_number_that_would_break_listings_and_exports_is_refused(field):
    refusal = Store().load(in_doubt("a", **{field: wire.INTEGER_MAX}))
    assert (refusal.field, refusal.detail.split()[0]) == ("records[0]", field)
