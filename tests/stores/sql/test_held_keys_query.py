"""Tests that the manual's query for the keys that are held now lists their holders, and nothing else, on each SQL database."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine, make_url

import holdfast

PAGES = Path(__file__).parents[3] / "docs/operations"
TTL_SECONDS = 3600


def read_section(database):
    return (PAGES / f"{database}.md").read_text().partition("## The keys that are held now")[2]


def read_query(url):
    """Return the query of PostgreSQL's page, with the clock from the page of the database at `url`."""
    query = re.search(r"```sql\n(.*?)```", read_section("postgresql"), re.DOTALL)[1]
    if (database := make_url(url).get_backend_name()) != "postgresql":
        clock = re.search(r"for `now_ms`:\s+`(.*?)`", read_section(database))[1]
        query = re.sub(r"(?<=\(SELECT ).*(?= AS now_ms)", clock, query)
    return query


def execute(url, statement):
    with create_engine(url, poolclass=NullPool).begin() as connection:
        result = connection.exec_driver_sql(statement, execution_options={"no_parameters": True})
        return result.all() if result.returns_rows else None


def decode(value):
    return value.decode() if isinstance(value, bytes) else value


@pytest.mark.slow
def test_query_lists_exactly_the_present_holders(url):
    with contextlib.ExitStack() as stack:
        first, second, overdue, ended = (
            stack.enter_context(holdfast.connect_sync(url, owner=name, ttl=TTL_SECONDS))
            for name in ("first", "second", "overdue", "ended")
        )
        expected = []

        def hold(lock, owner, *keys, is_shared=False):
            token = stack.enter_context(lock).token
            expected.extend((key, token, owner, is_shared) for key in keys)

        hold(first.lock("exclusive"), "first", "exclusive")
        hold(first.lock(["set/a", "set/b"]), "first", "set/a", "set/b")
        for client, name in ((first, "first"), (second, "second")):
            hold(client.shared(["read/a", "read/b"]), name, "read/a", "read/b", is_shared=True)
            hold(client.semaphore("permits", 9), name, "permits", is_shared=True)

        for lock in (first.lock("released"), first.shared("left"), first.semaphore("permits", 9)):
            with lock:
                pass
        first.once("done")(lambda: None)()
        assert first.acquire_lock("forced")
        assert first.acquire_lock("taken-over")
        for key in ("forced", "taken-over"):
            second.force_release(key, reason="stuck", operator="on-call")
        hold(second.lock("taken-over"), "second", "taken-over")
        for client, name in ((overdue, "overdue"), (ended, "ended")):
            assert client.acquire_lock(name)
            stack.enter_context(contextlib.suppress(holdfast.LockLost))  # raised by the release
            stack.enter_context(client.shared([f"{name}/shared", "read/a"]))
        execute(url, "UPDATE holdfast_sessions SET deadline_ms = 1 WHERE owner = 'overdue'")
        execute(url, "UPDATE holdfast_sessions SET ended = 'expired' WHERE owner = 'ended'")

        def list_while_running() -> None:
            expected.append(("running", holdfast.current_grant().token, "first", False))
            rows.extend(execute(url, read_query(url)))

        rows = []
        first.once("running")(list_while_running)()
    assert [tuple(map(decode, row[:4])) for row in rows] == sorted(expected)
    assert all(0 < row.lease_left_ms <= TTL_SECONDS * 1000 for row in rows)
    assert execute(url, read_query(url)) == []
