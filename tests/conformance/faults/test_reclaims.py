"""Tests that a store pauses its grants after it has gone back, and that live holders put their holds back in that pause.

No test waits for a renewal or for the end of a pause: `renew` makes one, and `Outage.end_pause` ends the other.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import re

import pytest
import redis
from sqlalchemy import NullPool, create_engine

import holdfast
from holdfast.locks.sessions import lease, revivals
from holdfast.protocol.requests import RenewBody
from holdfast.stores.base import not_held_refusal
from holdfast.stores.connection.transport import NoResponse
from holdfast.stores.pauses import Pause
from holdfast.stores.redis.functions import PAUSE_ROW, PREFIX
from holdfast.stores.sql.mysql import tables as mysql_tables
from kit.mysql import to_sqlalchemy_url
from kit.raw import Raw
from kit.redis import end_pause, shift_deadlines
from kit.waiting import until

from ..shop import OPERATOR
from .going_back import copy_store

STORES = ("sqlite", "postgres", "mysql", "mariadb", "redis", "valkey")
SQL_STORES = STORES[:4]
IS_SAMPLED = True
TTL_SECONDS = 30.0


@pytest.fixture(autouse=True)
def renew_only_on_request(monkeypatch):
    monkeypatch.setattr(lease, "RENEW_FRACTION", 100.0)
    monkeypatch.setattr(mysql_tables, "POLLS_BEFORE_REPAIR", 0)


class Outage:
    """The faults of one store, and what an operator sees of them."""

    def __init__(self, address, operator, monkeypatch):
        self._address, self._is_redis = address, address.startswith("redis")
        self._operator, self._ended = operator, set()
        measure = Pause.measure_left_ms
        monkeypatch.setattr(
            Pause,
            "measure_left_ms",
            lambda pause, now_ms: 0 if pause.token in self._ended else measure(pause, now_ms),
        )

    def _act(self, on_redis, statement):
        if self._is_redis:
            with redis.Redis.from_url(self._address) as server:
                on_redis(server)
            return
        with create_engine(to_sqlalchemy_url(self._address), poolclass=NullPool).begin() as line:
            line.exec_driver_sql(statement)

    async def change_server(self, finder=None):
        """Leave a sign of a loss that every client sees at its next grant, and let the client `finder` or the operator find it.

        Return the seconds of the pause.
        """
        self._act(
            lambda it: it.hset(PREFIX + PAUSE_ROW, "run", "other"), "DROP TABLE holdfast_queue"
        )
        newcomer = Raw(finder or self._operator)
        refused = await newcomer.acquire(await newcomer.session(ttl=6.0), "conformance/any")
        return float(re.search(r"grants no lock for another ([\d.]+) s", refused.body["detail"])[1])

    def expire_sessions(self):
        self._act(
            lambda it: shift_deadlines(it, seconds=-3600),
            "UPDATE holdfast_sessions SET deadline_ms = deadline_ms - 3600000",
        )

    def drop_hold(self, key, token):
        statement = f"DELETE FROM holdfast_locks WHERE token = {token}"  # noqa: S608 - a number
        self._act(lambda it: it.delete(f"{PREFIX}k:{key}"), statement)

    async def read_pause(self):
        return (await self._operator.status()).raw.get("pause")

    async def end_pause(self):
        self._ended.add((await self.read_pause())["token"])
        self._act(end_pause, "SELECT 1")

    async def resume_pause(self):
        self._ended.clear()
        self._act(lambda it: it.hincrby(PREFIX + PAUSE_ROW, "ends", 30_000), "SELECT 1")

    async def list_tokens(self, key):
        return sorted(each.token for each in (await self._operator.read_lock(key)).holders)


@pytest.fixture
async def outage(address, clients, monkeypatch):
    async with (operator := clients(ttl=6.0)).lock("conformance/first", wait=30.0):
        pass
    return Outage(address, operator, monkeypatch)


@pytest.fixture
def new_worker(clients):
    return lambda **settings: clients(**{"ttl": TTL_SECONDS} | settings)


async def renew(*grants):
    """Make one renewal of each grant's session, in this order."""
    for session in [each._hold.session for each in grants]:
        final = await session.requester.send_and_retry(RenewBody(session.id), give_up_at=1e18)
        if final.response.code is None:
            session._keeper._accept_renewal(final.response)
        session.end_if_cluster_ended_it(final.response)


KINDS = {
    "exclusive": lambda client, key: client.lock(key),
    "two keys": lambda client, key: client.lock([key, f"{key}/second"]),
    "reader": lambda client, key: client.shared([key, f"{key}/second"]),
    "permit": lambda client, key: client.semaphore(key, limit=2),
}


@pytest.mark.parametrize("lost", ["the holds", "the session", "the renewals"])
async def test_holders_keep_their_tokens_and_later_tokens_are_higher(
    outage, new_worker, address, key, lost
):
    worker, newcomer = new_worker(), new_worker()
    if lost == "the holds":
        await worker.lock(f"{key}/earlier").acquire()
    go_back = copy_store(address)
    locks = {name: create(worker, f"{key}/{name}") for name, create in KINDS.items()}
    grants = {name: await lock.acquire() for name, lock in locks.items()}
    if lost == "the renewals":
        outage.expire_sessions()
        await outage.change_server()
    else:
        go_back()
    await renew(grants["exclusive"])
    await outage.end_pause()
    for name, grant in grants.items():
        assert (grant.is_lost, await outage.list_tokens(f"{key}/{name}")) == (False, [grant.token])
    assert not await newcomer.acquire_lock(f"{key}/exclusive")
    async with newcomer.shared(f"{key}/reader") as reader:
        assert reader.fence == grants["reader"].token
    await renew(grants["exclusive"])
    assert await outage.read_pause() is None
    for name, lock in locks.items():
        await lock.release()
        assert not grants[name].is_lost
        async with newcomer.lock(f"{key}/{name}") as later:
            assert later.token > grants["permit"].token


class TestSealedStore:
    STORES = SQL_STORES

    @pytest.mark.parametrize("has_waited", [False, True])
    async def test_holders_put_their_holds_back_and_others_are_refused_at_once(
        self, outage, new_worker, address, key, has_waited
    ):
        worker, operator = new_worker(), new_worker()
        async with operator.lock(key):
            acquiring = asyncio.ensure_future(worker.lock(key, wait=600).acquire())
            await until(lambda: operator.read_lock(key), lambda it: it.queue_length == 1)
            while_waiting = copy_store(address) if has_waited else None
        grants = [await acquiring]
        go_back = while_waiting or copy_store(address)
        grants += [
            await create(worker, f"{key}/{name}").acquire() for name, create in KINDS.items()
        ]
        go_back()
        await operator.change_move(None, holdfast.MoveState("m1", "leaving", "elsewhere", "olga"))

        await renew(grants[0])

        for grant in grants:
            assert (grant.is_lost, await outage.list_tokens(grant.keys[0])) == (
                False,
                [grant.token],
            )
        assert await outage.read_pause()
        for client in (worker, new_worker()):
            with pytest.raises(holdfast.Sealed):
                await client.acquire_lock(f"{key}/free")


async def test_caller_in_the_pause_gets_an_error_with_the_cause_and_never_false(
    outage, new_worker, key, caplog
):
    await new_worker().lock(key).acquire()
    await outage.change_server()
    assert TTL_SECONDS - 10 < (await outage.read_pause())["left_ms"] / 1000 <= TTL_SECONDS
    with pytest.raises(holdfast.Unreachable, match=r"grants no lock for another \d+\.\d s"):
        await new_worker(timeout=1.5).acquire_lock(key)
    assert "grants no lock for another" in caplog.text
    waiting = asyncio.ensure_future(new_worker().acquire_lock(f"{key}/free"))
    await outage.end_pause()
    assert await waiting


@pytest.mark.parametrize(("ttl", "seconds"), [(1.0, 10), (86_400.0, 60)])
async def test_pause_is_bounded_whatever_the_leases(outage, new_worker, key, ttl, seconds):
    await Raw(new_worker()).session(ttl)
    assert seconds - 4 < await outage.change_server() <= seconds


@pytest.mark.parametrize("kind", KINDS)
async def test_release_before_the_renewal_succeeds_and_is_not_undone(
    outage, new_worker, address, key, kind
):
    worker, go_back = new_worker(), copy_store(address)
    kept = await worker.lock(f"{key}/kept").acquire()
    async with KINDS[kind](worker, key):
        go_back()
    await renew(kept)
    assert (await outage.list_tokens(key), await outage.list_tokens(kept.key)) == ([], [kept.token])


def test_blocking_release_before_the_renewal_succeeds(address, key):
    with holdfast.connect_sync(address, ttl=TTL_SECONDS) as worker:
        with worker.lock(key, wait=30.0):
            go_back = copy_store(address)
        assert worker.acquire_lock(f"{key}/lost")
        go_back()
        assert worker.release_lock(f"{key}/lost")


@pytest.mark.parametrize("earlier", ["exclusive", "reader", "permit"])
@pytest.mark.parametrize("later", ["exclusive", "reader"])
async def test_earlier_holder_whose_release_was_lost_is_displaced(
    outage, new_worker, address, key, earlier, later
):
    async with KINDS[earlier](new_worker(), key):
        go_back = copy_store(address)
    grant = await KINDS[later](new_worker(), key).acquire()
    go_back()
    await renew(grant)
    assert (grant.is_lost, await outage.list_tokens(key)) == (False, [grant.token])


@pytest.mark.parametrize("kind", KINDS)
async def test_later_holder_is_never_displaced_and_the_session_keeps_its_other_locks(
    outage, new_worker, address, key, kind
):
    worker, other = new_worker(), new_worker()
    go_back = copy_store(address)
    kept = await worker.lock(f"{key}/kept").acquire()
    grant = await KINDS[kind](worker, key).acquire()
    go_back()
    later = await take_despite_pause(outage, other, key)
    await renew(grant)
    assert (grant.is_lost, kept.is_lost) == (True, False)
    assert await outage.list_tokens(key) == [later.token]
    with pytest.raises(holdfast.LockLost, match="another caller may have had its key"):
        grant._hold.raise_if_lost()


async def take_despite_pause(outage, client, key):
    """Take a key after a loss whose pause, if the store has noticed it, is over, and start another one."""
    taking = asyncio.ensure_future(client.lock(key).acquire())

    async def is_taken():
        if await outage.read_pause():
            await outage.end_pause()
        return taking.done()

    await until(is_taken)
    await outage.change_server()
    return taking.result()


async def test_permit_returns_to_a_semaphore_that_is_full_of_earlier_ones(
    outage, new_worker, address, key
):
    first = await new_worker().semaphore(key, limit=2).acquire()
    async with new_worker().semaphore(key, limit=2):
        go_back = copy_store(address)
    last = await new_worker().semaphore(key, limit=2).acquire()
    go_back()
    await renew(last, first)
    assert not first.is_lost
    assert not last.is_lost
    assert {first.token, last.token} < set(await outage.list_tokens(key))


async def test_holds_of_several_batches_return_into_one_group_for_each_key(
    outage, new_worker, address, key, monkeypatch
):
    monkeypatch.setattr("holdfast.stores.sql.calls.reclaims.HOLDS_PER_BATCH", 4)
    monkeypatch.setattr("holdfast.stores.redis.store.RECLAIMS_PER_SCRIPT", 4)
    worker, go_back = new_worker(), copy_store(address)
    locks = [worker.semaphore(key, limit=6) for _ in range(6)]
    locks += [worker.shared([f"{key}/read", f"{key}/{number}"]) for number in range(5)]
    grants = [await asyncio.ensure_future(each.acquire()) for each in locks]
    go_back()
    await renew(grants[0])
    tokens = [each.token for each in grants]
    assert await outage.list_tokens(key) + await outage.list_tokens(f"{key}/read") == tokens
    for each in locks:
        await each.release()
    assert await outage.list_tokens(key) + await outage.list_tokens(f"{key}/read") == []


async def test_reader_returns_after_a_later_reader_has_come_back_and_left(
    outage, new_worker, address, key
):
    go_back = copy_store(address)
    first = await new_worker().shared(key).acquire()
    await (second := new_worker().shared(key)).acquire()
    go_back()
    await outage.change_server()
    await second.release()
    await renew(first)
    assert (first.is_lost, await outage.list_tokens(key)) == (False, [first.token])


async def test_reader_is_told_of_a_writer_that_has_ignored_the_pause(
    outage, new_worker, address, key
):
    go_back = copy_store(address)
    reader = await new_worker().shared(key).acquire()
    go_back()
    await outage.change_server()
    await outage.end_pause()
    async with new_worker().lock(key):
        pass
    await outage.resume_pause()
    await renew(reader)
    assert reader.is_lost


async def test_new_reader_joins_only_a_group_that_a_live_member_has_confirmed(
    outage, new_worker, address, key
):
    live = await new_worker().shared(f"{key}/live").acquire()
    async with new_worker().shared(key):
        go_back = copy_store(address)
    async with new_worker().lock(key):
        pass
    go_back()
    await outage.change_server()
    await renew(live)
    await outage.end_pause()
    with pytest.raises(holdfast.NotAcquired):
        await new_worker().shared(key).acquire()
    async with new_worker().shared(f"{key}/live") as joined:
        assert joined.fence == live.fence


async def test_session_that_is_put_back_ends_a_hold_that_it_released_long_ago(
    outage, new_worker, address, key, monkeypatch
):
    monkeypatch.setattr(revivals, "PAUSE_FRACTION", 0.0)
    monkeypatch.setattr(revivals, "REACH_FRACTION", 1e-9)
    worker = new_worker()
    kept = await worker.lock(f"{key}/kept").acquire()
    async with worker.lock(key):
        go_back = copy_store(address)
    search = kept._hold.session._revivals
    for _ in range(3):
        await renew(kept)
        await until(lambda: search._look is None)
    monkeypatch.setattr(revivals, "REACH_FRACTION", 1.0)
    go_back()
    outage.expire_sessions()
    await outage.change_server()

    async def is_ended():
        await renew(kept)
        return not await outage.list_tokens(key)

    await until(is_ended)
    assert not kept.is_lost


async def test_callers_in_the_pause_delay_no_release(outage, new_worker, key):
    worker = new_worker(timeout=60.0)
    grant = await (lock := worker.lock(key)).acquire()
    await outage.change_server()
    admission = grant._hold.session.requester.admission
    names = [f"{key}/{number}" for number in range(admission.capacity.places + 1)]
    calls = asyncio.gather(*map(worker.acquire_lock, names))
    await until(lambda: admission.measure_pause(since=0.0))
    await lock.release()
    assert await outage.list_tokens(key) == []
    assert await outage.read_pause()
    await outage.end_pause()
    assert all(await calls)


async def test_wait_that_ends_in_the_pause_goes_on_after_it(outage, new_worker, queue_is, key):
    await (lock := new_worker().lock(key)).acquire()
    worker = new_worker(timeout=60.0)
    requester = (await worker.lock(f"{key}/other").acquire())._hold.session.requester
    admission = requester.admission
    await outage.change_server(worker)
    waiting = asyncio.ensure_future(worker.acquire_lock(key, wait=1.0))
    await until(lambda: admission.measure_pause(since=0.0) > 1.6)
    admission.note_pause(requester.clock.now(), 30.0)  # the test need not hurry afterwards
    await outage.end_pause()
    await queue_is(key, 1)
    await lock.release()
    assert await waiting


async def test_hold_is_put_back_after_its_result_was_refused(
    outage, new_worker, address, key, monkeypatch
):
    worker, go_back = new_worker(), copy_store(address)
    grant = await worker.lock(key).acquire()

    async def refuse(call):
        raise holdfast.Unsuitable("nothing was recorded")

    monkeypatch.setattr(worker._transport._store, "run_record_call", refuse)
    with pytest.raises(holdfast.Unsuitable):
        await grant.complete("done", retain=60)
    go_back()
    await renew(grant)
    assert await outage.list_tokens(key) == [grant.token]


async def test_waiter_whose_grant_was_lost_leaves_the_queue(
    outage, new_worker, address, queue_is, key
):
    async with new_worker().lock(key):
        taking = asyncio.ensure_future(new_worker().lock(key, wait=60.0).acquire())
        await queue_is(key, 1)
        go_back = copy_store(address)
    grant = await taking
    go_back()
    await renew(grant)
    await queue_is(key, 0)
    assert await outage.list_tokens(key) == [grant.token]


async def test_putting_back_outlasts_the_try_of_a_renewal(
    outage, new_worker, address, key, monkeypatch
):
    worker, go_back = new_worker(), copy_store(address)
    grant = await worker.lock(key).acquire()
    store, has_begun, may_go_on = worker._transport._store, asyncio.Event(), asyncio.Event()
    reclaim = store.reclaim

    async def reclaim_slowly(request):
        has_begun.set()
        await may_go_on.wait()
        return await reclaim(request)

    monkeypatch.setattr(store, "reclaim", reclaim_slowly)
    go_back()
    trying = asyncio.ensure_future(renew(grant))
    await has_begun.wait()
    trying.cancel()
    await asyncio.wait([trying])
    may_go_on.set()
    assert await until(lambda: outage.list_tokens(key)) == [grant.token]


async def test_long_lease_is_renewed_as_often_as_the_default_one(new_worker, key, monkeypatch):
    monkeypatch.setattr(lease, "RENEW_FRACTION", 1 / 3)
    async with new_worker(ttl=3600.0).lock(key) as grant:
        own = grant._hold.lease
        assert own.renewal_due_at() - own.renewed_at == pytest.approx(10 / 3)


async def test_forced_hold_is_not_put_back_and_starts_no_pause(outage, new_worker, key):
    grant = await new_worker().lock(key).acquire()
    await new_worker().force_release(key, **OPERATOR)
    await renew(grant)
    assert (grant.is_lost, await outage.list_tokens(key)) == (True, [])
    assert await outage.read_pause() is None


async def test_expired_session_is_not_put_back_without_a_loss(outage, new_worker, key):
    grant = await new_worker().lock(key).acquire()
    outage.expire_sessions()
    await renew(grant)
    assert (grant.is_lost, await outage.read_pause()) == (True, None)


async def test_holder_that_misses_the_pause_loses_its_lock_and_starts_no_second_one(
    outage, new_worker, address, key
):
    go_back = copy_store(address)
    prompt, late = [await new_worker().lock(f"{key}/{each}").acquire() for each in range(2)]
    go_back()
    await renew(prompt)
    await outage.end_pause()
    await renew(late)
    assert (prompt.is_lost, late.is_lost, await outage.read_pause()) == (False, True, None)


async def test_client_whose_holds_keep_vanishing_pauses_the_store_only_once(
    outage, new_worker, key
):
    faulty = new_worker(owner="faulty")
    first = await faulty.lock(key).acquire()
    outage.drop_hold(key, first.token)
    await renew(first)
    await outage.end_pause()
    second = await faulty.lock(f"{key}/2").acquire()
    outage.drop_hold(second.key, second.token)
    await renew(second)
    assert (first.is_lost, second.is_lost, await outage.read_pause()) == (False, True, None)
    third = await new_worker(owner="another").lock(f"{key}/3").acquire()
    outage.drop_hold(third.key, third.token)
    await renew(third)
    assert not third.is_lost


async def test_repeated_release_that_the_store_has_forgotten_starts_no_pause(
    outage, new_worker, key, monkeypatch
):
    worker = new_worker()
    store = worker._transport._store
    release, tries = store.release, []

    async def lose_first_response(operation):
        tries.append(operation)
        if len(tries) > 1:
            raise not_held_refusal(None)
        await release(operation)
        raise NoResponse("the response was lost")

    monkeypatch.setattr(store, "release", lose_first_response)
    async with worker.lock(key):
        pass
    assert (await outage.list_tokens(key), await outage.read_pause()) == ([], None)


@pytest.mark.parametrize("seed", range(2))
async def test_every_live_hold_survives_random_steps_back(outage, new_worker, address, key, seed):
    """Workers take and release keys at random. After each step back, all holds are back, and no key can be taken from them."""
    rng = random.Random(seed)  # noqa: S311 - a seeded test
    workers, held = [new_worker() for _ in range(3)], {}

    async def release_any():
        grant = held.pop(lock := rng.choice(list(held)))
        await lock.release()
        assert not grant.is_lost

    async def work(steps):
        for _ in range(steps):
            if held and rng.random() < 0.4:
                await release_any()
                continue
            lock = KINDS[rng.choice(list(KINDS))](rng.choice(workers), f"{key}/{rng.randrange(4)}")
            # The key may be held, or in use with another limit. A task of its own holds no other lock.
            with contextlib.suppress(holdfast.NotAcquired, holdfast.Refused):
                held[lock] = await asyncio.ensure_future(lock.acquire())

    for _ in range(2):
        await work(6)
        go_back = copy_store(address)
        await work(12)
        go_back()
        if rng.random() < 0.5:
            outage.expire_sessions()
        await outage.change_server()
        if held:
            await release_any()
        await renew(*rng.sample(list(held.values()), len(held)))
        for grant in held.values():
            assert not grant.is_lost
            for each in grant.keys:
                assert grant.token in await outage.list_tokens(each)
        await outage.end_pause()


async def list_doubts(client):
    return [each.key for each in (await client.closures(by="in_doubt")).closed]


class TestOnRedis:
    STORES = ("redis",)

    async def test_flushall_between_tests_costs_nothing_without_a_live_hold(
        self, outage, new_worker, address, key
    ):
        worker = new_worker(timeout=4.0)
        for _ in range(3):
            async with worker.lock(key):
                assert await outage.read_pause() is None
            with redis.Redis.from_url(address) as server:
                server.flushall()

    async def test_permits_survive_flushall_although_the_later_one_is_released_first(
        self, outage, new_worker, address, key
    ):
        first = await new_worker().semaphore(key, limit=5).acquire()
        async with new_worker().semaphore(key, limit=5):
            with redis.Redis.from_url(address) as server:
                server.flushall()
        await renew(first)
        assert (first.is_lost, await outage.list_tokens(key)) == (False, [first.token])

    async def test_acquire_beside_a_live_hold_notices_that_its_token_is_missing(
        self, outage, new_worker, address, key
    ):
        worker = new_worker(timeout=1.5)
        await worker.lock(f"{key}/earlier").acquire()
        go_back = copy_store(address)
        await worker.lock(key).acquire()
        go_back()
        with pytest.raises(holdfast.Unreachable, match="lacked a lock that it had granted"):
            await worker.acquire_lock(f"{key}/next")


class TestAttempts:
    STORES = SQL_STORES

    @pytest.mark.parametrize("lost", ["the attempt", "the session", "the renewals"])
    async def test_result_before_the_renewal_is_stored(
        self, outage, new_worker, address, key, lost
    ):
        worker, runs = new_worker(), []
        if lost == "the attempt":
            await worker.lock(f"{key}/earlier").acquire()
        go_back = copy_store(address)

        async def send(key):
            runs.append(key)
            if lost == "the renewals":
                outage.expire_sessions()
            else:
                go_back()
            await outage.change_server()
            return "sent"

        assert await worker.once("{key}")(send)(key) == "sent"
        assert await new_worker().once("{key}")(send)(key) == "sent"
        assert runs == [key]

    @pytest.mark.parametrize("is_renewed", [False, True])
    async def test_failure_leaves_a_doubt_although_the_start_of_the_body_was_lost(
        self, outage, new_worker, address, key, is_renewed
    ):
        copies = []

        async def look_up(key):
            copies.append(copy_store(address))
            return holdfast.NOT_DONE

        @new_worker().once("{key}", recover=look_up, verify=True)
        async def charge(key):
            copies[0]()
            await outage.change_server()
            if is_renewed:
                await renew(holdfast.current_grant())
            raise TimeoutError

        with pytest.raises(TimeoutError):
            await charge(key)
        assert await list_doubts(new_worker()) == [key]

    async def test_inherited_doubt_returns_with_its_attempt(self, outage, new_worker, address, key):
        worker, go_back = new_worker(), copy_store(address)

        async def look_up(key):
            go_back()
            await outage.change_server()
            raise ConnectionError

        @worker.once("{key}", recover=look_up, verify=False)
        async def charge(key):
            raise TimeoutError

        with pytest.raises(TimeoutError):
            await charge(key)
        with pytest.raises(ConnectionError):
            await charge(key)
        assert await list_doubts(new_worker()) == [key]

    async def test_operator_can_end_the_pause(self, outage, new_worker, key):
        await outage.change_server()
        await new_worker().end_verification(**OPERATOR)
        assert await outage.read_pause() is None
        assert await new_worker().acquire_lock(key)
