"""Ledgers written by releases without refund ids (tests/fixtures/sql): `first` by b3ce5fc, `second` by 4c5322a."""

from __future__ import annotations

import gzip
import os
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

FIXTURES = Path(__file__).parents[1] / "fixtures" / "sql"
ORDER: dict[str, Any] = {"customer": "größe", "currency": "EUR", "fence": 20}


@pytest.fixture
def old(request: pytest.FixtureRequest, target: str) -> Iterator[Engine]:
    """Restore a ledger at `target`: p-1 and p-2 captured with 1999 each, and 999 of p-1 refunded."""
    release = FIXTURES / getattr(request, "param", "second")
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


def with_refund_ids(before: dict[str, set[tuple[Any, ...]]]) -> dict[str, set[tuple[Any, ...]]]:
    return before | {name: {(*row, "") for row in before[name]} for name in ("payments", "entries")}


def structure(engine: Engine) -> str:
    found = inspect(engine)
    readers = (found.get_columns, found.get_pk_constraint, found.get_foreign_keys)
    # Counted, because pg_dump rewrites the text of a check.
    checks = [len(found.get_check_constraints(table)) for table in metadata.tables]
    return repr([checks, *(read(table) for table in metadata.tables for read in readers)])


def insert_old_refund(connection: Connection, payment: str, amount: int) -> bool:
    """Send the statement with which both earlier releases insert a refund, and return whether the row is new."""
    statement = text(
        "INSERT INTO payments (payment, action, customer, amount, currency, fence) "
        "VALUES (:payment, 'refund', :customer, :amount, :currency, :fence) ON CONFLICT DO NOTHING RETURNING payment"
    )
    return bool(connection.execute(statement, ORDER | {"payment": payment, "amount": amount}).all())


@pytest.mark.parametrize("old", ["first", "second"], indirect=True)
def test_migration_keeps_all_rows_and_allows_further_refunds(old: Engine, target: str) -> None:
    """Every row stays, the old refund counts towards the cap, and the tables equal newly created ones."""
    before = contents(old)
    with Ledger(target) as ledger:
        assert contents(old) == with_refund_ids(before)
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


def test_failed_migration_leaves_old_ledger_intact(old: Engine, target: str) -> None:
    """Each opening gets one write further than the last, until the migration succeeds."""
    before = contents(old)
    failed: set[str] = set()

    def fail_once(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if statement.startswith(("ALTER", "CREATE", "DROP", "INSERT")) and statement not in failed:
            failed.add(statement)
            raise KeyboardInterrupt

    event.listen(Engine, "after_cursor_execute", fail_once)
    try:
        for _ in range(30):
            try:
                Ledger(target).close()
                break
            except KeyboardInterrupt:
                assert contents(old) == before
    finally:
        event.remove(Engine, "after_cursor_execute", fail_once)
    assert len(failed) >= 7
    assert contents(old) == with_refund_ids(before)


def test_concurrent_workers_can_open_and_use_the_ledger_after_a_migration_was_killed(
    old: Engine, target: str
) -> None:
    """A process is killed after its first DROP. Then four workers start at once, and each books a refund."""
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


def test_worker_of_an_older_version_cannot_refund_more_than_the_captured_amount(
    old: Engine, target: str
) -> None:
    """Its connection predates the migration, and it does not sum refunds. Its open transaction blocks a new worker's refund."""
    with (
        old.connect() as worker,
        Ledger(target) as ledger,
        Ledger(target, lock_wait_ms=500) as impatient,
    ):
        for payment in ("p-1", "p-2"):
            ledger.refund("k", **ORDER, payment=payment, amount=1000, refund_id="a")
        assert not insert_old_refund(worker, "p-1", 999)
        with pytest.raises(IntegrityError, match="would exceed its capture"):
            insert_old_refund(worker, "p-2", 1000)
        worker.rollback()
        assert insert_old_refund(worker, "p-2", 999)
        with pytest.raises(OperationalError, match="lock"):
            impatient.refund("k", **ORDER, payment="p-2", amount=1, refund_id="b")
        worker.commit()
        assert ledger.refundable("p-2") == 0


def test_migration_preserves_application_columns_indexes_and_triggers(
    old: Engine, target: str
) -> None:
    """A column, an index and a view stay. So does a trigger on SQLite's rebuilt table, and the copy does not fire it."""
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
        assert contents(old) == with_refund_ids(before)
        ledger.capture("k", **ORDER, payment="p-3", amount=1)
    assert contents(old)["outbox"] == ({("p-3",)} if is_sqlite else set())
    assert [each["name"] for each in inspect(old).get_indexes("entries")] == ["by_account"]


def test_a_foreign_key_of_the_application_stops_the_migration(old: Engine, target: str) -> None:
    """Dropping the old table would delete the application's rows by cascade."""
    execute(
        old,
        "CREATE TABLE notes (p TEXT, a TEXT, FOREIGN KEY (p, a) REFERENCES payments (payment, action) ON DELETE CASCADE)",
        "INSERT INTO notes VALUES ('p-1', 'capture')",
    )
    before = contents(old)
    with pytest.raises(ValueError, match="'notes' has a foreign key to 'payments'"):
        Ledger(target)
    assert contents(old) == before


if __name__ == "__main__":  # the process that is killed

    @event.listens_for(Engine, "after_cursor_execute")
    def die(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if "DROP" in statement:
            os.kill(os.getpid(), signal.SIGKILL)

    Ledger(sys.argv[1])
