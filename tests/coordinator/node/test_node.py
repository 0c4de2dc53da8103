"""Tests of operations on three real nodes with a scripted log: forwarding, lost messages and disconnected callers."""

from __future__ import annotations

import asyncio
import random
from typing import Any
from unittest.mock import Mock

import msgpack
import pytest

from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.limits.definitions import Limits
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Complete,
    OpenSession,
    Operation,
    Release,
    RenewSession,
    Resolve,
    Terms,
)
from holdfast.table.outcomes import (
    Granted,
    Refused,
    Released,
    Renewed,
    SessionOpened,
    Withdrawn,
)
from holdfast_coordinator.node import batcher, duplicates, node
from holdfast_coordinator.node.batcher import ENTRY_BYTES_MAX
from holdfast_coordinator.node.duplicates import CONFIRMATION_MS_MAX
from holdfast_coordinator.node.load_shedding import IN_FLIGHT_INITIAL
from holdfast_coordinator.node.node import Node
from holdfast_coordinator.node.orphans import PEER_DISCONNECTED_MS
from holdfast_coordinator.node.submissions import (
    NO_LEADER_AFTER_MS,
    UNKNOWN_AFTER_MS,
    FutureSubmission,
)
from holdfast_coordinator.node.types import AdminRefused, MovedMember, Unknown
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.membership.configuration import Member
from holdfast_coordinator.record_store.database import StoreDamaged
from holdfast_jepsen.doubles.scripted_engine import ScriptedLog

SESSION = "s" * 32
WALL_MS = 1_700_000_000_000


class Cluster:
    """Three real nodes on one scripted log, and one clock that only the test moves."""

    names = ("n1", "n2", "n3")

    def __init__(self) -> None:
        self.now_ns = 10**12
        self.log = ScriptedLog()
        self.nodes = {name: self._node(name) for name in self.names}

    def _node(self, name: str) -> Node:
        return Node(
            name,
            lambda node: self.log.attach_host(name, node),
            clock_ns=lambda: self.now_ns,
            wall_ms=lambda: WALL_MS,
            limits=Limits(),
            cluster="test",
            members={member: (f"http-{member}", f"raft-{member}") for member in self.names},
            session_ref_key=b"test",
        )

    def restart(self, name: str) -> None:
        """Restart a node as after a kill: with a new boot number, a lock table rebuilt from the log, and no callers."""
        boot = self.log.engines[name].boot_number + 1
        self.nodes[name] = self._node(name)
        self.log.engines[name].boot_number = boot

    def advance_ms(self, elapsed_ms: int) -> None:
        self.now_ns += elapsed_ms * 1_000_000

    async def settle(self) -> None:
        """Run the event loop and the scripted log long enough for every pending message to be delivered and applied."""
        for _ in range(12):
            await asyncio.sleep(0)
            self.log.deliver_append_and_apply()

    def run_housekeeping(self) -> None:
        for name in self.names:
            self.nodes[name].run_housekeeping()


@pytest.fixture
async def cluster() -> Cluster:
    cluster = Cluster()
    cluster.log.elect("n1")
    return cluster


def ask(cluster: Cluster, node: str, operation: Operation) -> asyncio.Task[Any]:
    return asyncio.ensure_future(cluster.nodes[node].submit(operation))


async def done(cluster: Cluster, node: str, operation: Operation) -> Any:
    task = ask(cluster, node, operation)
    await cluster.settle()
    assert task.done()
    return task.result()


def anonymous(key: str = "k", *, session: str = "a" * 32, wait_ms: int = 0) -> Acquire:
    return Acquire((key,), session, ttl_ms=10_000, wait_ms=wait_ms)


@pytest.mark.parametrize("node", ["n1", "n2"])
async def test_leader_and_follower_return_same_outcomes(cluster: Cluster, node: str) -> None:
    opened = await done(cluster, node, OpenSession(SESSION, 10_000))
    assert isinstance(opened, SessionOpened)
    granted = await done(cluster, node, Acquire(("k",), SESSION, request_id=1))
    assert isinstance(granted, Granted)
    assert granted.token == 1
    released = await done(cluster, node, Release(SESSION, granted.token))
    assert isinstance(released, Released)


async def test_event_log_subscriber_is_notified_of_each_apply_on_every_node(
    cluster: Cluster,
) -> None:
    told = dict.fromkeys(cluster.names, 0)

    def count(name: str) -> None:
        told[name] += 1

    ends = [cluster.nodes[name].on_applied(lambda name=name: count(name)) for name in told]
    await done(cluster, "n2", anonymous())
    assert all(told.values())
    records = [node.machine.event_log.read(0, 10) for node in cluster.nodes.values()]
    assert records[0] == records[1] == records[2]
    assert [(record.kind, record.wall_ms) for record in records[0]] == [("granted", WALL_MS)]
    before = dict(told)
    snapshot = cluster.nodes["n1"].machine.snapshot()
    for _ in cluster.nodes["n3"].load_snapshot(9, 1, snapshot):
        assert told == before
    assert told == {**before, "n3": before["n3"] + 1}
    for end in ends:
        end()
        end()
    before = dict(told)
    await done(cluster, "n1", anonymous("other", session="b" * 32))
    assert told == before


async def test_lost_forwarded_operation_is_resent_and_applied_once(cluster: Cluster) -> None:
    task = ask(cluster, "n2", anonymous())
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert cluster.log.messages
    cluster.log.messages.clear()
    cluster.run_housekeeping()
    cluster.advance_ms(1_000)
    cluster.run_housekeeping()
    await cluster.settle()
    assert task.result().token == 1
    assert cluster.nodes["n1"].machine.last_token == 1


async def test_follower_requests_complete_in_order_when_the_same_leader_is_reelected(
    cluster: Cluster,
) -> None:
    """A follower's operations must keep their order even if the leader receives a later one before an earlier one.

    time 0: n1 briefly loses leadership, and an operation that the follower n3 forwards is lost.
    time 1: n1 is reelected and receives n3's next operation.
    time 2: n3 learns of the new Raft term and resends the lost operation.
    """
    await done(cluster, "n3", OpenSession(SESSION, 10_000))
    lost = ask(cluster, "n3", Acquire(("a",), SESSION, request_id=1))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert cluster.log.messages
    cluster.log.messages.clear()
    cluster.log.frozen.add("n3")
    cluster.log.elect("n1")
    late = ask(cluster, "n3", Acquire(("b",), SESSION, request_id=2))
    await cluster.settle()
    cluster.log.frozen.clear()
    cluster.nodes["n3"].on_leader_change("n1", cluster.log.term)
    await cluster.settle()
    assert [lost.result().token, late.result().token] == [1, 2]


async def test_operation_resent_to_new_leader_is_applied_once(
    cluster: Cluster,
) -> None:
    """An acquire must take effect only once, even if a follower resends it after the previous leader has committed it.

    time 0: the leader n1 commits an acquire that n2 forwarded, but n2 has not yet applied it.
    time 1: n3 becomes leader, and n2 forwards the acquire again.
    """
    cluster.log.frozen.add("n2")
    task = ask(cluster, "n2", anonymous())
    await cluster.settle()
    assert cluster.nodes["n1"].machine.last_token == 1
    cluster.log.frozen.clear()
    cluster.log.elect("n3")
    await asyncio.sleep(0)
    cluster.log.deliver_messages()
    cluster.log.append_pending_entries()
    await cluster.settle()
    assert task.result().token == 1
    assert all(node.machine.last_token == 1 for node in cluster.nodes.values())


async def test_operation_refused_without_leader_is_never_executed(cluster: Cluster) -> None:
    cluster.log.elect(None)
    task = ask(cluster, "n2", anonymous())
    await cluster.settle()
    cluster.advance_ms(NO_LEADER_AFTER_MS)
    cluster.run_housekeeping()
    await asyncio.sleep(0)
    refused = await task
    assert isinstance(refused, Refused)
    assert refused.code == "no_leader"
    cluster.log.elect("n1")
    await cluster.settle()
    assert cluster.nodes["n1"].machine.last_token == 0


async def test_acquire_granted_after_its_client_got_unknown_outcome_is_released(
    cluster: Cluster,
) -> None:
    task = ask(cluster, "n1", anonymous())
    for _ in range(3):
        await asyncio.sleep(0)
    cluster.advance_ms(UNKNOWN_AFTER_MS)
    cluster.run_housekeeping()
    assert isinstance(await task, Unknown)
    await cluster.settle()
    machine = cluster.nodes["n1"].machine
    assert machine.last_token == 1
    assert machine.lock("k").holders == ()


async def test_removed_node_fails_its_callers_immediately(cluster: Cluster) -> None:
    """A node that is removed from the cluster must answer its pending requests at once with "outcome unknown".

    It will never learn their outcomes, and its clients need an answer in order to try another node.
    """
    cluster.log.frozen.add("n3")
    before = ask(cluster, "n3", anonymous())
    await cluster.settle()
    assert not before.done()
    engine = cluster.log.engines["n3"]
    engine.members = tuple(Member(name, (name, 7701)) for name in ("n1", "n2"))
    engine.host.on_leader_change(None, cluster.log.term)
    assert isinstance(await before, Unknown)
    refused = await cluster.nodes["n3"].submit(anonymous())
    assert (refused.code, refused.retry_after_ms) == ("no_leader", 0)


async def test_a_caller_that_disconnects_while_waiting_leaves_no_waiter(cluster: Cluster) -> None:
    holder = await done(cluster, "n1", anonymous())
    waiting = ask(cluster, "n2", anonymous(session="b" * 32, wait_ms=30_000))
    await cluster.settle()
    assert len(cluster.nodes["n3"].machine.lock("k").waiters) == 1
    waiting.cancel()
    await cluster.settle()
    assert waiting.cancelled()
    assert cluster.nodes["n3"].machine.lock("k").waiters == ()
    await done(cluster, "n1", Release(holder.session, holder.token))
    assert cluster.nodes["n3"].machine.lock("k").holders == ()


async def test_a_caller_that_disconnects_before_the_apply_leaves_no_lock(cluster: Cluster) -> None:
    task = ask(cluster, "n2", anonymous())
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    task.cancel()
    await cluster.settle()
    machine = cluster.nodes["n2"].machine
    assert machine.last_token == 1
    assert machine.lock("k").holders == ()


async def test_a_grant_that_its_caller_never_received_is_released(cluster: Cluster) -> None:
    """A lock must be released if its client disconnects just after the grant, before the response can be sent."""
    task = ask(cluster, "n1", anonymous())
    while not cluster.nodes["n1"].machine.last_token:
        await asyncio.sleep(0)
        cluster.log.deliver_append_and_apply()
    task.cancel()
    await cluster.settle()
    assert task.cancelled()
    assert cluster.nodes["n1"].machine.lock("k").holders == ()


async def test_operation_waits_until_leader_is_connected(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as cut:
        cut.setattr(cluster.log.engines["n2"], "send_to_peer", lambda peer, payload: False)
        task = ask(cluster, "n2", anonymous())
        await cluster.settle()
        assert not task.done()
    cluster.nodes["n2"].on_peer_connected("n1")
    await cluster.settle()
    assert isinstance(task.result(), Granted)


async def test_retry_with_same_request_id_returns_same_grant(cluster: Cluster) -> None:
    await done(cluster, "n1", OpenSession(SESSION, 10_000))
    task = ask(cluster, "n2", Acquire(("k",), SESSION, request_id=1))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    task.cancel()
    await cluster.settle()
    again = await done(cluster, "n3", Acquire(("k",), SESSION, request_id=1))
    assert isinstance(again, Granted)
    assert again.token == 1


async def test_waiter_on_one_node_is_granted_the_lock_when_it_is_released_on_another(
    cluster: Cluster,
) -> None:
    holder = await done(cluster, "n1", anonymous())
    waiting = ask(cluster, "n2", anonymous(session="b" * 32, wait_ms=30_000))
    await cluster.settle()
    assert not waiting.done()
    await done(cluster, "n3", Release(holder.session, holder.token))
    granted = await waiting
    assert isinstance(granted, Granted)
    assert granted.token == 2
    assert granted.previous[0] is not None
    assert granted.previous[0].ended == "released"


async def test_overloaded_node_refuses_operation_without_forwarding(
    cluster: Cluster,
) -> None:
    cluster.log.elect(None)
    tasks = [ask(cluster, "n1", anonymous(str(number))) for number in range(IN_FLIGHT_INITIAL + 1)]
    await asyncio.sleep(0)
    refused = await tasks[-1]
    assert isinstance(refused, Refused)
    assert refused.code == "overloaded"
    for task in tasks[:-1]:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_overloaded_node_still_accepts_renewals_and_releases(
    cluster: Cluster,
) -> None:
    """An overloaded node must still accept lease renewals and lock releases.

    Refusing a renewal could make a healthy client lose its locks, and refusing a release would keep other clients waiting.
    """
    await done(cluster, "n1", OpenSession(SESSION, 10_000))
    held = await done(cluster, "n1", Acquire(("mine",), SESSION, request_id=1))
    cluster.log.elect(None)
    crowd = [ask(cluster, "n1", anonymous(str(number))) for number in range(IN_FLIGHT_INITIAL + 1)]
    renewal = ask(cluster, "n1", RenewSession(SESSION))
    release = ask(cluster, "n1", Release(SESSION, held.token))
    await asyncio.sleep(0)
    refused = await crowd[-1]
    assert isinstance(refused, Refused)
    cluster.log.elect("n1")
    for _ in range(10):
        await cluster.settle()
    assert isinstance(await renewal, Renewed)
    assert isinstance(await release, Released)
    await asyncio.gather(*crowd)


async def test_concurrent_renewals_are_batched_into_one_entry(cluster: Cluster) -> None:
    """A node briefly delays lease renewals so that several share one Raft log entry.

    Renewals are not urgent, and writing an entry is most of their cost.
    """
    sessions = [letter * 32 for letter in "xyz"]
    for session in sessions:
        await done(cluster, "n2", OpenSession(session, 10_000))
    renewals = [ask(cluster, "n2", RenewSession(session)) for session in sessions]
    before = len(cluster.log.entries)
    await cluster.settle()
    assert not any(each.done() for each in renewals)
    await done(cluster, "n2", anonymous())
    assert [type(each.result()) for each in renewals] == [Renewed] * 3
    assert len(cluster.log.entries) == before + 1


async def test_single_renewal_is_sent_after_batch_delay(cluster: Cluster) -> None:
    await done(cluster, "n2", OpenSession(SESSION, 10_000))
    renewal = ask(cluster, "n2", RenewSession(SESSION))
    await cluster.settle()
    cluster.run_housekeeping()
    await cluster.settle()
    assert isinstance(renewal.result(), Renewed)


async def test_malformed_peer_message_is_counted_and_ignored(cluster: Cluster) -> None:
    node = cluster.nodes["n1"]
    await cluster.settle()
    before = list(cluster.log.entries)
    for payload in (b"", b"\xc1", b"\x94\x01\x00\x01\x90", b"\x94\x02\x01\x01\x90", b"\x91\x01"):
        node.on_message("n2", payload)
    await cluster.settle()
    assert cluster.log.entries == before
    assert node.rejected_messages == 5


async def test_an_entry_of_a_newer_version_stops_the_node(cluster: Cluster) -> None:
    """A node must stop at a Raft log entry in a newer format, because skipping it would make the node's state diverge."""
    newer = msgpack.packb([99, 1, 0, []])
    with pytest.raises(EngineFailure, match="log entry 7 has format level 99, but this version"):
        cluster.nodes["n1"].apply(7, 1, newer)


async def test_read_barrier_on_a_follower_completes_when_there_is_a_leader(
    cluster: Cluster,
) -> None:
    passing = asyncio.ensure_future(cluster.nodes["n2"].barrier())
    await cluster.settle()
    assert passing.result() is None


async def test_session_ref_is_equal_on_all_nodes_and_hides_session_id(
    cluster: Cluster,
) -> None:
    refs = {node.session_ref(SESSION) for node in cluster.nodes.values()}
    assert len(refs) == 1
    assert SESSION not in refs.pop()


async def test_large_operations_are_forwarded_in_several_messages(cluster: Cluster) -> None:
    keys = [tuple(f"{each}/" + "k" * 490 + str(n) for n in range(64)) for each in range(40)]
    tasks = [
        ask(cluster, "n2", Acquire(some, f"{each:032}", ttl_ms=10_000))
        for each, some in enumerate(keys)
    ]
    for _ in range(3):
        await asyncio.sleep(0)
    assert len(cluster.log.messages) > 1
    assert all(len(payload) <= ENTRY_BYTES_MAX for _, _, payload in cluster.log.messages)
    await cluster.settle()
    assert sorted(task.result().token for task in tasks) == list(range(1, 41))


async def test_waiter_whose_client_disconnects_during_a_long_election_is_removed_afterwards(
    cluster: Cluster,
) -> None:
    """A client that disconnects while waiting for a lock must leave the queue, however long the cluster has no leader.

    time 0: a client waits through node n2, and disconnects. Its acquire has no request id, so it cannot be retried.
    time 1: the cluster has no leader for so long that ordinary operations time out.
    time 2: a leader is elected. n2 must still cancel the wait, or the departed client would be granted the lock.
    """
    holder = await done(cluster, "n1", anonymous())
    waiting = ask(cluster, "n2", anonymous(session="b" * 32, wait_ms=30_000))
    await cluster.settle()
    cluster.log.elect(None)
    waiting.cancel()
    await cluster.settle()
    cluster.advance_ms(NO_LEADER_AFTER_MS)
    cluster.run_housekeeping()
    cluster.log.elect("n3")
    await cluster.settle()
    assert not cluster.nodes["n3"].machine.lock("k").waiters
    assert isinstance(await done(cluster, "n1", Release("a" * 32, holder.token)), Released)
    assert not cluster.nodes["n3"].machine.lock("k").holders


async def test_grant_after_caller_timed_out_is_released(cluster: Cluster) -> None:
    """A lock that is granted after its client's request has timed out must be released.

    time 0: a client waits for a lock through node n2. Its acquire has no request id, so it cannot be retried.
    time 1: the cluster has no leader, so the request times out with `unknown_outcome`.
    time 2: a new leader grants the lock before it receives n2's cancellation of the wait.
    """
    holder = await done(cluster, "n1", anonymous())
    waiting = ask(cluster, "n2", anonymous(session="b" * 32, wait_ms=1_000))
    await cluster.settle()
    cluster.log.elect(None)
    release = ask(cluster, "n1", Release("a" * 32, holder.token))
    cluster.advance_ms(UNKNOWN_AFTER_MS + 1_000 - NO_LEADER_AFTER_MS)
    cluster.nodes["n2"].run_housekeeping()
    cluster.advance_ms(NO_LEADER_AFTER_MS - 1)
    cluster.nodes["n2"].run_housekeeping()
    cluster.advance_ms(1)
    cluster.nodes["n2"].run_housekeeping()
    await asyncio.sleep(0)
    assert isinstance(await waiting, Unknown)
    cluster.log.elect("n1")
    await cluster.settle()
    assert isinstance(await release, Released)
    machine = cluster.nodes["n1"].machine
    assert machine.last_token == 2
    assert not machine.lock("k").holders
    assert not machine.lock("k").waiters


async def test_overloaded_node_still_releases_abandoned_grants(cluster: Cluster) -> None:
    """An overloaded node must still cancel the waits and release the locks of clients that have disconnected.

    This extra work is bounded, because each such cleanup belongs to a request that the node had already admitted.
    """
    holder = await done(cluster, "n1", anonymous())
    waiting = ask(cluster, "n2", anonymous(session="b" * 32, wait_ms=30_000))
    await cluster.settle()
    cluster.log.elect(None)
    crowd = [ask(cluster, "n2", Release(SESSION, 7)) for _ in range(IN_FLIGHT_INITIAL)]
    await asyncio.sleep(0)
    waiting.cancel()
    await asyncio.sleep(0)
    cluster.log.elect("n1")
    for _ in range(10):
        await cluster.settle()
    await asyncio.gather(*crowd)
    assert not cluster.nodes["n1"].machine.lock("k").waiters
    assert cluster.nodes["n1"].machine.is_key_held_by_token("k", holder.token)


async def test_restarted_node_removes_waiters_that_were_queued_through_it_before_the_restart(
    cluster: Cluster,
) -> None:
    """A client whose connection was lost when its node crashed must not be granted the lock that it was waiting for.

    time 0: a client waits through node n2. Its acquire has no request id, so it cannot be retried.
    time 1: n2 is killed and restarts, and receives no further requests.
    time 2: the holder releases the lock, which must then be free.
    """
    holder = await done(cluster, "n1", anonymous())
    waiting = ask(cluster, "n2", anonymous(session="b" * 32, wait_ms=30_000))
    await cluster.settle()
    cluster.restart("n2")
    cluster.log.elect("n1")
    await cluster.settle()
    await done(cluster, "n1", Release("a" * 32, holder.token))
    assert not cluster.nodes["n1"].machine.lock("k").holders
    waiting.cancel()


async def test_grant_is_released_if_a_snapshot_install_left_its_client_with_an_unknown_outcome(
    cluster: Cluster,
) -> None:
    """A granted lock must be released if its client was told "outcome unknown" and has no request id to retry with.

    time 0: the leader grants an acquire that node n2 forwarded, but n2 has not yet applied that log entry.
    time 1: n2 installs a later snapshot, so it never sees the entry, and answers its client with `unknown_outcome`.
    """
    cluster.log.frozen.add("n2")
    task = ask(cluster, "n2", anonymous())
    await cluster.settle()
    leader = cluster.nodes["n1"]
    assert leader.machine.lock("k").holders
    cluster.log.frozen.clear()
    cluster.log.engines["n2"].applied_index = cluster.log.committed
    for _ in cluster.nodes["n2"].load_snapshot(cluster.log.committed, 1, leader.machine.snapshot()):
        pass
    assert isinstance(await task, Unknown)
    await cluster.settle()
    assert not leader.machine.lock("k").holders


async def test_leader_removes_a_dead_nodes_waiters_unless_they_have_a_request_id(
    cluster: Cluster,
) -> None:
    """When a node dies, the clients that wait for a lock through it stay queued only if they sent a request id.

    The id lets a client resume its wait through another node.

    time 0: two clients wait for a lock through node n2, one with a request id and one without.
    time 1: n2 is killed and does not come back.
    time 2: the lock is released, and goes to the client with the request id.
    """
    holder = await done(cluster, "n1", anonymous())
    await done(cluster, "n1", OpenSession(SESSION, 10_000))
    gone = ask(cluster, "n2", anonymous(session="b" * 32, wait_ms=30_000))
    named = ask(cluster, "n2", Acquire(("k",), SESSION, wait_ms=30_000, request_id=1))
    await cluster.settle()
    del cluster.log.engines["n2"]
    cluster.nodes["n1"].run_housekeeping()
    cluster.advance_ms(PEER_DISCONNECTED_MS - 1)
    cluster.nodes["n1"].run_housekeeping()
    await cluster.settle()
    assert len(cluster.nodes["n1"].machine.lock("k").waiters) == 2
    cluster.advance_ms(1)
    cluster.nodes["n1"].run_housekeeping()
    await cluster.settle()
    await done(cluster, "n1", Release("a" * 32, holder.token))
    machine = cluster.nodes["n1"].machine
    assert [each.session for each in machine.lock("k").holders] == [SESSION]
    assert not machine.lock("k").waiters
    gone.cancel()
    named.cancel()


async def test_waiting_acquire_ends_as_withdrawn_when_the_leader_considers_the_clients_node_dead(
    cluster: Cluster,
) -> None:
    await done(cluster, "n1", anonymous())
    waiting = ask(cluster, "n2", anonymous(session="b" * 32, wait_ms=30_000))
    await cluster.settle()
    engine = cluster.log.engines.pop("n2")
    cluster.nodes["n1"].run_housekeeping()
    cluster.advance_ms(PEER_DISCONNECTED_MS)
    cluster.nodes["n1"].run_housekeeping()
    await cluster.settle()
    cluster.log.engines["n2"] = engine
    await cluster.settle()
    assert isinstance(await waiting, Withdrawn)


async def test_node_applies_updated_peer_addresses(cluster: Cluster) -> None:
    class Book:
        epoch = 3
        refusal: AdminRefused | None = AdminRefused("conflict", "not this one")

        def reload_addresses(self, connected: frozenset[str]) -> tuple[MovedMember, ...]:
            assert connected == {"n2", "n3"}
            if self.refusal is not None:
                raise self.refusal
            self.epoch += 1
            return (MovedMember("n3", "http://there:1", "there:2", ("there", 2)),)

    node, book = cluster.nodes["n1"], Book()
    with pytest.raises(AdminRefused, match="no configuration"):
        await node.reload_addresses()
    node._members.book = book
    with pytest.raises(AdminRefused, match="not this one"):
        await node.reload_addresses()
    assert node.status().epoch == 3
    assert cluster.log.engines["n1"].moved == {}
    book.refusal = None
    assert await node.reload_addresses() == 4
    status = node.status()
    assert status.epoch == 4
    assert [(each.http, each.raft) for each in status.nodes if each.name == "n3"] == [
        ("http://there:1", "there:2")
    ]
    assert cluster.log.engines["n1"].moved == {"n3": ("there", 2)}


class Moving(Cluster):
    """A cluster with random leader changes, while callers submit operations at every node.

    A node may learn of a new term late, and a leader may receive messages that were sent in an earlier term.
    """

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.random = random.Random(seed)  # noqa: S311 - a seeded run
        self.heard = dict.fromkeys(self.names, 0)
        self.asked: list[asyncio.Task[object]] = []
        self.elect("n1")

    def elect(self, leader: str | None, late: str = "") -> None:
        self.log.term, self.log.leader = self.log.term + 1, leader
        for name in self.names:
            if name != late or name == leader:
                self.hear(name)

    def hear(self, name: str) -> None:
        if self.heard[name] != self.log.term:
            self.heard[name] = self.log.term
            self.nodes[name].on_leader_change(self.log.leader, self.log.term)

    def operation(self, name: str) -> Operation:
        draw, number = self.random, len(self.asked)
        if draw.random() < 0.4:
            return RenewSession(name * 16)
        wait_ms = draw.choice((0, 2_000))
        return Acquire((f"k{draw.randrange(6)}",), name * 16, wait_ms=wait_ms, request_id=number)

    def something(self) -> None:
        draw, log = self.random, self.log
        kind = draw.random()
        if kind < 0.5:
            name = draw.choice(self.names)
            for _ in range(draw.choice((1, 1, 3, 12))):
                self.asked.append(ask(self, name, self.operation(name)))
        elif kind < 0.8:
            draw.choice(
                (
                    log.deliver_append_and_apply,
                    log.deliver_messages,
                    log.append_pending_entries,
                    log.commit_and_apply,
                )
            )()
        elif kind < 0.95:
            if draw.random() < 0.4:
                del log.entries[log.committed :]  # no majority had them
            self.elect(draw.choice((log.leader, *self.names, None)), draw.choice(self.names))
        else:
            self.advance_ms(1_000)
            self.run_housekeeping()


@pytest.mark.parametrize("seed", [1, 8, 13, 15, 33])
async def test_all_callers_are_answered_and_tables_converge_after_leader_changes(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batcher, "OPERATIONS_PER_ENTRY_MAX", 5)
    monkeypatch.setattr(node, "RESPONSES_BEFORE_YIELD", 0)
    cluster = Moving(seed)
    for each in cluster.nodes.values():
        each._table._steps_per_turn = cluster.random.choice((1, 512))
    for name in cluster.names:
        cluster.asked.append(ask(cluster, name, OpenSession(name * 16, 30_000)))
    for _ in range(40):
        cluster.something()
        await asyncio.sleep(0)
    cluster.elect("n2", "n3")
    await asyncio.sleep(0)
    cluster.hear("n3")
    last = [ask(cluster, name, RenewSession(name * 16)) for name in cluster.names]
    for _ in range(20):
        cluster.advance_ms(200)
        cluster.run_housekeeping()
        await cluster.settle()
    assert not any(isinstance(each.result(), Unknown) for each in last)
    assert all(each.done() for each in cluster.asked)
    assert len({each.machine.state_hash() for each in cluster.nodes.values()}) == 1


ATTEMPT = Terms(attempt=Attempt("k", "digest"))


async def send_duplicate(
    cluster: Cluster, name: str = "n1", *, is_first_try: bool = True
) -> tuple[asyncio.Future[Any], list[Any]]:
    """Finish some work and repeat it. Return the duplicate's future, and the callbacks that would confirm the node's reads."""
    for follower in ("n2", "n3"):  # their version reports raise the format level
        cluster.nodes[follower].on_peer_connected("n1")
    await done(cluster, "n1", OpenSession(SESSION, 10_000))
    await done(cluster, "n1", Acquire(("k",), SESSION, request_id=1, terms=ATTEMPT))
    await done(cluster, "n1", Complete(SESSION, 1, "1", 60_000))
    reads: list[Any] = []
    cluster.log.engines[name].confirm_read = lambda callback: not reads.append(callback)
    duplicate = Acquire(("k",), SESSION, request_id=2, terms=ATTEMPT)
    submission = FutureSubmission(duplicate, cluster.now_ns)
    submission.is_first_try = is_first_try
    cluster.nodes[name].submit_all([submission])
    await cluster.settle()
    return submission.future, reads


async def test_leader_answers_a_duplicate_without_an_entry_once_it_is_confirmed(
    cluster: Cluster,
) -> None:
    future, [confirm] = await send_duplicate(cluster)
    assert not future.done()
    confirm()
    await cluster.settle()
    assert future.result().code == "already_done"
    assert not cluster.nodes["n1"].machine.has_stored_request_id(SESSION, 2)


@pytest.mark.parametrize(("name", "is_first_try"), [("n2", True), ("n1", False)])
async def test_duplicate_at_a_follower_or_without_the_flag_is_remembered(
    cluster: Cluster, name: str, is_first_try: bool
) -> None:
    future, reads = await send_duplicate(cluster, name, is_first_try=is_first_try)
    assert (future.result().code, reads) == ("already_done", [])
    assert cluster.nodes[name].machine.has_stored_request_id(SESSION, 2)


@pytest.mark.parametrize("is_deposed", [False, True])
async def test_unconfirmed_duplicate_goes_to_the_log_and_sees_that_its_key_was_reopened(
    cluster: Cluster, is_deposed: bool
) -> None:
    future, [confirm] = await send_duplicate(cluster)
    await done(cluster, "n2", Resolve("k", 1, "not done", "olga"))
    if is_deposed:
        cluster.log.elect("n2")
    else:
        cluster.advance_ms(CONFIRMATION_MS_MAX)
        cluster.run_housekeeping()
    confirm()
    await cluster.settle()
    assert isinstance(future.result(), Granted)


async def test_duplicate_goes_to_the_log_while_a_node_may_not_know_confirmations(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(duplicates, "FIRST_TRIES_LEVEL", HIGHEST_LEVEL + 1)
    future, reads = await send_duplicate(cluster)
    assert (future.result().code, reads) == ("already_done", [])


async def test_duplicate_whose_record_is_unreadable_is_not_answered_from_the_table(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(duplicates, "find_refusal", Mock(side_effect=StoreDamaged))
    future, reads = await send_duplicate(cluster)
    assert (future.done(), reads) == (True, [])


async def test_stopping_node_answers_its_unconfirmed_duplicates(cluster: Cluster) -> None:
    future, _ = await send_duplicate(cluster)
    await cluster.nodes["n1"].stop()
    assert isinstance(future.result(), Unknown)
