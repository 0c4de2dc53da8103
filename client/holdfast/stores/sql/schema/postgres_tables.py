"""The grants, primary keys and creation script of the store's tables on PostgreSQL.

Invariant: a table that is added, or made again after it was dropped, gets the grants of the tables beside it. Otherwise only the
role that created it could go on working.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Final

from sqlalchemy import select, text

from holdfast.errors import Unsuitable
from holdfast.stores.sql.connections import poolers
from holdfast.stores.sql.connections.deadlines import DEADLINE_OPTION
from holdfast.stores.sql.losses import origin
from holdfast.stores.sql.schema import ddl, migration, tables
from holdfast.stores.sql.schema.namespaces import get_schema, qualify_name, quote
from holdfast.stores.sql.schema.tables import (
    ADDED_TABLES,
    SEQUENCES,
    TABLES,
    due_index,
    locks,
    records,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy import Connection, Table

# Not in `tables.py`, where it would import SQLAlchemy's PostgreSQL dialect for every database.
due_index.dialect_kwargs["postgresql_where"] = tables.IS_IN_DUE_INDEX

INDEX_BUILD_SECONDS: Final = 3_600
"""The time limit for building an index, which includes waiting for the transactions that are older than the build."""

_IS_INDEX_VALID: Final = text(
    "SELECT indisvalid FROM pg_catalog.pg_index WHERE indexrelid = to_regclass(:name)"
)
_MAY_ADD_INDEX: Final = text(
    "SELECT pg_has_role(relowner, 'USAGE') AND has_schema_privilege(relnamespace, 'CREATE')"
    " FROM pg_catalog.pg_class WHERE oid = to_regclass(:name)"
)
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


def complete_tables(
    connection: Connection, before: frozenset[str], created: frozenset[str]
) -> None:
    """Check the primary keys, create the origin, and give the objects just `created` the grants of those that existed `before`."""
    if (where := get_schema(connection)) is not None:
        _require_primary_keys(connection, where)
        origin.create(connection, where)
    if survivors := [table for table in TABLES if table.name in before]:
        model = locks if locks.name in before else survivors[0]
        for name in sorted(created):
            _copy_grants(connection, model, name)


def are_tables_ready(connection: Connection) -> bool:
    """Return whether all PostgreSQL tables and sequences exist, with their primary keys and the current schema version."""
    if len(migration.list_objects(connection)) < len(tables.TABLE_SET.privileges):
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


def has_due_index(connection: Connection) -> bool:
    """Return whether `holdfast_records_due` exists, and its build has finished."""
    name = qualify_name(connection, str(due_index.name))
    return bool(connection.scalar(_IS_INDEX_VALID, {"name": name}))


def add_due_index(connection: Connection) -> str | None:
    """Build `holdfast_records_due` while others write, in place of one whose build has failed. Return the remedy if not allowed."""
    options = {DEADLINE_OPTION: INDEX_BUILD_SECONDS, "no_parameters": True}
    connection.execution_options(isolation_level="AUTOCOMMIT", **options)
    table, columns = qualify_name(connection, records.name), ", ".join(due_index.columns.keys())
    dropping = f"DROP INDEX CONCURRENTLY IF EXISTS {qualify_name(connection, str(due_index.name))}"
    creation = f"CREATE INDEX CONCURRENTLY IF NOT EXISTS {due_index.name} ON {table} ({columns}) WHERE {tables.IS_IN_DUE_INDEX}"
    if not connection.scalar(_MAY_ADD_INDEX, {"name": table}):
        return f"have the owner run `{creation}`"
    # The short wait gives way to another client's build, before the server could end that one as a deadlock.
    for step, lock_ms in ((dropping, 200), (creation, 0)):
        if not poolers.is_pooled(connection):  # or the settings would reach other clients
            connection.exec_driver_sql(f"SET lock_timeout = {lock_ms}")
            connection.exec_driver_sql(f"SET statement_timeout = '{INDEX_BUILD_SECONDS}s'")
        if not has_due_index(connection):
            connection.exec_driver_sql(step)
    return None


def build_creation_script(where: str, roles: Sequence[str]) -> str:
    """Return the SQL that creates the store's tables in the PostgreSQL schema `where`, and grants `roles` their use."""
    further = [origin.build_creation(where)]
    return ddl.build_script(
        tables.TABLE_SET, where, roles, tables=TABLES, sequences=SEQUENCES, further=further
    )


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
    rows = connection.execute(_ACCESS, {"prefix": _build_prefix(connection)})
    return {row[0]: row[1] for row in rows}
