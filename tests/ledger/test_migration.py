"""Tests of the migration of ledgers that tools/sql_fixtures.py wrote with earlier releases.

`first` (b3ce5fc) and `second` (4c5322a) have no refund ids, and `third` (cc0b7a0) has no reversals.
"""

from __future__ import annotations

import contextlib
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
from sqlalchemy import Engine, create_engine, event, inspect, make_url

from holdfast_ledger import Duplicate, Ledger, Payment, RefundRefused
from holdfast_ledger.schema import metadata

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.sampled("target", per_file=True)


FIXTURES = Path(__file__).parents[1] / "fixtures"
RELEASES = ("first", "second", "third")
ORDER: dict[str, Any] = {"customer": "größe", "currency": "EUR", "fence": 20}
PREVIOUS_WORKER = """
import os, sys
import holdfast_ledger
assert holdfast_ledger.__file__.startswith(os.environ["PYTHONPATH"])
order = {"payment": "shared", "customer": "größe", "currency": "EUR", "fence": 20}
with holdfast_ledger.Ledger(sys.argv[1]) as ledger:
    ledger.refund("k", **order, amount=60, refund_id="a")
    try:
        ledger.refund("k", **order, amount=60, refund_id="b")
    except holdfast_ledger.RefundRefused:
        print("refused")
"""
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


@contextlib.contextmanager
def append_only_role(engine: Engine, target: str) -> Iterator[str]:
    """Yield the address of a role that may only book in the existing tables. SQLite has no roles, so there it is `target`."""
    if engine.dialect.name == "sqlite":
        yield target
        return
    role = f"Worker-{secrets.token_hex(4)}"
    execute(
        engine,
        f"""CREATE ROLE "{role}" LOGIN PASSWORD 'test'; GRANT USAGE ON SCHEMA public TO "{role}";
        GRANT SELECT, INSERT ON ALL TABLES IN SCHEMA public TO "{role}"; GRANT UPDATE ON fences TO "{role}";
        GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO "{role}\"""",
    )
    restricted = make_url(target).set(username=role, password="test")  # noqa: S106 - of this test's role
    try:
        yield restricted.render_as_string(hide_password=False)
    finally:
        execute(engine, f'DROP OWNED BY "{role}"; DROP ROLE "{role}"')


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
    assert len(failed) >= 6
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


@pytest.mark.parametrize("old", ["third"], indirect=True)
def test_refund_trigger_of_the_first_release_does_not_refuse_a_refund_after_a_reversal(
    old: Engine, target: str
) -> None:
    """That trigger adds up all refunds, including reversed ones."""
    with Ledger(target) as ledger:
        ledger.refund("k", **ORDER, payment="p-2", amount=1999, refund_id="a")
        ledger.reverse_refund("k", payment="p-2", refund_id="a", fence=20)
        ledger.refund("k", **ORDER, payment="p-2", amount=1999)
        assert ledger.refundable("p-2") == 0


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
    with append_only_role(old, target) as restricted:
        execute(old, "CREATE SCHEMA AUTHORIZATION CURRENT_USER")
        Ledger(target).close()
        with Ledger(restricted) as ledger:
            ledger.capture("k", **ORDER, payment="p-2", amount=1999, reference="ch", exist_ok=True)
            ledger.reverse_capture("k", payment="p-2", fence=20)
            assert ledger.check_balanced().reversals == 1


@pytest.mark.slow
@pytest.mark.parametrize("old", ["third"], indirect=True)
@pytest.mark.parametrize("is_new", [True, False], ids=["created", "migrated"])
def test_worker_of_the_previous_release_shares_a_ledger_without_triggers_and_keeps_its_rules(
    old: Engine, target: str, checkout: Path, is_new: bool
) -> None:
    if is_new:
        metadata.drop_all(old)
    with Ledger(target) as ledger, append_only_role(old, target) as restricted:
        ledger.capture("k", **ORDER, payment="shared", amount=100)
        worker = subprocess.run(  # noqa: S603 - a fixed program
            [sys.executable, "-c", PREVIOUS_WORKER, restricted],
            env=os.environ | {"PYTHONPATH": str(checkout / "client")},
            capture_output=True, text=True, timeout=120, check=False,
        )  # fmt: skip
        assert (worker.stdout, worker.stderr) == ("refused\n", "")
        assert ledger.refundable("shared") == 40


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
