"""Tests of shared locks, semaphores and forced releases in SQL tables that a real client of 0.5.0 uses too."""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import subprocess
import sys
from pathlib import Path

import pytest
import sqlalchemy

import holdfast
from holdfast.stores.sql.schema import tables
from holdfast_jepsen.raw_calls import raw_call
from kit.mysql import to_sqlalchemy_url
from kit.waiting import until
from stores.sql.sweeps import run_round

pytestmark = pytest.mark.timeout(180)

STORES = (
    pytest.param("sqlite", marks=pytest.mark.release),
    pytest.param("postgres", marks=pytest.mark.needs("postgres_server")),
    pytest.param("mysql", marks=[pytest.mark.needs("mysql_server"), pytest.mark.release]),
    pytest.param("mariadb", marks=[pytest.mark.needs("mariadb_server"), pytest.mark.release]),
)
SHORT_TTL = 2.0
LONG = 300.0
"""The seconds of a lease or a wait that outlasts the test."""
RESPONSE_SECONDS_MAX = 60.0
WAKE_SECONDS_MAX = 15.0
"""Less than the time after which the older worker sends its request again, and so finds a free key without a notification."""


@pytest.fixture(params=STORES)
def address(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path / 'locks.db'}"
    return request.getfixturevalue(f"{request.param}_url")


@pytest.fixture
async def old(address, checkout):
    """Yield a function that calls a method of `older_lock_worker.py`. That worker has created the tables."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, Path(__file__).with_name("older_lock_worker.py")),
        env=os.environ | {"PYTHONPATH": str(checkout("0.5.0") / "client")},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )

    async def call(*command):
        process.stdin.write(json.dumps(command).encode() + b"\n")
        line = await asyncio.wait_for(process.stdout.readline(), RESPONSE_SECONDS_MAX)
        assert line, "the older worker has ended"
        return json.loads(line)

    try:
        await call("connect", address, LONG)
        await call("acquire", "first")
        await call("release", "first")
        yield call
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate(b"")


@pytest.fixture
async def connect(address, old):
    """Yield a function that creates a current client."""
    clients = []

    def create_client(ttl=LONG):
        clients.append(holdfast.connect(address, ttl=ttl, timeout=RESPONSE_SECONDS_MAX))
        return clients[-1]

    yield create_client
    await asyncio.gather(*(each.aclose() for each in clients))


@pytest.fixture
def new(connect):
    return connect()


async def die_as_reader(client, key):
    """Share `key` under a short lease that nobody renews."""
    session = secrets.token_hex(16)
    for path, body in (
        ("/sessions", {"session": session, "ttl_ms": int(SHORT_TTL * 1000)}),
        ("/locks/acquire", {"session": session, "key": key, "request_id": 1, "mode": "shared"}),
    ):
        response = await raw_call(client._transport, "", path, body, RESPONSE_SECONDS_MAX)
        assert response.status < 300, response


async def outlast_short_lease(client):
    """Wait until a short lease that begins now has ended on the database's clock."""
    await die_as_reader(client, "timer")
    await until(lambda: client.read_lock("timer"), lambda lock: not lock.holders)


async def enqueue(client, key, acquire):
    """Run the coroutine `acquire` until it waits for `key`, and return its task."""
    ahead = (await client.read_lock(key)).queue_length
    task = asyncio.ensure_future(acquire)
    await until(lambda: client.read_lock(key), lambda lock: lock.queue_length > ahead)
    return task


async def test_old_writer_stays_out_until_the_last_holder_leaves_whatever_the_ttls(
    old, new, connect
):
    brief = connect(SHORT_TTL)
    await die_as_reader(new, "first died")
    first = connect().shared("first left")
    await first.acquire()
    locks = [
        new.shared("first died"),
        new.shared("last died"),
        brief.shared("first left"),
        brief.shared(["renewed/a", "renewed/b"]),
        brief.semaphore("permit", 2),
    ]
    grants = [await each.acquire() for each in locks]
    await first.release()
    await die_as_reader(new, "last died")
    await outlast_short_lease(new)
    for lock, grant in zip(locks, grants, strict=True):
        for key in grant.keys:
            assert await old("acquire", key) is None, key
        await lock.release()
        for key in grant.keys:
            assert await old("acquire", key), key


async def test_renewal_of_a_short_lease_does_not_let_an_old_writer_in_beside_a_long_one(
    old, new, connect
):
    async with new.shared("k"):
        async with connect(SHORT_TTL).shared("k"):
            await outlast_short_lease(new)
        await outlast_short_lease(new)
        assert await old("acquire", "k") is None


async def test_old_writer_takes_over_from_dead_readers_and_keeps_later_readers_out(old, new):
    await die_as_reader(new, "k")
    await die_as_reader(new, "k")
    token = await old("acquire", "k", LONG)
    assert await old("read_previous_end", "k") == "expired"
    [holder] = (await new.read_lock("k")).holders
    assert (holder.token, holder.mode, holder.owner) == (token, "exclusive", "old")
    with pytest.raises(holdfast.NotAcquired):
        await new.shared("k").acquire()


async def test_old_sweep_leaves_a_group_whose_first_reader_has_died(old, new, connect, address):
    await die_as_reader(new, "k")
    async with new.shared("k") as reader, new.semaphore("permit", 1):
        await outlast_short_lease(new)
        url = to_sqlalchemy_url(address.replace("mariadb://", "mysql://"))
        for _ in range(2):
            await old("sweep", url)
        with sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool).connect() as connection:
            assert "first" not in connection.scalars(sqlalchemy.select(tables.locks.c.key)).all()
        assert await old("acquire", "k") is None
        assert await old("acquire", "permit") is None
        async with connect().shared("k") as joined:
            assert joined.fence == reader.fence
    assert await old("acquire", "k") > joined.token


async def test_old_waiter_is_woken_however_the_last_reader_leaves(old, new, connect):
    closing = connect()
    released = new.shared("released")
    await released.acquire()
    await closing.shared("closed").acquire()
    await connect().shared("forced").acquire()
    for key, leave in (
        ("released", released.release),
        ("closed", closing.aclose),
        ("forced", lambda: new.force_release("forced", reason="it hangs", operator="me")),
    ):
        waiter = await enqueue(new, key, old("acquire", key, LONG))
        await leave()
        assert await asyncio.wait_for(waiter, WAKE_SECONDS_MAX)


async def test_new_readers_queue_behind_an_old_waiter_and_share_after_its_release(
    old, new, connect
):
    async with new.shared("k"):
        writer = await enqueue(new, "k", old("acquire", "k", LONG))
        locks = [connect().shared("k", wait=LONG) for _ in range(2)]
        readers = [await enqueue(new, "k", each.acquire()) for each in locks]
    token = await writer
    assert await old("read_lock", "k") == {"holders": 1, "waiters": 2}
    await old("release", "k")
    one, other = await asyncio.gather(*readers)
    assert one.fence == other.fence > token


async def test_old_client_lists_shared_keys_and_its_once_waits_for_the_readers(old, new, connect):
    async with new.shared("k"), connect().shared("k"), new.semaphore("permit", 2):
        assert await old("list_locks") == ["k", "permit"]
        assert await old("read_lock", "k") == {"holders": 1, "waiters": 0}
        once = await enqueue(new, "k", old("run_once", "k"))
    assert await once == "done"
    assert await old("read_lock", "permit") == {"holders": 0, "waiters": 0}
    with pytest.raises(holdfast.AlreadyDone):
        await new.shared("k").acquire()


async def test_forced_old_holder_loses_all_its_locks_and_can_lock_again(old, new, address):
    await old("close")
    await old("connect", address, 2 * SHORT_TTL)
    token = await old("acquire", "k")
    await old("acquire", "other")
    forced = await new.force_release("k", reason="it hangs", operator="me")
    assert forced.tokens == (token,)
    assert await old("read_lock", "k") == {"holders": 0, "waiters": 0}
    async with new.lock("other", wait=LONG):
        await until(lambda: old("is_lost", "other"))
    assert await old("is_lost", "k")
    assert await old("acquire", "later") > forced.floor


async def test_old_hold_shows_neither_the_time_nor_the_note_of_an_earlier_hold(old, new):
    for lock in (new.lock, new.shared):
        async with lock("k", context="the earlier hold"):
            seen = await until(lambda: new.read_lock("k"), lambda lock: lock.holders[0].held > 0)
            assert "the earlier hold" in seen.holders[0].context
        token = await old("acquire", "k")
        [holder] = (await new.read_lock("k")).holders
        assert (holder.token, holder.held, holder.context) == (token, 0.0, None)
        await old("release", "k")


async def test_old_worker_locks_a_key_again_from_which_the_sweep_has_cleared_it(old, new, address):
    token = await old("acquire", "held")
    url = to_sqlalchemy_url(address.replace("mariadb://", "mysql://"))
    with sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool).begin() as connection:
        for _ in range(2):
            run_round(connection)
        cleared = sqlalchemy.select(tables.locks.c.key).where(tables.locks.c.session == "")
        assert connection.scalars(cleared).all() == ["first"]
    assert await old("list_locks") == ["held"]
    assert await old("acquire", "first") > token
    assert await old("read_previous_end", "first") == "released"
    assert [each.key for each in (await new.list_locks()).locks] == ["first", "held"]
