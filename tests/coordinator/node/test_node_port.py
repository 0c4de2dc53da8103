"""Tests of the `NodePort` interface beyond `submit`: bulk submission, observers, barriers and status."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from holdfast.table.operations import (
    Acquire,
    Barrier,
    CloseSession,
    OpenSession,
    Operation,
    Release,
    RenewSession,
)
from holdfast.table.outcomes import Granted, Passed, Refused, Released, Renewed, SessionOpened
from holdfast_coordinator.node.forwarding import RENEWAL_BATCH_DELAY_MS
from holdfast_coordinator.node.load_shedding import IN_FLIGHT_INITIAL
from holdfast_coordinator.node.node import HOUSEKEEPING_LATE_SECONDS_MAX, Node, NodeHooks
from holdfast_coordinator.node.types import Submission, Unknown
from holdfast_jepsen.doubles.scripted_engine import ScriptedLog
from kit.scripted_nodes import scripted_node

SESSION = "s" * 32
NAMELESS = Acquire(("k",), "a" * 32, ttl_ms=10_000)


class Call(Submission):
    __slots__ = ("said",)

    def __init__(self, operation: Operation) -> None:
        super().__init__(operation)
        self.said: list[Any] = []

    @property
    def is_answered(self) -> bool:  # type: ignore[override]  # nobody sets it
        return bool(self.said)

    def respond(self, outcome: Any) -> None:
        self.said.append(outcome)


class Pair:
    """Two real nodes on a scripted log, with n1 as the leader and n2 as the follower."""

    def __init__(self) -> None:
        self.now_ns = 10**12
        self.log = ScriptedLog()
        self.one, self.two = self._node("n1"), self._node("n2")
        self.log.elect("n1")

    def _node(self, name: str) -> Node:
        return scripted_node(self.log, name, lambda: self.now_ns)

    async def settle(self) -> None:
        for _ in range(8):
            await asyncio.sleep(0)
            self.log.deliver_append_and_apply()


@pytest.fixture
async def pair() -> Pair:
    pair = Pair()
    await pair.settle()
    return pair


@pytest.fixture(params=["n1", "n2"])
def node(request: pytest.FixtureRequest, pair: Pair) -> Node:
    return pair.one if request.param == "n1" else pair.two


async def test_bulk_submit_answers_each_operation_in_order_from_one_entry(
    pair: Pair, node: Node
) -> None:
    entries = len(pair.log.entries)
    calls = [
        Call(OpenSession(SESSION, 10_000)),
        Call(Acquire(("k",), SESSION)),
        Call(Release(SESSION, 1)),
    ]
    node.submit_all(calls)
    assert not any(call.said for call in calls)
    await pair.settle()
    assert [type(said) for call in calls for said in call.said] == [
        SessionOpened,
        Granted,
        Released,
    ]
    assert len(pair.log.entries) == entries + 1


@pytest.mark.parametrize("is_awaited", [True, False])
async def test_only_renewals_are_delayed_for_batching(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, is_awaited: bool
) -> None:
    node, timers = pair.two, list[tuple[float, Callable[[], None]]]()
    node.submit_all([Call(OpenSession(SESSION, 10_000))])
    await pair.settle()
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(
        loop, "call_later", lambda *timer: timers.append(timer) or loop.call_soon(int)
    )
    renewals = [Call(RenewSession(SESSION)) for _ in range(2)]
    node.submit_all(renewals)
    if is_awaited:
        renewed = asyncio.ensure_future(node.submit(RenewSession(SESSION)))
    await pair.settle()
    assert not any(call.said for call in renewals)
    ((seconds, go),) = timers
    assert seconds == RENEWAL_BATCH_DELAY_MS / 1000
    go()
    await pair.settle()
    assert [type(call.said[0]) for call in renewals] == [Renewed] * 2
    if is_awaited:
        assert isinstance(await renewed, Renewed)
    last = [Call(RenewSession(SESSION)), Call(Barrier())]
    node.submit_all(last)
    await pair.settle()
    assert [type(call.said[0]) for call in last] == [Renewed, Passed]


async def test_apply_returns_the_peers_whose_clients_wait_for_the_entry(pair: Pair) -> None:
    """Applying a Raft log entry must return the names of the other nodes whose clients wait for that entry.

    The leader tells those nodes at once that the entry is committed, so that they can answer their clients.
    """
    applied: list[object] = []
    apply = pair.one.apply
    pair.log.engines["n1"].host = cast("Any", SimpleNamespace(
        apply=lambda *entry: applied.append(apply(*entry)) or applied[-1],
        next_entry_payload=pair.one.next_entry_payload,
        on_message=pair.one.on_message,
    ))  # fmt: skip
    for node in (pair.one, pair.two, pair.one):
        node.submit_all([Call(Barrier())])
        await pair.settle()
    assert applied == [set(), {"n2"}, set()]


async def test_bulk_submit_refuses_operations_over_capacity_individually(pair: Pair) -> None:
    pair.log.elect(None)
    node = pair.two
    for call in (crowd := [Call(NAMELESS) for _ in range(IN_FLIGHT_INITIAL - 1)]):
        node.submit_all([call])
    assert not node.is_full
    assert node.overload_retry_after_ms() is None
    last = [Call(NAMELESS), Call(NAMELESS), Call(CloseSession(SESSION))]
    node.submit_all(last)
    assert node.is_full
    assert (node.overload_retry_after_ms() or 0) > 0
    assert [[getattr(said, "code", said) for said in call.said] for call in last] == [
        [],
        ["overloaded"],
        [],
    ]
    assert not any(call.said for call in crowd)


async def test_acquire_abandoned_right_after_bulk_submit_takes_no_lock(pair: Pair) -> None:
    call = Call(NAMELESS)
    pair.two.submit_all([call])
    pair.two.abandon(call)
    await pair.settle()
    assert pair.one.machine.last_token == 0
    late = Call(NAMELESS)
    pair.two.submit_all([late])
    await pair.settle()
    assert isinstance(late.said[0], Granted)


async def test_observer_callbacks_receive_the_outcomes_and_apply_time_of_an_entry(
    pair: Pair,
) -> None:
    seen: list[list[str]] = []
    seconds: list[float] = []
    pair.one.hooks = NodeHooks(
        on_apply_time=seconds.append,
        on_outcomes=lambda found: seen.append([type(each).__name__ for _, each in found]),
    )
    pair.two.submit_all([Call(OpenSession(SESSION, 10_000)), Call(Acquire(("k",), SESSION))])
    await pair.settle()
    assert seen == [["SessionOpened", "Granted"]]
    assert seconds == [0.0]


async def test_failed_read_barrier_returns_the_reason_for_the_failure(pair: Pair) -> None:
    for outcome in (Refused("no_leader", ""), Unknown("stopping"), Passed()):
        waiting = asyncio.ensure_future(pair.two.barrier())
        await asyncio.sleep(0)
        (call,) = pair.two._submissions.admitted
        call.respond(outcome)
        assert await waiting == (None if isinstance(outcome, Passed) else outcome)
        pair.two._submissions.admitted.clear()


async def test_stopping_node_answers_pending_callers_with_unknown_outcome(pair: Pair) -> None:
    held, waiting, sent, admitted = (
        Call(NAMELESS),
        Call(Acquire(("k",), "b" * 32, ttl_ms=10_000, wait_ms=9_000)),
        Call(Barrier()),
        Call(Barrier()),
    )
    pair.two.submit_all([held, waiting])
    await pair.settle()
    pair.two.submit_all([sent])
    await asyncio.sleep(0)
    pair.log.elect(None)
    pair.two.submit_all([admitted])
    await pair.two.stop()
    assert isinstance(held.said[0], Granted)
    assert [[type(said) for said in call.said] for call in (waiting, sent, admitted)] == [
        [Unknown]
    ] * 3


async def test_periodic_maintenance_task_is_reported_dead_when_its_timer_is_overdue(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop, node = asyncio.get_running_loop(), pair.two
    assert not node.is_housekeeping_alive
    await node.start()
    due = loop.time()
    for late, is_kept in (
        (0.0, True),
        (HOUSEKEEPING_LATE_SECONDS_MAX, True),
        (HOUSEKEEPING_LATE_SECONDS_MAX + 1, False),
    ):
        with monkeypatch.context() as later:
            later.setattr(loop, "time", lambda late=late: due + late)
            assert node.is_housekeeping_alive == is_kept
    await node.stop()


async def test_node_status_reports_state_and_counts_leader_changes(pair: Pair) -> None:
    assert pair.two.status().leader_changes == 1
    for leader in (None, "n1", "n1", "n2"):
        pair.log.elect(leader)
    status = pair.two.status()
    assert (status.leader_changes, status.leader, status.term, status.node) == (3, "n2", 5, "n2")
    assert (status.has_changed, status.epoch) == (False, 0)
    assert pair.two.diagnostic_report().clock_us == pair.now_ns // 1_000
    assert len(pair.two.session_ref(SESSION)) == 16


async def test_results_replayed_after_a_restart_are_not_delivered_to_new_callers(
    pair: Pair,
) -> None:
    """A restarted node numbers its operations from 1 again, and must not give a new client an old operation's result.

    time 0: operation 1 of node n2 is applied, and n2 is killed.
    time 1: n2 restarts and replays its Raft log, while a new client's request also gets number 1.
    """
    pair.two.submit_all([Call(OpenSession(SESSION, 10_000))])
    await pair.settle()
    entries = len(pair.log.entries)
    again = pair._node("n2")
    engine = pair.log.engines["n2"]
    engine.boot_number = 2
    again.on_leader_change("n1", pair.log.term)
    call = Call(Acquire(("k",), SESSION))
    again.submit_all([call])
    await asyncio.sleep(0)
    for index, (term, payload) in enumerate(pair.log.entries[:entries], 1):
        again.apply(index, term, payload)
        engine.applied_index = index
    assert call.said == []
    await pair.settle()
    assert [type(said) for said in call.said] == [Granted]


async def test_installed_snapshot_replaces_existing_state(pair: Pair) -> None:
    pair.two.submit_all([Call(OpenSession(SESSION, 10_000)), Call(Acquire(("k",), SESSION))])
    await pair.settle()
    fresh = pair._node("n3")
    for _ in fresh.load_snapshot(len(pair.log.entries), 1, pair.one.machine.snapshot()):
        pass
    assert fresh.machine.state_hash() == pair.one.machine.state_hash()
    assert fresh.machine.is_key_held_by_token("k", 1)
