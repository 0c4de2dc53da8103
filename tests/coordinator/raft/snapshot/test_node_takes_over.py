"""Tests of the outcomes that a node's callers get when the node installs a snapshot from the leader."""

from __future__ import annotations

import asyncio

import pytest

from holdfast.table.machine import Machine
from holdfast.table.operations import Acquire, OpenSession, Operation, Release
from holdfast.table.outcomes import Granted, Released, SessionOpened, TableOutcome
from holdfast_coordinator.node.node import Node
from holdfast_coordinator.node.orphans import REPEAT_GRACE_MS
from holdfast_coordinator.node.types import Unknown
from holdfast_jepsen.doubles.scripted_engine import ScriptedLog
from kit.scripted_nodes import scripted_node

SESSION = "s" * 32


class Cluster:
    """Two nodes on a scripted log, of which n2 can be frozen and then install a snapshot of n1."""

    def __init__(self) -> None:
        self.now_ns = 10**12
        self.log = ScriptedLog()
        self.nodes = {name: self._node(name) for name in ("n1", "n2")}
        self.log.elect("n1")

    def _node(self, name: str) -> Node:
        return scripted_node(self.log, name, lambda: self.now_ns)

    async def settle(self) -> None:
        for _ in range(12):
            await asyncio.sleep(0)
            self.log.deliver_append_and_apply()

    def ask(self, name: str, operation: Operation) -> asyncio.Future[TableOutcome | Unknown]:
        return asyncio.ensure_future(self.nodes[name].submit(operation))

    async def asked(self, name: str, operation: Operation) -> TableOutcome | Unknown:
        task = self.ask(name, operation)
        await self.settle()
        return await task

    async def forwarded_before_n2_freezes(self, *operations: Operation) -> list[asyncio.Future]:
        """Submit the operations at n2, freeze n2 once it has forwarded them, and return their futures."""
        tasks = [self.ask("n2", operation) for operation in operations]
        for _ in range(4):
            await asyncio.sleep(0)
        self.log.frozen.add("n2")
        await self.settle()
        return tasks

    async def install(self) -> None:
        """Install a snapshot of n1 on n2 in place of the missed entries, and unfreeze n2."""
        engine = self.log.engines["n2"]
        payload = self.nodes["n1"].machine.snapshot()
        for _ in self.nodes["n2"].load_snapshot(self.log.committed, self.log.term, payload):
            pass
        engine.applied_index = self.log.committed
        self.log.frozen.clear()
        await self.settle()


@pytest.fixture
async def cluster() -> Cluster:
    return Cluster()


def acquire(key: str, *, wait_ms: int = 0, request_id: str | int | None = None) -> Acquire:
    return Acquire((key,), SESSION, None, wait_ms, request_id)


async def test_installed_snapshot_replaces_lock_table(cluster: Cluster) -> None:
    await cluster.asked("n1", OpenSession(SESSION, 10_000))
    cluster.log.frozen.add("n2")
    await cluster.asked("n1", acquire("k"))
    await cluster.install()
    one, two = (cluster.nodes[name].machine for name in ("n1", "n2"))
    assert one.state_hash() == two.state_hash()
    assert isinstance(two, Machine)
    assert two.lock("k").holders


async def test_pending_request_returns_unknown_outcome_when_a_snapshot_skips_its_entry(
    cluster: Cluster,
) -> None:
    await cluster.asked("n1", OpenSession(SESSION, 10_000))
    (task,) = await cluster.forwarded_before_n2_freezes(acquire("k", request_id="r1"))
    await cluster.install()
    assert isinstance(await task, Unknown)
    again = await cluster.asked("n2", acquire("k", request_id="r1"))
    assert isinstance(again, Granted)
    assert again.token == cluster.nodes["n1"].machine.lock("k").holders[0].token


async def test_pending_request_completes_normally_when_its_entry_follows_the_snapshot(
    cluster: Cluster,
) -> None:
    await cluster.asked("n1", OpenSession(SESSION, 10_000))
    cluster.log.frozen.add("n2")
    await cluster.asked("n1", acquire("other"))
    task = cluster.ask("n2", acquire("k"))
    await asyncio.sleep(0)
    await cluster.install()
    assert isinstance(await task, Granted)


async def test_waiter_gets_unknown_outcome_when_a_snapshot_skips_the_entry_that_granted_its_lock(
    cluster: Cluster,
) -> None:
    await cluster.asked("n1", OpenSession(SESSION, 10_000))
    other = "t" * 32
    await cluster.asked("n1", OpenSession(other, 10_000))
    first = await cluster.asked("n1", acquire("k1"))
    second = await cluster.asked("n1", acquire("k2"))
    assert isinstance(first, Granted)
    assert isinstance(second, Granted)
    waiting = [cluster.ask("n2", Acquire((key,), other, None, 30_000, key)) for key in ("k1", "k2")]
    await cluster.settle()
    cluster.log.frozen.add("n2")
    assert isinstance(await cluster.asked("n1", Release(SESSION, first.token)), Released)
    await cluster.install()
    assert isinstance(await waiting[0], Unknown)
    assert not waiting[1].done()
    await cluster.asked("n1", Release(SESSION, second.token))
    assert isinstance(await waiting[1], Granted)


async def test_waiter_still_queued_in_an_installed_snapshot_is_granted_later(
    cluster: Cluster,
) -> None:
    assert isinstance(await cluster.asked("n1", OpenSession(SESSION, 10_000)), SessionOpened)
    grant = await cluster.asked("n1", acquire("k"))
    assert isinstance(grant, Granted)
    other = "t" * 32
    await cluster.asked("n1", OpenSession(other, 10_000))
    waiting, gone = await cluster.forwarded_before_n2_freezes(
        Acquire(("k",), other, None, 30_000, "r1"), Acquire(("k",), other, None, 30_000, "r2")
    )
    gone.cancel()
    await asyncio.sleep(0)
    assert len(cluster.nodes["n1"].machine.lock("k").waiters) == 2
    await cluster.install()
    assert not waiting.done()
    cluster.now_ns += REPEAT_GRACE_MS * 1_000_000  # its caller has not asked again at another node
    cluster.nodes["n2"].run_housekeeping()
    await cluster.settle()
    assert len(cluster.nodes["n1"].machine.lock("k").waiters) == 1, "nobody waits for the other"
    await cluster.asked("n1", Release(SESSION, grant.token))
    assert isinstance(await waiting, Granted)
