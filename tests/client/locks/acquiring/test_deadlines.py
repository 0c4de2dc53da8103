"""Tests that an acquire ends within its wait and the client's `timeout` if the store is silent, on a virtual clock."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

import holdfast
from kit.waiting import until

if TYPE_CHECKING:
    from holdfast.testing import Cluster

TTL, TIMEOUT = 10.0, 15.0
ANY_SESSION = pytest.mark.parametrize("options", [{}, {"ttl": TTL}], ids=["shared", "dedicated"])
NO_ANSWER = (holdfast.Unreachable, holdfast.UnknownOutcome)


@pytest.fixture
def cluster(holdfast_cluster: Cluster) -> Cluster:
    return holdfast_cluster


async def take_lock(hf: holdfast.AsyncClient, wait: float, key: str = "k", **options: Any) -> None:
    async with hf.lock(key, wait=wait, **options):
        pass


async def call_once(hf: holdfast.AsyncClient, wait: float) -> None:
    @hf.once("k", wait=wait)
    async def collect() -> None:
        pass

    await collect()


@pytest.mark.parametrize("call", [take_lock, call_once])
@pytest.mark.parametrize("wait", [0, 0.5, 2, 9.5])
async def test_call_whose_session_ends_on_a_silent_store_is_unknown_at_its_deadline(
    cluster: Cluster, call: Any, wait: float
) -> None:
    hf = cluster.connect(ttl=TTL, timeout=TIMEOUT)
    await take_lock(hf, 0)
    cluster.partition(hf)
    began_at = cluster.now()
    with pytest.raises(holdfast.UnknownOutcome, match="did not respond"):
        await cluster.run(call(hf, wait))
    assert wait + TIMEOUT - 1 <= cluster.now() - began_at <= wait + TIMEOUT


async def test_blocking_call_on_a_silent_store_is_unknown_at_its_deadline(cluster: Cluster) -> None:
    hf, other = cluster.connect_sync(ttl=TTL, timeout=TIMEOUT), cluster.connect(ttl=60)
    assert await other.acquire_lock("k")
    began_at = cluster.now()
    asking = asyncio.create_task(asyncio.to_thread(partial(hf.acquire_lock, "k", wait=2)))
    await until(lambda: cluster.waiting("k") == 1)
    cluster.partition(hf)
    await cluster.advance(2 + TIMEOUT)
    with pytest.raises(holdfast.UnknownOutcome):
        await asyncio.wait_for(asking, 5)
    assert cluster.now() - began_at == 2 + TIMEOUT


@ANY_SESSION
@pytest.mark.parametrize("wait", [0, 2])
async def test_call_without_a_session_on_a_silent_store_is_certainly_not_granted(
    cluster: Cluster, options: dict[str, Any], wait: float
) -> None:
    hf = cluster.connect(ttl=TTL, timeout=TIMEOUT)
    cluster.partition(hf)
    began_at = cluster.now()
    with pytest.raises(holdfast.Unreachable, match=r"was not requested.*did not respond"):
        await cluster.run(take_lock(hf, wait, **options))
    assert cluster.now() - began_at <= wait + TIMEOUT


@pytest.mark.parametrize("options", [{}, {"ttl": 100.0}], ids=["shared", "dedicated"])
@pytest.mark.parametrize("wait", [0, 2])
async def test_slow_opening_counts_against_the_timeout(
    cluster: Cluster, options: dict[str, Any], wait: float
) -> None:
    hf = cluster.connect(ttl=60, timeout=TIMEOUT)
    cluster.lose_request(hf, "acquire", times=1000)
    cluster.partition(hf)
    began_at = cluster.now()
    asking = asyncio.create_task(take_lock(hf, wait, **options))
    await cluster.advance(10)
    cluster.heal()
    with pytest.raises(holdfast.UnknownOutcome, match="may have been acquired"):
        await cluster.run(asking)
    assert cluster.now() - began_at <= wait + TIMEOUT


async def test_call_with_more_time_keeps_the_opening_that_another_has_given_up(
    cluster: Cluster,
) -> None:
    hf = cluster.connect(ttl=TTL, timeout=TIMEOUT)
    await take_lock(hf, 0)
    cluster.partition(hf)
    short = asyncio.create_task(take_lock(hf, 2, "a"))
    long = asyncio.create_task(take_lock(hf, 8, "b"))
    await cluster.advance(2 + TIMEOUT)
    assert isinstance(short.exception(), holdfast.UnknownOutcome)
    cluster.heal()
    await cluster.run(long)


async def test_opening_ends_with_the_last_call_that_waits_for_it(cluster: Cluster) -> None:
    hf = cluster.connect(ttl=TTL, timeout=TIMEOUT)
    await take_lock(hf, 0)
    cluster.partition(hf)
    asking = asyncio.create_task(take_lock(hf, 2))
    await cluster.advance(1 + TIMEOUT)
    (opening,) = [each for each in asyncio.all_tasks() if each.get_name() == "holdfast: open"]
    await cluster.advance(1)
    assert isinstance(asking.exception(), holdfast.UnknownOutcome)
    assert opening.cancelled()
    cluster.heal()
    await cluster.run(take_lock(hf, 0))


async def test_waiters_that_are_held_back_in_the_client_end_at_the_same_deadline(
    cluster: Cluster,
) -> None:
    hf = cluster.connect(ttl=TTL, timeout=TIMEOUT)
    await take_lock(hf, 0)
    cluster.partition(hf)
    began_at = cluster.now()
    calls = asyncio.gather(*(take_lock(hf, 2) for _ in range(20)), return_exceptions=True)
    assert all(isinstance(each, NO_ANSWER) for each in await cluster.run(calls))
    assert cluster.now() - began_at <= 2 + TIMEOUT


async def test_grant_whose_responses_are_lost_is_unknown_and_leaves_the_key_free(
    cluster: Cluster,
) -> None:
    hf = cluster.connect(ttl=TTL, timeout=TIMEOUT)
    cluster.lose_reply(hf, "acquire", times=1000)
    asking = asyncio.create_task(hf.acquire_lock("k", wait=2))
    await cluster.advance(1)
    assert "k" in cluster.held()
    cluster.partition(hf)
    await cluster.advance(1 + TIMEOUT)
    assert isinstance(asking.exception(), holdfast.UnknownOutcome)
    assert cluster.held() == {}


@pytest.mark.parametrize("overslept", [-0.001, 0, 0.1, 0.3, 0.5, 0.6, 60])
async def test_call_that_is_paused_until_its_deadline_still_asks_a_healthy_store(
    cluster: Cluster, overslept: float
) -> None:
    hf = cluster.connect(ttl=TTL, timeout=TIMEOUT)
    await take_lock(hf, 0)
    cluster.pause(hf)
    asking = asyncio.create_task(hf.acquire_lock("k", wait=2))
    await cluster.advance(2 + TIMEOUT + overslept)
    cluster.resume(hf)
    assert await cluster.run(asking)
