"""Creation of the store's tables, and migration of those that earlier releases have stored.

A client migrates outdated tables before its first call, so no other statement allows for a missing table or column. If its role may
not, it refuses every call with the statements that an administrator must run, and looks again at the next call.

Invariants:
* The migration only adds `ADDITIONS`. It rewrites no row, and leaves the schema version alone, so workers of 0.8.0 go on.
* `holdfast_records` is created in the transaction that checks for lost data, because a missing one may have been dropped.
* All workers wait behind an ALTER TABLE that waits for a long transaction. So one client tries at a time, and gives up soon. It
  then keeps its turn for a pause, in which the workers run, however many clients want to migrate.

A role that may not write an added table is refused too, because it could otherwise get a lock that it cannot renew.

The index `holdfast_records_due` is not part of the migration. It only saves time, building it can take an hour, and on MySQL that
looks like a restore. A listing scans without it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from sqlalchemy import inspect, select

from holdfast.errors import Unsuitable
from holdfast.stores.sql.schema import tables
from holdfast.stores.sql.schema.namespaces import get_schema, qualify_name
from holdfast.stores.sql.schema.tables import (
    DETAILS_COLUMN,
    TABLES,
    generations,
    locks,
    records,
    shares,
)

if TYPE_CHECKING:
    from collections.abc import Collection

    from sqlalchemy import Connection

ADDED_TABLES: Final = (records, generations, shares)
_SINCE_SHARED_LOCKS: Final = frozenset({DETAILS_COLUMN, shares.name})
ADDITIONS: Final = _SINCE_SHARED_LOCKS | {generations.name, records.name}
"""The names of the tables and the column that the first release did not create."""

BLOCKED: Final = (
    "the lock tables of an earlier release need the column holdfast_locks.hold_details, which cannot be added while a dump or "
    "another long transaction uses that table, or while another client is migrating it; retry when that has ended"
)
SQLITE_DETAILS_IN_CATALOG: Final = (
    f"SELECT name FROM pragma_table_info('{locks.name}') WHERE name = '{DETAILS_COLUMN}'"  # noqa: S608 - constants
)


def is_outdated(missing: frozenset[str]) -> bool:
    """Return whether a store that lacks these objects has the tables of an earlier release, rather than having lost some.

    Releases before 0.6.0 lack the objects of shared locks, and those of 0.1.0 also `holdfast_generations`, or all `ADDITIONS`.
    """
    is_of_first_release = missing in (ADDITIONS, ADDITIONS - {records.name})
    return is_of_first_release or (bool(missing) and missing <= _SINCE_SHARED_LOCKS)


def describe_missing(missing: Collection[str]) -> str:
    """List the names of missing objects for a message."""
    names = (f"{locks.name}.{each}" if each == DETAILS_COLUMN else each for each in missing)
    return ", ".join(sorted(names))


def build_refusal(missing: Collection[str], denial: str, command: str, script: str) -> Unsuitable:
    """Build the error for a role that may not add what is `missing`. Its message ends with the `script` that does.

    The script is put on one line, because the commands and many logs escape line breaks, after which it could not be run.
    """
    statements = " ".join(line.strip() for line in script.splitlines())
    return Unsuitable(
        f"the lock tables are those of an earlier release, and need {describe_missing(missing)}, but {denial}. Have an "
        f"administrator migrate them; no worker then needs a restart. Run the SQL that `{command}` prints, or these "
        f"statements: {statements}"
    )


def add_column_and_shares(connection: Connection, missing: Collection[str]) -> None:
    """Add `hold_details` and `holdfast_shares` if they are `missing`, on PostgreSQL or SQLite."""
    if DETAILS_COLUMN in missing:
        addition = build_details_addition(qualify_name(connection, locks.name))
        connection.exec_driver_sql(addition, execution_options={"no_parameters": True})
    if shares.name in missing:
        shares.create(connection)


def prepare_tables(connection: Connection) -> tuple[bool, frozenset[str]]:
    """Create the missing tables and sequences. Return whether the store is new, and the names of the objects created.

    Empty tables that a database owner created in advance with `holdfast sql-schema` are also returned as created.
    """
    before = list_tables(connection)
    is_new = tables.prepare_database(connection)
    for table in ADDED_TABLES:
        if table.name not in before:
            table.create(connection)
    created = list_tables(connection) - before
    if is_new and tables.store.name in before:
        others = (table for table in TABLES if table.name in before and table is not tables.store)
        if not any(
            connection.execute(select(*table.primary_key).limit(1)).first() for table in others
        ):
            created |= before
    return is_new, created


def build_details_addition(table: str, column_type: str = "TEXT") -> str:
    """Return the statement that adds `hold_details` to `holdfast_locks`, whose SQL name is `table`. It rewrites no rows."""
    return f"ALTER TABLE {table} ADD COLUMN {tables.DETAILS_COLUMN} {column_type}"


def list_tables(connection: Connection) -> frozenset[str]:
    """Return the names of the store's tables and sequences that exist."""
    inspector, where = inspect(connection), get_schema(connection)
    names = set(inspector.get_table_names(where))
    if connection.dialect.supports_sequences:
        names.update(inspector.get_sequence_names(where))
    return frozenset(name for _, name in tables.TABLE_SET.privileges if name in names)
