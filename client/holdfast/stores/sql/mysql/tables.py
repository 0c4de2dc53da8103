"""Creation and validation of the store's tables on MySQL and MariaDB.

Each DDL statement commits, so a client can die between creating a dropped table and recording the loss. The evidence is therefore
kept in the database, by steps that any number of clients may run at once or repeat:

* `holdfast_records` has a sentinel row under the empty key, which no user can have. The row is deleted before any other table is
  created, and is written again only by the transaction that checks for lost data.
* The row of `holdfast_store` is inserted before the last table, `holdfast_tokens`, is created. If that table exists first, or the
  procedure `holdfast_origin` of release 0.3.0 does, the row's `number` says that there was a store before.
* Without that procedure, dropping all tables leaves no trace. So every new store starts with a verification period.

A restore drops and creates one table after the other, and aborts if a client has created one in between. So a client repairs a
store only after it has stayed incomplete for a while.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from holdfast.errors import Unsuitable
from holdfast.runtime.logs import log
from holdfast.stores.base import overloaded_refusal
from holdfast.stores.sql.connections.driver_errors import get_sqlstate
from holdfast.stores.sql.connections.engines import READ_ONLY_OPTION
from holdfast.stores.sql.losses.markers import MARKER_ROW, is_reserved_row
from holdfast.stores.sql.mysql import ddl
from holdfast.stores.sql.schema import migration, tables
from holdfast.stores.sql.schema.namespaces import DDL_DENIED
from holdfast.stores.sql.schema.tables import (
    ADDED_TABLES,
    DETAILS_COLUMN,
    ORIGIN,
    VERSION,
    locks,
    records,
    requests,
    shares,
    store,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from sqlalchemy import Connection, Row

POLL_SECONDS: Final = 0.05
POLLS_BEFORE_REPAIR: Final = 30
"""How often a client must find the same tables missing before it creates them again."""

token_rows: Final = sa.Table(
    "holdfast_tokens",
    sa.MetaData(),
    sa.Column("token", sa.BigInteger, primary_key=True, autoincrement=True),
    sa.Column("salt", sa.BigInteger, primary_key=True, autoincrement=False),
    **ddl.TABLE_OPTIONS,
)
"""The table of recently drawn tokens. `salt` keeps rows apart that only lift the counter, so that no insert waits for another."""

TABLES: Final = (records, *(each for each in tables.TABLES if each is not records), token_rows)
SENTINEL: Final = dict.fromkeys(records.c.keys()) | {
    "key": "",
    "token": 0,
    "result": b"",
    "expires_ms": 2**62,
}

_ADDITIONS: Final = {
    records.name: ["canary FLOAT"],
    requests.name: ["KEY holdfast_requests_token (session, token)"],
}
"""What a table has only here: the column for `markers.MYSQL_CANARY`, and an index that saves a scan of a session's requests."""
_IS_OURS: Final = "table_schema = DATABASE() AND table_name IN ({})".format(
    ", ".join(f"'{each.name}'" for each in TABLES)
)
_OBJECTS: Final = (
    f"SELECT table_name AS name FROM information_schema.tables WHERE {_IS_OURS} UNION ALL SELECT routine_name"  # noqa: S608 - constants
    f" FROM information_schema.routines WHERE routine_schema = DATABASE() AND routine_name = '{ORIGIN}'"
)
_TABLES: Final = (
    "SELECT table_name AS name, engine AS engine, UNIX_TIMESTAMP(create_time) AS created,"  # noqa: S608 - constants
    f" coalesce(UNIX_TIMESTAMP(update_time), 0) AS written FROM information_schema.tables WHERE {_IS_OURS}"
    " AND engine IS NOT NULL"  # MariaDB lists a table that is just being dropped, without details
)
_COLUMNS: Final = f"SELECT table_name, column_name, data_type, column_key FROM information_schema.columns WHERE {_IS_OURS}"  # noqa: S608 - constants
_DELETE_SENTINEL: Final = (
    f"DELETE FROM {records.name} WHERE `key` = ''"  # noqa: S608 - constants
    f" AND (SELECT count(*) FROM information_schema.tables WHERE {_IS_OURS}) < {len(TABLES)}"
)
_INSERT_STORE_ROW: Final = (
    f"INSERT INTO {store.name} (id, version, token, number, swept_ms) VALUES (1, {VERSION}, 0,"  # noqa: S608 - constants
    f" EXISTS (SELECT 1 FROM ({_OBJECTS}) AS found WHERE name IN ('{token_rows.name}', '{ORIGIN}')), 0)"
    " ON DUPLICATE KEY UPDATE id = id"
)
_DETAILS_IN_CATALOG: Final = (
    "SELECT column_name FROM information_schema.columns"  # noqa: S608 - constants
    f" WHERE table_schema = DATABASE() AND table_name = '{locks.name}' AND column_name = '{DETAILS_COLUMN}'"
)
_ADDED_NAMES: Final = ", ".join(f"'{each.name}'" for each in (*ADDED_TABLES, shares))
_ADDED_IN_CATALOG: Final = (
    "SELECT table_name FROM information_schema.tables"  # noqa: S608 - constants
    f" WHERE table_schema = DATABASE() AND table_name IN ({_ADDED_NAMES})"
)
_ADD_DETAILS: Final = migration.build_details_addition(locks.name, "MEDIUMTEXT")
# MySQL has no ADD COLUMN IF NOT EXISTS.
_ADD_DETAILS_IF_MISSING: Final = (
    f"SET @holdfast_step = IF(EXISTS ({_DETAILS_IN_CATALOG}), 'DO 0', '{_ADD_DETAILS}')",
    "SET lock_wait_timeout = 2",
    "PREPARE holdfast_step FROM @holdfast_step",
    "EXECUTE holdfast_step",
    "DEALLOCATE PREPARE holdfast_step",
)
_READ_SHARES: Final = "SELECT * FROM holdfast_shares WHERE group_id = ''"
_WRITE_SHARES: Final = (
    f"INSERT INTO holdfast_shares {_READ_SHARES}",
    "DELETE FROM holdfast_shares WHERE group_id = '' LIMIT 1",
)
_DENIED_OR_DROPPED: Final = ("42501", "42P01")
_EXTENSION_LOCK: Final = "LEFT(CONCAT('holdfast ', DATABASE()), 64)"


def _list_creation_steps(present: Collection[str]) -> list[str]:
    """Return the statements that create the tables that are not `present`, and the row of `holdfast_store`."""
    steps = []
    for table in TABLES:
        if table is token_rows:
            steps += [_INSERT_STORE_ROW, "COMMIT"]
        if table.name not in present:
            steps.append(ddl.build_mysql_table(table, *_ADDITIONS.get(table.name, ())))
        if table is records and len(present) < len(TABLES):
            steps.append(_DELETE_SENTINEL)
    return steps


def build_mysql_script(accounts: Sequence[str]) -> str:
    """Return the SQL that creates the store's tables in the current database, and grants `accounts` their use."""
    privileges = {
        ("TABLE", each.name): "SELECT, INSERT, UPDATE, DELETE" for each in (*TABLES, shares)
    }
    grants = [each for account in accounts for each in ddl.build_mysql_grants(privileges, account)]
    extensions = [*_ADD_DETAILS_IF_MISSING, ddl.build_mysql_table(shares)]
    return "".join(f"{each};\n" for each in (*_list_creation_steps(()), *extensions, *grants))


def read_access(connection: Connection) -> dict[str, bool | None]:
    """Return, by name, whether the account may use each added table and extension; None means that it cannot see it."""
    found = set(connection.exec_driver_sql(_ADDED_IN_CATALOG).scalars())
    found.update(connection.exec_driver_sql(_DETAILS_IN_CATALOG).scalars())
    access = migration.describe_access(found)
    if shares.name in found:
        access[shares.name] = _may_use_shares(connection)
    return access


def _may_use_shares(connection: Connection) -> bool:
    """Have the server check the privileges on `holdfast_shares`. Any privilege on the database makes the catalog list it."""
    uses = [_READ_SHARES]
    if not connection.get_execution_options().get(READ_ONLY_OPTION):
        uses += _WRITE_SHARES
    try:
        for each in uses:
            connection.exec_driver_sql(f"EXPLAIN {each}").all()
    except DBAPIError as error:
        if get_sqlstate(error) not in _DENIED_OR_DROPPED:
            raise
        return False
    return True


def extend_tables(connection: Connection) -> None:
    """Add the missing `tables.EXTENSIONS`, if the account may.

    While an ALTER TABLE waits, as for a running dump, all workers wait behind it. So clients take turns, and each waits briefly.
    """
    if not connection.exec_driver_sql(f"SELECT GET_LOCK({_EXTENSION_LOCK}, 1)").scalar():
        raise overloaded_refusal("another client is extending the lock tables")
    try:
        connection.exec_driver_sql("SET lock_wait_timeout = 1")
        missing = migration.list_missing_extensions(read_access(connection))
        if DETAILS_COLUMN in missing:
            connection.exec_driver_sql(_ADD_DETAILS)
        if shares.name in missing:
            connection.exec_driver_sql(ddl.build_mysql_table(shares))
    except DBAPIError as error:
        if get_sqlstate(error) not in DDL_DENIED:
            raise
        log.info("this account cannot prepare the tables for shared locks: %s", error.orig)
    finally:
        if not connection.invalidated:
            connection.exec_driver_sql("SET lock_wait_timeout = @@innodb_lock_wait_timeout")
            connection.exec_driver_sql(f"DO RELEASE_LOCK({_EXTENSION_LOCK})")


def list_objects(connection: Connection) -> frozenset[str]:
    """Return the names of the tables that exist, and that of the procedure `holdfast_origin` if the account can see it."""
    return frozenset(connection.exec_driver_sql(_OBJECTS).scalars())


def describe_tables(connection: Connection) -> dict[str, Row[Any]]:
    """Return each table's `engine`, and `created` and `written` in Unix seconds. Without a write since it was opened, that is 0."""
    connection.exec_driver_sql("/*!80000 SET information_schema_stats_expiry = 0 */")  # not MariaDB
    return {each.name: each for each in connection.exec_driver_sql(_TABLES)}


def are_tables_ready(connection: Connection) -> bool:
    """Return whether all tables exist with the current schema version. Raise `Unsuitable` if one is not safe to use."""
    present, version = _read_state(connection)
    return len(present) == len(TABLES) and version is not None


def _read_state(connection: Connection) -> tuple[set[str], int | None]:
    """Return the names of the tables that exist, and the version in `holdfast_store` if it has its row."""
    present = _list_safe_tables(connection)
    return present, tables.read_version(connection) if store.name in present else None


def prepare_tables(connection: Connection) -> tuple[bool, frozenset[str]]:
    """Create and commit what is missing. Then lock the row of `holdfast_store`, and return whether the store has no marker.

    No created table is named, because the missing sentinel row tells every client of the loss.
    """
    present, version = state = _read_state(connection)
    if len(present) < len(TABLES) or version is None:
        for _ in range(POLLS_BEFORE_REPAIR if list_objects(connection) else 0):
            # Otherwise the restore would wait to drop the table that was read.
            connection.exec_driver_sql("COMMIT")
            time.sleep(POLL_SECONDS)
            if _read_state(connection) != state:
                raise overloaded_refusal("the lock tables are being created or restored")
        for step in _list_creation_steps(present):
            connection.exec_driver_sql(step)
    connection.execute(sa.select(store.c.id).with_for_update()).one()
    marker = sa.select(requests.c.request_id).where(is_reserved_row(requests, MARKER_ROW))
    return connection.scalar(marker) is None, frozenset()


def _list_safe_tables(connection: Connection) -> set[str]:
    """Return the names of the tables that exist. Raise `Unsuitable` if one lacks transactions or an exact primary key."""
    described = describe_tables(connection)
    keys: dict[str, dict[str, str]] = {}
    for name, column, kind, index in connection.exec_driver_sql(_COLUMNS):
        keys.setdefault(name, {}).update({column: kind} if index == "PRI" else {})
    # A table may be created or dropped between the two queries.
    present = described.keys() & keys.keys()
    for table in (each for each in TABLES if each.name in present):
        if (engine := described[table.name].engine) != "InnoDB":
            raise Unsuitable(
                f"the table {table.name} uses the storage engine {engine}, but locks need InnoDB's transactions; run "
                f"`ALTER TABLE {table.name} ENGINE=InnoDB`"
            )
        found = keys[table.name]
        if (
            found.keys() != set(table.primary_key.columns.keys())
            or found.get("key", "varbinary") != "varbinary"
        ):
            raise Unsuitable(
                f"the table {table.name} lacks its primary key, or its keys do not compare as bytes; restore its "
                "definition, which `holdfast sql-schema --mysql` prints"
            )
    return present
