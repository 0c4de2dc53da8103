"""Tests that a read of a SQL store returns a consistent snapshot despite concurrent changes."""

from __future__ import annotations

import pytest
from sqlalchemy import NullPool, create_engine, event, update

import holdfast
from holdfast.stores.base import DoneResult, StoreAcquireRequest
from holdfast.stores.sql.calls import acquires, endings, reads, session_calls
from holdfast.stores.sql.rows import once_rows
from holdfast.stores.sql.schema import tables
from holdfast.table.operations import Attempt
from kit.mysql import BOTH, SERVERS
from stores.sql.sweeps import run_batch

pytestmark = pytest.mark.sampled("store", per_file=True)

SESSION = "the-holder-session"
ON_POSTGRES = pytest.mark.needs("postgres_server")


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("psycopg", marks=ON_POSTGRES),
        pytest.param("psycopg2", marks=ON_POSTGRES),
        *BOTH,
    ]
)
async def store(request, tmp_path):
    url = f"sqlite:///{tmp_path / 'locks.db'}"
    if request.param in SERVERS:
        url = request.getfixturevalue(f"{request.param}_url")
    elif request.param != "sqlite":
        url = request.getfixturevalue("postgres_url").replace("+psycopg:", f"+{request.param}:")
    async with holdfast.connect(url) as client:
        await client.read_lock("k")
        client._transport._store._transact(session_calls.open_session, SESSION, 3_600_000, None)
        yield client._transport._store


def begin_attempt(connection, *, lookup):
    attempt = Attempt("k", "digest", False, lookup=lookup)
    request = StoreAcquireRequest(SESSION, 1, ("k",), 0, -1, None, None, attempt)
    return acquires.acquire(connection, request, True).token


def end_lease(connection):
    connection.execute(update(tables.sessions).values(deadline_ms=1))


def commit_before_records_are_read(store, change):
    """Let another client commit `change` once, between a read of the locks and that of the records."""
    pending = [change]

    @event.listens_for(store._engine, "after_cursor_execute")
    def interleave(_connection, _cursor, statement, *_):
        if "holdfast_locks.hold_details" in statement and pending:
            other = create_engine(store._engine.url, poolclass=NullPool)
            with other.begin() as connection:
                pending.pop()(connection)
            other.dispose()

    return pending


async def test_read_during_the_sweep_of_an_abandoned_lookup_shows_no_expired_hold(store):
    store._transact(lambda connection: begin_attempt(connection, lookup=True))
    store._transact(end_lease)
    pending = commit_before_records_are_read(store, run_batch)
    assert (await store.read_lock("k")).previous is None
    assert not pending
    assert store._transact(once_rows.read_records, ["k"]) == {}


async def test_listing_during_a_completion_shows_no_key_as_both_held_and_done(store):
    token = store._transact(lambda connection: begin_attempt(connection, lookup=False))
    done = DoneResult("r", 60_000)
    pending = commit_before_records_are_read(
        store, lambda connection: endings.complete_hold(connection, SESSION, token, done, None)
    )
    (state,) = await store.list_locks("", None, 10)
    assert (len(state.holders), state.closed, pending) == (1, None, [])
    assert (await store.read_lock("k")).closed.by == "done"


async def test_read_at_the_end_of_a_lease_shows_no_key_as_both_held_and_in_doubt(
    store, monkeypatch
):
    """If a lease ends while a SQL store reads its key, the key must not appear both as held and as abandoned.

    A database snapshot freezes the rows but not the clock. The test imitates passing time by ending the lease mid-read.
    """
    read_records = once_rows.read_records

    def read_later(connection, *arguments):
        end_lease(connection)
        return read_records(connection, *arguments)

    store._transact(lambda connection: begin_attempt(connection, lookup=False))
    monkeypatch.setattr(once_rows, "read_records", read_later)
    (state,) = store._transact(reads.read_lock_views, ["k"])
    assert (len(state.holders), state.closed) == (1, None)
