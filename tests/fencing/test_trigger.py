"""Tests of the PostgreSQL fencing trigger, which rejects stale writes even from code that calls no guard."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

import psycopg
import pytest
from sqlalchemy import MetaData, create_engine, text
from sqlalchemy.exc import DBAPIError

from holdfast.fencing import Stale, postgres
from holdfast.fencing.dbapi import DbapiGuard
from holdfast.fencing.sql import SqlGuard, fences_table
from kit.waiting import block_until

if TYPE_CHECKING:
    from collections.abc import Iterator

KEY = "payments/1234/collect"
TABLE = """CREATE TABLE captures (customer text, amount bigint);
INSERT INTO captures VALUES ('1234', 1), ('1234', 2), ('77', 3);"""

Connection = psycopg.Connection[tuple[Any, ...]]


@pytest.fixture
def address(postgres_url: str) -> str:
    return postgres_url.replace("postgresql+psycopg://", "postgresql://", 1)


@pytest.fixture
def connection(address: str) -> Iterator[Connection]:
    """Yield a connection to a database whose `captures` table got the fencing trigger after its first rows."""
    with psycopg.connect(address, autocommit=True) as opened:
        opened.execute(TABLE)
        opened.execute(postgres.fences_ddl())
        opened.execute(postgres.trigger_ddl("captures", key="payments/{customer}/collect").encode())
        yield opened


def floor(connection: Connection, key: str = KEY) -> int | None:
    return DbapiGuard(psycopg).highest(connection, key)


def write(connection: Connection, fence: int | None, statement: str) -> None:
    """Run a statement in a transaction that presents `fence`, if given, but calls no guard."""
    with connection.transaction():
        if fence is not None:
            postgres.present(connection, fence)
        connection.execute(statement.encode())


INSERT = "INSERT INTO captures VALUES ('1234', 1999)"
UPDATE = "UPDATE captures SET amount = amount + 1 WHERE customer = '1234'"
DELETE = "DELETE FROM captures WHERE customer = '1234'"
MERGE = """MERGE INTO captures USING (VALUES ('1234')) AS new (customer) ON captures.customer = new.customer
WHEN MATCHED THEN DELETE"""
COPIED = "INSERT INTO captures SELECT * FROM captures WHERE customer = '1234'"
WRITES = pytest.mark.parametrize("statement", [INSERT, UPDATE, DELETE, MERGE, COPIED])


@WRITES
def test_trigger_rejects_stale_write_that_bypassed_guard(
    connection: Connection, statement: str
) -> None:
    """Holdfast's PostgreSQL trigger must reject a write with a stale fencing token, even if the writer checks nothing.

    time 0: the lock holder with token 33 stalls
    time 1: the next holder records token 34 in the database
    time 2: the first holder resumes and writes with token 33, and the trigger rejects the write
    """
    with connection.transaction():
        DbapiGuard(psycopg).raise_floor(connection, KEY, 34)
    with pytest.raises(psycopg.DatabaseError) as caught:
        write(connection, 33, statement)
    assert caught.value.diag.sqlstate == postgres.STALE
    stale = postgres.stale_of(caught.value)
    assert stale is not None
    assert (stale.key, stale.fence, stale.highest) == (KEY, 33, 34)
    rows = connection.execute("SELECT amount FROM captures ORDER BY amount").fetchall()
    assert rows == [(1,), (2,), (3,)]
    assert floor(connection) == 34


@WRITES
def test_a_write_without_a_fence_is_refused(connection: Connection, statement: str) -> None:
    write(connection, 34, UPDATE)
    with pytest.raises(psycopg.DatabaseError, match="has not set its fence") as caught:
        write(connection, None, statement)
    assert caught.value.diag.sqlstate == postgres.NO_FENCE
    assert postgres.stale_of(caught.value) is None


@WRITES
def test_write_with_an_equal_or_higher_token_succeeds_and_records_that_token(
    connection: Connection, statement: str
) -> None:
    """Holdfast's PostgreSQL fencing trigger must accept a token that equals the highest one it has seen for the key.

    Such a token comes from the same lock holder, or from another holder of the same shared lock.
    """
    write(connection, 34, statement)
    write(connection, 34, INSERT)
    assert floor(connection) == 34
    write(connection, 35, INSERT)
    assert floor(connection) == 35
    assert floor(connection, "payments/77/collect") is None


def test_token_set_in_one_transaction_does_not_authorize_writes_in_the_next(
    connection: Connection,
) -> None:
    """A fencing token that a worker sets for Holdfast's PostgreSQL trigger must be valid for one transaction only.

    Otherwise a connection pooler could pass the token on to the next worker that uses the same connection.
    """
    write(connection, 34, INSERT)
    with pytest.raises(psycopg.DatabaseError, match="has not set its fence"):
        write(connection, None, INSERT)
    with connection.transaction():
        connection.execute("SET LOCAL holdfast.fence = '34'")  # what any language can send
        connection.execute(INSERT)


def test_one_stale_row_rejects_whole_statement(connection: Connection) -> None:
    write(connection, 50, "UPDATE captures SET amount = 9 WHERE customer = '77'")
    write(connection, 40, INSERT)
    with pytest.raises(psycopg.DatabaseError) as caught:
        write(connection, 45, "UPDATE captures SET amount = 0")
    stale = postgres.stale_of(caught.value)
    assert stale is not None
    assert (stale.key, stale.highest) == ("payments/77/collect", 50)
    assert floor(connection) == 40, "a refusal moves no floor"


def test_changing_the_key_of_a_row_is_rejected_if_the_fence_is_stale_for_either_key(
    connection: Connection,
) -> None:
    write(connection, 50, "UPDATE captures SET amount = 9 WHERE customer = '77'")
    for statement in (
        "UPDATE captures SET customer = '1234' WHERE customer = '77'",
        "UPDATE captures SET customer = '77' WHERE customer = '1234'",
    ):
        with pytest.raises(psycopg.DatabaseError) as caught:
            write(connection, 45, statement)
        assert caught.value.diag.sqlstate == postgres.STALE


@pytest.mark.parametrize("said", ["", "0", "-3", "many", "34.5", "9007199254740992", "1e3", "٣"])
def test_invalid_fence_value_is_rejected(connection: Connection, said: str) -> None:
    def say() -> None:
        with connection.transaction():
            connection.execute("SELECT set_config('holdfast.fence', %s, true)", (said,))
            connection.execute(INSERT)

    with pytest.raises(psycopg.DatabaseError) as caught:
        say()
    assert caught.value.diag.sqlstate == postgres.NO_FENCE


def test_stale_write_gets_the_hint_to_deliver_the_message_again(connection: Connection) -> None:
    def write(fence: int) -> None:
        with connection.transaction():
            postgres.present(connection, fence)
            connection.execute(INSERT)

    write(34)
    with pytest.raises(psycopg.DatabaseError) as caught:
        write(33)
    assert caught.value.diag.sqlstate == postgres.STALE
    assert "deliver the message again" in str(caught.value.diag.message_hint)


def test_presenting_none_as_fence_raises_type_error(connection: Connection) -> None:
    with pytest.raises(TypeError, match=r"the lock was lost.*semaphore"):
        postgres.present(connection, None)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "statement",
    ["INSERT INTO captures VALUES (NULL, 1)", "UPDATE captures SET customer = ''"],
)
def test_a_row_without_a_key_is_refused(connection: Connection, statement: str) -> None:
    """Holdfast's PostgreSQL fencing trigger builds a lock key from a row's columns, and must refuse NULL or empty ones.

    Otherwise all rows with such a value would share one lock key.
    """
    with pytest.raises(psycopg.DatabaseError, match="names no key"):
        write(connection, 34, statement)


def test_truncate_is_rejected(connection: Connection) -> None:
    """A PostgreSQL table that is protected by Holdfast's fencing trigger must reject TRUNCATE.

    TRUNCATE fires no row-level triggers, so it would otherwise delete rows without a check of the fencing token.
    """
    with pytest.raises(psycopg.DatabaseError, match="cannot be truncated"):
        write(connection, 99, "TRUNCATE captures")


@pytest.mark.parametrize("floor_is_raised", [False, True])
def test_next_holders_fencing_check_waits_for_the_old_holders_uncommitted_write(
    connection: Connection, address: str, floor_is_raised: bool
) -> None:
    """Once a new lock holder has recorded its fencing token in PostgreSQL, the old holder must commit no more writes.

    time 0: the holder of token 33 has written, but not committed
    time 1: the holder of token 34 calls `raise_floor` to record its token, and the call waits
    time 2: the first holder commits, and the second continues and sees that write
    """
    seen: list[Any] = []
    if floor_is_raised:
        with connection.transaction():
            DbapiGuard(psycopg).raise_floor(connection, KEY, 33)

    def later() -> None:
        with psycopg.connect(address) as other:
            DbapiGuard(psycopg).raise_floor(other, KEY, 34)
            seen.extend(other.execute("SELECT count(*) FROM captures").fetchall())

    thread = threading.Thread(target=later)
    with connection.transaction():
        postgres.present(connection, 33)
        connection.execute(INSERT)
        thread.start()
        block_until(lambda: is_another_connection_blocked(connection))
    thread.join()
    assert seen == [(4,)]
    with pytest.raises(psycopg.DatabaseError):
        write(connection, 33, INSERT)


def is_another_connection_blocked(connection: Connection) -> bool:
    waiting = connection.execute(
        "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"
    )
    connection.execute("SELECT pg_stat_clear_snapshot()")
    return waiting.fetchone() is not None


def test_trigger_rejects_stale_write_through_sqlalchemy(
    connection: Connection, postgres_url: str
) -> None:
    engine = create_engine(postgres_url)
    guard = SqlGuard(fences_table(MetaData()))
    with engine.begin() as later:
        guard.raise_floor(later, KEY, 34)
        postgres.present(later.connection, 34)
        later.execute(text(INSERT))
    with engine.connect() as early:
        postgres.present(early.connection, 33)
        with pytest.raises(DBAPIError) as caught:
            early.execute(text(INSERT))
    stale = postgres.stale_of(caught.value)
    assert isinstance(stale, Stale)
    assert (stale.key, stale.highest) == (KEY, 34)
    engine.dispose()


def test_trigger_ddl_is_idempotent_and_reversible(connection: Connection) -> None:
    connection.execute(postgres.trigger_ddl("captures", key="{customer}").encode())
    write(connection, 5, INSERT)
    assert floor(connection, "1234") == 5
    connection.execute(postgres.drop_trigger_ddl("captures").encode())
    write(connection, None, INSERT)


def test_trigger_ddl_quotes_special_identifiers(address: str) -> None:
    with psycopg.connect(address, autocommit=True) as connection:
        connection.execute('CREATE SCHEMA "my ""s"')
        connection.execute('CREATE TABLE "my ""s"."Order" ("the id" int, "select" text)')
        connection.execute(postgres.fences_ddl(schema='my "s', fences="floors of'").encode())
        ddl = postgres.trigger_ddl(
            "Order", key="it's/{the id}/{select}", schema='my "s', fences="floors of'"
        )
        connection.execute(ddl.encode())
        write(connection, 3, """INSERT INTO "my ""s"."Order" VALUES (7, 'x')""")
        found = connection.execute("""SELECT * FROM "my ""s"."floors of'" """).fetchall()
        assert found == [("it's/7/x", 3)]


def test_stale_write_is_rejected_even_if_a_temporary_table_shadows_the_token_table(
    connection: Connection,
) -> None:
    """A temporary table with the same name must not hide the table in which PostgreSQL keeps the fencing tokens.

    Holdfast's trigger prevents this by naming that table together with its schema.
    """
    write(connection, 34, INSERT)
    connection.execute("CREATE TEMPORARY TABLE fences (key text PRIMARY KEY, fence bigint)")
    with pytest.raises(psycopg.DatabaseError) as caught:
        write(connection, 33, INSERT)
    assert caught.value.diag.sqlstate == postgres.STALE


@pytest.mark.parametrize(
    ("table", "key", "reason"),
    [
        ("captures", "no column", "at least one column"),
        ("captures", "{}", "allows only plain"),
        ("captures", "{a!r}", "allows only plain"),
        ("captures", "{a:>3}", "allows only plain"),
        ("captures", "$holdfast$ {a}", "must not contain"),
        ("captures", "100%/{a}", "must not contain"),
        ("captures", "back\\slash/{a}", "must not contain"),
        ("x" * 60, "{a}", "does not fit"),
        ("", "{a}", "does not fit"),
    ],
)
def test_trigger_ddl_rejects_an_invalid_table_name_or_lock_key_pattern(
    table: str, key: str, reason: str
) -> None:
    with pytest.raises(ValueError, match=reason):
        postgres.trigger_ddl(table, key=key)


def test_unrelated_errors_are_not_classified_as_stale_fence_errors(connection: Connection) -> None:
    with pytest.raises(psycopg.DatabaseError) as caught:
        connection.execute("SELECT 1 / 0")
    assert postgres.stale_of(caught.value) is None
    assert postgres.stale_of(ValueError("x")) is None
