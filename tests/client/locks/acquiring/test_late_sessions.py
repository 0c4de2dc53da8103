"""Tests of an acquire whose new session is nearly or wholly over before the client learns that it was opened."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

import holdfast

if TYPE_CHECKING:
    from holdfast.testing import Cluster

TTL = 10.0
ANY_SESSION = pytest.mark.parametrize("options", [{}, {"ttl": TTL}], ids=["shared", "dedicated"])


@pytest.fixture
def cluster(holdfast_cluster: Cluster) -> Cluster:
    return holdfast_cluster


async def delay_opening(cluster: Cluster, hf: holdfast.AsyncClient, seconds: float) -> None:
    """Lose all responses to the client's opening of a session for `seconds`."""
    cluster.lose_reply(hf, "open", times=1000)
    await cluster.advance(seconds)
    cluster.mend()


@ANY_SESSION
@pytest.mark.parametrize("wait", [0, 60, None])
@pytest.mark.parametrize("delay", [0.5 * TTL, 0.7 * TTL, 1.1 * TTL])
async def test_lock_is_granted_and_kept_after_a_delayed_opening(
    cluster: Cluster, options: dict[str, Any], wait: float | None, delay: float
) -> None:
    hf = cluster.connect(ttl=TTL, timeout=60)

    async def work() -> float:
        async with hf.lock("k", wait=wait, **options):
            entered_at = cluster.now()
            await cluster.sleep(2 * TTL)
        return entered_at

    began_at = cluster.now()
    working = asyncio.create_task(work())
    await delay_opening(cluster, hf, delay)
    assert await cluster.run(working) >= began_at + delay


async def test_all_calls_that_share_an_expired_opening_go_on(cluster: Cluster) -> None:
    hf = cluster.connect(ttl=TTL, timeout=60)

    @hf.once("order/{number}")
    async def collect(number: int) -> int:
        return number

    async def lead() -> bool:
        async with hf.election("scheduler").campaign() as leadership:
            return leadership.is_leader

    calls = asyncio.gather(collect(7), lead(), hf.acquire_lock("k"))
    await delay_opening(cluster, hf, 1.1 * TTL)
    assert await cluster.run(calls) == [7, True, True]
