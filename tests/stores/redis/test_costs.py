"""Tests of the work that a script gives Redis, which serves nobody else meanwhile: for a listing, and beside many shared holds."""

from __future__ import annotations

import asyncio
import hashlib
from typing import TYPE_CHECKING

import pytest

import holdfast
from holdfast.stores.redis import store as redis_store
from holdfast.stores.redis.functions import PREFIX
from holdfast.stores.redis.scripts import PASSED_WAITERS_MAX, SCRIPTS
from holdfast.table.limits.definitions import REPORTED_HOLDERS_MAX
from kit.raw import Raw
from kit.redis import shift_deadlines
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Iterator

    import redis

    from holdfast_jepsen.servers.redis import RedisServer

# A script's work is the number of its commands, plus that of the elements which they return.
COUNTING = """
local function counted(run)
  return function(...)
    local answer = run(...)
    redis.call('INCRBY', 'work', 1 + (type(answer) == 'table' and #answer or 0))
    return answer
  end
end
local redis = {call = counted(redis.call), pcall = counted(redis.pcall)}
"""
SHARING = "function sharing()"
PAGE = 10


@pytest.fixture
def server(redis_server: RedisServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[redis.Redis]:
    """Yield a client of the server. The store's scripts then add their work to `work`, and mark a use of groups in `sharing`."""
    marking = f"{SHARING} call('SET', 'sharing', 1)"
    scripts = {name: COUNTING + each.replace(SHARING, marking) for name, each in SCRIPTS.items()}
    hashes = {
        name: hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()
        for name, source in scripts.items()
    }
    monkeypatch.setattr(redis_store, "SCRIPTS", scripts)
    monkeypatch.setattr(redis_store, "_SHA", hashes)
    redis_server.empty()
    with redis_server.client() as made:
        yield made


@pytest.fixture
async def raw(server: redis.Redis, redis_server: RedisServer) -> AsyncIterator[Raw]:
    async with holdfast.connect(redis_server.url) as client:
        await client.list_locks()  # the first call also checks the rights
        yield Raw(client)


async def measure(server: redis.Redis, call: Awaitable[object]) -> int:
    server.delete("work")
    await call
    return int(server.get("work"))


async def hold_keys(raw: Raw, prefix: str, count: int, ttl: float = 3600.0) -> str:
    """Lock `count` keys in a new session, and return that."""
    session = await raw.session(ttl)
    keys = [f"{prefix}{number:04}" for number in range(count)]
    for first in range(0, count, 50):
        assert (await raw.acquire(session, *keys[first : first + 50])).status == 200
    return session


async def add_readers(raw: Raw, key: str, count: int) -> None:
    for _ in range(count):
        assert (await raw.acquire(await raw.session(3600.0), key, mode="shared")).status == 200


async def test_only_shared_holds_pay_for_the_functions_of_groups(
    raw: Raw, server: redis.Redis
) -> None:
    holder, rival = await raw.session(), await raw.session()
    grant = await raw.acquire(holder, "k")
    assert (await raw.acquire(rival, "k")).status == 409
    assert (await raw.release(holder, grant.body["token"])).status == 200
    assert (await raw.acquire(rival, "k")).status == 200
    await raw.call("/sessions/close", session=rival)
    assert not server.exists("sharing")

    await add_readers(raw, "k", 1)
    assert server.exists("sharing")


@pytest.mark.parametrize(
    ("prefix", "after"), [("", None), ("m/", None), ("m/", "m/0004"), ("none/", None)]
)
async def test_page_costs_the_same_beside_many_released_keys_and_held_keys_outside_it(
    raw: Raw, server: redis.Redis, prefix: str, after: str | None
) -> None:
    await hold_keys(raw, "m/", 2 * PAGE)
    alone = await measure(server, raw.client.list_locks(prefix, after=after, limit=PAGE))
    for released in ("a/", "m/0005/", "none/"):
        await raw.call("/sessions/close", session=await hold_keys(raw, released, 300))
    for held in ("m/9/", "z/", *(["b/"] if prefix else [])):
        await hold_keys(raw, held, 300)
    assert await measure(server, raw.client.list_locks(prefix, after=after, limit=PAGE)) == alone


async def test_page_costs_in_proportion_to_its_length(raw: Raw, server: redis.Redis) -> None:
    await hold_keys(raw, "m/", 4 * PAGE)
    work = [await measure(server, raw.client.list_locks(limit=n * PAGE)) for n in (1, 2, 3)]
    assert 0 < work[1] - work[0] == work[2] - work[1] <= 20 * PAGE


async def test_keys_of_expired_sessions_cost_only_the_first_listing(
    raw: Raw, server: redis.Redis
) -> None:
    await hold_keys(raw, "m/", PAGE)
    alone = await measure(server, raw.client.list_locks())
    for number in range(40):
        await hold_keys(raw, f"a/{number}/", 2, ttl=100.0)
    shift_deadlines(server, seconds=-200)
    assert len((await raw.client.list_locks()).locks) == PAGE
    assert await measure(server, raw.client.list_locks()) == alone


async def test_keys_whose_rows_were_lost_cost_only_the_first_listing(
    raw: Raw, server: redis.Redis
) -> None:
    await hold_keys(raw, "m/", PAGE)
    alone = await measure(server, raw.client.list_locks(limit=PAGE))
    await hold_keys(raw, "a/", 3 * PAGE)
    server.delete(*server.keys(f"{PREFIX}k:a/*"))
    assert len((await raw.client.list_locks(limit=PAGE)).locks) == PAGE
    assert await measure(server, raw.client.list_locks(limit=PAGE)) == alone


async def test_listing_and_shared_cycle_cost_no_more_as_a_group_grows_beyond_the_shown_holders(
    raw: Raw, server: redis.Redis
) -> None:
    async def cycle() -> None:
        session = await raw.session()
        grant = await raw.acquire(session, "k", mode="shared")
        assert (await raw.release(session, grant.body["token"])).status == 200

    work = []
    for _ in range(2):
        await add_readers(raw, "k", REPORTED_HOLDERS_MAX + 1)
        work.append(
            (await measure(server, cycle()), await measure(server, raw.client.list_locks()))
        )
    assert work[0] == work[1]
    [lock] = (await raw.client.list_locks()).locks
    assert len(lock.holders) == REPORTED_HOLDERS_MAX
    assert lock.raw["holder_count"] == 2 * (REPORTED_HOLDERS_MAX + 1)


async def test_force_costs_in_proportion_to_the_number_of_readers(
    raw: Raw, server: redis.Redis
) -> None:
    work = []
    for count in (20, 40, 60):
        await add_readers(raw, f"k{count}", count)
        force = raw.client.force_release(f"k{count}", reason="hung", operator="olga")
        work.append(await measure(server, force))
        assert not await raw.client.is_locked(f"k{count}")
    assert 0 < work[2] - work[1] <= work[1] - work[0]


@pytest.mark.parametrize(
    ("waiter_count", "status"), [(PASSED_WAITERS_MAX, 200), (PASSED_WAITERS_MAX + 1, 409)]
)
async def test_reader_passes_only_a_bounded_number_of_readers_that_have_yet_to_take_their_turn(
    raw: Raw, monkeypatch: pytest.MonkeyPatch, waiter_count: int, status: int
) -> None:
    """The waiters stall after their first poll, so they are still queued when the key is free."""

    async def stall(request, poll, *_):
        outcome = await poll(True)
        return await asyncio.Future() if request.wait_ms else outcome

    monkeypatch.setattr(redis_store, "wait_for_grant", stall)
    session = await raw.session(3600.0)
    writer = await raw.acquire(session, "k")
    waits = [
        asyncio.create_task(raw.acquire(session_of_waiter, "k", mode="shared", wait_ms=30_000))
        for session_of_waiter in [await raw.session(3600.0) for _ in range(waiter_count)]
    ]
    try:
        await until(lambda: raw.client.read_lock("k"), lambda lock: lock.queue_length == len(waits))
        await raw.release(session, writer.body["token"])
        assert (await raw.acquire(session, "k", mode="shared")).status == status
    finally:
        for wait in waits:
            wait.cancel()
        await asyncio.gather(*waits, return_exceptions=True)
