"""Tests of the ledger on PostgreSQL after a failover, with SQL_ASCII encoding, and behind PgBouncer."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import psycopg
import pytest
from sqlalchemy.exc import DBAPIError

from holdfast_ledger import Ledger
from kit.pgbouncer import PgBouncer

if TYPE_CHECKING:
    from holdfast_jepsen.servers.postgres import PostgresServer

ORDER: dict[str, Any] = {"payment": "p-1", "customer": "größe", "amount": 1999, "currency": "EUR"}


def set_reader(url: str, is_reader: str) -> None:
    """Set whether new sessions of a database are read-only, as on a primary that was demoted to a replica."""
    name = url.rpartition("/")[2]
    writes = "-c default_transaction_read_only=off"
    address = url.replace("+psycopg", "")
    with psycopg.connect(address, autocommit=True, options=writes) as connection:
        connection.execute(
            f"ALTER DATABASE {name} SET default_transaction_read_only = {is_reader}".encode()
        )


@pytest.mark.parametrize(
    ("more", "said"),
    [("", "session is read-only"), ("?target_session_attrs=any", "read-only transaction")],
)
def test_connection_to_read_only_server_is_discarded(
    postgres_url: str, more: str, said: str
) -> None:
    """The ledger must recover when its address briefly leads to a read-only server, as during a failover.

    By default, the ledger refuses to connect to such a server. If the URL allows it, the first rejected write discards the
    connection.
    """
    with Ledger(postgres_url + more) as ledger:
        ledger._database.engine.dispose()
        set_reader(postgres_url, "on")
        with pytest.raises(DBAPIError, match=said):
            ledger.capture("k", **ORDER, fence=1)
        set_reader(postgres_url, "off")
        ledger.capture("k", **ORDER, fence=1)
        assert ledger.check_balanced().captures == 1


def test_sql_ascii_database_stores_unicode_text(postgres_server: PostgresServer) -> None:
    """The ledger must store non-ASCII text in a PostgreSQL database with the encoding SQL_ASCII.

    A database gets that encoding if it is created under `LC_ALL=C`.
    """
    with psycopg.connect(postgres_server.url().replace("+psycopg", ""), autocommit=True) as made:
        made.execute("CREATE DATABASE books ENCODING 'SQL_ASCII' TEMPLATE template0 LOCALE 'C'")
    with Ledger(postgres_server.url("books")) as ledger:
        ledger.capture("k", **ORDER, fence=1)
        recorded = ledger.payment("p-1")
        assert recorded is not None
        assert recorded.customer == "größe"


@pytest.mark.usefixtures("external_programs")
def test_capture_works_behind_pgbouncer_and_leaves_no_session_state(
    postgres_server: PostgresServer, postgres_url: str
) -> None:
    """PgBouncer may run each transaction in a different server session, so the ledger cannot rely on session state."""
    with PgBouncer(postgres_server) as bouncer:
        pooled = re.sub(r"127\.0\.0\.1:\d+", f"127.0.0.1:{bouncer.port}", postgres_url)
        with Ledger(pooled) as one, Ledger(pooled) as other:
            for number in range(12):
                (one, other)[number % 2].capture(
                    "k", **(ORDER | {"payment": f"p-{number}"}), fence=1
                )
            assert one.check_balanced().captures == 12
        with psycopg.connect(pooled.replace("+psycopg", ""), prepare_threshold=None) as session:
            assert session.execute("SHOW lock_timeout").fetchone() == ("0",)
