"""Tests of the migration of ledgers that tools/sql_fixtures.py wrote with earlier releases.

`first` (b3ce5fc) and `second` (4c5322a) have no refund ids, and `third` (cc0b7a0) has no reversals.
"""

from __future__ import annotations

import gzip
import os
import re
import secrets
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import Engine, create_engine, event, inspect, make_url, text
from sqlalchemy.exc import IntegrityError, OperationalError

from holdfast_ledger import Duplicate, Ledger, Payment, RefundRefused
from holdfast_ledger.schema import metadata

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sqlalchemy import Connection

FIXTURES = Path(__file__).parents[1] / "fixtures"
RELEASES = ("first", "second", "third")
ORDER: dict[str, Any] = {"customer": "größe", "currency": "EUR", "fence": 20}
BOTH_SCHEMAS = pytest.mark.parametrize("old", ["second", "third"], indirect=True)


@pytest.fixture(
    params=["sqlite", pytest.param("postgresql", marks=pytest.mark.needs("postgres_server"))]
)
def target(target: str) -> str:
    """Return the URL of an empty database of a kind on which the earlier releases ran."""
    return target


@pytest.fixture
def old(request: pytest.FixtureRequest, target: str) -> Iterator[Engine]:
    """Restore a ledger at `target`: p-1 and p-2 captured with 1999 each, and 999 of p-1 refunded."""
    release = FIXTURES / "sql" / getattr(request, "param", "second")
    engine = create_engine(target)
    if engine.dialect.name == "sqlite":
        Path(str(make_url(target).database)).write_bytes(
            gzip.decompress((release / "ledger.db.gz").read_bytes())
        )
    else:
        execute(engine, (release / "ledger.sql").read_text(encoding="utf-8"))
    yield engine
    engine.dispose()


def execute(engine: Engine, *statements: str) -> None:
    with engine.begin() as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)


def contents(engine: Engine) -> dict[str, set[tuple[Any, ...]]]:
    """Read the rows of every table and view."""
    with engine.connect() as connection:
        names = inspect(connection).get_table_names() + inspect(connection).get_view_names()
        query = connection.exec_driver_sql
        return {name: set(map(tuple, query(f"SELECT * FROM {name}"))) for name in names}  # noqa: S608


def after_migration(before: dict[str, set[tuple[Any, ...]]]) -> dict[str, set[tuple[Any, ...]]]:
    """Return the table contents expected after the migration: the old rows with new column defaults, and the new tables."""
    has_refund_ids = all("" in row for row in before["entries"])
    added = () if has_refund_ids else ("",)
    return before | {
        "payments": {(*row, *added, None, None) for row in before["payments"]},
        "entries": {(*row, *added, False) for row in before["entries"]},
        "payment_references": set(),
        "payment_reversals": set(),
    }


def structure(engine: Engine) -> str:
    found = inspect(engine)
    readers = (found.get_columns, found.get_pk_constraint, found.get_foreign_keys)
    # Counted, because pg_dump rewrites the text of a check.
    checks = [len(found.get_check_constraints(table)) for table in metadata.tables]
    parts = [read(table) for table in metadata.tables for read in readers]
    # On SQLite, a trigger stands in for the default of a time that was added.
    return re.sub(r'"strftime[^"]*"', "None", repr([checks, *parts]))


def insert_old_booking(
    connection: Connection, payment: str, amount: int, action: str = "refund", **refund_id: str
) -> bool:
    """Send the statement with which earlier releases insert a booking, and return whether the row is new."""
    values = ORDER | refund_id | {"payment": payment, "amount": amount, "action": action}
    statement = text(
        f"INSERT INTO payments ({', '.join(values)}) VALUES (:{', :'.join(values)}) "  # noqa: S608
        "ON CONFLICT DO NOTHING RETURNING payment"
    )
    return bool(connection.execute(statement, values).all())


@pytest.mark.slow
@pytest.mark.parametrize("old", RELEASES, indirect=True)
def test_migration_keeps_all_rows_and_allows_further_refunds(old: Engine, target: str) -> None:
    before = contents(old)
    with Ledger(target) as ledger:
        assert contents(old) == after_migration(before)
        assert ledger.refunds("p-1") == (Payment("p-1", "refund", "größe", 999, "EUR", 10),)
        with pytest.raises(Duplicate):
            ledger.refund("k", **ORDER, payment="p-1", amount=999)
        ledger.refund("k", **ORDER, payment="p-1", amount=999, refund_id="a")
        with pytest.raises(RefundRefused):
            ledger.refund("k", **ORDER, payment="p-1", amount=2, refund_id="b")
        assert ledger.check_balanced().entries == 8
    migrated = structure(old)
    metadata.drop_all(old)
    Ledger(target).close()
    assert structure(old) == migrated


@pytest.mark.slow
@BOTH_SCHEMAS
def test_migrated_bookings_adopt_references_and_can_be_reversed(old: Engine, target: str) -> None:
    with Ledger(target) as ledger:
        ledger.capture("k", **ORDER, payment="p-1", amount=1999, reference="ch_1", exist_ok=True)
        assert ledger.reverse_capture("k", payment="p-1", reference="ch_1", fence=20).fence == 7
        ledger.capture("k", **ORDER, payment="p-1", amount=1999, capture_id="again")
        ledger.reverse_refund("k", payment="p-1", fence=20)
        assert (ledger.refundable("p-1"), ledger.check_balanced().reversals) == (1999, 2)


@pytest.mark.slow
@BOTH_SCHEMAS
def test_failed_migration_leaves_old_ledger_intact(old: Engine, target: str) -> None:
    """A migration of the ledger's tables that is interrupted at any write must leave the old tables unchanged.

    Each attempt is interrupted one write later than the last, until the migration succeeds. Statements that add the
    `booked_at` column are not interrupted, because they run after the migration has committed.
    """
    before = contents(old)
    failed: set[str] = set()

    def fail_once(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        is_write = statement.lstrip().startswith(("ALTER", "CREATE", "DROP", "INSERT", "GRANT"))
        if is_write and "booked_at" not in statement and statement not in failed:
            failed.add(statement)
            raise KeyboardInterrupt

    event.listen(Engine, "after_cursor_execute", fail_once)
    try:
        for _ in range(50):
            try:
                Ledger(target).close()
                break
            except KeyboardInterrupt:
                assert contents(old) == before
    finally:
        event.remove(Engine, "after_cursor_execute", fail_once)
    assert len(failed) >= 7
    assert contents(old) == after_migration(before)


@pytest.mark.slow
@BOTH_SCHEMAS
def test_concurrent_workers_can_open_and_use_the_ledger_after_a_migration_was_killed(
    old: Engine, target: str
) -> None:
    before = contents(old)
    killed = subprocess.run([sys.executable, __file__, target], check=False, timeout=120)  # noqa: S603 - this file
    assert killed.returncode == -signal.SIGKILL
    assert contents(old) == before
    start = threading.Barrier(4, timeout=60)

    def work(refund_id: str) -> None:
        start.wait()
        with Ledger(target) as ledger:
            ledger.refund("k", **ORDER, payment="p-1", amount=250, refund_id=refund_id)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, "abcd"))
    with Ledger(target) as ledger:
        assert (ledger.refundable("p-1"), ledger.check_balanced().refunds) == (0, 5)


@pytest.mark.slow
@BOTH_SCHEMAS
def test_worker_of_an_older_version_cannot_refund_more_than_the_captured_amount(
    old: Engine, target: str
) -> None:
    """A worker with an older ledger version may stay connected while a newer one migrates the tables.

    The older code does not add up a payment's refunds, so the database itself must reject refunds that exceed the charge.
    """
    with (
        old.connect() as worker,
        Ledger(target) as ledger,
        Ledger(target, lock_wait_ms=500) as impatient,
    ):
        for payment in ("p-1", "p-2"):
            ledger.refund("k", **ORDER, payment=payment, amount=1000, refund_id="a")
        assert not insert_old_booking(worker, "p-1", 999)
        with pytest.raises(IntegrityError, match="would exceed its capture"):
            insert_old_booking(worker, "p-2", 1000)
        worker.rollback()
        assert insert_old_booking(worker, "p-2", 999)
        with pytest.raises(OperationalError, match="lock"):
            impatient.refund("k", **ORDER, payment="p-2", amount=1, refund_id="b")
        worker.commit()
        assert ledger.refundable("p-2") == 0


@pytest.mark.slow
@BOTH_SCHEMAS
def test_older_worker_cannot_refund_a_reversed_capture_or_repeat_a_capture_that_has_an_id(
    old: Engine, target: str
) -> None:
    """A worker with an older ledger version knows neither reversed charges nor charges that have their own ids.

    The database itself must therefore stop it from refunding a reversed charge or booking a charge with an id again.
    """
    with (
        old.connect() as worker,
        Ledger(target) as ledger,
        Ledger(target, lock_wait_ms=100) as impatient,
    ):
        ledger.reverse_capture("k", payment="p-2", fence=20)
        ledger.capture("k", **ORDER, payment="p-3", amount=5, capture_id="a")
        for refund_id in ({}, {"refund_id": "r"}):
            with pytest.raises(IntegrityError, match="would exceed its capture"):
                insert_old_booking(worker, "p-2", 1, "refund", **refund_id)
            worker.rollback()
        with pytest.raises(IntegrityError, match="have ids"):
            insert_old_booking(worker, "p-3", 5, "capture")
        worker.rollback()
        assert not insert_old_booking(worker, "p-2", 1999, "capture")
        assert insert_old_booking(worker, "p-1", 1000, refund_id="r")
        assert insert_old_booking(worker, "p-4", 5, "capture")
        with pytest.raises(OperationalError, match="lock"):
            impatient.capture("k", **ORDER, payment="p-4", amount=5, capture_id="a")


@BOTH_SCHEMAS
@pytest.mark.parametrize(
    "target",
    [pytest.param("postgresql", marks=pytest.mark.needs("postgres_server"))],
    indirect=True,
)
def test_append_only_role_can_book_and_reverse_after_the_owner_migrated(
    old: Engine, target: str
) -> None:
    """A PostgreSQL role with limited rights must still be able to use the ledger after its owner has migrated it.

    New tables must therefore get the privileges and schema of the `payments` table, whatever the owner's search path is.
    """
    role = f"Worker-{secrets.token_hex(4)}"
    execute(
        old,
        f"""CREATE ROLE "{role}" LOGIN PASSWORD 'test'; GRANT USAGE ON SCHEMA public TO "{role}";
        GRANT SELECT, INSERT ON ALL TABLES IN SCHEMA public TO "{role}"; GRANT UPDATE ON fences TO "{role}";
        GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO "{role}"; CREATE SCHEMA AUTHORIZATION CURRENT_USER""",
    )
    restricted = make_url(target).set(username=role, password="test")  # noqa: S106 - of this test's role
    try:
        Ledger(target).close()
        with Ledger(restricted.render_as_string(hide_password=False)) as ledger:
            ledger.capture("k", **ORDER, payment="p-2", amount=1999, reference="ch", exist_ok=True)
            ledger.reverse_capture("k", payment="p-2", fence=20)
            assert ledger.check_balanced().reversals == 1
    finally:
        execute(old, f'DROP OWNED BY "{role}"; DROP ROLE "{role}"')


@pytest.mark.slow
@BOTH_SCHEMAS
def test_migration_preserves_application_columns_indexes_and_triggers(
    old: Engine, target: str
) -> None:
    execute(
        old,
        "ALTER TABLE payments ADD COLUMN note TEXT",
        "UPDATE payments SET note = payment",
        "CREATE INDEX by_account ON entries (account)",
        "CREATE VIEW report AS SELECT payment, amount FROM payments",
        "CREATE TABLE outbox (payment TEXT)",
    )
    is_sqlite = old.dialect.name == "sqlite"
    if is_sqlite:
        execute(
            old,
            "CREATE TRIGGER send AFTER INSERT ON Payments BEGIN INSERT INTO outbox VALUES (NEW.payment); END",
        )
    before = contents(old)
    with Ledger(target) as ledger:
        assert contents(old) == after_migration(before)
        ledger.capture("k", **ORDER, payment="p-3", amount=1)
    assert contents(old)["outbox"] == ({("p-3",)} if is_sqlite else set())
    assert [each["name"] for each in inspect(old).get_indexes("entries")] == ["by_account"]


def test_a_foreign_key_of_the_application_stops_the_migration(old: Engine, target: str) -> None:
    """The ledger must refuse to rebuild its `payments` table if an application's table has a foreign key to it.

    The rebuild drops the old table, which could delete the application's rows by cascade.
    """
    execute(
        old,
        "CREATE TABLE notes (p TEXT, a TEXT, FOREIGN KEY (p, a) REFERENCES payments (payment, action) ON DELETE CASCADE)",
        "INSERT INTO notes VALUES ('p-1', 'capture')",
    )
    before = contents(old)
    with pytest.raises(ValueError, match="'notes' has a foreign key to 'payments'"):
        Ledger(target)
    assert contents(old) == before


@pytest.mark.parametrize("old", ["third"], indirect=True)
def test_ledger_with_refund_ids_migrates_despite_a_foreign_key_of_the_application(
    old: Engine, target: str
) -> None:
    """An application's foreign key to the ledger's `payments` table must not block a migration that keeps that table.

    This is the case if the table already has refund ids, because its primary key then does not change.
    """
    execute(
        old,
        "CREATE TABLE notes (p TEXT, a TEXT, r TEXT, "
        "FOREIGN KEY (p, a, r) REFERENCES payments (payment, action, refund_id) ON DELETE CASCADE)",
        "INSERT INTO notes VALUES ('p-1', 'capture', '')",
    )
    before = contents(old)
    Ledger(target).close()
    assert contents(old) == after_migration(before)


if __name__ == "__main__":  # the process that is killed

    @event.listens_for(Engine, "after_cursor_execute")
    def die(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if "DROP" in statement:
            os.kill(os.getpid(), signal.SIGKILL)

    Ledger(sys.argv[1])
