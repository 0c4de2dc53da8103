"""Tests of Redis keys in the lock table: their separate size budget, and their effect on clients, operators and restores."""

from __future__ import annotations

import gc
import tracemalloc

import pytest

from holdfast.table import operations
from holdfast.table.formats.codec import decode_entry
from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.incarnations import begin_incarnation
from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    Entry,
    ForceRelease,
    LoadRedisScript,
    Origin,
    RedisTransaction,
    RedisWrite,
    SetRedisDatabases,
)
from holdfast.table.outcomes import Applied, Granted
from holdfast.table.queries.top import TopKeysSearch, trace_wait_chain
from holdfast.table.queries.views import permit_all_keys
from holdfast_jepsen.doubles.entries import encode_entry


class Log:
    """A lock table that gets one operation per entry, through the codec."""

    def __init__(self, **limits):
        self.machine, self._sequence = Machine(Limits(**limits)), 0

    def apply(self, operation, elapsed_ms=0):
        self._sequence += 1
        entry = Entry(
            1, elapsed_ms, ((Origin("n1", 1, self._sequence), operation),), level=HIGHEST_LEVEL
        )
        return [each for _, each in self.machine.apply(decode_entry(encode_entry(entry)))]

    def write(self, *writes):
        outcomes = self.apply(
            RedisTransaction(tuple(RedisWrite(*each) for each in writes), owner="worker")
        )
        check_invariants(self.machine)
        return outcomes


def test_redis_keys_and_native_locks_count_toward_separate_limits():
    log = Log(sessions_max=1, keys_held_max=1, redis_keys_max=3, redis_bytes_max=10)
    assert log.write(("a", b"1"), ("b", b"1"), ("c", b"1")) == [Applied()]
    assert log.write(("d", b"1"))[0].limit == "redis_keys_max"
    assert log.write(("a", b"123456"))[0].limit == "redis_bytes_max"
    assert isinstance(log.apply(Acquire(("native",), "s", 5_000))[0], Granted)
    assert log.write(("a", None), ("d", b"1"), ("b", b"1", 500)) == [Applied()]


@pytest.mark.parametrize(
    "writes",
    [
        [("", b"1")],
        [("a", b"1"), ("a", None)],
        [("a", b"v" * 262_145)],
        [("a", b"1", -1)],
        [("a", b"1", 2**62)],
    ],
)
def test_an_invalid_transaction_changes_nothing(writes):
    log = Log()
    assert log.write(("ok", b"1"), *writes)[0].code == "bad_request"
    assert log.machine.counts().redis_keys == 0


@pytest.mark.parametrize(
    ("end", "ended"),
    [
        (lambda log: log.write(("k", None)), "released"),
        (lambda log: log.apply(operations.Barrier(), 500), "expired"),
        (lambda log: log.apply(ForceRelease("k", 1, "stuck", "operator")), "forced"),
    ],
)
def test_waiter_for_a_redis_key_is_granted_it_and_told_how_the_previous_lock_ended(end, ended):
    log = Log()
    log.write(("k", b"me", 500))
    log.apply(Acquire(("k",), "s", 5_000, wait_ms=9_000, context="task"))
    assert log.machine.explain("k").blockers[0][0].owner == "worker"
    assert log.machine.is_key_held_by_token("k", 1)
    (granted,) = [each for each in end(log) if isinstance(each, Granted)]
    assert (granted.previous[0].token, granted.previous[0].ended) == (1, ended)
    events = log.machine.event_log.read(0, 2)
    assert [(e.kind, e.context, e.ended) for e in events] == [
        ("granted", "me", None),
        ("ended", "me", ended),
    ]
    check_invariants(log.machine)


def test_retried_force_release_does_not_release_the_next_holder():
    log, force = Log(), ForceRelease("k", 1, "stuck", "operator")
    log.write(("k", b"me"))
    (first,) = log.apply(force)
    log.write(("k", b"you"))
    (repeat,) = log.apply(force)
    assert (repeat.tokens, repeat.floor, repeat.is_repeat) == (first.tokens, first.floor, True)
    assert log.machine.lock("k").holders[0].context == "you"


def test_listing_of_the_oldest_locks_includes_redis_keys():
    log = Log()
    log.write(("first", b"1"))
    log.apply(Acquire(("second",), "s", 5_000))
    log.write(("third", b"1"), ("fourth", b"1"))
    search = TopKeysSearch("held", [""], 3, per_step=1, permits=permit_all_keys)
    while not search.step(log.machine.state):
        pass
    assert search.keys == ["first", "second", "third"]
    with pytest.raises(StopIteration) as end:  # a Redis key has no waits to search
        next(trace_wait_chain(log.machine.state, "first", permit_all_keys))
    links, _ = end.value.value
    assert [link.hold.token for link in links] == [1]


@pytest.mark.parametrize("keep_holds", [True, False])
def test_key_without_ttl_stays_persistent_after_a_restore_with_different_limits(keep_holds):
    log = Log()
    log.write(("endless", b"1"), ("timed", b"1", 900))
    log.apply(LoadRedisScript(b"return 1"), 500)
    log.apply(SetRedisDatabases(True))
    machine = Machine.restore(log.machine.snapshot(), Limits(ttl_ms_max=10**9))
    assert machine.snapshot() == log.machine.snapshot()
    begin_incarnation(machine, 1, keep_holds=keep_holds)
    check_invariants(machine)
    keyspace = machine.state.redis
    deadlines = {each.key: each.deadline_ms for each in keyspace}
    assert deadlines == ({"endless": None, "timed": 1_400} if keep_holds else {})
    assert (len(keyspace.scripts), keyspace.has_separate_databases) == (1, True)


def test_deadlines_of_deleted_keys_do_not_pile_up():
    log = Log()
    for turn in range(20):
        keys = [f"{turn}/{number}" for number in range(500)]
        log.write(*[(key, b"1", 10**9) for key in keys])
        log.write(*[(key, None) for key in keys])
    assert len(log.machine.state.deadlines.heap) < 3_000


@pytest.mark.slow
def test_a_key_needs_under_700_bytes():
    log, count = Log(trail_blocks_max=1), 25_000
    gc.collect()
    tracemalloc.start()
    try:
        for number in range(count):
            write = RedisWrite(f"payments/seen/{number:026}", b"%032d" % number, 86_400_000)
            log.apply(RedisTransaction((write,), owner="redis-py at 10.0.0.1"), 1)
        size = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert log.machine.counts().redis_keys == count
    assert size / count < 700
