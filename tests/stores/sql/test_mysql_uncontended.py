"""Tests of what is particular to the fast path on MySQL and MariaDB. `test_uncontended.py` compares it with the general path."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import sqlalchemy as sa

import holdfast
from holdfast.stores.address import parse_store_address
from holdfast.stores.connection.transport import NotSent
from holdfast.stores.sql.calls import session_calls
from holdfast.stores.sql.connections import pipeline
from holdfast.stores.sql.first_tries import FirstTries
from holdfast.stores.sql.losses.markers import LossSuspected
from holdfast.stores.sql.rows import key_rows
from holdfast.stores.sql.runner.batches import run_batch
from holdfast.stores.sql.runner.database import Database
from holdfast.stores.sql.schema.tables import locks, sessions
from kit import mysql
from kit.proxy import Proxy
from kit.waiting import block_until
from stores.sql import test_uncontended as histories
from stores.sql.test_uncontended import HOUR_MS, KEY, REQUEST

OWNER = 'o"\\\0\n\x7f é😀 '


@pytest.fixture(params=mysql.BOTH)
def server(request):
    return request.getfixturevalue(f"{request.param}_server")


@pytest.fixture
def url(request, server):
    return request.getfixturevalue(f"{server.scheme}_url")


@pytest.fixture
def database(url):
    with closing(Database(parse_store_address(url))) as made:
        for session in ("own", "other"):
            made.transact(session_calls.open_session, session, HOUR_MS, OWNER)
        yield made


@pytest.fixture
def fast_path(database):
    return database.dialect.create_fast_path()


def test_hold_gets_the_exact_owner_of_its_session(database, fast_path):
    assert database.transact(fast_path.acquire, run_batch, REQUEST)
    assert database.transact(lambda it: it.scalar(sa.select(locks.c.owner))) == OWNER


@pytest.mark.parametrize("rival", ["held", "imported", "awaited", "request cancelled"])
def test_key_is_not_granted_past_a_transaction_that_commits_meanwhile(
    server, database, fast_path, rival
):
    def is_waiting():
        return server.query("SHOW GLOBAL STATUS LIKE 'Innodb_row_lock_current_waits'")[0][1] != "0"

    def hold_open(connection):
        key_rows.create_and_lock_rows(connection, [KEY])
        waiting = thread.submit(database.transact, fast_path.acquire, run_batch, REQUEST)
        block_until(is_waiting)
        histories.DOUBTFUL[rival](connection)
        return waiting

    with ThreadPoolExecutor(1) as thread:
        assert database.transact(hold_open).result() is None


@pytest.mark.parametrize(
    "loss",
    ["TRUNCATE holdfast_records", "UPDATE holdfast_records SET canary = 16777200"],
    ids=["emptied", "restored"],
)
def test_nothing_is_granted_in_a_store_that_has_lost_data(server, url, database, loss):
    def acquire(connection):
        with pytest.raises(LossSuspected):
            FirstTries(database, None).acquire(connection, REQUEST)

    server.query(loss, url)
    database.transact(acquire)
    assert not server.query("SELECT 1 FROM holdfast_locks WHERE ended IS NULL", url)


def test_neither_call_waits_for_the_row_of_its_session(database, fast_path):
    """A lock on that row would delay renewals. Here, a wait would end with a lock timeout."""

    def cycle_beside_renewal(connection):
        connection.execute(sa.update(sessions).values(deadline_ms=sessions.c.deadline_ms + 1))
        token = database.transact(fast_path.acquire, run_batch, REQUEST).token
        return database.transact(fast_path.release, run_batch, "own", token)

    assert database.transact(cycle_beside_renewal)


def test_release_wakes_the_waiters_of_this_process(database, fast_path):
    def release(connection):
        assert fast_path.release(connection, run_batch, "own", token)
        return connection.info[key_rows.CHANGED_KEYS]

    token = database.transact(fast_path.acquire, run_batch, REQUEST).token
    assert database.transact(release) == [KEY]


def test_no_commit_is_sent_to_a_connection_that_the_server_has_closed(server, database):
    """Its outcome would be unknown, whereas the general transaction fails definitely."""

    def release_after_close(connection):
        server.query(f"KILL {connection.scalar(sa.func.connection_id())}")
        block_until(pipeline.get_pipeline(connection).may_be_closed)
        tries.release_hold(connection, "own", token)

    tries = FirstTries(database, None)
    token = database.transact(tries.acquire, REQUEST).token
    with pytest.raises(NotSent):
        database.transact(release_after_close)


@pytest.mark.usefixtures("rare_renewals")
async def test_cycle_takes_three_round_trips_and_survives_the_loss_of_each(server, url):
    async with Proxy(server.port) as proxy:
        address = url.replace(f":{server.port}/", f":{proxy.port}/") + "?ssl_disabled=true"
        async with holdfast.connect(address, ttl=3600.0) as hf:

            async def cycle():
                async with hf.lock("k") as grant:
                    return grant

            await cycle()
            before = proxy.requests
            last = await cycle()
            assert proxy.requests - before == 3
            for after in range(3):
                for loses in ("request", "reply"):
                    proxy.interrupt(after, loses, "cut")
                    grant = await cycle()
                    assert (grant.previous.token, grant.previous.ended) == (last.token, "released")
                    last = grant
            assert proxy.lost == 6
            assert not (await hf.read_lock("k")).holders
