"""Tests of the Redis store's internals: Lua scripts, pub/sub wake-ups, and the data that it keeps."""

from __future__ import annotations

import asyncio

import pytest
import redis

import holdfast
from holdfast.stores.fence_recovery import FOLLOWS_CLOCK_FROM, next_fence
from holdfast.stores.redis import scripts as redis_scripts
from holdfast.stores.redis.functions import PREFIX
from holdfast_jepsen.raw_calls import raw_call
from kit.waiting import until


async def test_each_request_runs_one_lua_script(redis_url: str) -> None:
    with redis.Redis.from_url(redis_url) as server:
        async with holdfast.connect(redis_url) as client:
            await _cycle(client, "warm")
            before = server.info("commandstats")
            await _cycle(client, "k")
            after = server.info("commandstats")

    def calls(stats: dict[str, dict[str, int]], name: str) -> int:
        return stats.get(f"cmdstat_{name}", {}).get("calls", 0)

    assert calls(after, "evalsha") - calls(before, "evalsha") == 2
    assert calls(after, "eval") == calls(before, "eval")


async def test_scripts_are_reloaded_after_script_flush(redis_url: str) -> None:
    with redis.Redis.from_url(redis_url) as server:
        async with holdfast.connect(redis_url) as client:
            assert await client.acquire_lock("k")
            server.script_flush()
            assert not await client.acquire_lock("k")
            assert await client.release_lock("k")


async def test_wait_that_times_out_is_refused_without_a_retry(redis_url: str) -> None:
    async with holdfast.connect(redis_url, ttl=600.0) as client:
        assert await client.acquire_lock("k")
        transport, session = client._transport, {"session": "a" * 32}
        await raw_call(transport, "redis", "/sessions", session | {"ttl_ms": 60_000}, 60.0)
        body = session | {"request_id": 1, "key": "k", "wait_ms": 50}
        response = await raw_call(transport, "redis", "/locks/acquire", body, 60.0)
        assert response.body["code"] == "wait_timeout"


async def test_waiter_is_woken_by_pubsub(redis_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """On the Redis store, a release must wake a waiting client through Redis pub/sub.

    A waiter also polls: as a fallback, and when the holder's lease or its own wait ends. Here none of these comes before the
    test's timeout, so a grant proves that pub/sub woke the waiter.
    """
    monkeypatch.setattr("holdfast.stores.waiting.POLL_FALLBACK_SECONDS", 3600.0)
    async with (
        holdfast.connect(redis_url, ttl=3600.0) as holder,
        holdfast.connect(redis_url, ttl=3600.0) as other,
    ):
        for _ in range(5):
            assert await holder.acquire_lock("k")
            waiting = asyncio.create_task(_cycle(other, "k", wait=3600.0))
            await until(lambda: holder.read_lock("k"), lambda lock: lock.queue_length)
            assert await holder.release_lock("k")
            await until(waiting.done)
            await waiting


@pytest.mark.parametrize("restricted", [None, "holder", "waiter"])
async def test_waiter_is_woken_on_its_own_channel_or_else_on_the_shared_one(
    redis_url: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    restricted: str | None,
) -> None:
    """On the Redis store, a release must wake a waiting client through that client's own pub/sub channel.

    If Redis's access rules deny that channel to the holder or the waiter, the channel shared by all clients must be used.
    """
    monkeypatch.setattr("holdfast.stores.waiting.POLL_FALLBACK_SECONDS", 3600.0)
    shared = redis_scripts.CHANNEL
    urls = {restricted: redis_url.replace("//", "//shared:secret@")}
    with redis.Redis.from_url(redis_url) as server:
        server.execute_command("ACL SETUSER shared on >secret ~* +@all resetchannels", f"&{shared}")
        async with (
            holdfast.connect(urls.get("holder", redis_url), ttl=3600.0) as holder,
            holdfast.connect(urls.get("waiter", redis_url)) as waiter,
        ):
            assert await holder.acquire_lock("k")
            waiting = asyncio.create_task(waiter.acquire_lock("k", wait=3600.0))
            channels = 1 if restricted == "waiter" else 2
            await until(lambda: len(server.pubsub_channels()) == channels)
            with server.pubsub() as observer:
                observer.subscribe(shared, "end")
                await until(lambda: server.pubsub_numsub("end")[0][1])
                assert await holder.release_lock("k")
                server.publish("end", "")
                first = next(each for each in observer.listen() if each["type"] == "message")
            assert first["channel"].decode() == (shared if restricted else "end")
            assert await waiting
        server.acl_deluser("shared")
    assert not [each for each in caplog.records if each.levelname == "WARNING"]


async def test_waiter_polls_when_pubsub_connection_is_lost(redis_url: str) -> None:
    with redis.Redis.from_url(redis_url) as server:
        async with holdfast.connect(redis_url) as holder, holdfast.connect(redis_url) as other:
            assert await holder.acquire_lock("k")
            waiting = asyncio.create_task(_cycle(other, "k"))
            await until(lambda: holder.read_lock("k"), lambda lock: lock.queue_length)
            await until(lambda: server.client_list(_type="pubsub"))
            server.client_kill_filter(_type="pubsub")
            assert await holder.release_lock("k")
            await waiting


async def test_redis_key_count_stays_bounded_after_many_locks(
    redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    small = {
        name: source.replace("> 200000 do", "> 3 do")
        for name, source in redis_scripts.SCRIPTS.items()
    }
    assert small != redis_scripts.SCRIPTS
    monkeypatch.setattr("holdfast.stores.redis.store.SCRIPTS", small)
    monkeypatch.setattr("holdfast.stores.redis.store._SHA", dict.fromkeys(small, "0" * 40))
    with redis.Redis.from_url(redis_url, decode_responses=True) as server:
        async with holdfast.connect(redis_url) as client:
            fences = []
            for number in range(20):
                async with client.lock(f"k{number}") as grant:
                    fences.append(grant.fence)
            assert len(list(server.scan_iter(f"{PREFIX}k:*"))) == 3
            async with client.lock("k0") as grant:
                assert grant.previous is None
                assert grant.previous_horizon == fences[-4]
        # The session was closed: what is left is bounded, or goes by itself.
        left = {name.removeprefix(PREFIX).partition(":")[0] for name in server.scan_iter("*")}
        assert left == {"token", "k", "ended", "horizon", "es", "s"}
        assert server.keys(f"{PREFIX}s:*") == [f"{PREFIX}s:!store"]


@pytest.mark.parametrize("floor", [0, 60, 10**15 + 1])
@pytest.mark.parametrize("last", [0, 1, 41, FOLLOWS_CLOCK_FROM - 1, FOLLOWS_CLOCK_FROM, 10**15 + 2])
async def test_lua_next_fence_matches_python_implementation(
    redis_url: str, last: int, floor: int
) -> None:
    """The Redis store computes fencing tokens in Lua, and must get the same values as the Python function `next_fence`."""
    with redis.Redis.from_url(redis_url) as server:
        if last:
            server.set(f"{PREFIX}token", last)
        before_ms = _clock_ms(server)
        async with (
            holdfast.connect(f"{redis_url}?fence_floor={floor}") as client,
            client.lock("k") as grant,
        ):
            after_ms = _clock_ms(server)
    lowest, highest = (next_fence(last, each, floor) for each in (before_ms, after_ms))
    assert lowest <= grant.fence <= highest


def _clock_ms(server: redis.Redis) -> int:
    seconds, microseconds = server.time()
    return int(seconds) * 1000 + int(microseconds) // 1000


async def _cycle(client: holdfast.AsyncClient, key: str, wait: float = 30.0) -> None:
    async with client.lock(key, wait=wait):
        pass
