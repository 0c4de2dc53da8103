"""Tests of the client library against three real coordinator processes."""

from __future__ import annotations

import asyncio

import aiohttp
import pytest

import holdfast
from kit.cluster import ClusterFactory
from kit.waiting import until

pytestmark = pytest.mark.timeout(240)

KEY = "1234collectPayment"


async def test_held_lock_survives_a_leader_kill_and_the_next_holder_gets_a_higher_token(
    new_cluster: ClusterFactory,
) -> None:
    """When the cluster's leader dies, a lock's holder and a client that waits for it must notice nothing but a delay.

    time 0: one client holds the lock, and another waits for it
    time 1: the leader is killed
    time 2: the first client releases the lock, and the second gets it
    """
    async with (
        new_cluster() as cluster,
        holdfast.connect(cluster.endpoints, ttl=60.0, timeout=60.0) as first,
        holdfast.connect(cluster.endpoints, ttl=60.0, timeout=60.0) as second,
    ):
        async with first.lock(KEY) as grant:
            waiting = asyncio.ensure_future(second.acquire_lock(KEY, wait=60.0))
            await until(lambda: first.read_lock(KEY), lambda lock: lock.waiters)
            leader = (await until(first.status, lambda status: status.leader is not None)).leader
            await cluster.kill(leader)
            assert not grant.is_lost
        assert await waiting
        holders = (await first.read_lock(KEY)).holders
        assert [holder.token for holder in holders] == [grant.token + 1]
        with pytest.raises(holdfast.NotAcquired):
            async with first.lock(KEY):
                pass
        # Another task than the one that asked for it may give it back.
        assert await asyncio.create_task(_release(second))


async def test_task_holding_a_lock_past_max_hold_is_cancelled_and_next_holder_sees_expired(
    new_cluster: ClusterFactory,
) -> None:
    async with (
        new_cluster() as cluster,
        holdfast.connect(cluster.endpoints, ttl=3.0) as hung,
        holdfast.connect(cluster.endpoints) as other,
    ):
        with pytest.raises(holdfast.LockLost) as lost:
            async with hung.lock(KEY, max_hold=0.1):
                await asyncio.Event().wait()
        assert lost.value.code is holdfast.LossCode.MAX_HOLD
        async with other.lock(KEY, wait=60.0) as grant:
            assert grant.previous == holdfast.Previous(lost.value.token, "expired")


async def _release(client: holdfast.AsyncClient) -> bool:
    return await client.release_lock(KEY)


async def test_blocking_client_acquires_and_releases_on_real_cluster(
    new_cluster: ClusterFactory,
) -> None:
    async with new_cluster() as cluster:
        tokens = await asyncio.to_thread(_two_blocking_clients, cluster.endpoints)
        assert tokens == [1, 2]
        async with aiohttp.ClientSession() as http:
            async with http.get(f"{cluster.url('n1')}/v1/locks", params={"key": KEY}) as free:
                assert (await free.json())["holders"] == []  # n1 has caught up with the release
            async with http.get(f"{cluster.url('n1')}/metrics") as seen:
                assert "holdfast_locks_held 0.0" in await seen.text()


def _two_blocking_clients(endpoints: str) -> list[int]:
    tokens: list[int] = []
    with holdfast.connect_sync(endpoints) as one, holdfast.connect_sync(endpoints) as other:
        for client, rival in ((one, other), (other, one)):
            assert client.acquire_lock(KEY)
            assert not rival.acquire_lock(KEY)
            assert not rival.release_lock(KEY)
            grant = client.grant_of(KEY)
            assert grant is not None
            tokens.append(grant.token)
            assert client.release_lock(KEY)
    return tokens
