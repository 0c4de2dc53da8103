"""Tests of shared locks and semaphores on a Redis that a real client of 0.6.0 or 0.7.0 uses too.

Those releases know no groups, and every script of theirs first sweeps expired sessions. Most holders here have a session that
nobody renews, so no current script runs between two steps of a test, and the older script is the first to meet each state.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

import holdfast
from holdfast.sessions import lease, revivals
from holdfast.stores.redis.functions import PREFIX
from holdfast.stores.redis.scripts import EXPIRIES_PER_SCRIPT
from holdfast_jepsen.raw_calls import raw_call
from kit.redis import copy_redis, count_commands, shift_deadlines
from kit.waiting import until

pytestmark = pytest.mark.timeout(120)

RESPONSE_SECONDS_MAX = 60.0
LONG = 3_600
"""The seconds of a lease or a wait that outlasts the test."""
SHORT = 100
"""The seconds of a lease that ends only when the test lets time pass."""
BOTH_KINDS = pytest.mark.parametrize("limit", [None, 2], ids=["readers", "permits"])


class Share(NamedTuple):
    session: str
    token: int
    fence: int | None


class Sharers:
    """Takes each shared hold with the current code, in a new session that only the test renews."""

    def __init__(self, client):
        self._client = client

    async def call(self, path, **body):
        response = await raw_call(self._client._transport, "", path, body, RESPONSE_SECONDS_MAX)
        return response.body

    async def open_session(self, ttl=LONG):
        session = secrets.token_hex(16)
        await self.call("/sessions", session=session, ttl_ms=ttl * 1000)
        return session

    async def ask(self, *keys, limit=None, ttl=LONG):
        session = await self.open_session(ttl)
        terms = {"keys": list(keys), "mode": "shared", "limit": limit}
        return await self.call("/locks/acquire", session=session, request_id=1, **terms)

    async def hold(self, *keys, limit=None, ttl=LONG):
        grant = await self.ask(*keys, limit=limit, ttl=ttl)
        assert "token" in grant, grant
        return Share(grant["session"], grant["token"], grant["fence"])

    async def renew(self, share):
        return await self.call("/sessions/renew", session=share.session)

    async def release(self, share):
        return await self.call("/locks/release", session=share.session, token=share.token)

    async def read_tokens(self, key):
        return [each.token for each in (await self._client.read_lock(key)).holders]


@pytest.fixture(scope="module", params=["0.6.0", "0.7.0"])
def worker(request, checkout):
    """Yield the process of `older_redis_worker.py`, which all tests of a release share."""
    with subprocess.Popen(  # noqa: S603 - our own program
        [sys.executable, Path(__file__).with_name("older_redis_worker.py")],
        env=os.environ | {"PYTHONPATH": str(checkout(request.param) / "client")},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        yield process
        process.kill()


@pytest.fixture
async def old(worker, redis_url):
    """Yield a function that calls a method of the older worker, which has a new client for each test."""

    async def call(*command):
        worker.stdin.write(json.dumps(command).encode() + b"\n")
        worker.stdin.flush()
        line = await asyncio.wait_for(
            asyncio.to_thread(worker.stdout.readline), RESPONSE_SECONDS_MAX
        )
        assert line, "the older worker has ended"
        return json.loads(line)

    assert await call("connect", redis_url) is None
    yield call
    assert await call("close") is None


@pytest.fixture
async def new(redis_url, monkeypatch):
    """Yield a current client, whose waiters only a notification or the end of a holder's lease wakes in time."""
    monkeypatch.setattr("holdfast.stores.waiting.POLL_FALLBACK_SECONDS", LONG)
    monkeypatch.setattr("holdfast.connection.requester.RESEND_INTERVAL_SECONDS", 50.0)
    async with holdfast.connect(redis_url, ttl=LONG, timeout=RESPONSE_SECONDS_MAX) as client:
        yield client


@pytest.fixture
def sharers(new):
    return Sharers(new)


@pytest.fixture
def server(redis_server):
    with redis_server.client() as client:
        yield client


@pytest.fixture
def renew_often(monkeypatch):
    monkeypatch.setattr(lease, "RENEW_FRACTION", 0.1 / LONG)
    monkeypatch.setattr(revivals, "PAUSE_FRACTION", 0.0)


async def enqueue(client, key, acquire):
    """Run the coroutine `acquire` until the queue of `key` has grown, and return its task."""
    ahead = (await client.read_lock(key)).queue_length
    task = asyncio.ensure_future(acquire)
    await until(lambda: client.read_lock(key), lambda lock: lock.queue_length > ahead)
    return task


async def enqueue_old(old, client, key):
    await (await enqueue(client, key, old("start_wait", key)))


async def await_grants(*waits):
    """Return the results of waiting acquires, or fail before any of them sends its request again."""
    return await asyncio.wait_for(asyncio.gather(*waits), 20.0)


# -- an older writer


@BOTH_KINDS
async def test_old_writer_stays_out_until_the_last_holder_leaves_whatever_the_leases(
    old, sharers, server, limit
):
    await sharers.hold("first died", limit=limit, ttl=SHORT)
    survivors = {key: await sharers.hold(key, limit=limit) for key in ("first died", "last died")}
    await sharers.hold("last died", limit=limit, ttl=SHORT)
    first = await sharers.hold("first left", limit=limit)
    survivors["first left"] = await sharers.hold("first left", limit=limit)
    await sharers.release(first)
    shift_deadlines(server, seconds=-2 * SHORT)
    for key in survivors:
        assert await old("acquire", key) is None, key
    for key, survivor in survivors.items():
        assert "code" not in await sharers.release(survivor)
        assert (await old("acquire", key))["token"] > survivor.token


async def test_old_writer_is_granted_between_the_readers_before_it_and_those_after_it(
    old, new, sharers
):
    first = await sharers.hold("k")
    await enqueue_old(old, new, "k")
    assert (await sharers.ask("k"))["code"] == "held"
    later = [await enqueue(new, "k", new.shared("k", wait=LONG).acquire()) for _ in range(3)]
    await sharers.release(first)
    written = await old("finish_wait", "k")
    assert written["after"] == "released"
    assert await sharers.read_tokens("k") == [written["token"]]
    await old("release", "k")
    (fence,) = {each.fence for each in await await_grants(*later)}
    assert first.fence < written["token"] < fence


async def test_readers_join_the_holders_when_the_old_writer_ahead_of_them_gives_up(
    old, new, sharers
):
    first = await sharers.hold("k")
    await enqueue_old(old, new, "k")
    later = [await enqueue(new, "k", new.shared("k", wait=LONG).acquire()) for _ in range(2)]
    await old("cancel_wait", "k")
    assert [each.fence for each in await await_grants(*later)] == [first.fence] * 2


@pytest.mark.parametrize("end", ["close", "force"])
async def test_old_waiter_is_woken_when_the_last_reader_is_closed_or_forced(old, new, sharers, end):
    reader = await sharers.hold("k")
    await enqueue_old(old, new, "k")
    if end == "close":
        await sharers.call("/sessions/close", session=reader.session)
    else:
        await new.force_release("k", reason="it hangs", operator="me")
    after = (await old("finish_wait", "k"))["after"]
    assert after == {"close": "released", "force": "forced"}[end]


async def test_old_writer_takes_over_when_the_leases_of_dead_readers_end(old, sharers):
    """This test waits for real leases, so that the older waiter must find their end by itself."""
    readers = [await sharers.hold("k", ttl=2) for _ in range(2)]
    await old("start_wait", "k")
    written = await old("finish_wait", "k")
    assert written["after"] == "expired"
    assert written["token"] > readers[-1].token
    assert (await sharers.ask("k"))["code"] == "held"


async def test_old_request_for_a_semaphore_waits_where_a_current_one_is_a_conflict(
    old, new, sharers
):
    permit = await sharers.hold("k", limit=2)
    with pytest.raises(holdfast.Refused, match="conflict"):
        await new.lock("k", wait=LONG).acquire()
    await enqueue_old(old, new, "k")
    later = await enqueue(new, "k", new.semaphore("k", 2, wait=LONG).acquire())
    await sharers.release(permit)
    written = await old("finish_wait", "k")
    assert await sharers.read_tokens("k") == [written["token"]]
    await old("release", "k")
    (granted,) = await await_grants(later)
    assert granted.token > written["token"]


@BOTH_KINDS
async def test_renewal_that_does_not_name_a_share_keeps_an_old_writer_out(
    old, sharers, server, redis_url, limit
):
    """The renewal comes from a client that has not seen the grant, as when it overtakes the grant's response."""
    share = await sharers.hold("k", limit=limit, ttl=SHORT)
    shift_deadlines(server, seconds=-SHORT // 2)
    async with holdfast.connect(redis_url) as unaware:
        assert "code" not in await Sharers(unaware).renew(share)
    shift_deadlines(server, seconds=-SHORT // 2)
    assert await old("acquire", "k") is None
    shift_deadlines(server, seconds=-SHORT)
    assert (await old("acquire", "k"))["after"] == "expired"


# -- an older sweep


async def test_old_sweep_of_a_member_leaves_the_key_held_and_the_next_request_gets_its_permit(
    old, sharers, server
):
    dead = await sharers.hold("k", limit=2, ttl=SHORT)
    alive = await sharers.hold("k", limit=2)
    shift_deadlines(server, seconds=-2 * SHORT)
    assert await old("list_locks") == {"k": ["(semaphore)"]}
    assert server.get(f"{PREFIX}es:{dead.session}") == "expired"
    successor = await sharers.hold("k", limit=2)
    assert await sharers.read_tokens("k") == [alive.token, successor.token]
    assert (await sharers.ask("k", limit=2))["code"] == "held"


async def test_old_sweep_of_more_dead_readers_than_one_script_ends_leaves_no_row_behind(
    old, sharers, server
):
    for _ in range(3 * EXPIRIES_PER_SCRIPT):
        await sharers.hold("k", "other", ttl=SHORT)
    shift_deadlines(server, seconds=-2 * SHORT)
    assert (await old("acquire", "k"))["after"] == "expired"
    await old("release", "k")
    await until(lambda: old("list_locks"), lambda _: server.zcard(f"{PREFIX}deadlines") == 1)
    assert await old("list_locks") == {}
    assert [each for each in server.keys("*!group*") if ":es:" not in each] == []
    assert (await sharers.ask("other"))["previous"]["ended"] == "expired"


# -- an older force


@BOTH_KINDS
async def test_old_force_ends_every_member_and_each_learns_of_it_and_keeps_its_session(
    old, sharers, limit
):
    renewing, releasing = [await sharers.hold("k", limit=limit) for _ in range(2)]
    floor = await old("force", "k", renewing.token)  # the only token that it sees
    assert floor > releasing.token
    successor = await sharers.ask("k", limit=limit)
    assert successor["previous"] == {"token": renewing.token, "ended": "forced", "floor": floor}
    assert list((await sharers.renew(renewing))["forced"]) == [renewing.token]
    assert (await sharers.release(releasing))["ended"] == "forced"
    assert "code" not in await sharers.renew(releasing)
    assert await sharers.read_tokens("k") == [successor["token"]]


@pytest.mark.usefixtures("renew_often")
async def test_reader_that_an_old_force_has_ended_drops_its_other_keys_and_keeps_its_other_locks(
    old, new
):
    async with new.lock("unrelated") as unrelated:
        reader = await new.shared(["k", "other"]).acquire()
        await enqueue_old(old, new, "other")
        await old("force", "k")
        assert (await old("finish_wait", "other"))["after"] == "forced"
        await until(lambda: reader.is_lost)
        assert not unrelated.is_lost


async def test_old_force_of_many_readers_runs_as_few_commands_as_that_of_one(old, sharers, server):
    for key, count in (("warm", 1), ("one", 1), ("many", 50)):
        for _ in range(count):
            await sharers.hold(key)
    await old("force", "warm")
    with count_commands(server) as of_one:
        await old("force", "one")
    with count_commands(server) as of_many:
        await old("force", "many")
    assert of_many == of_one
    assert await sharers.read_tokens("many") == []


# -- lost writes


@BOTH_KINDS
@pytest.mark.usefixtures("renew_often")
async def test_share_whose_release_was_lost_is_ended_and_an_old_writer_gets_the_key(
    old, new, redis_url, limit
):
    async with new.semaphore("k", limit) if limit else new.shared("k") as grant:
        go_back = copy_redis(redis_url)
    go_back()
    await old("start_wait", "k")
    assert (await old("finish_wait", "k"))["token"] > grant.token
    assert "k" in await old("list_locks")


async def test_permits_whose_grants_were_lost_exceed_the_limit_only_until_their_next_renewal(
    old, sharers, redis_url
):
    session = await sharers.open_session()
    go_back = copy_redis(redis_url)
    terms = {"session": session, "mode": "shared", "limit": 1}
    for number, key in enumerate(("shared again", "written"), start=1):
        assert "token" in await sharers.call("/locks/acquire", key=key, request_id=number, **terms)
    go_back()
    second = await sharers.hold("shared again", limit=1)
    written = await old("acquire", "written")
    assert (await sharers.call("/sessions/renew", session=session))["code"] == "session_expired"
    await sharers.call("/sessions/close", session=session)
    assert await sharers.read_tokens("shared again") == [second.token]
    assert await sharers.read_tokens("written") == [written["token"]]


# -- what each release offers, and what it costs


async def test_old_client_lists_a_group_as_one_holder_and_still_cannot_share(old, sharers):
    for _ in range(2):
        await sharers.hold("read")
        await sharers.hold("permits", limit=2)
    assert await old("list_locks") == {"permits": ["(semaphore)"], "read": ["(readers)"]}
    assert await old("share", "read") == {"raised": "Unsuitable"}


async def test_once_is_refused_by_both_releases_and_stores_nothing(old, new, server):
    async def work(key):
        pytest.fail("the handler ran")

    assert await old("run_once", "k") == {"raised": "Unsuitable"}
    with pytest.raises(holdfast.Unsuitable):
        await new.once("{key}")(work)("k")
    assert server.keys() == []


async def test_exclusive_cycle_runs_no_more_commands_than_in_the_older_release(old, new, server):
    async def cycle(key, count):
        for _ in range(count):
            async with new.lock(key):
                pass

    await old("cycle", "old", 2)
    await cycle("new", 2)
    with count_commands(server) as before:
        await old("cycle", "old", 10)
    with count_commands(server) as today:
        await cycle("new", 10)
    assert today["evalsha"] == 20
    assert today.total() <= before.total(), today - before
