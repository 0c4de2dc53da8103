"""Creation of the store's tables in one transaction, on PostgreSQL and SQLite.

Invariants:
* The migration only adds tables and leaves the schema version alone, so earlier releases can keep sharing the database. They
  neither read nor sweep a table that they do not know.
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
from holdfast.stores.sql.schema.namespaces import DDL_DENIED, get_schema
from holdfast.stores.sql.schema.tables import ADDED_TABLES, TABLES

if TYPE_CHECKING:
    from collections.abc import Iterator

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
        if not any(connection.execute(select(table).limit(1)).first() for table in others):
            created |= before
    return is_new, created


def create_records_table(connection: Connection) -> None:
    """Create `holdfast_records` and `holdfast_generations`, if they are missing and the database role may create tables."""
    for table in ADDED_TABLES:
        if not inspect(connection).has_table(table.name, get_schema(connection)):
            with tolerate_denial(connection, table.name, "the calls that need it fail"):
                table.create(connection)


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
