"""The migration, grants, primary keys and creation script of the store's tables on PostgreSQL.

Invariant: a table that is added, or made again after it was dropped, gets the grants of the tables beside it. Otherwise only the
role that created it could go on working.

The "origin" is a domain that stores the oid of the first `holdfast_store` table. It survives when tables and sequences are dropped,
and is included in a schema-only dump. So it distinguishes recreated empty tables from a new store. No database object depends on
the domain, it never changes, and every role can read it.
"""

from __future__ import annotations

import shlex
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from sqlalchemy import func, select, text
from sqlalchemy.exc import DBAPIError

from holdfast.errors import Unsuitable
from holdfast.runtime.logs import log
from holdfast.stores.base import overloaded_refusal
from holdfast.stores.sql.connections.deadlines import DEADLINE_OPTION
from holdfast.stores.sql.connections.driver_errors import (
    describe_driver_error,
    get_sqlstate,
    is_transient,
)
from holdfast.stores.sql.postgresql import ddl, poolers
from holdfast.stores.sql.postgresql.schemas import CREATION_LOCK, lock_creation
from holdfast.stores.sql.schema import migration, tables
from holdfast.stores.sql.schema.namespaces import DDL_DENIED, get_schema, qualify_name, quote
from holdfast.stores.sql.schema.tables import (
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
    from collections.abc import Collection, Iterator, Sequence

    from sqlalchemy import Connection, Table

    from holdfast.stores.sql.schema.namespaces import Placement

# Not in `tables.py`, where it would import SQLAlchemy's PostgreSQL dialect for every database.
due_index.dialect_kwargs["postgresql_where"] = tables.IS_IN_DUE_INDEX

INDEX_BUILD_SECONDS: Final = 3_600
"""The time limit for building an index, which includes waiting for the transactions that are older than the build."""
MIGRATION_WAIT_MS: Final = 200
"""How long a client waits to add a column or a trigger. All workers wait behind it, and a running dump would keep them waiting."""
MIGRATION_PAUSE_SECONDS: Final = 1.0
"""How long the workers run undisturbed after such a wait was in vain."""
MIGRATION_LOCK: Final = CREATION_LOCK + 1
"""The id of the advisory transaction lock of the client whose turn it is to migrate, or to change a seal."""

_VERBATIM: Final = {"no_parameters": True}
_IS_INDEX_VALID: Final = text(
    "SELECT indisvalid FROM pg_catalog.pg_index WHERE indexrelid = to_regclass(:name)"
)
_MAY_ALTER: Final = text(
    "SELECT pg_has_role(relowner, 'USAGE') AND has_schema_privilege(relnamespace, 'CREATE')"
    " FROM pg_catalog.pg_class WHERE oid = to_regclass(:name)"
)
_GRANTS: Final = text(
    "SELECT privilege_type, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(grantee)) END"
    " FROM pg_catalog.pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))"
    " WHERE oid = to_regclass(:model) AND privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')"
)
_DETAILS_IN_CATALOG: Final = f"FROM pg_catalog.pg_attribute WHERE attname = '{DETAILS_COLUMN}' AND attrelid = to_regclass({{}})"
_DETAILS_COLUMN: Final = text(f"SELECT CAST(attname AS text) {_DETAILS_IN_CATALOG.format(':name')}")
_UNWRITABLE: Final = text(
    "SELECT DISTINCT name FROM unnest(CAST(:names AS text[])) AS name,"
    " unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege"
    " WHERE NOT has_table_privilege(to_regclass(:prefix || name), privilege) ORDER BY name"
).bindparams(names=[table.name for table in migration.ADDED_TABLES])
_UNIQUE_KEYS: Final = text(
    "SELECT name, ARRAY(SELECT CAST(attname AS text) FROM pg_catalog.pg_attribute"
    "  WHERE attrelid = indrelid AND attnum = ANY(indkey)) FROM unnest(CAST(:names AS text[])) AS name"
    " LEFT JOIN pg_catalog.pg_index ON indrelid = to_regclass(:prefix || name) AND indisunique AND indisvalid"
    " WHERE to_regclass(:prefix || name) IS NOT NULL"
).bindparams(names=[table.name for table in TABLES])


def prepare_tables(connection: Connection) -> tuple[bool, frozenset[str]]:
    """Run `migration.prepare_tables`, check the primary keys, create the origin, and give new objects the grants of the others."""
    before = migration.list_tables(connection)
    found = migration.prepare_tables(connection)
    if (where := get_schema(connection)) is not None:
        _require_primary_keys(connection, where)
        _create_origin(connection, where)
    if survivors := [table for table in TABLES if table.name in before]:
        model = locks if locks.name in before else survivors[0]
        for name in sorted(migration.list_tables(connection) - before):
            _copy_grants(connection, model, name)
    return found


def _create_origin(connection: Connection, where: str) -> None:
    """Create the origin if the role may. It is only evidence, so an event trigger that forbids DDL must not stop the client."""
    try:
        with connection.begin_nested():
            connection.exec_driver_sql(_build_origin(where), execution_options=_VERBATIM)
    except DBAPIError as error:
        if get_sqlstate(error) not in DDL_DENIED:
            raise
        log.info(
            "cannot create %s, so a loss of all tables may go unnoticed: %s", ORIGIN, error.orig
        )


def list_objects(connection: Connection) -> frozenset[str]:
    """Return the names of the tables and sequences that exist, and that of the column `hold_details` if it does."""
    # In this order, or tables that another client commits in between would seem to lack the column.
    found = migration.list_tables(connection)
    return found.union(
        connection.scalars(_DETAILS_COLUMN, {"name": qualify_name(connection, locks.name)})
    )


def migrate_tables(connection: Connection, missing: Collection[str]) -> None:
    """Do what `Dialect.migrate_tables` describes. The transaction must not have used `holdfast_locks`, or it could deadlock."""
    if not may_alter(connection, locks):
        reason = "it does not own them, or may not create tables in their schema"
        raise _build_refusal(connection, missing, reason)
    try:
        with take_ddl_turn(connection, migration.BLOCKED):
            _add_column_and_shares(connection)
    except DBAPIError as error:
        if get_sqlstate(error) in DDL_DENIED:
            raise _build_refusal(connection, missing, describe_driver_error(error)) from error
        raise


def may_alter(connection: Connection, table: Table) -> bool:
    """Return whether the role owns `table`, and may create objects in its schema."""
    return bool(connection.scalar(_MAY_ALTER, {"name": qualify_name(connection, table.name)}))


@contextmanager
def take_ddl_turn(connection: Connection, blocked: str) -> Iterator[None]:
    """Do what `Dialect.take_ddl_turn` describes. The turn lasts until the transaction ends."""
    if not connection.scalar(select(func.pg_try_advisory_xact_lock(MIGRATION_LOCK))):
        raise overloaded_refusal(blocked)
    try:
        with connection.begin_nested():
            yield
    except DBAPIError as error:
        if not is_transient(error):
            raise
        connection.exec_driver_sql(f"SELECT pg_sleep({MIGRATION_PAUSE_SECONDS})")
        raise overloaded_refusal(blocked) from error


def _add_column_and_shares(connection: Connection) -> None:
    lock_creation(connection)
    missing = migration.ADDITIONS - list_objects(connection)  # another client may have been faster
    connection.exec_driver_sql(f"SET LOCAL lock_timeout = {MIGRATION_WAIT_MS}")
    migration.add_column_and_shares(connection, missing)
    if shares.name in missing:
        _copy_grants(connection, locks, shares.name)


def _build_refusal(connection: Connection, missing: Collection[str], reason: str) -> Unsuitable:
    """Build the error with the script that adds what is `missing`. Each role gets the privileges that it has on the locks."""
    where, role = str(get_schema(connection)), connection.scalar(select(func.current_user()))
    added = [table for table in migration.ADDED_TABLES if table.name in missing]
    script = ddl.build_script(
        tables.TABLE_SET,
        where,
        (),
        tables=added,
        first=[_build_details_addition()],
        further=[each for table in added for each in _list_grants(connection, locks, table.name)],
    )
    command = (
        f"{tables.TABLE_SET.command} --schema {shlex.quote(where)} --role {shlex.quote(str(role))}"
    )
    denial = f"the PostgreSQL role {quote(str(role))} cannot migrate them ({reason})"
    return migration.build_refusal(missing, denial, command, script)


def require_privileges(connection: Connection, placement: Placement | None) -> None:
    """Raise `Unsuitable` if one of `migration.ADDED_TABLES` exists, but the role may not write it."""
    denied = connection.scalars(_UNWRITABLE, {"prefix": qualify_name(connection, "")}).all()
    if denied and placement is not None:
        raise Unsuitable(placement.explain_denial(f"permission denied for {', '.join(denied)}"))


def are_tables_ready(connection: Connection) -> bool:
    """Return whether all PostgreSQL tables and sequences exist, with their primary keys and the current schema version."""
    needed = {each.name for each in (*TABLES, shares)} | {each.name for each in SEQUENCES}
    if not needed <= migration.list_tables(connection):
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
    if not may_alter(connection, records):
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
    for grant in _list_grants(connection, model, name):
        connection.exec_driver_sql(grant, execution_options=_VERBATIM)


def _list_grants(connection: Connection, model: Table, name: str) -> list[str]:
    """Return the statements that give each role its privileges on the table `model` for the table or sequence `name` too."""
    prefix = qualify_name(connection, "")
    is_sequence = any(name == each.name for each in SEQUENCES)
    counterparts = {"INSERT": "USAGE", "DELETE": "USAGE"} if is_sequence else {}
    by_role: dict[str, set[str]] = {}
    for privilege, role in connection.execute(_GRANTS, {"model": prefix + model.name}):
        by_role.setdefault(role, set()).add(counterparts.get(privilege, privilege))
    return [
        f"GRANT {', '.join(sorted(privileges))} ON {prefix}{name} TO {role}"
        for role, privileges in by_role.items()
    ]
