"""Tests of the Redis store under eviction, restarts, failover, and servers that reject writes or are busy.

Rule: each test has its own server, because it changes the server. A refusal must be definite, name its cause and
come at once, although these clients would otherwise retry for `PATIENCE_SECONDS`.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import socket
import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import redis

import holdfast
from holdfast.stores.fence_recovery import FOLLOWS_CLOCK_FROM
from holdfast.stores.redis.functions import PREFIX
from holdfast_jepsen.servers import CannotStart
from holdfast_jepsen.servers.redis import RedisServer
from kit.proxy import Proxy
from kit.redis import end_pause, skip_first_wait
from kit.requirements import cannot_run
from kit.waiting import block_until, until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator

    Connect = Callable[..., holdfast.AsyncClient]

pytestmark = pytest.mark.timeout(90)

PATIENCE_SECONDS = 60.0
AT_ONCE_SECONDS = 10.0
"""Much less than the patience, and enough for a busy machine."""
LOADED_BETWEEN_ANSWERS = 2 * 1024 * 1024
"""Bytes: so often a server that loads looks at its clients."""
TTL_SECONDS = 3.0
"""Of holders that must notice something: they renew every second."""


@pytest.fixture
def server(external_programs: None) -> Iterator[RedisServer]:
    with contextlib.ExitStack() as stack:
        try:
            started = stack.enter_context(RedisServer())
        except (CannotStart, OSError) as error:
            cannot_run("redis", str(error))
        skip_first_wait(started)
        yield started


@pytest.fixture
def admin(server: RedisServer) -> Iterator[redis.Redis]:
    """Yield a plain Redis client for administrative commands."""
    with server.client() as client:
        yield client


@pytest.fixture
async def connect(server: RedisServer) -> AsyncIterator[Connect]:
    made: list[holdfast.AsyncClient] = []

    def client(url: str = "", **settings: Any) -> holdfast.AsyncClient:
        usual = {"timeout": PATIENCE_SECONDS, "ttl": TTL_SECONDS}
        made.append(holdfast.connect(url or server.url, **usual | settings))
        return made[-1]

    yield client
    await asyncio.gather(*(each.aclose() for each in made))


# A Redis that evicts


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-lfu", "allkeys-random"])
async def test_a_server_that_may_evict_locks_is_refused(
    admin: redis.Redis, connect: Connect, server: RedisServer, policy: str
) -> None:
    admin.config_set("maxmemory-policy", policy)
    client = connect()
    with pytest.raises(holdfast.Unsuitable, match=f"{policy}. Set it to noeviction"):
        await client.acquire_lock("k")
    with (
        holdfast.connect_sync(server.url) as blocking,
        pytest.raises(holdfast.Unsuitable, match="CONFIG SET maxmemory-policy noeviction"),
    ):
        blocking.acquire_lock("k")
    admin.config_set("maxmemory-policy", "noeviction")
    assert await client.acquire_lock("k")


async def test_eviction_policy_is_checked_again_when_the_server_has_lost_the_session(
    admin: redis.Redis, connect: Connect
) -> None:
    client = connect(ttl=3600.0)
    assert await client.acquire_lock("warm")
    assert await client.release_lock("warm")
    admin.flushall()
    admin.config_set("maxmemory-policy", "allkeys-lru")
    with pytest.raises(holdfast.Unsuitable, match="allkeys-lru"):
        await client.acquire_lock("k")


@pytest.mark.parametrize(
    "policy", ["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl"]
)
async def test_lock_keys_are_not_evicted_under_a_volatile_eviction_policy(
    admin: redis.Redis, connect: Connect, policy: str
) -> None:
    """Locks must survive when Redis runs out of memory under a `volatile-*` eviction policy.

    Those policies evict only keys that have an expiry time, so Holdfast must not set one on any of its Redis keys.
    """
    client, other = connect(ttl=60.0), connect()
    assert await client.acquire_lock("ended")
    assert await client.release_lock("ended")
    await other.acquire_lock("k")
    await other.aclose()  # leaves behind what is remembered of a session that ended
    async with client.lock("k") as grant:
        admin.config_set("maxmemory-policy", policy)
        admin.config_set("maxmemory", int(admin.info("memory")["used_memory"]) + 2_000_000)
        kept = set(admin.scan_iter(f"{PREFIX}*"))
        assert {name for name in kept if admin.ttl(name) != -1} == set()
        _fill(admin, 4_000)
        assert int(admin.info("stats")["evicted_keys"]) > 0
        assert kept <= set(admin.scan_iter(f"{PREFIX}*"))
        assert not await connect().acquire_lock("k")
        assert not grant.is_lost


# A Redis that has lost something


async def test_holder_detects_deleted_lock_key_at_next_renewal(
    admin: redis.Redis, connect: Connect
) -> None:
    """A holder whose Redis key vanishes must notice, and its cleanup must not affect the next holder.

    time 0: a lock is held, and its Redis key is deleted
    time 1: a second client gets the lock
    time 2: the first client renews, cannot put its lock back, and learns of the loss
    time 3: the first client's session ends, and the second client still holds the lock
    """
    renewals: list[float] = []
    first = connect(on_renewed=renewals.append)
    lost, fence = await _held_until_lost(first, "k")
    admin.delete(f"{PREFIX}k:k")
    seen = len(renewals)
    async with connect(ttl=60.0).lock("k") as grant:
        assert grant.fence > fence
        await lost
        assert len(renewals) <= seen + 1  # one may have been on its way
        await first.aclose()
        end_pause(admin)
        # Each call makes the server end the sessions that have expired.
        await until(
            lambda: connect().read_lock("k"), lambda _: admin.zcard(f"{PREFIX}deadlines") <= 1
        )
        assert not await connect().acquire_lock("k")


async def _read_fence_after_pause(admin: redis.Redis, client: holdfast.AsyncClient) -> int:
    """Ask for a free key, end the pause that the request meets, and return the fence."""
    taking = asyncio.ensure_future(client.lock("next").acquire())
    assert await until(client.status, lambda status: status.pause or taking.done())
    assert not taking.done()
    end_pause(admin)
    return (await taking).fence


async def test_empty_restart_without_a_holder_costs_only_the_first_wait_and_fences_keep_rising(
    server: RedisServer, connect: Connect
) -> None:
    client = connect()
    async with client.lock("k") as before:
        pass
    await asyncio.to_thread(server.kill)
    await asyncio.to_thread(server.start)
    async with client.lock("k") as grant:
        assert grant.fence > before.fence
        assert grant.previous is None
        assert grant.previous_horizon >= before.fence  # nothing is known of the holds up to there
    with server.client() as admin:
        assert not admin.hexists(f"{PREFIX}s:!store", "token")


async def test_fences_keep_rising_after_flushall(admin: redis.Redis, connect: Connect) -> None:
    async with connect().lock("k") as before:
        pass
    admin.flushall()
    async with connect().lock("k") as after:
        assert after.fence > before.fence


async def test_restart_from_stale_snapshot_never_reuses_fence(
    admin: redis.Redis, server: RedisServer, connect: Connect
) -> None:
    """If Redis restarts from an outdated snapshot, the next fencing token must still be higher than all earlier ones."""
    client = connect()
    admin.save()
    fences = []
    for _ in range(3):
        async with client.lock("k") as grant:
            fences.append(grant.fence)
    await asyncio.to_thread(server.kill)
    await asyncio.to_thread(server.start)
    assert await _read_fence_after_pause(admin, connect()) > max(fences)


async def test_promoted_lagging_replica_never_reuses_fence(
    admin: redis.Redis, server: RedisServer, connect: Connect
) -> None:
    """After a failover to a Redis replica that missed a grant, the next fencing token must still be higher.

    time 0: a replica falls behind, and the primary grants a lock
    time 1: the replica is promoted, and the clients' Redis address now leads to it
    time 2: the new primary pauses, and the holder puts its lock back. The next grant has a higher token
    """
    with RedisServer() as replica, replica.client() as other:
        other.replicaof("127.0.0.1", str(server.port))
        block_until(lambda: other.info("replication")["master_link_status"] == "up")
        async with Proxy(server.port) as address:
            url = f"redis://127.0.0.1:{address.port}/0"
            client = connect(url, ttl=20.0)
            assert await client.acquire_lock("other")
            assert admin.wait(1, 10_000) == 1
            other.replicaof("NO", "ONE")
            async with client.lock("k") as grant:
                address.lead_to(replica.port)
                await until(lambda: other.hget(f"{PREFIX}k:k", "token") == str(grant.token))
                assert await _read_fence_after_pause(other, connect(url)) > grant.fence


async def test_client_reconnects_to_new_primary_after_demotion(
    admin: redis.Redis, connect: Connect
) -> None:
    """A client that gets a read-only error from Redis must reconnect, so that it can reach the new primary.

    A Redis primary that is demoted to a replica keeps its old connections open.
    """
    client = connect()
    assert await client.acquire_lock("warm")
    admin.replicaof("127.0.0.1", "1")
    before = int(admin.info("stats")["total_connections_received"])
    with pytest.raises(holdfast.Unreachable, match="read-only replica"):
        await client.acquire_lock("k")
    assert int(admin.info("stats")["total_connections_received"]) > before
    admin.replicaof("NO", "ONE")
    assert await client.acquire_lock("k")


async def test_token_counter_of_an_older_version_continues_with_a_warning_about_failover(
    admin: redis.Redis, connect: Connect, server: RedisServer, caplog: pytest.LogCaptureFixture
) -> None:
    """In a Redis where an older Holdfast counted fencing tokens from 1, the count must continue, with a warning.

    Newer versions derive much larger tokens from the clock, which cannot repeat after a failover but may not fit a user's
    database column. Adding `fence_floor` to the Redis URL must switch to such tokens and end the warning.
    """
    admin.set(f"{PREFIX}token", "41")
    async with connect().lock("k") as grant:
        assert grant.fence == 42
    assert "may repeat after a failover" in caplog.text
    assert f"?fence_floor={FOLLOWS_CLOCK_FROM}" in caplog.text
    async with connect(f"{server.url}?fence_floor={FOLLOWS_CLOCK_FROM}").lock("k") as grant:
        assert grant.fence > FOLLOWS_CLOCK_FROM
    caplog.clear()
    async with connect().lock("k") as grant:
        assert grant.fence > FOLLOWS_CLOCK_FROM
    assert not caplog.records


# A Redis that refuses


def _out_of_memory(admin: redis.Redis) -> None:
    admin.config_set("maxmemory", 1)


def _too_few_replicas(admin: redis.Redis) -> None:
    admin.config_set("min-replicas-to-write", 1)


def _a_replica(admin: redis.Redis) -> None:
    admin.replicaof("127.0.0.1", "1")


def _a_full_disk(admin: redis.Redis) -> None:
    """Simulate a full disk by making Redis's snapshot fail: a directory takes the place of dump.rdb."""
    admin.config_set("save", "3600 1")
    (Path(admin.config_get("dir")["dir"]) / "dump.rdb").mkdir()
    admin.bgsave()
    block_until(lambda: admin.info("persistence")["rdb_last_bgsave_status"] != "ok")


REFUSALS = {
    "out of memory": (_out_of_memory, "out of memory; free some, or raise maxmemory"),
    "too few replicas": (_too_few_replicas, "fewer replicas than min-replicas-to-write"),
    "a replica": (_a_replica, "read-only replica; use the address of the primary"),
    "a full disk": (_a_full_disk, "cannot save to its disk"),
}


@pytest.mark.parametrize("fault", REFUSALS)
async def test_acquire_fails_fast_and_takes_no_lock_when_redis_rejects_writes(
    admin: redis.Redis, connect: Connect, server: RedisServer, fault: str
) -> None:
    breaks, told = REFUSALS[fault]
    client = connect(ttl=60.0)
    assert await client.acquire_lock("warm")
    breaks(admin)
    async with asyncio.timeout(AT_ONCE_SECONDS):
        for each in (client, connect()):
            with pytest.raises(holdfast.Unreachable, match=told):
                await each.acquire_lock("k")
            with pytest.raises(holdfast.Unreachable, match=told):
                await each.acquire_lock("k", wait=30.0)

    def blocking() -> None:
        with (
            holdfast.connect_sync(server.url, timeout=PATIENCE_SECONDS) as other,
            pytest.raises(holdfast.Unreachable, match=told),
        ):
            other.acquire_lock("k")

    async with asyncio.timeout(AT_ONCE_SECONDS):
        await asyncio.to_thread(blocking)
    assert not admin.exists(f"{PREFIX}k:k")
    admin.config_set("save", "")  # or a server whose disk is full would not end for ten seconds


async def test_out_of_memory_server_still_renews_releases_and_grants_waiter(
    admin: redis.Redis, connect: Connect
) -> None:
    renewed = asyncio.Event()
    client = connect(on_renewed=lambda left: renewed.set())
    async with client.lock("k") as grant:
        waiting = asyncio.create_task(connect(ttl=60.0).acquire_lock("k", wait=30.0))
        await until(lambda: client.read_lock("k"), lambda lock: lock.queue_length)
        _out_of_memory(admin)
        renewed.clear()
        await renewed.wait()
        assert not grant.is_lost
    assert await waiting


async def test_waiter_keeps_queue_position_while_server_is_unavailable(
    admin: redis.Redis, connect: Connect
) -> None:
    """A client that waits for a lock must keep waiting while Redis is temporarily read-only.

    Its place in the lock's queue survives that time, so it must get the lock afterwards instead of reporting a failure.
    """
    client = connect(ttl=60.0)
    assert await client.acquire_lock("k")
    waiting = asyncio.create_task(connect(ttl=60.0).acquire_lock("k", wait=30.0))
    await until(lambda: client.read_lock("k"), lambda lock: lock.queue_length)
    with socket.socket() as absent_primary:
        absent_primary.bind(("127.0.0.1", 0))
        admin.replicaof(*absent_primary.getsockname())
        admin.client_kill_filter(_type="pubsub")  # makes the waiter poll
        await until(
            lambda: asyncio.to_thread(admin.info, "errorstats"),
            lambda errors: errors.get("errorstat_READONLY") or waiting.done(),
        )
        assert not waiting.done()
        admin.replicaof("NO", "ONE")
    assert (await client.read_lock("k")).queue_length == 1
    assert await client.release_lock("k")
    assert await waiting


async def test_acquire_fails_fast_while_server_loads_data(
    admin: redis.Redis, server: RedisServer, connect: Connect
) -> None:
    """While a restarted Redis is loading its data, which can take minutes, an acquire must fail at once."""
    admin.config_set("rdbcompression", "no")
    for number in range(20):
        admin.set(f"page:{number}", b"x" * LOADED_BETWEEN_ANSWERS)
    admin.save()
    server.kill()
    server.settings += ["--key-load-delay", "200000"]  # microseconds
    server.start(until_loaded=False)
    async with asyncio.timeout(AT_ONCE_SECONDS):
        with pytest.raises(holdfast.Unreachable, match="still loading its data"):
            await connect().acquire_lock("k")


async def test_acquire_fails_fast_while_server_is_busy_with_script(
    admin: redis.Redis, server: RedisServer, connect: Connect
) -> None:
    client = connect(ttl=60.0)
    assert await client.acquire_lock("warm")
    admin.config_set("lua-time-limit", 1)

    def endless() -> None:
        with server.client() as other, contextlib.suppress(redis.ResponseError):
            other.eval("while true do end", 0)

    thread = threading.Thread(target=endless)
    thread.start()
    try:
        block_until(lambda: _is_busy(admin))
        async with asyncio.timeout(AT_ONCE_SECONDS):
            with pytest.raises(holdfast.Unreachable, match="busy with another client's script"):
                await client.acquire_lock("k")
    finally:
        admin.script_kill()
        await asyncio.to_thread(thread.join)
    assert await client.acquire_lock("k")


async def test_wrong_password_fails_fast_without_leaking_it(
    admin: redis.Redis, server: RedisServer, connect: Connect
) -> None:
    admin.config_set("requirepass", "right")
    async with asyncio.timeout(AT_ONCE_SECONDS):
        for url in (server.url, server.url.replace("//", "//:wrong@")):
            with pytest.raises(holdfast.NotAllowed) as refused:
                await connect(url).acquire_lock("k")
            assert "wrong@" not in str(refused.value)


def _fill(admin: redis.Redis, pages: int) -> None:
    """Write `pages` cache entries of one kilobyte each, with a TTL so that Redis may evict them."""
    pipe = admin.pipeline(transaction=False)
    for number in range(pages):
        pipe.set(f"page:{number}", "x" * 1000, ex=3600)
    pipe.execute()


def _is_busy(admin: redis.Redis) -> bool:
    try:
        admin.ping()
    except redis.ResponseError as error:
        return "BUSY" in str(error)
    return False


async def _held_until_lost(
    client: holdfast.AsyncClient, key: str
) -> tuple[asyncio.Task[None], int]:
    """Hold `key` in a task that ends when the lock is lost, and return the task and the fencing token.

    This returns only after the grant has arrived. An acquire still in flight would be retried after the fault, and the
    server could give the lock to another client first.
    """
    has_it: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    async def hold() -> None:
        async with client.lock(key) as grant:
            has_it.set_result(grant.fence)
            await asyncio.Event().wait()  # cancelled when the lock is lost

    async def until_lost() -> None:
        with pytest.raises(holdfast.LockLost):
            await hold()

    lost = asyncio.create_task(until_lost())
    await asyncio.wait((lost, has_it), return_when=asyncio.FIRST_COMPLETED)
    if lost.done():
        await lost  # says why
    return lost, await has_it


async def test_block_raises_at_its_end_if_redis_has_lost_only_the_key_of_its_lock(
    admin: redis.Redis, connect: Connect
) -> None:
    second = connect(ttl=300)
    lock = connect(ttl=300).lock(["k", "other"])
    await lock.acquire()
    assert admin.delete(f"{PREFIX}k:k") == 1
    assert await second.acquire_lock("k")

    with pytest.raises(holdfast.LockLost, match="had ended before its release"):
        await lock.release()

    end_pause(admin)
    assert await second.acquire_lock("other")
    assert await second.release_lock("k")


async def test_waiter_gets_its_lock_although_a_logging_filter_raises_in_background_tasks(
    admin: redis.Redis, server: RedisServer, connect: Connect, caplog: Any, capsys: Any
) -> None:
    request_id = contextvars.ContextVar[str]("request_id")
    request_id.set("startup")
    caplog.set_level(logging.DEBUG)  # at which redis-py logs too
    admin.execute_command("ACL", "SETUSER", "shop", "on", ">secret", "~*", "resetchannels", "+@all")
    url = f"redis://shop:secret@127.0.0.1:{server.port}/0"
    holder, waiter = connect(url, ttl=300), connect(url, ttl=300)

    def read_request_id(_: logging.LogRecord) -> str:
        return request_id.get()

    caplog.handler.addFilter(read_request_id)
    try:
        async with holder.lock("k"):
            waiting = asyncio.create_task(waiter.acquire_lock("k", wait=PATIENCE_SECONDS))
            await until(lambda: "Redis pub/sub failed" in capsys.readouterr().err)
        assert await waiting
    finally:
        caplog.handler.removeFilter(read_request_id)


async def test_listener_ends_although_redis_py_swallows_its_cancellation(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    subscribe, listeners = redis.asyncio.client.PubSub.subscribe, []

    async def subscribe_and_swallow_cancellation(channels: Any, name: str) -> None:
        await subscribe(channels, name)
        if not listeners:
            listeners.append(asyncio.current_task())
            listeners[0].cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

    monkeypatch.setattr(
        redis.asyncio.client.PubSub, "subscribe", subscribe_and_swallow_cancellation
    )
    assert await connect(ttl=300).acquire_lock("k")
    waiting = asyncio.create_task(connect(ttl=300).acquire_lock("k", wait=None))

    await until(lambda: listeners and listeners[0].cancelled())

    waiting.cancel()
    await asyncio.wait([waiting])
    assert waiting.cancelled()
