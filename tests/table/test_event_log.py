"""Tests of the lock table's event log: ordered reads without gaps, size bounds, and the tamper-evident hash chain."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.table.event_log import (
    GENESIS_HASH,
    EventLog,
    EventRecord,
    NoLongerKept,
    SealedEventBlock,
    compute_block_hash,
    decode_block,
)
from holdfast.table.invariants import InvariantViolation, check_invariants
from holdfast.table.limits.definitions import EVENT_BLOCK_KEYS, EVENT_BLOCK_RECORDS, Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    Complete,
    Entry,
    ForceRelease,
    OpenSession,
    Operation,
    Origin,
    Release,
    Resolve,
    Terms,
)

pytestmark = pytest.mark.slow

KEYS = ("a", "b", "key-with-a-longer-name", "é")


def written(event_log: EventLog, count: int, keys: int = 1) -> None:
    for _ in range(count):
        token = event_log.last_revision + 1
        names = tuple(f"{KEYS[(token + n) % len(KEYS)]}{n // len(KEYS) or ''}" for n in range(keys))
        event_log.append(("granted", token * 10, 0, token, names), keys)


def kept(event_log: EventLog) -> list[EventRecord]:
    return event_log.read(event_log.first_revision - 1, event_log.last_revision)


def test_paged_reads_return_each_revision_once_without_gaps() -> None:
    event_log = EventLog(10, 1_000_000)
    written(event_log, 3 * EVENT_BLOCK_RECORDS + 17)
    whole = event_log.read(0, 10_000)
    assert [record.revision for record in whole] == list(range(1, event_log.last_revision + 1))
    assert [record.token for record in whole] == [record.revision for record in whole]
    for page in (1, 7, EVENT_BLOCK_RECORDS, 300):
        after, paged = 0, []
        while part := event_log.read(after, page):
            assert len(part) <= page
            paged += part
            after = part[-1].revision
        assert paged == whole
    assert event_log.read(event_log.last_revision, 10) == []
    assert event_log.read(event_log.last_revision + 5, 10) == []


def test_empty_event_log_is_readable_from_revision_1() -> None:
    event_log = EventLog(1, 1)
    assert (event_log.last_revision, event_log.first_revision, event_log.head) == (
        0,
        1,
        GENESIS_HASH,
    )
    assert event_log.read(0, 10) == []
    assert list(event_log.events_of_key("a", 0)) == []


@pytest.mark.parametrize("bounds", [(2, 1_000_000), (100, 12_000), (1, 1)])
def test_read_raises_no_longer_kept_only_for_evicted_revisions(bounds: tuple[int, int]) -> None:
    event_log = EventLog(*bounds)
    for _ in range(5 * EVENT_BLOCK_RECORDS):
        written(event_log, 1)
        assert len(event_log.blocks) <= bounds[0]
        assert event_log.size <= bounds[1]
        assert event_log.size == sum(len(block.packed) for block in event_log.blocks)
    assert event_log.first_revision > 1
    for after in range(event_log.last_revision + 1):
        if after + 1 < event_log.first_revision:
            with pytest.raises(NoLongerKept):
                event_log.read(after, 1)
        else:
            assert [r.revision for r in event_log.read(after, 1)] == [after + 1][
                : event_log.last_revision - after
            ]


def test_event_log_starts_a_new_block_when_the_current_one_reaches_its_key_limit() -> None:
    event_log = EventLog(10, 10_000_000)
    written(event_log, EVENT_BLOCK_KEYS // 64 - 1, keys=64)
    assert event_log.blocks == []
    written(event_log, 1, keys=64)
    assert [block.length for block in event_log.blocks] == [EVENT_BLOCK_KEYS // 64]


def verify(before: bytes, blocks: list[SealedEventBlock]) -> bool:
    """Return whether the blocks form an unbroken hash chain that starts from the hash `before`."""
    following = blocks[0].first
    for block in blocks:
        if block.first != following or len(decode_block(block)) != block.length:
            return False
        if compute_block_hash(before, block.first, block.packed) != block.hash:
            return False
        before, following = block.hash, block.first + block.length
    return True


def test_hash_chain_verifies_from_any_retained_block() -> None:
    event_log = EventLog(5, 1_000_000)
    written(event_log, 8 * EVENT_BLOCK_RECORDS)
    assert event_log.before != GENESIS_HASH
    assert verify(event_log.before, event_log.blocks)
    for place in range(1, len(event_log.blocks)):
        assert verify(event_log.blocks[place - 1].hash, event_log.blocks[place:])
    whole = EventLog(100, 10_000_000)
    written(whole, 8 * EVENT_BLOCK_RECORDS)
    assert verify(GENESIS_HASH, whole.blocks)
    assert whole.blocks[-5:] == event_log.blocks
    assert whole.head == event_log.head


@given(st.data())
def test_tampered_event_log_fails_verification(data: st.DataObject) -> None:
    event_log = EventLog(5, 1_000_000)
    written(event_log, 4 * EVENT_BLOCK_RECORDS)
    blocks = list(event_log.blocks)
    place = data.draw(st.integers(0, len(blocks) - 2))
    block = blocks[place]
    match data.draw(st.sampled_from(("byte", "hash", "drop", "twice", "swap", "number"))):
        case "byte":
            packed = bytearray(block.packed)
            at = data.draw(st.integers(0, len(packed) - 1))
            packed[at] ^= data.draw(st.integers(1, 255))
            assert compute_block_hash(event_log.before, block.first, bytes(packed)) != block.hash
            blocks[place] = block._replace(
                packed=bytes(packed),
                hash=compute_block_hash(
                    blocks[place - 1].hash if place else event_log.before,
                    block.first,
                    bytes(packed),
                ),
            )
            ends = compute_block_hash(
                blocks[place].hash, blocks[place + 1].first, blocks[place + 1].packed
            )
            assert ends != blocks[place + 1].hash
            return
        case "hash":
            blocks[place] = block._replace(hash=bytes(32))
        case "drop":
            del blocks[place]
        case "twice":
            blocks.insert(place, block)
        case "swap":
            blocks[place : place + 2] = reversed(blocks[place : place + 2])
        case "number":
            blocks[place] = block._replace(first=block.first + 1)
    assert not verify(event_log.before, blocks)


def test_lookup_by_key_returns_the_same_events_as_a_full_scan() -> None:
    """Looking up one key's lock events must give the same result as reading all events.

    The lookup skips blocks of events by searching their raw bytes, which must neither miss the key nor match a longer one.
    """
    event_log = EventLog(3, 1_000_000)
    written(event_log, 5 * EVENT_BLOCK_RECORDS + 100, keys=2)
    event_log.append(("granted", 1, 0, 9_999, ("only once",)), 1)
    records = kept(event_log)
    for key in (*KEYS, "only once", "key", "name", "", "absent"):
        for after in (
            0,
            event_log.first_revision,
            event_log.open_first - 2,
            event_log.open_first + 3,
            10_000,
        ):
            wanted = [each for each in records if key in each.keys and each.revision > after]
            assert list(event_log.events_of_key(key, after)) == wanted
    assert len(list(event_log.events_of_key("only once", 0))) == 1


def busy(seed: int, machine: Machine) -> None:
    """Apply many random operations to a lock table, so that its event log has every kind of record."""
    rng = random.Random(seed)  # noqa: S311 -- a reproducible walk
    for n in range(1_500):
        keys = tuple(rng.sample(KEYS, rng.choice((1, 1, 2))))
        terms = rng.choice((Terms(), Terms(on_unclean="refuse"), Terms("shared")))
        token = machine.last_token
        operations: list[Operation] = [
            OpenSession("s", 60_000, "owner"),
            Acquire(keys, "s", terms=terms, context="t"),
            rng.choice(
                (
                    Release("s", token),
                    Release("s", token + 1),
                    Complete("s", token + 1, "result", 1_000),
                    ForceRelease(keys[0], None, "hung", "olga"),
                )
            ),
        ]
        operations += [
            Resolve(closure.key, closure.token, "looked", "olga")
            for closure in machine.closures("", "in_doubt", None, 4)[0]
        ]
        last = machine.last_sequence("n1", 1)
        addressed = tuple((Origin("n1", 1, last + i), op) for i, op in enumerate(operations, 1))
        machine.apply(Entry(1, rng.choice((0, 100)), addressed, wall_ms=1_000 + n))


def test_event_log_is_identical_on_replicas_and_after_restore() -> None:
    first, second = Machine(Limits(trail_blocks_max=3)), Machine(Limits(trail_blocks_max=3))
    busy(1, first)
    busy(1, second)
    third = Machine.restore(first.snapshot(), Limits(trail_blocks_max=3))
    for machine in (first, second, third):
        busy(2, machine)
        check_invariants(machine)
    assert first.event_log.blocks == second.event_log.blocks == third.event_log.blocks
    assert kept(first.event_log) == kept(second.event_log) == kept(third.event_log)
    assert first.state_hash() == second.state_hash() == third.state_hash()
    assert {record.kind for record in kept(first.event_log)} == {
        "granted",
        "ended",
        "resolved",
        "forgotten",
    }
    assert first.event_log.first_revision > 1


def test_wall_time_is_recorded_but_does_not_affect_outcomes() -> None:
    told = []
    for wall_ms in (0, 1_700_000_000_000):
        machine = Machine()
        operations = (OpenSession("s", 9_000), Acquire(("k",), "s"), Release("s", 1))
        addressed = tuple((Origin("n1", 1, n), op) for n, op in enumerate(operations, 1))
        outcomes = machine.apply(Entry(1, 0, addressed, wall_ms))
        records = machine.event_log.read(0, 10)
        assert {record.wall_ms for record in records} == {wall_ms}
        told.append((outcomes, [record._replace(wall_ms=0) for record in records]))
    assert told[0] == told[1]


@pytest.mark.parametrize("field", ["first", "length", "packed", "hash"])
def test_invariant_check_detects_a_modified_event_block(field: str) -> None:
    machine = Machine()
    busy(3, machine)
    check_invariants(machine)
    block = machine.event_log.blocks[1]
    value = getattr(block, field)
    changed = value + 1 if isinstance(value, int) else value[:-1] + b"?"
    machine.event_log.blocks[1] = block._replace(**{field: changed})
    with pytest.raises(InvariantViolation):
        check_invariants(machine)
