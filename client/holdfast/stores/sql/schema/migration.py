"""Creation of the store's tables in one transaction, on PostgreSQL and SQLite.

Invariants:
* The migration only adds tables and a column, and leaves the schema version alone, so earlier releases can keep sharing the
  database. They neither read nor sweep a table that they do not know.
* A role that cannot create an added table can still use every feature that does not need it, and uses the table once it can.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from sqlalchemy import inspect, select
from sqlalchemy.exc import DBAPIError

from holdfast.runtime.logs import log
from holdfast.stores.sql.connections.driver_errors import get_sqlstate
from holdfast.stores.sql.schema import tables
from holdfast.stores.sql.schema.namespaces import DDL_DENIED, get_schema, qualify_name
from holdfast.stores.sql.schema.tables import ADDED_TABLES, TABLES

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from sqlalchemy import Connection


def prepare_tables(connection: Connection) -> tuple[bool, frozenset[str]]:
    """Create the missing tables and sequences. Return whether the store is new, and the names of the objects created.

    Empty tables that a database owner created in advance with `holdfast sql-schema` are also returned as created.
    """
    before = list_objects(connection)
    is_new = tables.prepare_database(connection)
    create_records_table(connection)
    created = list_objects(connection) - before
    if is_new and tables.store.name in before:
        others = (table for table in TABLES if table.name in before and table is not tables.store)
        if not any(
            connection.execute(select(*table.primary_key).limit(1)).first() for table in others
        ):
            created |= before.difference(tables.EXTENSIONS)
    return is_new, created


def create_records_table(connection: Connection) -> None:
    """Create `holdfast_records` and `holdfast_generations`, if they are missing and the database role may create tables."""
    for table in ADDED_TABLES:
        if not inspect(connection).has_table(table.name, get_schema(connection)):
            with tolerate_denial(connection, table.name, "the calls that need it fail"):
                table.create(connection)


def extend_tables(connection: Connection, missing: Collection[str]) -> None:
    """Add those of `tables.EXTENSIONS` that are `missing`."""
    if tables.DETAILS_COLUMN in missing:
        addition = build_details_addition(qualify_name(connection, tables.locks.name))
        connection.exec_driver_sql(addition, execution_options={"no_parameters": True})
    if tables.shares.name in missing:
        tables.shares.create(connection)


def build_details_addition(table: str, column_type: str = "TEXT") -> str:
    """Return the statement that adds `hold_details` to `holdfast_locks`, whose SQL name is `table`. It rewrites no rows."""
    return f"ALTER TABLE {table} ADD COLUMN {tables.DETAILS_COLUMN} {column_type}"


def describe_access(found: Collection[str]) -> dict[str, bool | None]:
    """Return the result of `Dialect.read_access` for a client that may use all the tables and columns that it has `found`."""
    names = [*(each.name for each in ADDED_TABLES), *tables.EXTENSIONS]
    return {name: name in found or None for name in names}


def list_missing_extensions(access: Mapping[str, bool | None]) -> list[str]:
    """Return those of `tables.EXTENSIONS` that do not exist, according to a result of `Dialect.read_access`."""
    return [name for name in tables.EXTENSIONS if access[name] is None]


@contextmanager
def tolerate_denial(connection: Connection, name: str, consequence: str) -> Iterator[None]:
    """Run the block, which creates the object `name`, in a savepoint. If the role may not do that, only log the `consequence`."""
    try:
        with connection.begin_nested():
            yield
    except DBAPIError as error:
        if get_sqlstate(error) not in DDL_DENIED:
            raise
        log.info("cannot create %s, so %s: %s", name, consequence, error.orig)


def list_objects(connection: Connection) -> frozenset[str]:
    """Return the names of the store's tables and sequences that exist."""
    inspector, where = inspect(connection), get_schema(connection)
    names = set(inspector.get_table_names(where))
    if connection.dialect.supports_sequences:
        names.update(inspector.get_sequence_names(where))
    return frozenset(name for _, name in tables.TABLE_SET.privileges if name in names)
