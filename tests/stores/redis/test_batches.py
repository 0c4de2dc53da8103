"""Tests that the tasks of one client share round trips to Redis, and that each of them still fares as it would alone.

Calls that `gather` starts reach the store in one turn of the event loop, so they form one batch. `test_against_table.py` compares
the responses of batches with the lock table's, and `pytest --batched-redis` sends any test's acquires and releases in batches.
"""

from __future__ import annotations

import asyncio
import string

import pytest
import redis

import holdfast
from holdfast.stores.connection.transport import NoResponse, NotSent
from holdfast.stores.redis import store as redis_store
from holdfast.stores.redis.batches import SCRIPTS_PER_BATCH_MAX
from holdfast.stores.redis.functions import PREFIX
from holdfast_jepsen.raw_calls import raw_call
from kit.proxy import Proxy
from kit.waiting import until

pytestmark = pytest.mark.usefixtures("rare_renewals")

KEYS = ("a", "b", "c", "d")
SESSION = "a" * 32
PATIENCE_SECONDS = 60.0


@pytest.fixture
def admin(redis_url):
    with redis.Redis.from_url(redis_url, decode_responses=True) as client:
        yield client


@pytest.fixture
async def proxy(redis_server):
    async with Proxy(redis_server.port) as started:
        yield started


@pytest.fixture
async def client(admin, proxy):
    """Yield a client behind the proxy, whose scripts are loaded, and on which `SESSION` is open for `acquire`."""
    url = f"redis://127.0.0.1:{proxy.port}/0?socket_timeout={PATIENCE_SECONDS}"
    async with holdfast.connect(url, ttl=600.0, timeout=PATIENCE_SECONDS) as made:
        async with made.lock("warm"):
            await send(made, "/sessions", ttl_ms=600_000)
        yield made
        proxy.revive()


@pytest.fixture
def always_batched(client, monkeypatch):
    """Let the first of several calls join their batch too."""
    monkeypatch.setattr(redis_store, "CALLS_FOR_BATCH_MIN", 1)


async def send(client, path, **body):
    """Make one try of a request in `SESSION`, and return the body of its response."""
    body = {"session": SESSION, **body}
    return (await raw_call(client._transport, "redis", path, body, PATIENCE_SECONDS)).body


def acquire(client, key):
    return asyncio.ensure_future(send(client, "/locks/acquire", key=key, request_id=ord(key)))


async def acquire_all(client):
    return await asyncio.gather(*(acquire(client, key) for key in KEYS), return_exceptions=True)


def list_held(admin):
    return admin.zrange(f"{PREFIX}inuse", 0, -1)


@pytest.fixture
def batch_sizes(monkeypatch):
    """Return a list that receives the number of scripts in each write to Redis."""
    sizes, write = [], redis.asyncio.Connection.send_packed_command

    def count(connection, command, *arguments, **options):
        if isinstance(command, bytes) and b"EVALSHA" in command:
            sizes.append(command.count(b"EVALSHA"))
        return write(connection, command, *arguments, **options)

    monkeypatch.setattr(redis.asyncio.Connection, "send_packed_command", count)
    return sizes


async def test_calls_beside_a_running_one_share_round_trips_and_get_their_own_grants(
    client, admin, batch_sizes, monkeypatch
):
    monkeypatch.setattr(redis_store, "CALLS_FOR_BATCH_MIN", 2)
    keys = string.ascii_letters[: 1 + SCRIPTS_PER_BATCH_MAX + 3]
    grants = await asyncio.gather(*(acquire(client, key) for key in keys))
    assert sorted(batch_sizes) == [1, 3, SCRIPTS_PER_BATCH_MAX]
    for key, grant in zip(keys, grants, strict=True):
        assert admin.hget(f"{PREFIX}k:{key}", "token") == str(grant["token"])


async def test_lone_caller_starts_no_batch(client, monkeypatch):
    monkeypatch.setattr(redis_store, "CALLS_FOR_BATCH_MIN", 2)
    monkeypatch.delattr(redis_store.Batches, "execute")
    async with client.lock("k"):
        pass


@pytest.mark.usefixtures("always_batched")
class TestOneBatch:
    async def test_held_key_and_failing_script_affect_only_their_own_callers(
        self, client, admin, batch_sizes
    ):
        assert await client.acquire_lock("a")
        admin.set(f"{PREFIX}k:b", "not a hash")
        held, failed, *granted = await acquire_all(client)
        assert batch_sizes[-1] == len(KEYS)
        assert held["code"] == "held"
        assert isinstance(failed, NoResponse)
        assert all(each["token"] for each in granted)

    async def test_undecodable_response_affects_only_its_own_caller(self, client, admin):
        assert await client.acquire_lock("a")
        admin.hset(f"{PREFIX}k:a", "owner", b"\xff")
        failed, *granted = await acquire_all(client)
        assert isinstance(failed, NoResponse)
        assert all(each["token"] for each in granted)

    async def test_missing_script_is_sent_again_as_source(self, client, admin):
        admin.script_flush()
        assert all(each["token"] for each in await acquire_all(client))
        assert list_held(admin) == list(KEYS)

    async def test_server_that_rejects_writes_refuses_each_caller_definitely(self, client, admin):
        admin.config_set("min-replicas-to-write", 1)
        try:
            responses = await acquire_all(client)
        finally:
            admin.config_set("min-replicas-to-write", 0)
        assert all("fewer replicas" in each["detail"] for each in responses)
        assert not list_held(admin)

    async def test_loading_server_refuses_each_caller_definitely(self, client, admin, monkeypatch):
        """redis-py raises `LOADING` as a `ConnectionError`, but the responses behind it can still be read."""
        digest = admin.script_load("return redis.error_reply('LOADING the dataset')")
        monkeypatch.setitem(redis_store._SHA, "acquire", digest)
        assert all("still loading" in each["detail"] for each in await acquire_all(client))

    async def test_failure_to_connect_is_no_unknown_outcome(self, client, proxy):
        proxy.die()
        await acquire_all(client)  # uses up the open connection
        assert [type(each) for each in await acquire_all(client)] == [NotSent] * len(KEYS)

    @pytest.mark.parametrize("loses", ["request", "reply"])
    async def test_cut_connection_leaves_each_outcome_unknown_and_retries_grant_once(
        self, client, admin, proxy, loses
    ):
        proxy.interrupt(0, loses, "cut")
        assert [type(each) for each in await acquire_all(client)] == [NoResponse] * len(KEYS)
        assert list_held(admin) == (list(KEYS) if loses == "reply" else [])
        for key, grant in zip(KEYS, await acquire_all(client), strict=True):
            assert not grant["previous"]
            assert admin.hget(f"{PREFIX}k:{key}", "token") == str(grant["token"])

    async def test_caller_that_is_cancelled_before_the_batch_leaves_is_left_out(
        self, client, admin
    ):
        first, *others = (acquire(client, key) for key in KEYS)
        asyncio.get_running_loop().call_soon(first.cancel)
        await asyncio.gather(*others)
        assert first.cancelled()
        assert list_held(admin) == list(KEYS[1:])

    async def test_callers_get_their_own_responses_behind_that_of_a_cancelled_one(
        self, client, admin, monkeypatch
    ):
        read = redis.asyncio.Connection.read_response

        def cancel_and_read(*arguments, **options):
            first.cancel()
            return read(*arguments, **options)

        monkeypatch.setattr(redis.asyncio.Connection, "read_response", cancel_and_read)
        first, *others = (acquire(client, key) for key in KEYS)
        for key, grant in zip(KEYS[1:], await asyncio.gather(*others), strict=True):
            assert admin.hget(f"{PREFIX}k:{key}", "token") == str(grant["token"])
        assert first.cancelled()
        assert list_held(admin) == list(KEYS)

    async def test_hung_batch_delays_no_other_call_and_ends_with_its_last_caller(
        self, client, proxy
    ):
        proxy.interrupt(0, "reply", "freeze")
        first, second = acquire(client, "a"), acquire(client, "b")
        await until(lambda: proxy.frozen)
        first.cancel()
        assert (await send(client, "/sessions/renew"))["remaining_ms"]
        assert (await acquire(client, "c"))["token"]
        assert proxy.frozen
        assert not second.done()
        second.cancel()
        await until(lambda: not proxy.frozen)

    async def test_hung_batch_ends_at_the_timeout_of_its_connection(
        self, client, proxy, monkeypatch
    ):
        write = redis.asyncio.Connection.send_packed_command

        async def write_and_time_out(connection, *arguments):
            await write(connection, *arguments)
            patch.setattr(connection, "socket_timeout", 0)

        with monkeypatch.context() as patch:
            patch.setattr(redis.asyncio.Connection, "send_packed_command", write_and_time_out)
            proxy.freeze()
            assert [type(each) for each in await acquire_all(client)] == [NoResponse] * len(KEYS)
        await until(lambda: not proxy.frozen)

    async def test_closing_the_store_ends_a_hung_batch(self, client, proxy, monkeypatch):
        monkeypatch.setattr(redis_store, "CLOSE_SECONDS", 0)
        proxy.interrupt(0, "reply", "freeze")
        calls = asyncio.ensure_future(acquire_all(client))
        await until(lambda: proxy.frozen)
        await client.aclose()
        assert [type(each) for each in await calls] == [NoResponse] * len(KEYS)

    async def test_batch_is_correct_under_an_eager_task_factory(self, client):
        loop = asyncio.get_running_loop()
        factory = loop.get_task_factory()
        loop.set_task_factory(asyncio.eager_task_factory)
        try:
            assert len({each["token"] for each in await acquire_all(client)}) == len(KEYS)
        finally:
            loop.set_task_factory(factory)


async def test_renewal_gets_a_connection_while_calls_hang_on_all_of_theirs(client, monkeypatch):
    run, hanging, resume = redis_store.RedisStore._check_rights_and_eval, [], asyncio.Event()

    async def hang_in_reads(store, script, *arguments):
        if script == "read":
            hanging.append(script)
            await resume.wait()
        return await run(store, script, *arguments)

    monkeypatch.setattr(redis_store.RedisStore, "_check_rights_and_eval", hang_in_reads)
    store = client._transport._store
    reads = asyncio.gather(*(store.read_lock("a") for _ in range(redis_store.CONNECTIONS_MAX)))
    await until(lambda: len(hanging) >= redis_store.CONNECTIONS_MAX - redis_store.LEASE_CONNECTIONS)
    async with asyncio.timeout(PATIENCE_SECONDS):
        assert (await store.renew_session(SESSION)).remaining_ms > 0
    resume.set()
    await reads
