"""Tests that the simulated cluster supports the lock table's advanced features, also under injected faults."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

import pytest

import holdfast

if TYPE_CHECKING:
    from holdfast.testing import Cluster


@pytest.fixture
def cluster(holdfast_cluster: Cluster) -> Cluster:
    return holdfast_cluster


@pytest.mark.slow
def test_result_stored_by_sync_client_is_kept_exactly_for_the_retention_time(
    cluster: Cluster,
) -> None:
    hf, other = cluster.connect_sync(), cluster.connect_sync()
    with hf.lock("k") as grant:
        grant.checkpoint("charged")
        grant.complete("psp-1", retain=3600)
    cluster.advance_sync(3599)
    with pytest.raises(holdfast.AlreadyDone) as done, other.lock("k"):
        pytest.fail("worked again")
    assert (done.value.result, done.value.remaining) == ("psp-1", pytest.approx(1.0))
    cluster.advance_sync(1)
    with other.lock("k") as again:
        assert again.previous == holdfast.Previous(grant.token, "completed")
        assert again.previous_checkpoint is None


@pytest.mark.parametrize("lose", ["lose_reply", "lose_request"])
async def test_lost_message_that_saves_progress_or_result_is_retried_and_recorded_once(
    cluster: Cluster, lose: str
) -> None:
    hf, other = cluster.connect(), cluster.connect()
    getattr(cluster, lose)(hf, "checkpoint", times=2)
    getattr(cluster, lose)(hf, "complete", times=2)
    async with hf.lock("k") as grant:
        await grant.checkpoint("half")
        assert (await other.read_lock("k")).checkpoint == holdfast.Checkpoint(grant.token, "half")
        await cluster.run(grant.complete("psp-1", retain=60))
    assert [each.kind async for each in other.history("k")] == ["granted", "ended"]


async def test_waiters_are_granted_in_order_as_each_lease_expires(cluster: Cluster) -> None:
    granted: list[tuple[int, float]] = []

    async def work(number: int) -> None:
        hf = cluster.connect(ttl=number + 1.0)
        assert await hf.acquire_lock("k", wait=100)
        granted.append((number, cluster.now()))
        cluster.pause(hf)

    began = cluster.now()
    working = []
    for number in range(4):
        working.append(asyncio.create_task(work(number)))
        await cluster.settle()
    await cluster.advance(60)
    await asyncio.gather(*working)
    assert [number for number, _ in granted] == [0, 1, 2, 3]
    # The first dies with a lease of 1 s. Whoever waits renews, after a third of its lease; it dies with what is left of it.
    instants = [at - began for _, at in granted]
    assert instants[:2] == [0.0, pytest.approx(1.0)]
    assert instants == sorted(instants)


async def test_key_of_crashed_holder_is_refused_until_an_operator_resolves_it_if_so_configured(
    cluster: Cluster,
) -> None:
    hf, other = cluster.connect(), cluster.connect()
    lock = hf.lock("k", on_unclean="refuse")
    grant = await lock.__aenter__()
    cluster.expire(grant)
    with pytest.raises(holdfast.InDoubt):
        async with other.lock("k", wait=30):
            pytest.fail("it was open")
    assert await other.resolve("k", token=grant.token, reason="looked", operator="me")
    assert await other.acquire_lock("k")


async def test_watch_misses_no_event_across_partition(cluster: Cluster) -> None:
    worker, observer = cluster.connect(), cluster.connect()
    async with observer.watch("k") as watch:
        assert await worker.acquire_lock("k")
        first = await anext(watch)
        cluster.partition(observer)
        following = asyncio.create_task(anext(watch))
        await cluster.advance(5)
        assert await worker.release_lock("k")
        await cluster.advance(25)
        assert not following.done()
        cluster.heal()
        second = await cluster.run(following)
        assert [first.revision, second.revision] == [1, 2]
        assert isinstance(first, holdfast.Record)
        assert isinstance(second, holdfast.Record)
        assert second.at - first.at == timedelta(seconds=5)
        assert first.at == datetime(2026, 1, 1, tzinfo=UTC)


async def test_partitioned_leader_steps_down_before_successor_leads(
    cluster: Cluster,
) -> None:
    began = cluster.now()
    old, new, observer = (cluster.connect(owner=each) for each in ("old", "new", "observer"))
    led: list[tuple[int, float, float]] = []
    seen: list[tuple[str | None, float]] = []

    async def lead(hf: holdfast.AsyncClient) -> None:
        async with hf.election("boss").campaign() as leadership:
            since = cluster.now() - began
            try:
                await asyncio.Event().wait()
            finally:
                led.append((leadership.epoch, since, cluster.now() - began))

    async def observe() -> None:
        async for leader in observer.election("boss").observe():
            seen.append((leader and leader.owner, cluster.now() - began))  # noqa: PERF401

    tasks = []
    for work in (observe(), lead(old), lead(new)):
        tasks.append(asyncio.create_task(work))
        await cluster.settle()
    cluster.partition(old)
    await cluster.advance(20)
    with pytest.raises(holdfast.LockLost):
        await tasks[1]
    tasks[2].cancel()
    await cluster.settle()
    assert led == [(1, 0.0, pytest.approx(9.89)), (2, pytest.approx(10.0), 20.0)]
    end = pytest.approx(10.0)
    assert seen == [(None, 0.0), ("old", 0.0), (None, end), ("new", end), (None, 20.0)]
    tasks[0].cancel()


async def test_cluster_held_method_reports_first_holder_of_shared_lock_and_semaphore(
    cluster: Cluster,
) -> None:
    one, other = cluster.connect(), cluster.connect()
    async with one.shared("r") as first, other.shared("r"), one.semaphore("s", 2) as permit:
        assert cluster.held() == {"r": first.token, "s": permit.token}
        assert await other.acquire_lock("r") is False


async def test_force_release_reaches_holder_at_next_renewal(cluster: Cluster) -> None:
    hf, admin = cluster.connect(ttl=9), cluster.connect()
    with pytest.raises(holdfast.LockLost) as lost:  # noqa: PT012
        async with hf.lock("k"):
            await admin.force_release("k", reason="hangs", operator="me")
            await cluster.advance(3)
            pytest.fail("the body went on")
    assert lost.value.code is holdfast.LossCode.FORCED
