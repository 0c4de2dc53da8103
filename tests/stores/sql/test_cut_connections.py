"""The property that another worker gets through, wherever a call of the SQL store is frozen or cut off (`kit/cutting.py`)."""

from __future__ import annotations

import asyncio
import contextlib

import pytest
import sqlalchemy as sa

import holdfast
from holdfast.runtime.clock import BootClock
from holdfast.stores.address import parse_store_address
from holdfast.stores.connection.transport import NotSent
from holdfast.stores.sql import sweeping
from holdfast.stores.sql.postgresql import dialect
from holdfast.stores.sql.rows import key_rows
from holdfast.stores.sql.runner.database import Database
from holdfast.table.portable import PortableDoubt, PortableRecord
from kit.cutting import (
    POSTGRES_ROUTES,
    ROUTES,
    cut_at_every_point,
    open_route,
)
from kit.waiting import block_until
from stores.sql import sweeps

TTL = 1.0
PATIENCE = 25.0
"""Far above the lease and the deadline, for a busy machine. A row that no timeout frees stays locked for ever."""
OPERATOR = {"operator": "on-call", "reason": "a test"}
VERDICTS = (holdfast.AlreadyDone, holdfast.InDoubt, holdfast.Pending)
"""The answers that the store gives about a closed key, for which it has locked the key's row."""


@pytest.fixture(autouse=True)
def short_deadline(monkeypatch):
    monkeypatch.setitem(dialect.TIMEOUTS, "idle_in_transaction_session_timeout", 1)


@pytest.fixture(params=ROUTES)
def address(request):
    with open_route(request, request.param) as url:
        yield url


@pytest.fixture(params=POSTGRES_ROUTES)
def postgres_address(request):
    with open_route(request, request.param) as url:
        yield url


def lock_one_key(hf, key):
    with hf.lock(key, wait=PATIENCE):
        pass


def lock_many_keys(hf, key):
    with hf.lock([key, *(f"{key}/{number:0200}" for number in range(60))], wait=PATIENCE):
        pass


def share_key(hf, key):
    with hf.shared(key, wait=PATIENCE):
        pass


def take_permit(hf, key):
    with hf.semaphore(key, 1, wait=PATIENCE):
        pass


def wait_in_vain(hf, key):
    with hf.semaphore(key, 1, wait=PATIENCE), contextlib.suppress(holdfast.NotAcquired):
        hf.semaphore(key, 1, wait=0.05).acquire()


def renew_lease(hf, key):
    with hf.shared(key, wait=PATIENCE) as grant:
        end = BootClock.now() + grant.remaining()
        block_until(lambda: grant.is_lost or BootClock.now() + grant.remaining() > end + TTL / 10)


def force_release(hf, key):
    with contextlib.suppress(holdfast.LockLost), hf.lock(key, wait=PATIENCE):
        hf.force_release(key, **OPERATOR)


def store_large_result(hf, key):
    hf.once(key, wait=PATIENCE)(lambda: "x" * 4_000)()


def fail_attempt(hf, key):
    with contextlib.suppress(ZeroDivisionError):
        hf.once(key, wait=PATIENCE)(lambda: 1 / 0)()


def collect_payment(hf, key):
    steps = {"find": lambda: None, "book": lambda outcome: None}
    hf.payment(key, **steps, resend_for=60, wait=PATIENCE)(lambda: holdfast.Paid("ch_1"))()


def import_and_resolve(hf, key):
    doubt = PortableRecord(key, "digest", doubt=PortableDoubt("expired", age_ms=1))
    hf.import_records([doubt], floor=0, operator="on-call", prefix=key)
    for closed in hf.closures(key, limit=1).closed:
        hf.resolve(key, token=closed.token, **OPERATOR)
    hf.end_verification(key, **OPERATOR)


def close_client(hf, key):
    assert hf.acquire_lock(key, wait=PATIENCE)
    hf.close()


PROGRAMS = [lock_one_key, renew_lease, store_large_result]
"""The programs of the gate. They take a key and a share, renew, release, and store a result."""
PROGRAMS += [
    pytest.param(each, marks=pytest.mark.release)
    for each in (
        lock_many_keys,
        share_key,
        take_permit,
        wait_in_vain,
        force_release,
        fail_attempt,
        collect_payment,
        import_and_resolve,
        close_client,
    )
]


def follow(address, program, key):
    """Run `program` as another worker, which needs the same rows as the victim."""
    with (
        holdfast.connect_sync(address, timeout=PATIENCE) as hf,
        contextlib.suppress(*VERDICTS),
    ):
        program(hf, key)


@pytest.mark.sampled("address")
@pytest.mark.parametrize("program", PROGRAMS, ids=lambda each: each.__name__)
def test_another_worker_gets_through_wherever_a_call_is_cut(address, program):
    def run_victim(relay, key):
        with holdfast.connect_sync(relay.url, ttl=TTL) as hf:
            for _ in range(3):  # until the fast path and the calling thread are in use
                lock_one_key(hf, f"{key}-earlier")
            with relay.counting():
                program(hf, key)

    follow(address, lock_one_key, "creates the tables")
    assert cut_at_every_point(address, run_victim, lambda key: follow(address, program, key)) >= 2


@pytest.mark.sampled("postgres_address")
def test_another_worker_gets_through_wherever_a_batch_is_cut(postgres_address):
    def list_keys(key):
        return [f"{key}/{number}" for number in range(12)]

    async def lock_together(relay, key):
        async with holdfast.connect(relay.url, ttl=TTL) as hf:
            assert await hf.acquire_lock(f"{key}-earlier")
            with relay.counting():
                await asyncio.gather(*map(hf.acquire_lock, list_keys(key)))
                await asyncio.gather(*map(hf.release_lock, list_keys(key)))

    def run_victim(relay, key):
        asyncio.run(lock_together(relay, key))

    def run_successor(key):
        follow(postgres_address, lock_one_key, list_keys(key))

    follow(postgres_address, lock_one_key, "creates the tables")
    assert cut_at_every_point(postgres_address, run_victim, run_successor) >= 2


@pytest.mark.release
@pytest.mark.timeout(600)  # it takes minutes, because the cuts share one lock
def test_another_worker_gets_through_wherever_the_creation_of_the_tables_is_cut(
    postgres_address, monkeypatch
):
    monkeypatch.setitem(dialect.TIMEOUTS, "idle_in_transaction_session_timeout", 0.5)

    def run_victim(relay, schema):
        with holdfast.connect_sync(f"{relay.url}?schema={schema}", ttl=TTL) as hf, relay.counting():
            lock_one_key(hf, "k")

    def run_successor(schema):
        follow(f"{postgres_address}?schema={schema}", lock_one_key, "k")

    assert cut_at_every_point(postgres_address, run_victim, run_successor, at_once=3) >= 20


@pytest.mark.release
@pytest.mark.timeout(900)  # it takes minutes, because a seal stops every key of the store
@pytest.mark.parametrize(
    "address", [each for each in ROUTES if each.values[0] in ("psycopg", "mariadb")], indirect=True
)
def test_another_operator_gets_through_wherever_a_seal_is_cut(address):
    def change_stage(hf, stage):
        new = holdfast.MoveState("m1", stage, "elsewhere", "on-call")
        block_until(lambda: hf.change_move(hf.read_move(), new) == new)

    def run_victim(relay, _key):
        with holdfast.connect_sync(relay.url, ttl=TTL) as hf:
            change_stage(hf, "called_off")
            with relay.counting():
                change_stage(hf, "leaving")
                change_stage(hf, "called_off")

    def run_successor(key):
        with holdfast.connect_sync(address, timeout=PATIENCE) as hf:
            change_stage(hf, "leaving")
            with pytest.raises(holdfast.Sealed):
                lock_one_key(hf, key)
            change_stage(hf, "called_off")
            lock_one_key(hf, key)

    assert cut_at_every_point(address, run_victim, run_successor, at_once=1) >= 10


def open_database(url):
    return contextlib.closing(Database(parse_store_address(url)))


@pytest.mark.release
def test_another_worker_gets_through_wherever_the_cleanup_is_cut(postgres_address):
    def clean_up(database):
        database.transact(sweeps.make_due)
        return sweeping.Sweeper(database, None, BootClock(), "the store").run_batch()

    def run_victim(relay, schema):
        follow(f"{postgres_address}?schema={schema}", store_large_result, "k")
        with open_database(f"{relay.url}?schema={schema}") as database:
            database.transact(lambda _: None)
            with relay.counting():
                clean_up(database)

    def run_successor(schema):
        with open_database(f"{postgres_address}?schema={schema}") as database:
            block_until(lambda: clean_up(database), ignoring=(NotSent,))
        follow(f"{postgres_address}?schema={schema}", lock_one_key, "k")

    assert cut_at_every_point(postgres_address, run_victim, run_successor) >= 10


def test_another_worker_gets_the_key_while_a_large_response_is_not_read(postgres_address):
    def lock_and_read(connection, key):
        key_rows.create_and_lock_rows(connection, [key])
        connection.execute(sa.text("SELECT repeat('x', 100000) FROM generate_series(1, 300)"))

    def run_victim(relay, key):
        with open_database(relay.url) as database:
            database.transact(lambda _: None)
            with relay.counting():
                database.transact(lock_and_read, key)

    def run_successor(key):
        follow(postgres_address, lock_one_key, key)

    run_successor("creates the tables")
    assert cut_at_every_point(postgres_address, run_victim, run_successor) >= 3
