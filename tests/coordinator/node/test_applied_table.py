"""Tests that a node applies a long log entry over several event loop iterations without exposing partial state."""

from __future__ import annotations

import asyncio

import pytest

from holdfast.table.containers.steps import Steps
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    CloseSession,
    Entry,
    OpenSession,
    Operation,
    RenewSession,
)
from holdfast.table.outcomes import Closed, Granted, Renewed
from holdfast_coordinator.node.applied_table import TURN_NS_MAX, HalfAppliedError, LockTableReplica
from holdfast_coordinator.node.node import Node
from holdfast_jepsen.doubles.scripted_engine import ScriptedLog
from kit.scripted_nodes import scripted_node

SESSION, OTHER = "s" * 32, "o" * 32
HELD = 300


class Pair:
    """Two nodes on one log: `quick` applies each entry at once, and `slow` applies two steps per loop iteration."""

    def __init__(self) -> None:
        self.now_ns = 10**12
        self.log = ScriptedLog()
        self.quick, self.slow = (self._node("quick", 10**6), self._node("slow", 2))
        self.log.elect("quick")

    def _node(self, name: str, steps_per_turn: int) -> Node:
        members = ("quick", "slow")
        return scripted_node(
            self.log, name, lambda: self.now_ns, members, steps_per_turn=steps_per_turn
        )

    async def turn(self) -> None:
        await asyncio.sleep(0)
        self.log.deliver_append_and_apply()

    async def ask(self, node: Node, *operations: Operation) -> list[object]:
        tasks = [asyncio.ensure_future(node.submit(each)) for each in operations]
        while not all(task.done() for task in tasks):
            await self.turn()
        return [task.result() for task in tasks]


@pytest.fixture
async def pair() -> Pair:
    pair = Pair()
    await pair.ask(pair.quick, OpenSession(SESSION, 60_000), OpenSession(OTHER, 60_000))
    await pair.ask(pair.quick, *(Acquire((f"k/{n}",), SESSION) for n in range(HELD)))
    while pair.log.engines["slow"].applied_index < pair.log.committed:
        await pair.turn()
    return pair


async def test_readers_never_see_partially_applied_entry(pair: Pair) -> None:
    """A node applies a large Raft log entry in several steps, and no client may see the half-changed locks in between.

    time 0: an entry closes a session that holds many locks.
    time 1: the node has released some of these locks, and lets its event loop run. Reads must wait.
    time 2: the last lock is released. Only now are the reads and the request to close the session answered.
    """
    slow = pair.slow
    closing = asyncio.ensure_future(slow.submit(CloseSession(SESSION)))
    while slow.is_table_readable:
        await pair.turn()
    index = slow.engine.applied_index
    with pytest.raises(HalfAppliedError):
        slow.machine.counts()
    reading = asyncio.ensure_future(slow.readable_table())
    turns = 0
    while not slow.is_table_readable:
        assert not closing.done()
        assert not reading.done()
        assert (slow.engine.applied_index, slow.status().applied_index) == (index, index)
        await pair.turn()
        turns += 1
    assert turns > HELD / 4
    assert (await reading).counts().holds == 0
    while not closing.done():
        await pair.turn()
    outcome = closing.result()
    assert isinstance(outcome, Closed)
    assert len(outcome.released) == HELD
    assert slow.machine.state_hash() == pair.quick.machine.state_hash()


@pytest.mark.parametrize("ending", ["applied", "replaced", "suspended"])
async def test_wait_between_entries_lasts_through_the_outcomes_and_ends_before_the_next_entry(
    ending: str,
) -> None:
    def apply(index: int, payload: bytes) -> Steps:
        begun.append(index)
        yield from [None] * 4
        yield from replica.apply_entry_in_steps(Entry(1, 1, ()), [])
        yield from [None] * 8  # the table is readable again while the outcomes are delivered

    begun: list[int] = []
    replica = LockTableReplica(Machine(Limits()), apply, lambda: 0, steps_per_turn=1)
    waiting = asyncio.ensure_future(replica.wait_between_entries())
    while not replica.apply_next_slice(1, b""):
        await asyncio.sleep(0)
        assert not waiting.done()
        if ending != "applied":
            break
    if ending == "replaced":
        replica.replace_table(Machine(Limits()))
    elif ending == "suspended":
        replica.suspend()
    replica.apply_next_slice(2, b"")
    await asyncio.sleep(0)
    assert (waiting.done(), begun) == (True, [1])


async def test_reads_are_served_between_two_slow_to_apply_entries(pair: Pair) -> None:
    other = asyncio.ensure_future(
        pair.ask(pair.quick, *(Acquire((f"j/{n}",), OTHER) for n in range(HELD)))
    )
    closing = [
        asyncio.ensure_future(pair.quick.submit(CloseSession(each))) for each in (SESSION, OTHER)
    ]
    seen: list[int] = []

    async def read() -> None:
        while pair.slow.engine.applied_index < pair.log.committed or not seen:
            seen.append((await pair.slow.readable_table()).counts().holds)
            await asyncio.sleep(0)

    reading = asyncio.ensure_future(read())
    while not reading.done():
        await pair.turn()
    await asyncio.gather(other, *closing)
    assert len(set(seen)) >= 2


async def test_next_entry_waits_for_pending_reader(pair: Pair) -> None:
    slow = pair.slow
    closing = asyncio.ensure_future(pair.quick.submit(CloseSession(SESSION)))
    while slow.is_table_readable:
        await pair.turn()
    following = asyncio.ensure_future(pair.quick.submit(CloseSession(OTHER)))
    reading = asyncio.ensure_future(slow.readable_table())
    while not following.done():
        await pair.turn()
    assert not slow.is_table_readable
    while not slow.is_table_readable:
        pair.log.deliver_append_and_apply()
    index = slow.engine.applied_index
    pair.log.deliver_append_and_apply()
    assert slow.engine.applied_index == index < pair.log.committed
    assert (await reading).counts().holds == 0
    assert closing.done()


async def test_snapshot_install_aborts_partially_applied_entry(pair: Pair) -> None:
    slow, quick = pair.slow, pair.quick
    closing = asyncio.ensure_future(quick.submit(CloseSession(SESSION)))
    while slow.is_table_readable:
        await pair.turn()
    reading = asyncio.ensure_future(slow.readable_table())
    await pair.turn()
    pair.log.frozen.add("slow")
    index = pair.log.committed
    for _ in slow.load_snapshot(index, 1, quick.machine.snapshot()):
        pass
    pair.log.engines["slow"].applied_index = index
    pair.log.frozen.clear()
    assert (await reading).state_hash() == quick.machine.state_hash()
    assert isinstance(closing.result(), Closed)
    assert isinstance((await pair.ask(slow, Acquire(("k/1",), OTHER)))[0], Granted)
    assert isinstance((await pair.ask(slow, RenewSession(OTHER)))[0], Renewed)
    assert slow.machine.state_hash() == quick.machine.state_hash()


async def test_applying_many_short_entries_yields_to_event_loop(pair: Pair) -> None:
    """A starting node replays its whole Raft log, and must let its event loop run at intervals while it does."""

    def passing_ns() -> int:
        pair.now_ns += 20_000  # from one look at the clock to the next
        return pair.now_ns

    pair.quick._table._clock_ns = passing_ns
    engine = pair.log.engines["quick"]
    pair.log.entries += pair.log.entries[:1] * 2_000
    before, pauses = engine.applied_index, 0
    while engine.applied_index < len(pair.log.entries):
        began_ns = pair.now_ns
        pair.log.commit_and_apply()
        assert pair.now_ns - began_ns < 2 * TURN_NS_MAX
        pauses += 1
    assert engine.applied_index - before == 2_000
    assert pauses > 5


async def test_requests_complete_when_a_node_becomes_leader_midway_through_applying_an_entry(
    pair: Pair,
) -> None:
    """A node that becomes leader while it is applying a large Raft log entry must still answer the entry's requests.

    time 0: one entry closes a session with many locks, for which this node's clients wait, and renews another session.
    time 1: the renewal, which is applied first, and some of the waiting clients are answered.
    time 2: this node becomes leader and resubmits the requests that are still unanswered.
    """
    slow = pair.slow
    waiting = [
        asyncio.ensure_future(slow.submit(Acquire((f"k/{n}",), OTHER, wait_ms=30_000)))
        for n in range(HELD)
    ]
    while (await slow.readable_table()).counts().waiters < HELD:
        await pair.turn()
    asked = CloseSession(SESSION), Acquire(("last",), OTHER), RenewSession(OTHER)
    closing, last, renewing = [asyncio.ensure_future(slow.submit(each)) for each in asked]
    while not waiting[HELD // 2].done():
        await pair.turn()
    assert [each.done() for each in (closing, last, renewing)] == [True, False, True]
    pair.log.elect("slow")
    assert isinstance((await pair.ask(slow, RenewSession(OTHER)))[0], Renewed)
    assert isinstance(last.result(), Granted)
