"""The grants, primary keys and creation script of the store's tables on PostgreSQL.

Invariant: a table that is added, or made again after it was dropped, gets the grants of the tables beside it. Otherwise only the
role that created it could go on working.

The "origin" is a domain that stores the oid of the first `holdfast_store` table. It survives when tables and sequences are dropped,
and is included in a schema-only dump. So it distinguishes recreated empty tables from a new store. No database object depends on
the domain, it never changes, and every role can read it.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Final

from sqlalchemy import text

from holdfast.errors import Unsuitable
from holdfast.stores.sql.connections.deadlines import DEADLINE_OPTION
from holdfast.stores.sql.connections.engines import READ_ONLY_OPTION
from holdfast.stores.sql.postgresql import ddl, poolers
from holdfast.stores.sql.postgresql.schemas import lock_creation
from holdfast.stores.sql.schema import migration, tables
from holdfast.stores.sql.schema.namespaces import get_schema, qualify_name, quote
from holdfast.stores.sql.schema.tables import (
    ADDED_TABLES,
    DETAILS_COLUMN,
    ORIGIN,
    SEQUENCES,
    TABLES,
    due_index,
    locks,
    records,
    shares,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy import Connection, Table

# Not in `tables.py`, where it would import SQLAlchemy's PostgreSQL dialect for every database.
due_index.dialect_kwargs["postgresql_where"] = tables.IS_IN_DUE_INDEX

INDEX_BUILD_SECONDS: Final = 3_600
"""The time limit for building an index, which includes waiting for the transactions that are older than the build."""
EXTENSION_WAIT_MS: Final = 200
"""How long a client waits to add a column. All workers wait behind it, and a running dump would keep them waiting."""

_VERBATIM: Final = {"no_parameters": True}
_IS_INDEX_VALID: Final = text(
    "SELECT indisvalid FROM pg_catalog.pg_index WHERE indexrelid = to_regclass(:name)"
)
_MAY_EXTEND: Final = text(
    "SELECT pg_has_role(relowner, 'USAGE') AND has_schema_privilege(relnamespace, 'CREATE')"
    " FROM pg_catalog.pg_class WHERE oid = to_regclass(:name)"
)
_GRANTS: Final = text(
    "SELECT privilege_type, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(grantee)) END"
    " FROM pg_catalog.pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))"
    " WHERE oid = to_regclass(:model) AND privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')"
)
_DETAILS_IN_CATALOG: Final = f"FROM pg_catalog.pg_attribute WHERE attname = '{DETAILS_COLUMN}' AND attrelid = to_regclass({{}})"
_ACCESS: Final = text(
    "SELECT added, bool_and(has_table_privilege(to_regclass(:prefix || added), privilege))"  # noqa: S608 - constants
    " FROM unnest(CAST(:needed AS text[])) AS privilege,"
    " unnest(CAST(:added AS text[])) AS added GROUP BY added"
    f" UNION ALL SELECT '{DETAILS_COLUMN}', bool_or(true) {_DETAILS_IN_CATALOG.format(':prefix || :locks')}"
).bindparams(added=[table.name for table in (*ADDED_TABLES, shares)], locks=locks.name)
_UNIQUE_KEYS: Final = text(
    "SELECT name, ARRAY(SELECT CAST(attname AS text) FROM pg_catalog.pg_attribute"
    "  WHERE attrelid = indrelid AND attnum = ANY(indkey)) FROM unnest(CAST(:names AS text[])) AS name"
    " LEFT JOIN pg_catalog.pg_index ON indrelid = to_regclass(:prefix || name) AND indisunique AND indisvalid"
    " WHERE to_regclass(:prefix || name) IS NOT NULL"
).bindparams(names=[table.name for table in TABLES])


def prepare_tables(connection: Connection) -> tuple[bool, frozenset[str]]:
    """Run `migration.prepare_tables`, check the primary keys, create the origin, and give new objects the grants of the others."""
    before = migration.list_objects(connection)
    found = migration.prepare_tables(connection)
    if (where := get_schema(connection)) is not None:
        _require_primary_keys(connection, where)
        with migration.tolerate_denial(connection, ORIGIN, "a loss of all tables may go unnoticed"):
            connection.exec_driver_sql(_build_origin(where), execution_options=_VERBATIM)
    if survivors := [table for table in TABLES if table.name in before]:
        model = locks if locks.name in before else survivors[0]
        for name in sorted(migration.list_objects(connection) - before):
            _copy_grants(connection, model, name)
    return found


def extend_tables(connection: Connection) -> None:
    """Add the missing `tables.EXTENSIONS`, if the role owns the tables."""
    if not connection.scalar(_MAY_EXTEND, {"name": qualify_name(connection, locks.name)}):
        return
    lock_creation(connection)
    missing = migration.list_missing_extensions(read_access(connection))
    connection.exec_driver_sql(f"SET LOCAL lock_timeout = {EXTENSION_WAIT_MS}")
    migration.extend_tables(connection, missing)
    if shares.name in missing:
        _copy_grants(connection, locks, shares.name)


def are_tables_ready(connection: Connection) -> bool:
    """Return whether all PostgreSQL tables and sequences exist, with their primary keys and the current schema version."""
    needed = {each.name for each in TABLES} | {each.name for each in SEQUENCES}
    if not needed <= migration.list_objects(connection):
        return False
    return tables.read_version(connection) is not None and not _list_tables_without_key(connection)


def _list_tables_without_key(connection: Connection) -> list[Table]:
    rows = connection.execute(_UNIQUE_KEYS, {"prefix": qualify_name(connection, "")})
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
    options = {DEADLINE_OPTION: INDEX_BUILD_SECONDS, **_VERBATIM}
    connection.execution_options(isolation_level="AUTOCOMMIT", **options)
    table, columns = qualify_name(connection, records.name), ", ".join(due_index.columns.keys())
    dropping = f"DROP INDEX CONCURRENTLY IF EXISTS {qualify_name(connection, str(due_index.name))}"
    creation = f"CREATE INDEX CONCURRENTLY IF NOT EXISTS {due_index.name} ON {table} ({columns}) WHERE {tables.IS_IN_DUE_INDEX}"
    if not connection.scalar(_MAY_EXTEND, {"name": table}):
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
    return ddl.build_script(
        tables.TABLE_SET,
        where,
        roles,
        tables=(*TABLES, shares),
        sequences=SEQUENCES,
        first=[_build_details_addition()],
        further=[_build_origin(where)],
    )


def _build_details_addition() -> str:
    """Return SQL that adds `hold_details` to a table of an earlier release.

    It must come first in a script: with a weaker lock on the table already taken, it would deadlock with the workers.
    """
    table = f"'{locks.name}'"
    return f"""\
        DO $holdfast$ BEGIN
            IF to_regclass({table}) IS NOT NULL AND NOT EXISTS (SELECT {_DETAILS_IN_CATALOG.format(table)}) THEN
                SET LOCAL lock_timeout = '2s';
                {migration.build_details_addition(locks.name)};
            END IF;
        END $holdfast$"""


def _build_origin(schema: str) -> str:
    """Return SQL that creates the domain `holdfast_origin` if missing. It gets the same owner as the tables, so restores work."""
    table = f"{quote(schema)}.{tables.store.name}".replace("'", "''")
    return f"""\
        DO $holdfast$ DECLARE first record; BEGIN
            SELECT oid, relnamespace, relowner INTO first FROM pg_catalog.pg_class WHERE oid = to_regclass('{table}');
            IF NOT EXISTS (SELECT FROM pg_catalog.pg_type WHERE typnamespace = first.relnamespace AND typname = '{ORIGIN}')
                AND pg_has_role(first.relowner, 'USAGE') AND has_schema_privilege(first.relnamespace, 'CREATE')
                AND (has_schema_privilege(first.relowner, first.relnamespace, 'CREATE') OR current_setting('is_superuser') = 'on')
            THEN
                EXECUTE concat('CREATE DOMAIN ', first.relnamespace::regnamespace, '.{ORIGIN} AS bigint DEFAULT ', first.oid);
                EXECUTE concat('ALTER DOMAIN ', first.relnamespace::regnamespace, '.{ORIGIN} OWNER TO ', first.relowner::regrole);
            END IF;
        END $holdfast$"""  # noqa: S608 - the name is escaped


def _copy_grants(connection: Connection, model: Table, name: str) -> None:
    """Copy every role's privileges from the table `model` to the new table or sequence `name`, translating them for a sequence."""
    prefix = qualify_name(connection, "")
    is_sequence = any(name == each.name for each in SEQUENCES)
    counterparts = {"INSERT": "USAGE", "DELETE": "USAGE"} if is_sequence else {}
    for privilege, role in connection.execute(_GRANTS, {"model": prefix + model.name}).all():
        grant = f"GRANT {counterparts.get(privilege, privilege)} ON {prefix}{name} TO {role}"
        connection.exec_driver_sql(grant, execution_options=_VERBATIM)


def read_access(connection: Connection) -> dict[str, bool | None]:
    """Return, by name, whether the role may use each added table and extension; None means missing."""
    is_reading = connection.get_execution_options().get(READ_ONLY_OPTION)
    needed = ["SELECT"] if is_reading else ["SELECT", "INSERT", "UPDATE", "DELETE"]
    rows = connection.execute(_ACCESS, {"prefix": qualify_name(connection, ""), "needed": needed})
    return {row[0]: row[1] for row in rows}
