"""Tests that a simulated cluster and its clients close after any fault, although nobody advances the virtual time."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from holdfast.testing import Cluster, closing
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from holdfast import AsyncClient

pytestmark = pytest.mark.timeout(30)

FAULTS = [Cluster.partition, Cluster.pause]
ACTIVITIES = ["idle", "holding", "waiting", "withdrawing"]


@pytest.fixture(autouse=True)
def short_ticks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(closing, "TICK_SECONDS", 0.01)


@pytest.fixture
async def tasks() -> AsyncIterator[list[asyncio.Task[bool]]]:
    """Yield a list of tasks, which must end by themselves during the teardown."""
    started: list[asyncio.Task[bool]] = []
    yield started
    await asyncio.gather(*started, return_exceptions=True)


async def start_waiter(cluster: Cluster, hf: AsyncClient) -> asyncio.Task[bool]:
    assert await cluster.connect().acquire_lock("busy")
    waiter = asyncio.create_task(hf.acquire_lock("busy", wait=100))
    await cluster.settle()
    assert cluster.waiting("busy") == 1
    return waiter


async def disturb(cluster, tasks, activity, fault) -> AsyncClient:
    """Return a client that `fault` has hit during `activity`."""
    hf = cluster.connect()
    assert await hf.acquire_lock("k")
    if activity != "holding":
        assert await hf.release_lock("k")
    if activity in ("waiting", "withdrawing"):
        tasks.append(await start_waiter(cluster, hf))
    fault(cluster, hf)
    if activity == "withdrawing":
        tasks[-1].cancel()
    return hf


@pytest.mark.parametrize("seconds", [4, 13], ids=["within_the_lease", "after_the_lease"])
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("activity", ACTIVITIES)
async def test_cluster_exits_after_a_fault_and_leaves_no_key_held(tasks, activity, fault, seconds):
    async with Cluster() as cluster:
        await disturb(cluster, tasks, activity, fault)
        await cluster.advance(seconds)
    assert cluster.held() == {}


async def test_cluster_exits_with_the_error_of_its_block_after_a_healed_partition(tasks):
    async def fail() -> None:
        async with Cluster() as cluster:
            await disturb(cluster, tasks, "idle", Cluster.partition)
            await cluster.advance(13)
            cluster.heal()
            raise LookupError

    with pytest.raises(LookupError):
        await fail()


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("activity", ACTIVITIES)
async def test_cut_off_client_closes_without_reaching_the_cluster_or_moving_its_time(
    holdfast_cluster, tasks, activity, fault
):
    hf = await disturb(holdfast_cluster, tasks, activity, fault)
    before = (holdfast_cluster.now(), holdfast_cluster.held())
    await hf.aclose()
    assert (holdfast_cluster.now(), holdfast_cluster.held()) == before


@pytest.mark.parametrize("fault", FAULTS)
def test_cut_off_blocking_client_closes_and_ends_its_thread(holdfast_cluster, fault):
    with holdfast_cluster.connect_sync() as hf:
        assert hf.acquire_lock("k")
        thread = hf._thread
        fault(holdfast_cluster, hf)
    assert thread._has_ended
    assert list(holdfast_cluster.held()) == ["k"]


@pytest.mark.parametrize("fault", FAULTS)
async def test_cancelled_waiter_of_a_cut_off_client_ends_without_the_clock(holdfast_cluster, fault):
    hf = holdfast_cluster.connect()
    waiter = await start_waiter(holdfast_cluster, hf)
    fault(holdfast_cluster, hf)
    waiter.cancel()
    await asyncio.wait([waiter], timeout=5)
    assert waiter.cancelled()


async def test_teardown_ends_a_call_whose_request_was_dropped(holdfast_cluster, tasks):
    hf = holdfast_cluster.connect()
    holdfast_cluster.partition(hf)
    tasks.append(asyncio.create_task(hf.is_locked("k")))
    await holdfast_cluster.settle()
    assert not tasks[0].done()


async def test_closing_client_without_a_fault_lets_its_callback_finish(holdfast_cluster):
    finished = []

    async def on_lost(_) -> None:
        await until(lambda: hf._ports.clock.has_run_ahead)
        await holdfast_cluster.settle()
        finished.append(True)

    hf = holdfast_cluster.connect(on_lost=on_lost)
    assert await hf.acquire_lock("k")
    holdfast_cluster.expire(hf.grant_of("k"))
    await holdfast_cluster.advance(4)
    await hf.aclose()
    assert finished
