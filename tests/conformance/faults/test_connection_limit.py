"""Tests that a client or a ledger with `?max_connections=` stays within that limit, and still makes progress."""

from __future__ import annotations

import asyncio
import contextlib
import re
import threading
import weakref

import psycopg
import pymysql
import pytest
from sqlalchemy import make_url

import holdfast
from holdfast.stores.address import parse_store_address
from holdfast.stores.sql import sweeping
from holdfast.stores.sql.calls import reads
from holdfast.stores.sql.connections import deadlines, prebuilt
from holdfast.stores.sql.runner import database
from holdfast_ledger import AsyncLedger
from kit.proxy import Proxy
from kit.waiting import WITHIN_SECONDS, until

STORES = ("postgres", "mysql")


def limit(address, count):
    return f"{address}?max_connections={count}"


@pytest.fixture
def open_counts(monkeypatch):
    """Return a list that gets the number of open connections whenever one opens. A server's own count lags behind a close."""
    counts, opened, watch = [], [], deadlines.DeadlineEnforcer.watch

    def is_open(connection):
        if isinstance(connection, pymysql.Connection):
            return connection.open
        return connection is not None and not connection.closed

    def count_and_watch(enforcer, connection, descriptor):
        earlier = list(opened)
        opened.append(weakref.ref(connection))
        counts.append(1 + sum(is_open(each()) for each in earlier))
        return watch(enforcer, connection, descriptor)

    monkeypatch.setattr(deadlines.DeadlineEnforcer, "watch", count_and_watch)
    return counts


@pytest.mark.parametrize("count", [3, 5])
async def test_mixed_load_stays_within_the_limit(address, clients, count, open_counts, monkeypatch):
    monkeypatch.setattr(sweeping, "SWEEP_EVERY_MS", 1)
    client = clients(limit(address, count), ttl=60.0)

    @client.once("once/{number}")
    async def double(number: int) -> int:
        return 2 * number

    async def work(number):
        async with client.lock(f"hot/{number % 3}", wait=60.0):
            assert (await client.read_lock(f"hot/{number % 3}")).holders
        return await double(number)

    assert await asyncio.gather(*map(work, range(40))) == list(range(0, 80, 2))
    assert 2 <= max(open_counts) <= count


def test_connection_in_use_still_counts_after_another_was_lost(address, open_counts):
    parsed = parse_store_address(limit(address, 3))
    with contextlib.closing(database.Database(parsed)) as opened:
        threads = opened.budget.calls + opened.budget.renewals
        with opened.engine.connect(), opened.engine.connect() as lost:
            prebuilt.discard_connections(lost, None)
        with contextlib.ExitStack() as stack:
            drivers = [
                stack.enter_context(opened.engine.connect()).connection.dbapi_connection
                for _ in range(threads)
            ]
    assert max(open_counts) == threads
    assert all(
        each.closed if isinstance(each, psycopg.Connection) else not each.open for each in drivers
    )


async def test_renewals_go_on_while_all_calls_hang(address, clients, key, open_counts, monkeypatch):
    may_go_on, read_views = threading.Event(), reads.read_lock_views
    hanging, renewals = [], []

    def hang(*arguments):
        hanging.append(arguments)
        may_go_on.wait(WITHIN_SECONDS)
        return read_views(*arguments)

    client = clients(limit(address, 3), ttl=4.5, on_renewed=renewals.append)
    assert await client.acquire_lock(key)
    monkeypatch.setattr(reads, "read_lock_views", hang)
    calls = asyncio.gather(*(client.read_lock(key) for _ in range(50)))
    try:
        await until(lambda: len(hanging) == client._transport._store._database.budget.calls)
        renewals.clear()
        await until(lambda: renewals)
    finally:
        may_go_on.set()
    assert all(each.holders for each in await calls)
    assert max(open_counts) <= 3


async def test_holder_keeps_its_lock_when_its_only_renewal_connection_hangs(
    address, key, open_counts
):
    """The lease ends before the usual deadline of the round trip, so the client must give up the connection earlier."""
    lost, renewals = [], []
    async with Proxy(make_url(address).port) as proxy:
        proxied = limit(re.sub(r":\d+/", f":{proxy.port}/", address), 3)
        async with holdfast.connect(
            proxied, ttl=7.5, on_lost=lost.append, on_renewed=renewals.append
        ) as client:
            assert await client.acquire_lock(key)
            proxy.freeze()
            renewals.clear()
            await until(lambda: lost or renewals)
            assert not lost
    assert max(open_counts) <= 3


async def test_ledger_serves_concurrent_calls_on_one_connection(address, open_counts):
    async with AsyncLedger(limit(address, 1)) as ledger:
        booking = {"customer": "c", "amount": 5, "currency": "EUR", "fence": 1}
        booked = await asyncio.gather(
            *(ledger.capture(f"k{each}", payment=f"p{each}", **booking) for each in range(12))
        )
    assert len(booked) == 12
    assert max(open_counts) == 1
