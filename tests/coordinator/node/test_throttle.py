"""Tests that a snapshot backlog delays and then refuses new work at every node.

A node that the quorum can do without pauses instead.
"""

from __future__ import annotations

import msgpack
import pytest

from holdfast.protocol.cluster.node_report import BacklogStatus
from holdfast.table import operations as op
from holdfast.table.outcomes import Granted, Overloaded, Refused
from holdfast.table.portable import PortableRecord
from holdfast_coordinator.node import peer_levels
from holdfast_coordinator.node.diagnostics.readiness import why_not_ready
from holdfast_coordinator.node.load_shedding import IN_FLIGHT_INITIAL
from holdfast_coordinator.node.throttle import DELAY_MS_MAX, BacklogReport, decide_throttle
from holdfast_coordinator.node.types import Unknown

from .test_node import SESSION, Cluster, anonymous, ask, done

FULL_DISK = "No space left on device"


@pytest.fixture
async def cluster():
    """Return a cluster led by n1, in which `SESSION` holds "held" with token 1 and the Redis port stores the key "r"."""
    cluster = Cluster()
    cluster.log.elect("n1")
    for name, node in cluster.nodes.items():
        for peer in sorted(set(cluster.names) - {name}):
            node.on_peer_connected(peer)
    await done(cluster, "n1", op.OpenSession(SESSION, 60_000))
    await done(cluster, "n1", op.Acquire(("held",), SESSION, request_id=1))
    await done(cluster, "n1", write_redis_key("r", b"mine", is_new=True))
    yield cluster
    for node in cluster.nodes.values():
        await node.stop()


def write_redis_key(key, value, **options):
    return op.RedisTransaction((op.RedisWrite(key, value, 30_000, **options),))


async def set_backlogs(cluster, failure=None, **percents):
    for name, percent in percents.items():
        cluster.log.engines[name].backlog = BacklogStatus(percent, 100, failure)
    for _ in range(3):
        cluster.run_housekeeping()
        await cluster.settle()


def list_states(cluster):
    return [node.diagnostic_report().throttle.state for node in cluster.nodes.values()]


async def pass_delay(cluster, node, elapsed_ms):
    cluster.advance_ms(elapsed_ms)
    cluster.nodes[node]._throttle.release_due()
    await cluster.settle()


@pytest.mark.parametrize(
    ("own", "peers", "expected"),
    [
        ((150,), [(0,), (0,)], ("none", None)),
        ((185,), [(0,), (0,)], ("delaying", "n1")),
        ((0,), [(0,), (220,)], ("delaying", "n3")),
        ((0,), [(0,), (900, "failing")], ("none", None)),
        ((0,), [(0,), (210, "paused")], ("none", None)),
        ((0,), [(0,), (210, "not_ready")], ("none", None)),
        ((0,), [(210, "paused"), (0,)], ("refusing", "n2")),  # the leader, until it has handed over
        ((0,), [(200,), (210,)], ("refusing", "n2")),
        ((0,), [(185, "failing")], ("delaying", "n2")),
        ((0,), [(200, "failing")], ("refusing", "n2")),
        ((199, "failing"), [(0,), (0,)], ("none", None)),
        ((200, "failing"), [(0,), (0,)], ("paused", "n1")),
        ((200,), [(0,), (0,)], ("refusing", "n1")),
        ((225,), [(0,), (199,)], ("paused", "n1")),
        ((900, "failing"), [(0,), (0, "failing")], ("refusing", "n1")),
        ((900, "paused"), [(0,), (0, "not_ready")], ("refusing", "n1")),
        ((900, "paused"), [(0,)], ("refusing", "n1")),
        ((151, "paused"), [(0,), (0,)], ("paused", "n1")),
        ((0, "paused"), [(0,), (0,)], ("none", None)),
    ],
)
def test_throttle_follows_the_backlogs_of_the_node_and_its_quorums(own, peers, expected):
    reports = {f"n{number}": BacklogReport(*each) for number, each in enumerate(peers, 2)}
    status = decide_throttle("n1", BacklogReport(*own), reports, voters=Cluster.names, leader="n2")
    assert (status.state, status.cause) == expected


@pytest.mark.parametrize("voters", [["n1"], ["n1", "n2"]])
def test_node_that_every_quorum_needs_never_pauses_although_a_learner_is_healthy(voters):
    peers = dict.fromkeys(("n2", "n3"), BacklogReport())
    status = decide_throttle("n1", BacklogReport(900, "failing"), peers, voters=voters, leader="n1")
    assert status.state == "refusing"


async def test_backlog_of_a_follower_delays_new_work_at_the_leader_but_no_release(cluster):
    await set_backlogs(cluster, n3=210)
    acquires = [ask(cluster, "n1", anonymous(key, session=key * 32)) for key in "ab"]
    assert not isinstance(await done(cluster, "n1", op.Release(SESSION, 1)), Refused)
    await pass_delay(cluster, "n1", DELAY_MS_MAX - 1)
    assert not any(each.done() for each in acquires)
    await pass_delay(cluster, "n1", 1)
    assert acquires[0].result().token < acquires[1].result().token
    assert cluster.nodes["n1"].diagnostic_report().throttled == {"delayed": 2, "refused": 0}


async def test_delayed_acquire_of_a_caller_that_left_takes_no_lock(cluster):
    await set_backlogs(cluster, n1=195)
    acquire = ask(cluster, "n1", anonymous())
    await cluster.settle()
    acquire.cancel()
    await pass_delay(cluster, "n1", DELAY_MS_MAX)
    assert not cluster.nodes["n1"].machine.lock("k").holders


async def test_delayed_work_is_bounded_and_answered_when_the_node_stops(cluster):
    await set_backlogs(cluster, n1=195)
    acquires = [ask(cluster, "n1", anonymous()) for _ in range(IN_FLIGHT_INITIAL + 1)]
    await cluster.settle()
    assert isinstance(acquires.pop().result(), Overloaded)
    await cluster.nodes["n1"].stop()
    assert {type(await each) for each in acquires} == {Unknown}


async def test_failing_snapshots_on_all_nodes_refuse_new_work_until_they_recover(cluster):
    await set_backlogs(cluster, FULL_DISK, n1=200, n2=200, n3=300)
    for operation in (
        anonymous(),
        op.OpenSession("o" * 32, 10_000),
        op.ImportRecords((PortableRecord("p", "d", "paid", 1_000),), 1, "", "me"),
        write_redis_key("new", b"mine"),
        write_redis_key("r", b"other"),
        write_redis_key("r", b"mine", is_new=True),
    ):
        refused = await done(cluster, "n2", operation)
        assert (refused.code, refused.retry_after_ms) == ("overloaded", 1_000)
        assert "snapshots of n2 are failing" in refused.detail
    await set_backlogs(cluster, n1=100, n2=100, n3=100)
    assert isinstance(await done(cluster, "n2", anonymous()), Granted)


@pytest.mark.parametrize(
    "operation",
    [
        op.RenewSession(SESSION),
        op.Acquire(("held",), SESSION, request_id=1),
        op.Checkpoint(SESSION, 1, "half"),
        op.MarkAttempt(SESSION, 1, "body"),
        op.SetLease(SESSION, 1, 5_000),
        op.Complete(SESSION, 1, "paid", 1_000),
        op.Release(SESSION, 1),
        op.Cancel(SESSION, 2),
        op.CloseSession(SESSION),
        op.ForceRelease("held", None, "stuck", "me"),
        op.Barrier(),
        write_redis_key("r", b"mine"),
        write_redis_key("r", None),
        op.RedisTransaction(
            (op.RedisWrite("r", None), op.RedisWrite("redisson_unlock_latch:{r}:1", b"1", 30_000))
        ),
    ],
    ids=lambda operation: type(operation).__name__,
)
async def test_running_work_reaches_the_log_at_once_however_large_the_backlog(cluster, operation):
    await set_backlogs(cluster, FULL_DISK, n1=900, n2=900, n3=900)
    entries = len(cluster.log.entries)
    task = ask(cluster, "n2", operation)
    await done(cluster, "n2", op.Barrier())  # ends the batching of a renewal
    assert not isinstance(task.result(), Overloaded | Unknown)
    assert len(cluster.log.entries) > entries
    assert list_states(cluster) == ["refusing"] * 3


async def test_one_failing_follower_pauses_and_resumes_when_the_quorum_needs_it(cluster):
    waiter = ask(cluster, "n3", anonymous("held", wait_ms=30_000))
    await cluster.settle()
    await set_backlogs(cluster, FULL_DISK, n3=200)
    assert list_states(cluster) == ["none", "none", "paused"]
    assert [each.paused_nodes for each in cluster.log.engines.values()] == [{"n3"}] * 3
    assert isinstance(waiter.result(), Unknown)
    sent_away = await done(cluster, "n3", op.RenewSession(SESSION))
    assert (sent_away.code, sent_away.retry_after_ms) == ("no_leader", 0)
    assert "paused" in why_not_ready(cluster.nodes["n3"])
    assert isinstance(await done(cluster, "n2", anonymous(session="b" * 32)), Granted)

    del cluster.log.engines["n2"], cluster.nodes["n2"]
    cluster.names = ("n1", "n3")
    await set_backlogs(cluster)
    assert list_states(cluster) == ["refusing", "refusing"]
    assert not cluster.log.engines["n3"].paused_nodes
    assert not isinstance(await done(cluster, "n3", op.Release(SESSION, 1)), Refused)


async def test_paused_leader_stops_serving_as_soon_as_it_has_handed_over(cluster):
    await set_backlogs(cluster, FULL_DISK, n1=200)
    assert list_states(cluster) == ["paused", "refusing", "refusing"]
    assert cluster.nodes["n1"].is_ready
    cluster.log.elect("n2")
    assert not cluster.nodes["n1"].is_ready
    assert "paused" in why_not_ready(cluster.nodes["n1"])
    sent_away = await done(cluster, "n1", op.RenewSession(SESSION))
    assert (sent_away.code, sent_away.retry_after_ms) == ("no_leader", 0)


async def test_backlog_is_reported_only_when_it_changes_and_never_to_an_older_version(cluster):
    cluster.nodes["n1"].on_peer_connected("n2")
    cluster.nodes["n1"].on_message("n2", msgpack.packb([2, 1, 8, 1, "0.1.0", None]))
    receivers = []
    for percent in (140, 185, 185):
        cluster.log.messages.clear()
        cluster.log.engines["n1"].backlog = BacklogStatus(percent, 100)
        cluster.nodes["n1"].run_housekeeping()
        receivers.append([receiver for _, receiver, _ in cluster.log.messages])
    assert receivers == [[], ["n3"], []]


@pytest.mark.parametrize("field", [None, 7, [], [-1, "ok"], ["9", "ok"], [9, "new"], [9, []]])
def test_unreadable_backlog_in_a_version_report_counts_as_none(field):
    payload = msgpack.packb([2, 1, 8, 1, "9.0", None, True, field])
    assert peer_levels.decode_version_report(payload).backlog == peer_levels.NO_BACKLOG
