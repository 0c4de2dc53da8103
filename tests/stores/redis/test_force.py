"""Tests of forced releases on Redis: of a hold of an earlier release, on a full server, and the bounds of their records."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest
import redis

import holdfast
from holdfast.stores.base import PREVIOUS_HOLDS_RETAINED
from holdfast.stores.redis.functions import PREFIX
from holdfast.stores.redis.scripts import FLOORS_PER_KEY_MAX
from kit.command import run
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator


@pytest.fixture
async def client(redis_url: str) -> AsyncIterator[holdfast.AsyncClient]:
    async with holdfast.connect(redis_url, ttl=3600.0) as made:
        yield made


@pytest.fixture
def server(redis_url: str) -> Iterator[redis.Redis]:
    with redis.Redis.from_url(redis_url) as made:
        yield made


async def force(client: holdfast.AsyncClient, token: int | None = None) -> holdfast.Forced:
    return await client.force_release("k", reason="hung", operator="olga", token=token)


async def test_holder_and_waiter_that_were_stored_without_a_time_show_none(
    client: holdfast.AsyncClient, server: redis.Redis, redis_url: str
) -> None:
    """Releases before 0.6.0 stored no times, and left the time and the note of a former hold in a key's row."""
    grant = await client.lock("k").acquire()
    async with holdfast.connect(redis_url) as other:
        waiting = asyncio.create_task(other.acquire_lock("k", wait=60))
        await until(lambda: client.read_lock("k"), lambda lock: lock.waiters)
        server.hset(f"{PREFIX}k:k", "granted", f"{grant.token - 1} 1 a former note")
        server.hdel(*server.keys(f"{PREFIX}w:*"), "channel", "since", "context")
        lock = await client.read_lock("k")
        assert (lock.holders[0].held, lock.holders[0].context) == (0.0, None)
        assert (lock.waiters[0].waited, lock.waiters[0].context) == (0.0, None)
        shown = await asyncio.to_thread(run, "show", "k", "--endpoints", redis_url)
        assert "has been held" not in shown.stdout
        assert "has waited" not in shown.stdout
        await force(client)
        assert await waiting


async def test_force_works_when_redis_is_out_of_memory(
    client: holdfast.AsyncClient, server: redis.Redis
) -> None:
    grant = await client.lock("k").acquire()
    server.config_set("maxmemory", 1)
    try:
        assert (await force(client)).tokens == (grant.token,)
    finally:
        server.config_set("maxmemory", 0)


async def test_force_frees_a_key_whose_session_lacks_the_hold(
    client: holdfast.AsyncClient, server: redis.Redis
) -> None:
    await client.lock("k").acquire()
    server.delete(*server.keys(f"{PREFIX}sh:*"))
    await force(client)
    assert not await client.is_locked("k")


async def test_key_keeps_only_its_last_floors(client: holdfast.AsyncClient) -> None:
    forces = []
    for _ in range(FLOORS_PER_KEY_MAX + 1):
        assert await client.acquire_lock("k")
        forces.append(await force(client))
        assert not await client.release_lock("k")
    assert await force(client, forces[1].tokens[0]) == forces[1]
    with pytest.raises(holdfast.Refused, match="not_held"):
        await force(client, forces[0].tokens[0])


async def test_force_of_a_hold_that_is_older_than_all_remembered_ones_is_remembered(
    client: holdfast.AsyncClient, server: redis.Redis
) -> None:
    assert await client.acquire_lock("k")
    later = await client.lock("later").acquire()
    server.zadd(f"{PREFIX}ended", dict.fromkeys(range(PREVIOUS_HOLDS_RETAINED), later.token))
    forced = await force(client)
    assert not await client.release_lock("k")
    async with client.lock("k") as grant:
        assert grant.previous == holdfast.Previous(forced.tokens[0], "forced", forced.floor)


async def test_release_of_a_hold_that_is_older_than_the_horizon_does_not_lower_it(
    client: holdfast.AsyncClient, server: redis.Redis
) -> None:
    async with client.lock("old"), client.lock("forgotten") as forgotten:
        later = await client.lock("later").acquire()
        server.zadd(f"{PREFIX}ended", dict.fromkeys(range(PREVIOUS_HOLDS_RETAINED), later.token))
    async with client.lock("forgotten") as grant:
        assert (grant.previous, grant.previous_horizon) == (None, forgotten.token)
