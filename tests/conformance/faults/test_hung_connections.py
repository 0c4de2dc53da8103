"""Tests that a cut or hung database connection ends no lease, blocks no call for long, and runs nothing twice."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import re
import secrets

import pytest
from sqlalchemy import NullPool, create_engine, make_url

import holdfast
from holdfast.runtime import threads
from holdfast.stores.sql import sweeping
from holdfast.stores.sql.connections import deadlines, pipeline
from holdfast.stores.sql.mysql import dialect as mysql_dialect
from holdfast.stores.sql.postgresql import dialect as postgres_dialect
from holdfast.stores.sql.postgresql import listener
from holdfast.stores.sql.runner import database
from kit.mysql import to_sqlalchemy_url
from kit.proxy import Proxy
from kit.waiting import until

STORES = ("postgres", "mysql")
CASES_AT_ONCE = 12


@pytest.fixture(autouse=True)
def collect_leaked_connections():
    """Make a leaked connection fail its own test, and not one of another module."""
    yield
    gc.collect()


@pytest.fixture
def steady_requests(monkeypatch, rare_renewals):
    """Make the requests of a client the same however slowly it runs: none in the background, and none that is due by the clock."""
    monkeypatch.setattr(sweeping.Sweeper, "start_if_due", lambda _: None)
    monkeypatch.setattr(mysql_dialect, "REVIEW_SECONDS", 0)


def shorten_timeouts(monkeypatch):
    """Shorten the client's deadline, and the time after which the server ends a silent transaction."""
    monkeypatch.setattr(database, "ROUND_TRIP_SECONDS", 1.5)
    monkeypatch.setattr(mysql_dialect, "IDLE_TIMEOUT_SECONDS", 1)
    monkeypatch.setitem(postgres_dialect.TIMEOUTS, "idle_in_transaction_session_timeout", 1)


@contextlib.asynccontextmanager
async def connect_through_proxy(address, **settings):
    async with Proxy(make_url(address).port) as proxy:
        proxied = re.sub(r":\d+/", f":{proxy.port}/", address)
        proxied += "?ssl_disabled=true" * (
            not address.startswith("postgres")
        )  # which connects faster
        async with holdfast.connect(proxied, **settings) as client:
            yield proxy, client


@pytest.mark.parametrize("has_pipeline", [True, False], ids=["round_trips", "statements"])
@pytest.mark.usefixtures("steady_requests")
async def test_once_returns_and_runs_once_wherever_its_connection_is_cut_or_frozen(
    address, clients, has_pipeline, monkeypatch
):
    """A `once` function must run once and return its result, whichever database request is cut off or hangs.

    The test interrupts each request and each response in turn. It does so with SQL statements sent in batches, and also
    with the psycopg2 driver, which sends each statement as a separate request.
    """
    if not has_pipeline:
        monkeypatch.setattr(pipeline, "enable_pipelines", lambda *_: None)
        address = address.replace("+psycopg:", "+psycopg2:")
    runs, room, other = [], asyncio.Semaphore(CASES_AT_ONCE), clients()

    async def charge(payment: str) -> str:
        runs.append(payment)
        return f"paid {payment}"

    async def pay(payment, *interruption):
        async with (
            room,
            connect_through_proxy(address, ttl=3600.0, timeout=30.0) as (proxy, client),
        ):
            collect = client.once("{payment}")(charge)
            assert await client.acquire_lock(f"{payment} opens the session")
            if interruption:
                proxy.interrupt(*interruption)
            before = proxy.requests
            assert (
                await collect(payment)
                == await other.once("{payment}")(charge)(payment)
                == f"paid {payment}"
            )
            requests = proxy.requests - before
            assert proxy.lost == bool(interruption)
            await until(lambda: not proxy.frozen)
            return requests

    requests = await pay("undisturbed")
    round_trips = 5 if address.startswith("postgres") else 4  # PostgreSQL binds the result first
    assert requests == round_trips if has_pipeline else requests > 12
    cases = list(itertools.product(range(requests), ("request", "reply"), ("cut", "freeze")))
    shorten_timeouts(
        monkeypatch
    )  # only now, because a retry after a timeout would have been counted
    async with asyncio.TaskGroup() as group:
        for each in cases:
            group.create_task(pay(str(each), *each))
    assert sorted(runs) == sorted(["undisturbed", *map(str, cases)])


async def test_holder_keeps_its_lock_when_all_its_connections_hang(address, key):
    """A holder must keep its lock when all of its open database connections hang at once.

    At least six connections hang here, some during a call. The lease is too short to wait for them to time out, so the
    client has to renew it over a new connection.
    """
    lost, renewals = [], []
    async with connect_through_proxy(
        address, ttl=4.5, on_lost=lost.append, on_renewed=renewals.append
    ) as (proxy, client):
        assert await client.acquire_lock(key)

        async def has_many_connections():
            await asyncio.gather(*(client.read_lock(key) for _ in range(16)))
            return len(client._transport._store._database.deadline_enforcer._own.get().watches) >= 6

        await until(has_many_connections)
        proxy.freeze()
        renewals.clear()
        calls = asyncio.gather(client.read_lock(key), client.read_lock(key))
        await until(lambda: lost or len(renewals) >= 2)
        assert not lost
        assert all(each.holders for each in await calls)
        await until(lambda: not proxy.frozen)


async def test_blocking_holder_keeps_its_lock_when_the_connections_of_its_fast_path_hang(
    address, monkeypatch
):
    """A blocking client must keep its lock when the idle database connections that it has cached all hang.

    For speed, it keeps these connections outside the normal connection pool. They hang before the first lease renewal,
    which must still succeed in time.
    """
    monkeypatch.setattr(threads, "has_greenlets", lambda: False)  # other tests import gevent
    lost, renewals = [], []
    async with Proxy(make_url(address).port) as proxy:
        proxied = re.sub(r":\d+/", f":{proxy.port}/", address)
        client = holdfast.connect_sync(
            proxied, ttl=6.0, on_lost=lost.append, on_renewed=renewals.append
        )
        kept = client._ensure_loop_thread().client._transport._store._database._kept

        async def has_kept_connections():
            await asyncio.gather(
                *(asyncio.to_thread(client.acquire_lock, secrets.token_hex(4)) for _ in range(16))
            )
            return len(kept) >= 4

        await until(has_kept_connections)
        proxy.freeze()
        renewals.clear()
        await until(lambda: lost or renewals)
        assert not lost
        proxy.cut()
        await asyncio.to_thread(client.close)


async def test_idle_connections_close_except_for_one(address, store, clients, key, monkeypatch):
    monkeypatch.setattr(listener, "REVIEW_SECONDS", 0.2)
    client = clients(ttl=3600.0)
    listing = "SELECT count(*) FROM information_schema.processlist WHERE db = DATABASE() AND id <> CONNECTION_ID()"
    if store == "postgres":
        listing = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'holdfast'"

    async def hold_briefly():
        async with client.lock(key, wait=60.0):
            pass

    engine = create_engine(
        to_sqlalchemy_url(address), poolclass=NullPool, isolation_level="AUTOCOMMIT"
    )
    with engine.connect() as looker:
        for _ in ("at first", "after they have closed"):
            monkeypatch.setattr(deadlines, "IDLE_SECONDS", 60.0)
            await asyncio.gather(*(hold_briefly() for _ in range(5)))
            assert looker.exec_driver_sql(listing).scalar() > 1
            monkeypatch.setattr(deadlines, "IDLE_SECONDS", 0.2)
            await until(lambda: looker.exec_driver_sql(listing).scalar() == 1)
    assert all("is new" in each.reason for each in await client.verification_periods())
