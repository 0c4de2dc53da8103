"""Tests that the ready calls of one client share transactions, and that no caller's key, error or cancellation affects another."""

from __future__ import annotations

import asyncio
import collections
import itertools
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa

import holdfast
from holdfast.runtime import threads
from holdfast.stores import direct_calls
from holdfast.stores.connection import requester
from holdfast.stores.connection.transport import NoResponse, NotSent
from holdfast.stores.sql.call_batches import CallBatcher
from holdfast.stores.sql.dialect.fast_conditions import ACKNOWLEDGED_MAX
from holdfast.stores.sql.losses.witnesses import Witnesses
from holdfast.stores.sql.postgresql import batch_statements
from holdfast.stores.sql.postgresql import dialect as postgres_dialect
from holdfast.stores.sql.postgresql.fast_path import PostgresLocks
from holdfast.stores.sql.rows.outcomes import ACKNOWLEDGED_KEPT
from holdfast.stores.sql.runner.database import Database
from holdfast.stores.sql.schema.tables import locks, requests
from holdfast.stores.sql.sqlite.fast_path import SqliteLocks
from kit.proxy import Proxy
from kit.waiting import block_until, until

POSTGRES = pytest.param("postgres", marks=pytest.mark.needs("postgres_server"))
on_postgres = pytest.mark.parametrize("url", [POSTGRES], indirect=True)
on_both = pytest.mark.parametrize("url", ["sqlite", POSTGRES], indirect=True)
KEYS = [f"key/{number}" for number in range(8)]
PATIENT = {"ttl": 3600.0, "timeout": 60.0}


@pytest.fixture
def batches(monkeypatch):
    """Record the outcomes of each batch."""
    decided = []
    for fast_path in (PostgresLocks, SqliteLocks):

        def record(*arguments, decide=fast_path.decide_batch):
            decided.append(decide(*arguments))
            return decided[-1]

        monkeypatch.setattr(fast_path, "decide_batch", record)
    return decided


@pytest.fixture
async def hf(url):
    async with holdfast.connect(url, **PATIENT) as client:
        assert await client.acquire_lock("opens the session")
        yield client


@pytest.fixture
def admin(url):
    with sa.create_engine(url, poolclass=sa.NullPool).connect() as connection:
        yield connection


async def call_together(call, keys=KEYS):
    return await asyncio.gather(*map(call, keys))


async def list_held(hf):
    return [key for key in KEYS if (await hf.read_lock(key)).holders]


@on_both
async def test_ready_tasks_share_a_transaction_and_a_lone_one_has_its_own(hf, batches):
    assert await hf.acquire_lock("alone")
    await hf.release_lock("alone")
    assert batches == []
    assert all(await call_together(hf.acquire_lock))
    assert await list_held(hf) == KEYS
    await call_together(hf.release_lock)
    assert await list_held(hf) == []
    assert [[each is not None for each in batch] for batch in batches] == [[True] * len(KEYS)] * 2


@on_both
def test_threads_that_arrive_during_a_transaction_share_the_next_one(url, batches, monkeypatch):
    exchange, serve_alone = direct_calls.DirectCalls.exchange, CallBatcher._serve_alone
    monkeypatch.setattr(threads, "has_greenlets", lambda: False)  # other tests import gevent
    monkeypatch.setattr(direct_calls.DirectCalls, "exchange", lambda *call: exchange(*call[:3], 60))
    monkeypatch.setattr(PostgresLocks, "is_decided_by_server", False)
    running = threading.Event()

    def serve_late(batcher, *arguments, **named):
        running.set()
        block_until(lambda: len(batcher._ready_threads) == len(KEYS))
        serve_alone(batcher, *arguments, **named)

    with holdfast.connect_sync(url, **PATIENT) as hf, ThreadPoolExecutor(1 + len(KEYS)) as callers:
        for number in range(8):  # starts the store's threads
            assert hf.acquire_lock(f"warm/{number}")
        for fast_path in (PostgresLocks, SqliteLocks):
            monkeypatch.setattr(fast_path, "gathering_seconds", 60.0)
        monkeypatch.setattr(CallBatcher, "_serve_alone", serve_late)
        first = callers.submit(hf.acquire_lock, "first")
        assert running.wait(60)
        assert all(callers.map(hf.acquire_lock, KEYS))
        assert first.result()
        monkeypatch.setattr(CallBatcher, "_serve_alone", serve_alone)
        assert list(map(len, batches)) == [len(KEYS)]


@on_both
async def test_held_done_and_repeated_keys_leave_the_batch_and_get_their_own_answers(
    url, hf, batches
):
    async def attempt(key):
        try:
            return await hf.lock(key).acquire()
        except holdfast.HoldfastError as error:
            return error

    async with holdfast.connect(url, **PATIENT) as other:
        assert await other.acquire_lock("held")
        async with other.lock("done") as grant:
            await grant.complete("result", retain=3600)
        held, done, *rest = await call_together(attempt, ["held", "done", "a", "twice", "twice"])
    assert list(map(len, batches)) == [5]
    assert type(held) is holdfast.KeyHeld
    assert type(done) is holdfast.AlreadyDone
    assert [type(each) is holdfast.KeyHeld for each in rest] == [False, False, True]


@pytest.fixture
def without_lock_timeout(monkeypatch):
    """Let a transaction wait for a row as long as its statement may run, so that a batch which waits fails with that error."""
    monkeypatch.setitem(postgres_dialect.TIMEOUTS, "lock_timeout", 3600)


@pytest.fixture
def errors(monkeypatch):
    """Record the text of each error that rolls a transaction back."""
    classify, seen = Database._classify_error, []
    monkeypatch.setattr(
        Database,
        "_classify_error",
        lambda it, error: seen.append(str(error)) or classify(it, error),
    )
    return seen


@on_postgres
@pytest.mark.parametrize("row", ["locked", "changed", "new"])
async def test_key_in_an_open_transaction_delays_only_its_own_caller(
    without_lock_timeout, hf, admin, row, errors, batches
):
    """The batch skips an existing row. It cannot skip a new one, and so gives up after its own short wait."""
    if row != "new":
        assert await hf.acquire_lock(KEYS[3])
        await hf.release_lock(KEYS[3])
    statements = {
        "locked": sa.select(locks).where(locks.c.key == KEYS[3]).with_for_update(),
        "changed": sa.update(locks).where(locks.c.key == KEYS[3]).values(owner="another"),
        "new": sa.insert(locks).values(key=KEYS[3], token=0, ended="never"),
    }
    admin.execute(statements[row])
    calls = [asyncio.ensure_future(hf.acquire_lock(key)) for key in KEYS]
    blocked = calls.pop(3)
    assert all(await asyncio.gather(*calls))
    assert not blocked.done()
    if row == "new":
        assert "lock timeout" in errors[0]
    else:
        assert [each is None for each in batches[0]] == [key == KEYS[3] for key in KEYS]
    admin.rollback()
    assert await blocked


@on_postgres
async def test_release_of_a_locked_row_delays_only_its_own_caller(hf, admin, batches):
    assert all(await call_together(hf.acquire_lock))
    admin.execute(sa.select(locks).where(locks.c.key == KEYS[0]).with_for_update())
    blocked, *others = (asyncio.ensure_future(hf.release_lock(key)) for key in KEYS)
    await asyncio.gather(*others)
    assert [each is None for each in batches[1]] == [key == KEYS[0] for key in KEYS]
    assert await list_held(hf) == KEYS[:1]
    admin.rollback()
    await blocked
    assert await list_held(hf) == []


@on_postgres
async def test_batch_inserts_new_rows_in_the_order_of_their_keys(hf, admin):
    """Otherwise two batches could each wait for a row of the other."""
    admin.exec_driver_sql("""
        CREATE TABLE inserted (number serial, key text);
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO inserted (key) VALUES (NEW.key); RETURN NEW; END';
        CREATE TRIGGER note BEFORE INSERT ON holdfast_locks FOR EACH ROW EXECUTE FUNCTION note()""")
    admin.commit()
    keys = ["é", "b", "Z", "😀", "a"]
    assert all(await call_together(hf.acquire_lock, keys))
    inserted = admin.exec_driver_sql("SELECT key FROM inserted ORDER BY number").scalars()
    assert list(inserted) == sorted(keys)


@on_both
async def test_batch_keeps_its_highest_token_as_evidence_against_a_restore(hf, monkeypatch):
    noted, note = [], Witnesses.note
    monkeypatch.setattr(Witnesses, "note", lambda it, seen: noted.append(seen) or note(it, seen))
    grants = await call_together(lambda key: hf.lock(key).acquire())
    assert [each.token for each in noted] == [max(each.fence for each in grants)]


@on_both
async def test_client_recovers_if_an_interrupt_stops_the_sending_of_a_batch(hf, monkeypatch):
    send, stopped = CallBatcher._send_ready_tasks, []
    monkeypatch.setattr(requester, "TRY_SECONDS", 0.05)
    monkeypatch.setattr(
        CallBatcher, "_send_ready_tasks", lambda it: send(it) if stopped else stopped.append(it)
    )
    assert all(await call_together(hf.acquire_lock))
    assert stopped


@on_postgres
async def test_error_of_one_key_fails_only_its_own_caller(hf, admin):
    admin.exec_driver_sql('ALTER TABLE holdfast_locks ALTER key TYPE varchar(20) COLLATE "C"')
    admin.commit()
    calls = map(hf.acquire_lock, ["x" * 21, *KEYS])
    refused, *others = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(refused, holdfast.HoldfastError | ValueError)
    assert others == [True] * len(KEYS)


@on_both
@pytest.mark.parametrize("moment", ["before", "after"])
async def test_failed_batch_gives_each_caller_one_grant(hf, admin, moment, monkeypatch):
    """The batch fails `before` its commit, or its response is lost `after` that."""
    transact, failures = Database.transact, []

    def fail_first_batch(database, work, *arguments, **options):
        if getattr(work, "__name__", "") != "decide_batch" or failures:
            return transact(database, work, *arguments, **options)
        if moment == "before":
            failures.append([])
            raise NotSent("a test")
        failures.append(transact(database, work, *arguments, **options))
        raise NoResponse("a test")

    monkeypatch.setattr(Database, "transact", fail_first_batch)
    grants = await call_together(lambda key: hf.lock(key).acquire())
    stored = admin.execute(sa.select(locks.c.key, locks.c.token).where(locks.c.key.in_(KEYS)))
    fences = [each.fence for each in grants]
    assert dict(stored.all()) == dict(zip(KEYS, fences, strict=True))
    assert [each.token for each in failures[0]] == (fences if moment == "after" else [])


@on_postgres
@pytest.mark.usefixtures("rare_renewals")
@pytest.mark.parametrize("call", ["acquire_lock", "release_lock"])
async def test_batch_whose_reply_is_cut_off_takes_effect_once(url, call):
    address = sa.make_url(url)
    async with Proxy(address.port) as proxy:
        proxied = address.set(port=proxy.port).render_as_string(hide_password=False)
        async with holdfast.connect(proxied, **PATIENT) as hf:
            assert await hf.acquire_lock("opens the session")
            if call == "release_lock":
                assert all(await call_together(hf.acquire_lock))
            proxy.lose_reply_to(KEYS[-1].encode())
            results = await call_together(getattr(hf, call))
            assert proxy.lost == 1
            assert False not in results
            assert await list_held(hf) == (KEYS if call == "acquire_lock" else [])


@on_both
async def test_caller_that_is_cancelled_during_its_batch_leaves_no_lock(hf, monkeypatch):
    serve, began, cancelled = CallBatcher._serve_together, threading.Event(), threading.Event()

    def serve_after_cancellation(*arguments):
        began.set()
        assert cancelled.wait(60)
        serve(*arguments)

    monkeypatch.setattr(CallBatcher, "_serve_together", serve_after_cancellation)
    victim, *others = (asyncio.ensure_future(hf.acquire_lock(key)) for key in KEYS)
    await until(began.is_set)
    victim.cancel()
    cancelled.set()
    assert all(await asyncio.gather(*others))
    await asyncio.wait([victim])
    assert victim.cancelled()
    await until(lambda: list_held(hf), lambda held: held == KEYS[1:])


@on_both
async def test_batches_delete_old_outcomes_and_lose_few_calls_to_that(hf, admin, batches):
    rounds, size = 5 * ACKNOWLEDGED_MAX // 16, 16
    for number in range(rounds):
        keys = [f"{number}/{each}" for each in range(size)]
        assert all(await call_together(hf.acquire_lock, keys))
        await call_together(hf.release_lock, keys)
    declined = sum(batch.count(None) for batch in batches)
    assert 0 < declined <= 5
    stored = admin.scalar(sa.select(sa.func.count()).select_from(requests))
    assert stored <= ACKNOWLEDGED_KEPT + 2 * ACKNOWLEDGED_MAX + size


@on_both
@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.release) for n in (1, 2))])
async def test_clients_that_batch_the_same_keys_exclude_each_other_and_never_deadlock(
    url, seed, batches, errors, monkeypatch
):
    """In each round, three clients ask for the same new and old keys, each in an order of its own."""
    monkeypatch.setattr(batch_statements, "LIMIT_LOCK_WAIT", sa.select(1))
    draw = random.Random(seed)  # noqa: S311 - it only orders keys
    holders, fences = collections.Counter(), collections.defaultdict(list)

    async def hold(client, key):
        try:
            async with client.lock(key) as grant:
                holders[key] += 1
                fences[key].append(grant.fence)
                await client.read_lock(key)
                assert holders.pop(key) == 1
        except holdfast.NotAcquired:
            return False
        return True

    async with (
        holdfast.connect(url, **PATIENT) as first,
        holdfast.connect(url, **PATIENT) as second,
        holdfast.connect(url, **PATIENT) as third,
    ):
        for number in range(5):
            keys = [*KEYS[:4], *(f"new/{number}/{each}" for each in range(4))]
            calls = [
                hold(client, key)
                for client in (first, second, third)
                for key in draw.sample(keys, len(keys))
            ]
            assert sum(await asyncio.gather(*calls)) >= len(keys)
    assert not [each for each in errors if "deadlock" in each]
    assert any(itertools.chain.from_iterable(batches))
    assert all(each == sorted(set(each)) for each in fences.values())
