"""Tests of how `?max_connections=` is read and divided, and of workers behind a small session pooler."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from sqlalchemy import NullPool, create_engine

import holdfast
from holdfast.stores.address import parse_store_address
from holdfast.stores.redis.connections import create_pool
from holdfast.stores.sql.runner.budget import divide_connections
from holdfast.stores.sql.runner.database import Database
from holdfast_ledger import Ledger
from kit.pgbouncer import PgBouncer
from kit.waiting import WITHIN_SECONDS

SERVERS = [
    f"{scheme}://u@127.0.0.1:21000/shop" for scheme in ("postgresql+psycopg", "mysql+pymysql")
]


@pytest.mark.parametrize("server", SERVERS)
def test_limit_of_an_address_or_an_engine_does_not_reach_the_driver(server):
    engine = create_engine(server).execution_options(holdfast_max_connections=4)
    for given in (f"{server}?max_connections=4", engine):
        address = parse_store_address(given)
        assert (address.url, address.max_connections) == (server, 4)
    assert parse_store_address(server).max_connections is None


@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.parametrize("value", ["", "0", "-3", "3.5", "many"])
@pytest.mark.parametrize(("opener", "least"), [(parse_store_address, 3), (Ledger, 1)])
def test_invalid_limit_is_refused_with_the_lowest_valid_one(server, value, opener, least):
    with pytest.raises(ValueError, match=f"max_connections= .* at least {least}, not '{value}'"):
        opener(f"{server}?max_connections={value}")


def test_limit_is_refused_without_a_database_server(tmp_path):
    file = f"sqlite:///{tmp_path}/a.db"
    for opener, address in (
        (holdfast.connect, "memory://"),
        (holdfast.connect, "http://127.0.0.1:21000"),
        (holdfast.connect, file),
        (Ledger, file),
    ):
        with pytest.raises(ValueError, match=r"max_connections= .* remove it"):
            opener(f"{address}?max_connections=3")


def test_limit_in_a_redis_address_stays_the_option_of_the_driver():
    address = parse_store_address("redis://127.0.0.1:21000/0?max_connections=2")
    assert address.max_connections is None
    assert create_pool(address.url).max_connections == 2


@pytest.mark.parametrize(("driver", "listeners"), [("psycopg", 1), ("psycopg2", 0), ("pymysql", 0)])
def test_every_limit_has_room_for_calls_and_renewals(driver, listeners):
    for limit in range(3, 50):
        budget = divide_connections(limit, driver, 8)
        assert min(budget.calls, budget.renewals) >= 1
        assert budget.calls + budget.renewals + listeners <= limit


@pytest.mark.parametrize("limit", [3, 4])
def test_index_is_not_built_on_the_only_connection_for_calls(postgres_url, limit):
    address = parse_store_address(f"{postgres_url}?max_connections={limit}")
    with contextlib.closing(Database(address)) as database:
        database.transact(lambda it: it.exec_driver_sql("DROP INDEX holdfast_records_due"))
        remedy = database.add_due_index()
        assert database.transact(database.dialect.has_due_index) == (limit == 4)
    assert ("max_connections=4" in str(remedy)) == (limit == 3)


async def test_batch_queues_for_admission_and_not_for_the_only_connection(postgres_url):
    """A call that queues for the connection uses up its timeout, so a long queue would never drain on a slow server."""
    async with holdfast.connect(f"{postgres_url}?max_connections=3") as client:

        async def measure_queue(number):
            async with client.lock(f"key/{number}"):
                return client._transport._store._work.queue.qsize()

        assert max(await asyncio.gather(*map(measure_queue, range(100)))) <= 8


def pay_all(client, ledger, payments, charged):
    """Collect `payments` on eight threads, and append each one that this worker has charged to `charged`."""

    def find(payment: str) -> holdfast.Outcome | None:
        return holdfast.Paid(payment) if payment in charged else None

    def book(payment: str, outcome: holdfast.Outcome) -> None:
        grant = holdfast.current_grant()
        ledger.capture(
            grant, payment=payment, customer="c", amount=5, currency="EUR", exist_ok=True
        )

    @client.payment("pay/{payment}", find=find, book=book, resend_for=timedelta(minutes=50))
    def collect(payment: str) -> holdfast.Outcome:
        charged.append(payment)
        return holdfast.Paid(payment)

    with ThreadPoolExecutor(8) as threads:
        return list(threads.map(collect, payments))


def test_four_workers_pay_through_a_session_pooler_of_twenty_connections(
    postgres_server, postgres_url
):
    payments = [f"p{number:02}" for number in range(24)]
    charged, all_done = [], threading.Barrier(4, timeout=WITHIN_SECONDS)

    def work(address):
        with (
            holdfast.connect_sync(f"{address}?max_connections=3") as client,
            Ledger(f"{address}?max_connections=1") as ledger,
        ):
            outcomes = pay_all(client, ledger, payments, charged)
            all_done.wait()  # a worker that ended would leave its connections to the others
            return outcomes

    with (
        PgBouncer(postgres_server, mode="session", pool_size=20) as pooler,
        ThreadPoolExecutor(4) as workers,
    ):
        address = pooler.redirect(postgres_url)
        outcomes = list(workers.map(work, [address] * 4))
        with create_engine(address, poolclass=NullPool).connect() as connection:
            listing = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()"
            assert connection.exec_driver_sql(listing).scalar() < 20, "the pool was full"
    assert outcomes == [list(map(holdfast.Paid, payments))] * 4
    assert sorted(charged) == payments
