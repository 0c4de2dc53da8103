"""Tests of the basic lock guarantees on three real coordinator processes, using plain HTTP requests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest

import holdfast
from holdfast_coordinator.local_cluster import LocalCluster
from kit.cluster import ClusterFactory
from kit.waiting import until

pytestmark = pytest.mark.timeout(300)

KEY = "1234collectPayment"
WITHIN_SECONDS = 40.0
"""Only a broken test waits this long. How fast a cluster is after a death is measured by `bench/failover.py`."""


class Caller:
    """A plain HTTP client of the test cluster; `ask` returns `(status, body)`."""

    def __init__(self, cluster: LocalCluster, http: aiohttp.ClientSession) -> None:
        self.cluster = cluster
        self.http = http

    async def ask(self, node: str, path: str, body: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        async with self.http.post(f"{self.cluster.url(node)}{path}", json=body) as response:
            return response.status, await response.json(content_type=None)

    async def acquire(self, node: str, **body: Any) -> tuple[int, dict[str, Any]]:
        return await self.ask(node, "/v1/locks/acquire", {"key": KEY, **body})

    async def release(self, node: str, grant: dict[str, Any]) -> int:
        body = {"token": grant["token"], "session": grant["session"]}
        return (await self.ask(node, "/v1/locks/release", body))[0]

    async def get(self, node: str, path: str) -> dict[str, Any]:
        async with self.http.get(f"{self.cluster.url(node)}{path}") as response:
            body: dict[str, Any] = await response.json(content_type=None)
            return body

    async def leader(self) -> str:
        """Wait until a majority of the cluster's nodes name the same running node as leader, and return its name."""
        names = self.cluster.running

        async def find_leader() -> str | None:
            seen = [(await self.get(name, "/v1/cluster"))["leader"] for name in names]
            quorum = len(self.cluster.names) // 2 + 1
            return next((name for name in names if seen.count(name) >= quorum), None)

        return await until(find_leader)

    async def holders(self, node: str) -> list[dict[str, Any]]:
        holders: list[dict[str, Any]] = (await self.get(node, f"/v1/locks?key={KEY}"))["holders"]
        return holders

    async def waiters(self, node: str) -> list[dict[str, Any]]:
        waiters: list[dict[str, Any]] = (await self.get(node, f"/v1/locks?key={KEY}"))["waiters"]
        return waiters


@pytest.fixture
async def caller(new_cluster: ClusterFactory) -> AsyncIterator[Caller]:
    async with new_cluster() as cluster, aiohttp.ClientSession() as http:
        yield Caller(cluster, http)


async def granted_within(caller: Caller, node: str, seconds: float) -> dict[str, Any]:
    """Retry an acquire at `node` until it is granted, for at most `seconds`, and return the grant."""
    _, grant = await until(
        lambda: caller.acquire(node, ttl_ms=20_000, wait_ms=1_000),
        lambda response: response[0] == 200,
        seconds_max=seconds,
    )
    return grant


async def test_first_acquire_gets_token_1_and_second_gets_409_held(caller: Caller) -> None:
    status, grant = await caller.acquire("n1", ttl_ms=10_000)
    assert (status, grant["token"], grant["fence"]) == (200, 1, 1)
    status, problem = await caller.acquire("n2", ttl_ms=10_000)
    assert (status, problem["code"]) == (409, "held")
    assert problem["holders"][0]["token"] == 1
    assert grant["session"] not in str(problem)


async def test_waiter_is_granted_after_release_and_after_lease_expiry(
    caller: Caller,
) -> None:
    _, first = await caller.acquire("n1", ttl_ms=20_000)
    waiting = asyncio.ensure_future(caller.acquire("n2", ttl_ms=1_000, wait_ms=20_000))
    await until(lambda: caller.waiters("n3"))
    assert await caller.release("n3", first) == 200
    status, second = await waiting
    assert (status, second["token"]) == (200, 2)
    assert second["previous"] == {"token": 1, "ended": "released"}
    status, third = await caller.acquire("n3", ttl_ms=1_000, wait_ms=20_000)
    assert (status, third["token"]) == (200, 3)
    assert third["previous"] == {"token": 2, "ended": "expired"}


async def test_grants_resume_with_higher_token_after_leader_sigkill(caller: Caller) -> None:
    leader = await caller.leader()
    _, before = await caller.acquire(leader, ttl_ms=20_000)
    assert await caller.release(leader, before) == 200
    await caller.cluster.kill(leader)
    token = before["token"]
    for survivor in caller.cluster.running:
        grant = await granted_within(caller, survivor, WITHIN_SECONDS)
        assert grant["token"] > token
        token = grant["token"]
        assert await caller.release(survivor, grant) == 200
    await caller.cluster.start(leader)
    grant = await granted_within(caller, leader, WITHIN_SECONDS)
    assert grant["token"] > token


async def test_held_locks_survive_kill_and_restart_of_all_nodes(caller: Caller) -> None:
    _, grant = await caller.acquire("n1", ttl_ms=600_000)
    for name in caller.cluster.names:
        await caller.cluster.kill(name)
    await caller.cluster.start(*caller.cluster.names)
    holders = await caller.holders("n2")
    assert [holder["token"] for holder in holders] == [grant["token"]]
    assert holders[0]["remaining_ms"] > 500_000
    status, _ = await caller.acquire("n3", ttl_ms=10_000)
    assert status == 409
    assert await caller.release("n3", grant) == 200
    status, second = await caller.acquire("n1", ttl_ms=10_000)
    assert status == 200
    assert second["token"] > grant["token"]


async def test_a_caller_that_disconnects_while_waiting_never_gets_the_lock(caller: Caller) -> None:
    _, grant = await caller.acquire("n1", ttl_ms=20_000)
    waiting = asyncio.ensure_future(caller.acquire("n2", ttl_ms=20_000, wait_ms=20_000))
    await until(lambda: caller.waiters("n1"))
    waiting.cancel()
    await asyncio.gather(waiting, return_exceptions=True)
    await until(
        lambda: caller.waiters("n1"), lambda waiters: not waiters, seconds_max=WITHIN_SECONDS
    )
    assert await caller.release("n1", grant) == 200
    assert await caller.holders("n3") == []


async def test_killing_node_of_waiter_leaves_no_orphaned_lock(
    caller: Caller,
) -> None:
    """A lock that is granted to a waiter whose node has died must not stay held.

    time 0: a caller waits at a follower
    time 1: the follower is killed
    time 2: the holder releases the lock
    time 3: any grant to the waiter expires with its lease, or is withdrawn when its node is back
    """
    leader = await caller.leader()
    follower = next(name for name in caller.cluster.names if name != leader)
    _, grant = await caller.acquire(leader, ttl_ms=20_000)
    waiting = asyncio.ensure_future(caller.acquire(follower, ttl_ms=1_000, wait_ms=20_000))
    await until(lambda: caller.waiters(leader))
    await caller.cluster.kill(follower)
    await asyncio.gather(waiting, return_exceptions=True)
    assert await caller.release(leader, grant) == 200
    await until(
        lambda: caller.holders(leader), lambda holders: not holders, seconds_max=WITHIN_SECONDS
    )


async def test_leader_answers_duplicates_without_log_entries_until_their_key_is_reopened(
    caller: Caller,
) -> None:
    leader, runs = await caller.leader(), []

    async def read_commit_index() -> int:
        return int((await caller.get(leader, "/v1/cluster"))["commit_index"])

    async with holdfast.connect(caller.cluster.url(leader)) as client:

        @client.once(KEY)
        async def work() -> int:
            runs.append(None)
            return len(runs)

        async def repeats_write_nothing() -> bool:
            before = await read_commit_index()
            assert [await work() for _ in range(5)] == [1] * 5
            return await read_commit_index() < before + 5

        await until(repeats_write_nothing)
        closed = (await caller.get(leader, f"/v1/locks?key={KEY}"))["closed"]
        body = {"key": KEY, "token": closed["token"], "reason": "not done", "operator": "olga"}
        follower = next(name for name in caller.cluster.names if name != leader)
        assert (await caller.ask(follower, "/v1/locks/resolve", body))[0] == 200
        assert await work() == 2
