"""Tests of the cause that a client names for a lease that has run out during a pause."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kit.waiting import block_until

if TYPE_CHECKING:
    from holdfast.testing import Cluster


def test_paused_blocking_client_names_the_pause_and_not_asyncio(holdfast_cluster: Cluster) -> None:
    cluster = holdfast_cluster
    hf = cluster.connect_sync(ttl=3)
    grant = hf.lock("k").acquire()
    cluster.advance_sync(0)
    cluster.pause(hf)
    cluster.advance_sync(10)
    cluster.resume(hf)
    block_until(lambda: "pause" in (grant.lost_reason or ""))
    assert "the process was paused" in (grant.lost_reason or "")
    assert "async" not in (grant.lost_reason or "")


async def test_paused_asynchronous_client_keeps_the_advice_on_blocking_calls(
    holdfast_cluster: Cluster,
) -> None:
    cluster = holdfast_cluster
    hf = cluster.connect(ttl=3)
    grant = await hf.lock("k").acquire()
    await cluster.settle()
    cluster.pause(hf)
    await cluster.advance(10)
    cluster.resume(hf)
    await cluster.settle()
    assert "asyncio.to_thread" in (grant.lost_reason or "")
