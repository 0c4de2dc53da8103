"""Creation of the store's tables, and access checks for the tables that later releases added for `once`.

Invariants:
* The migration only adds tables and leaves the schema version alone, so earlier releases can keep sharing the database. They
  neither read nor sweep a table that they do not know.
* On PostgreSQL a table that is added, or made again after it was dropped, gets the grants of the tables beside it. Otherwise
  only the role that created it could go on working.
* A role that cannot create an added table can still use every feature that does not need it, and uses the table once it can.
"""

from __future__ import annotations

import logging
import shlex
from typing import TYPE_CHECKING, Final

from sqlalchemy import inspect, select, text
from sqlalchemy.exc import DBAPIError

from holdfast.errors import Unsuitable
from holdfast.stores.sql.connections.driver_errors import get_sqlstate
from holdfast.stores.sql.losses import origin
from holdfast.stores.sql.schema import ddl, tables
from holdfast.stores.sql.schema.namespaces import DDL_DENIED, get_schema, quote
from holdfast.stores.sql.schema.tables import (
    ADDED_TABLES,
    SEQUENCES,
    TABLES,
    generations,
    locks,
    records,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy import Connection, Table

log = logging.getLogger("holdfast")

_GRANTS: Final = text(
    "SELECT privilege_type, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(grantee)) END"
    " FROM pg_catalog.pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))"
    " WHERE oid = to_regclass(:model) AND privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')"
)
_ACCESS: Final = text(
    "SELECT added, bool_and(has_table_privilege(to_regclass(:prefix || added), privilege))"
    " FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege,"
    " unnest(CAST(:added AS text[])) AS added GROUP BY added"
).bindparams(added=[table.name for table in ADDED_TABLES])
_UNIQUE_KEYS: Final = text(
    "SELECT name, ARRAY(SELECT CAST(attname AS text) FROM pg_catalog.pg_attribute"
    "  WHERE attrelid = indrelid AND attnum = ANY(indkey)) FROM unnest(CAST(:names AS text[])) AS name"
    " LEFT JOIN pg_catalog.pg_index ON indrelid = to_regclass(:prefix || name) AND indisunique AND indisvalid"
    " WHERE to_regclass(:prefix || name) IS NOT NULL"
).bindparams(names=[table.name for table in TABLES])


def prepare_tables(connection: Connection) -> tuple[bool, frozenset[str]]:
    """Create the missing tables and sequences. Return whether the store is new, and the names of the objects created.

    Empty tables that a database owner created in advance with `holdfast sql-schema` are also reported as created.
    """
    before = _list_objects(connection)
    is_new = tables.prepare_database(connection)
    create_records_table(connection)
    if (where := get_schema(connection)) is not None:
        _require_primary_keys(connection, where)
        origin.create(connection, where)
    created = _list_objects(connection) - before
    survivors = [table for table in TABLES if table.name in before]
    if survivors and connection.dialect.name == "postgresql":
        model = locks if locks.name in before else survivors[0]
        for name in sorted(created):
            _copy_grants(connection, model, name)
    if is_new and tables.store.name in before:
        others = (table for table in survivors if table is not tables.store)
        if not any(connection.execute(select(table).limit(1)).first() for table in others):
            created |= before
    return is_new, created


def are_tables_ready(connection: Connection) -> bool:
    """Return whether all PostgreSQL tables and sequences exist, with their primary keys and the current schema version."""
    if len(_list_objects(connection)) < len(tables.TABLE_SET.privileges):
        return False
    is_current = connection.scalar(select(tables.store.c.version)) == tables.VERSION
    return is_current and not _list_tables_without_key(connection)


def _list_tables_without_key(connection: Connection) -> list[Table]:
    rows = connection.execute(_UNIQUE_KEYS, {"prefix": _build_prefix(connection)})
    keys: dict[str, list[set[str]]] = {}
    for name, columns in rows:
        keys.setdefault(name, []).append(set(columns))
    present = (table for table in TABLES if table.name in keys)
    return [each for each in present if set(each.primary_key.columns.keys()) not in keys[each.name]]


def _require_primary_keys(connection: Connection, where: str) -> None:
    """Raise `Unsuitable` if a table lacks its primary key. Adding the key here would break a restore that is still running."""
    if not (keyless := _list_tables_without_key(connection)):
        return
    repairs = "; ".join(
        f"ALTER TABLE {quote(where)}.{each.name} ADD PRIMARY KEY ({', '.join(each.primary_key.columns.keys())})"
        for each in keyless
    )
    raise Unsuitable(
        f"the primary key of {', '.join(each.name for each in keyless)} is missing, as during a restore or after "
        f"`pg_restore --table`. Unless a restore is running, have the owner run `{repairs}`, and then the SQL that "
        f"`{tables.TABLE_SET.command} --schema {shlex.quote(where)}` prints, which adds missing indexes"
    )


def create_records_table(connection: Connection) -> None:
    """Create `holdfast_records` and `holdfast_generations`, if they are missing and the database role may create tables.

    Call this after `tables.prepare_database` in the same transaction, whose lock keeps concurrent clients out.
    """
    for table in ADDED_TABLES:
        if not inspect(connection).has_table(table.name, get_schema(connection)):
            _create_table(connection, table)


def build_creation_script(where: str, roles: Sequence[str]) -> str:
    """Return the SQL that creates the store's tables in the PostgreSQL schema `where`, and grants `roles` their use."""
    further = [origin.build_creation(where)]
    return ddl.build_script(
        tables.TABLE_SET, where, roles, tables=TABLES, sequences=SEQUENCES, further=further
    )


def _list_objects(connection: Connection) -> frozenset[str]:
    inspector, where = inspect(connection), get_schema(connection)
    names = set(inspector.get_table_names(where))
    if connection.dialect.supports_sequences:
        names.update(inspector.get_sequence_names(where))
    return frozenset(name for _, name in tables.TABLE_SET.privileges if name in names)


def _create_table(connection: Connection, table: Table) -> None:
    if connection.dialect.name == "sqlite":
        table.create(connection)
        return
    try:
        with connection.begin_nested():
            table.create(connection)
    except DBAPIError as error:
        if get_sqlstate(error) not in DDL_DENIED:
            raise
        log.info("cannot create %s, so the calls that need it fail: %s", table.name, error.orig)


def _copy_grants(connection: Connection, model: Table, name: str) -> None:
    """Copy every role's privileges from the table `model` to the new table or sequence `name`, translating them for a sequence."""
    prefix = _build_prefix(connection)
    is_sequence = any(name == each.name for each in SEQUENCES)
    counterparts = {"INSERT": "USAGE", "DELETE": "USAGE"} if is_sequence else {}
    for privilege, role in connection.execute(_GRANTS, {"model": prefix + model.name}).all():
        connection.exec_driver_sql(
            f"GRANT {counterparts.get(privilege, privilege)} ON {prefix}{name} TO {role}",
            execution_options={"no_parameters": True},
        )


def _build_prefix(connection: Connection) -> str:
    where = get_schema(connection)
    return "" if where is None else f"{quote(where)}."


def read_access(connection: Connection) -> dict[str, bool | None]:
    """Return, by table name, whether the role may use `holdfast_records` and `holdfast_generations`; None means missing."""
    if connection.dialect.name == "sqlite":
        return {}
    rows = connection.execute(_ACCESS, {"prefix": _build_prefix(connection)})
    return {row[0]: row[1] for row in rows}


def can_use_records_table(connection: Connection) -> bool:
    """Return whether the connection can use the `holdfast_records` table."""
    return bool(_read_access(connection, records))


def can_use_added_tables(connection: Connection) -> bool:
    """Return whether the connection can use both `holdfast_records` and `holdfast_generations`."""
    return bool(_read_access(connection, records) and _read_access(connection, generations))


def require_records_table(connection: Connection) -> None:
    """Raise `Unsuitable` unless the connection can use the `holdfast_records` table."""
    if not can_use_records_table(connection):
        raise _build_access_error("once, complete, resolve and closures need", records)


def has_generations_table(connection: Connection) -> bool:
    """Return whether `holdfast_generations`, the table of idempotency key versions, exists.

    Raise `Unsuitable` if the role may not use it, because an attempt could then send an outdated idempotency key.
    """
    access = _read_access(connection, generations)
    if access is False:
        raise _build_access_error("once and resolve need", generations)
    return access is not None


def require_generations_table(connection: Connection) -> None:
    """Raise `Unsuitable` unless the connection can use the `holdfast_generations` table."""
    if not _read_access(connection, generations):
        raise _build_access_error("a new idempotency key needs", generations)


def _read_access(connection: Connection, table: Table) -> bool | None:
    """Return whether the database role may use `table`, or None if the table does not exist. Only True is cached."""
    if connection.dialect.name == "sqlite":
        return True
    if not connection.info.get(table.name):
        connection.info.update(read_access(connection))
    access: bool | None = connection.info[table.name]
    return access


def _build_access_error(need: str, table: Table) -> Unsuitable:
    return Unsuitable(
        f"{need} the table {table.name}, which this PostgreSQL role cannot "
        "create or use; nothing was recorded. Have the owner run the SQL that `holdfast sql-schema` prints, or, if the "
        f"table exists, GRANT SELECT, INSERT, UPDATE, DELETE ON {table.name} to this role."
    )
