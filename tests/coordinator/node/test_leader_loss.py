"""Tests that a cut-off node responds promptly, and that its cleanup spares an acquire retried at another node."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from holdfast.protocol.cluster.node_report import TimingStatus
from holdfast.table.operations import Acquire, OpenSession, Release
from holdfast.table.outcomes import Detached, Granted
from holdfast_coordinator.node.orphans import REPEAT_GRACE_MS
from holdfast_coordinator.node.submissions import UNKNOWN_AFTER_MS
from holdfast_coordinator.node.types import Submission, Unknown

from .test_node import SESSION, Cluster, anonymous, ask, done

HOLDER, RIVAL = "a" * 32, "r" * 32
WAIT = Acquire(("k",), SESSION, wait_ms=30_000, request_id=1)


@pytest.fixture
async def cluster() -> Cluster:
    """Return a cluster led by n1, in which `HOLDER` holds "k" with token 1."""
    cluster = Cluster()
    cluster.log.elect("n1")
    await done(cluster, "n1", OpenSession(SESSION, 60_000))
    await done(cluster, "n1", anonymous(session=HOLDER))
    return cluster


async def pass_time(cluster: Cluster, elapsed_ms: int) -> None:
    cluster.advance_ms(elapsed_ms)
    cluster.run_housekeeping()
    await cluster.settle()


async def enqueue(cluster: Cluster, node: str, operation: Acquire) -> asyncio.Task[Any]:
    task = ask(cluster, node, operation)
    await cluster.settle()
    assert not task.done()
    return task


def cut_off(cluster: Cluster, node: str) -> None:
    cluster.log.frozen.add(node)
    cluster.nodes[node].on_leader_change(None, cluster.log.term)


def reconnect(cluster: Cluster, node: str) -> None:
    cluster.log.frozen.discard(node)
    cluster.nodes[node].on_leader_change(cluster.log.leader, cluster.log.term)


def count_waiters(cluster: Cluster) -> int:
    return len(cluster.nodes["n3"].machine.lock("k").waiters)


async def assert_first_in_queue(cluster: Cluster, attempt: asyncio.Task[Any]) -> None:
    """Assert that `attempt` gets the lock next, even after every grace period has ended."""
    await pass_time(cluster, REPEAT_GRACE_MS)
    await done(cluster, "n3", Release(HOLDER, 1))
    assert attempt.done()
    assert isinstance(attempt.result(), Granted)


@pytest.mark.parametrize(("node", "patience_ms"), [("n1", 100), ("n2", 400)])
async def test_partitioned_node_responds_to_every_caller(
    cluster: Cluster, node: str, patience_ms: int
) -> None:
    waiter = await enqueue(cluster, node, WAIT)
    cluster.log.frozen.add(node)
    forwarded = await enqueue(cluster, node, anonymous("forwarded", session="f" * 32))
    cluster.nodes[node].next_entry_payload(cluster.log.term)
    cut_off(cluster, node)
    unsent = await enqueue(cluster, node, anonymous("unsent", session="u" * 32))
    await pass_time(cluster, patience_ms - 1)
    assert not any(task.done() for task in (waiter, forwarded, unsent))
    await pass_time(cluster, 1)
    assert isinstance(waiter.result(), Unknown)
    assert isinstance(forwarded.result(), Unknown)
    assert unsent.result().code == "no_leader"
    assert (await done(cluster, node, anonymous("later"))).code == "no_leader"
    cluster.log.frozen.clear()
    cluster.log.elect("n3")
    assert isinstance(await done(cluster, node, anonymous("unsent", session="v" * 32)), Granted)


async def test_callers_wait_through_an_election_with_a_split_vote(cluster: Cluster) -> None:
    waiter = await enqueue(cluster, "n2", WAIT)
    for _ in range(2):
        cluster.log.elect(None)
        await pass_time(cluster, 900)
    cluster.log.elect("n3")
    await assert_first_in_queue(cluster, waiter)


async def test_request_timeout_is_extended_by_the_election_timeout_backoff(
    cluster: Cluster,
) -> None:
    cluster.log.engines["n2"].timing = TimingStatus(backoff_ms=3_000)
    cluster.log.frozen.add("n2")
    slow = await enqueue(cluster, "n2", anonymous("other", session=RIVAL))
    await pass_time(cluster, UNKNOWN_AFTER_MS + 2_999)
    assert not slow.done()
    await pass_time(cluster, 1)
    assert isinstance(slow.result(), Unknown)


async def test_waiter_keeps_queue_position_through_long_leaderless_period(
    cluster: Cluster,
) -> None:
    first = await enqueue(cluster, "n2", WAIT)
    await enqueue(
        cluster, "n3", rival := Acquire(("k",), RIVAL, ttl_ms=9_000, wait_ms=30_000, request_id=1)
    )
    cluster.log.elect(None)
    await pass_time(cluster, 10 * REPEAT_GRACE_MS)
    assert isinstance(first.result(), Unknown)
    cluster.log.elect("n1")
    await pass_time(cluster, REPEAT_GRACE_MS - 1)
    await enqueue(cluster, "n3", rival)
    await assert_first_in_queue(cluster, await enqueue(cluster, "n1", WAIT))


async def test_waiter_is_removed_after_a_grace_period_if_its_client_does_not_retry(
    cluster: Cluster,
) -> None:
    await enqueue(cluster, "n2", WAIT)
    cut_off(cluster, "n2")
    await pass_time(cluster, 400)
    reconnect(cluster, "n2")
    await pass_time(cluster, REPEAT_GRACE_MS - 1)
    assert count_waiters(cluster) == 1
    await pass_time(cluster, 1)
    assert count_waiters(cluster) == 0


async def test_waiter_is_removed_at_once_when_its_client_disconnects_without_a_retry(
    cluster: Cluster,
) -> None:
    (await enqueue(cluster, "n2", WAIT)).cancel()
    await cluster.settle()
    assert count_waiters(cluster) == 0


async def test_retried_acquire_keeps_its_queue_position_when_the_original_arrives_late(
    cluster: Cluster,
) -> None:
    """A client's retried acquire must keep its place in a lock's queue when the original request turns up late.

    time 0: the client sends an acquire to a frozen node, gives up, and queues for the lock through another node.
    time 1: the frozen node resumes, submits the original request, and only then sees that the client has disconnected.
    """
    second = await enqueue(cluster, "n3", WAIT)
    await enqueue(cluster, "n1", anonymous(session=RIVAL, wait_ms=30_000))
    (await enqueue(cluster, "n2", WAIT)).cancel()
    await cluster.settle()
    assert isinstance(second.result(), Detached)
    await assert_first_in_queue(cluster, await enqueue(cluster, "n3", WAIT))


async def test_abandoned_request_is_not_resent(cluster: Cluster) -> None:
    first = ask(cluster, "n2", WAIT)
    for _ in range(3):
        await asyncio.sleep(0)
    assert cluster.log.messages
    cluster.log.messages.clear()
    cut_off(cluster, "n2")
    first.cancel()
    second = await enqueue(cluster, "n3", WAIT)
    reconnect(cluster, "n2")
    await cluster.settle()
    await assert_first_in_queue(cluster, second)


async def test_abandoned_stream_request_gets_no_response_after_a_leader_change(
    cluster: Cluster,
) -> None:
    """A node must not respond to a WebSocket acquire whose client has disconnected, even after a leader change.

    The node resends such a request to the new leader as a no-op, and a no-op's result cannot be encoded as the response to
    an acquire.
    """
    responses: list[object] = []

    class StreamRequest(Submission):
        is_answered = False

        def respond(self, outcome: object) -> None:
            responses.append(outcome)

    node, request = cluster.nodes["n2"], StreamRequest(WAIT)
    node.submit_all([request])
    await asyncio.sleep(0)
    cluster.log.messages.clear()
    node.abandon(request)
    cluster.log.elect("n3")
    await cluster.settle()
    assert node.machine.last_sequence("n2", 1) == request.sequence > 0
    assert responses == []


async def test_late_cleanup_of_a_cancelled_acquire_does_not_release_the_lock_of_its_retry(
    cluster: Cluster,
) -> None:
    first = await enqueue(cluster, "n2", WAIT)
    cluster.log.frozen.add("n2")
    await assert_first_in_queue(cluster, await enqueue(cluster, "n3", WAIT))
    first.cancel()
    await cluster.settle()
    reconnect(cluster, "n2")
    await pass_time(cluster, REPEAT_GRACE_MS)
    assert len(cluster.nodes["n2"].machine.lock("k").holders) == 1
