"""Tests of the cost of a lock cycle and a hand-over on a SQL store, in transactions, round trips and compiled statements."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import sqlalchemy as sa

import holdfast
from holdfast.runtime import threads
from holdfast.stores import direct_calls, waiting
from holdfast.stores.address import parse_store_address
from holdfast.stores.sql import sweeping
from holdfast.stores.sql.first_tries import FirstTries
from holdfast.stores.sql.postgresql.pipeline import LibpqPipeline
from holdfast.stores.sql.runner.database import Database
from holdfast.stores.sql.sqlite import pool as sqlite_pool
from kit.proxy import Proxy

HOUR = 3_600.0


@pytest.fixture(autouse=True)
def _without_timers(monkeypatch):
    """Disable polls, timeouts and cleanup, so that only the test's own transactions run."""
    for name in ("POLL_FIRST_SECONDS", "POLL_MAX_SECONDS", "POLL_FALLBACK_SECONDS"):
        monkeypatch.setattr(waiting, name, HOUR)
    monkeypatch.setattr("holdfast.stores.connection.requester.RESEND_INTERVAL_SECONDS", HOUR)
    exchange = direct_calls.DirectCalls.exchange
    monkeypatch.setattr(direct_calls.DirectCalls, "exchange", lambda *call: exchange(*call[:3], 60))
    monkeypatch.setattr(threads, "has_greenlets", lambda: False)  # other tests import gevent
    monkeypatch.setattr(sweeping.Sweeper, "start_if_due", lambda _: None)


@pytest.fixture
def transactions(monkeypatch):
    """Record the function name of each finished transaction."""
    names, transact = [], Database.transact

    def record(self, work, *arguments, **options):
        outcome = transact(self, work, *arguments, **options)
        names.append(work.__name__)
        return outcome

    monkeypatch.setattr(Database, "transact", record)
    return names


def connect(url):
    client = holdfast.connect_sync(url, ttl=HOUR)
    for _ in range(8):  # starts the worker threads
        assert client.acquire_lock("warm")
        client.release_lock("warm")
    return client


def test_hand_over_takes_three_transactions_and_builds_no_statement(url, transactions, monkeypatch):
    """Passing a lock to a waiting client on a SQL store must take only two acquire transactions and one release.

    Both clients run in one process, because on MySQL a release cannot wake a waiter in another process.
    """
    built, sleeps = [], threading.Event()

    def wait_for_grant(*call):
        return waiting.wait_for_grant(*call[:5], lambda: sleeps.set() or 0, *call[6:])

    monkeypatch.setattr("holdfast.stores.sql.store.wait_for_grant", wait_for_grant)

    def record_statement(_connection, _cursor, statement, *_):
        built.append(statement)

    def hand_over(is_counted):
        assert holder.acquire_lock("k")
        transactions.clear()
        sleeps.clear()
        if is_counted:
            sa.event.listen(sa.Engine, "before_cursor_execute", record_statement)
        granted = thread.submit(waiter.acquire_lock, "k", wait=25)
        assert sleeps.wait(60)
        assert holder.release_lock("k")
        assert granted.result()
        made = sorted(transactions)
        assert thread.submit(waiter.release_lock, "k").result()
        return made

    with connect(url) as holder, connect(url) as waiter, ThreadPoolExecutor(1) as thread:
        hand_over(False)  # subscribes
        try:
            made = hand_over(True)
            assert len(made) == 3, made
        finally:
            sa.event.remove(sa.Engine, "before_cursor_execute", record_statement)
    assert built == []


def test_lock_cycle_on_postgresql_takes_two_round_trips(postgres_url, monkeypatch):
    trips, send_all = [], LibpqPipeline._send_all
    with connect(postgres_url) as hf:
        monkeypatch.setattr(
            LibpqPipeline, "_send_all", lambda *call: trips.append(1) or send_all(*call)
        )
        assert hf.acquire_lock("k")
        assert hf.release_lock("k")
        assert len(trips) == 2


async def test_release_whose_response_is_lost_does_not_free_the_next_hold(
    postgres_url, postgres_server
):
    async with Proxy(postgres_server.port) as proxy:
        address = postgres_url.replace(f":{postgres_server.port}/", f":{proxy.port}/")
        async with (
            holdfast.connect(address, ttl=HOUR) as hf,
            holdfast.connect(postgres_url) as other,
        ):
            assert await hf.acquire_lock("k")
            proxy.lose_reply_to(b"released")
            assert await hf.release_lock("k")
            assert proxy.lost == 1
            async with other.lock("k") as grant:
                assert grant.previous.ended == "released"


def test_only_a_running_sqlite_transaction_delays_a_fork(tmp_path, monkeypatch):
    path = os.path.realpath(tmp_path / "locks.db")

    def count_uses():
        return sum(each.file == path for each in sqlite_pool._connections.get().uses.copy())

    uses, acquire = [], FirstTries.acquire
    with connect(f"sqlite:///{path}") as hf:
        monkeypatch.setattr(
            FirstTries, "acquire", lambda *call: uses.append(count_uses()) or acquire(*call)
        )
        assert hf.acquire_lock("k")
        assert (uses, count_uses()) == ([1], 0)
        hf.release_lock("k")
    with closing(Database(parse_store_address(f"sqlite:///{path}"))) as database:
        assert database.add_due_index() is None  # it discards its connection
        assert count_uses() == 0
