"""Creation, migration and validation of the store's tables on MySQL and MariaDB.

Each DDL statement commits, so a client can die between creating a dropped table and recording the loss. The evidence is therefore
kept in the database, by steps that any number of clients may run at once or repeat:

* `holdfast_records` has a sentinel row under the empty key, which no user can have. The row is deleted before any other table is
  created, and is written again only by the transaction that checks for lost data.
* The row of `holdfast_store` is inserted before the last table, `holdfast_tokens`, is created. If that table exists first, or the
  procedure `holdfast_origin` does, the row's `number` says that there was a store before. That reads stored data of 0.3.0.
* Without that procedure, dropping all tables leaves no trace. So every new store starts with a verification period.
  Dropping the tables is also all that it takes to remove a store for good.

A restore drops and creates one table after the other, and aborts if a client has created one in between. So a client repairs or
migrates a store only after it has stayed incomplete for a while.
"""

from __future__ import annotations

import shlex
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from holdfast.errors import Unsuitable
from holdfast.stores.base import overloaded_refusal
from holdfast.stores.sql.connections.driver_errors import (
    describe_driver_error,
    get_sqlstate,
    is_transient,
)
from holdfast.stores.sql.losses.markers import MARKER_ROW, is_reserved_row
from holdfast.stores.sql.mysql import ddl
from holdfast.stores.sql.schema import migration, tables
from holdfast.stores.sql.schema.namespaces import DDL_DENIED
from holdfast.stores.sql.schema.tables import (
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
    from collections.abc import Callable, Collection, Iterator, Sequence

    from sqlalchemy import Connection, Row

POLL_SECONDS: Final = 0.05
POLLS_BEFORE_REPAIR: Final = 30
"""How often a client must find the same tables missing before it creates them."""
MIGRATION_WAIT_SECONDS: Final = 1
"""How long a client waits to add a column or a trigger, while all workers wait behind it. MySQL has no shorter timeout."""
MIGRATION_PAUSE_SECONDS: Final = 3.0
"""How long the workers run undisturbed after such a wait was in vain."""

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
_SHARES_IN_CATALOG: Final = (
    "SELECT table_name FROM information_schema.tables"  # noqa: S608 - constants
    f" WHERE table_schema = DATABASE() AND table_name = '{shares.name}'"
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
_USES_OF_SHARES: Final = (
    "INSERT INTO holdfast_shares SELECT * FROM holdfast_shares WHERE group_id = ''",
    "DELETE FROM holdfast_shares WHERE group_id = '' LIMIT 1",
)
_USE_OF_WORKER: Final = "DELETE FROM holdfast_locks WHERE `key` = '' LIMIT 1"
_ALL_PRIVILEGES: Final = "SELECT, INSERT, UPDATE, DELETE"
_MIGRATION_LOCK: Final = "LEFT(CONCAT('holdfast ', DATABASE()), 64)"


def _list_creation_steps(present: Collection[str]) -> list[str]:
    """Return the statements that create the tables that are not `present`, and the row of `holdfast_store`."""
    steps = []
    for table in TABLES:
        if table is token_rows:
            if shares.name not in present:
                steps.append(ddl.build_mysql_table(shares))
            steps += [_INSERT_STORE_ROW, "COMMIT"]
        if table.name not in present:
            steps.append(ddl.build_mysql_table(table, *_ADDITIONS.get(table.name, ())))
        if table is records and any(each.name not in present for each in TABLES):
            steps.append(_DELETE_SENTINEL)
    return steps


def build_mysql_script(accounts: Sequence[str]) -> str:
    """Return the SQL that creates the store's tables in the current database, and grants `accounts` their use."""
    privileges = {("TABLE", each.name): _ALL_PRIVILEGES for each in (*TABLES, shares)}
    grants = [each for account in accounts for each in ddl.build_mysql_grants(privileges, account)]
    return _join_statements(*_list_creation_steps(()), *_ADD_DETAILS_IF_MISSING, *grants)


def _join_statements(*statements: str) -> str:
    return "".join(f"{each};\n" for each in statements)


def migrate_tables(connection: Connection, missing: Collection[str]) -> None:
    """Do what `Dialect.migrate_tables` describes. A table on which the account has no privilege seems to be missing too."""
    _require_steady_state(connection, list_objects, list_objects(connection))
    try:
        with take_ddl_turn(connection, migration.BLOCKED):
            # Another client may have been faster.
            for step in _list_migration_steps(migration.ADDITIONS - list_objects(connection)):
                connection.exec_driver_sql(step)
    except DBAPIError as error:
        if get_sqlstate(error) in DDL_DENIED:
            raise _build_refusal(connection, missing, describe_driver_error(error)) from error
        raise


@contextmanager
def take_ddl_turn(connection: Connection, blocked: str) -> Iterator[None]:
    """Do what `Dialect.take_ddl_turn` describes. The turn ends with the block, and so before the transaction does."""
    if not connection.exec_driver_sql(f"SELECT GET_LOCK({_MIGRATION_LOCK}, 0)").scalar():
        raise overloaded_refusal(blocked)
    try:
        connection.exec_driver_sql(f"SET lock_wait_timeout = {MIGRATION_WAIT_SECONDS}")
        yield
    except DBAPIError as error:
        if not is_transient(error):
            raise
        connection.exec_driver_sql(f"DO SLEEP({MIGRATION_PAUSE_SECONDS})")
        raise overloaded_refusal(blocked) from error
    finally:
        if not connection.invalidated:
            connection.exec_driver_sql("SET lock_wait_timeout = @@innodb_lock_wait_timeout")
            connection.exec_driver_sql(f"DO RELEASE_LOCK({_MIGRATION_LOCK})")


def _list_migration_steps(missing: Collection[str]) -> list[str]:
    steps = {DETAILS_COLUMN: _ADD_DETAILS, shares.name: ddl.build_mysql_table(shares)}
    return [step for name, step in steps.items() if name in missing]


def _build_refusal(connection: Connection, missing: Collection[str], reason: str) -> Unsuitable:
    """Build the error with the script that adds what is `missing`. An account that only reads is granted no more than that."""
    account, database = connection.exec_driver_sql("SELECT CURRENT_USER(), DATABASE()").one()
    privileges = _ALL_PRIVILEGES if _is_allowed(connection, _USE_OF_WORKER) else "SELECT"
    script = _join_statements(
        f"USE {ddl.quote_mysql(database)}",
        f"SET lock_wait_timeout = {MIGRATION_WAIT_SECONDS}",
        *_list_migration_steps(missing),
        *ddl.build_mysql_grants({("TABLE", shares.name): privileges}, account),
    )
    command = f"{tables.TABLE_SET.command} --mysql --role {shlex.quote(account)}"
    denial = f"the account {account} cannot add or use that ({reason})"
    return migration.build_refusal(missing, denial, command, script)


def require_privileges(connection: Connection) -> None:
    """Raise `Unsuitable` if the account may not write `holdfast_shares`, although it can see that table."""
    if not all(_is_allowed(connection, each) for each in _USES_OF_SHARES):
        account = connection.exec_driver_sql("SELECT CURRENT_USER()").scalar_one()
        (grant,) = ddl.build_mysql_grants({("TABLE", shares.name): _ALL_PRIVILEGES}, account)
        raise Unsuitable(
            f"the account {account} may not write the lock table {shares.name}. Have an administrator run, in this database, "
            f"the SQL that `{tables.TABLE_SET.command} --mysql --role {shlex.quote(account)}` prints, which includes: {grant}"
        )


def _is_allowed(connection: Connection, statement: str) -> bool:
    """Have the server check the account's privileges for `statement`, without running it."""
    try:
        connection.exec_driver_sql(f"EXPLAIN {statement}").all()
    except DBAPIError as error:
        if get_sqlstate(error) in DDL_DENIED:
            return False
        raise
    return True


def list_objects(connection: Connection) -> frozenset[str]:
    """Return the names of the tables, the column `hold_details` and the procedure `holdfast_origin` that the account can see."""
    query = f"{_OBJECTS} UNION ALL {_SHARES_IN_CATALOG} UNION ALL {_DETAILS_IN_CATALOG}"
    return frozenset(connection.exec_driver_sql(query).scalars())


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
        if found := list_objects(connection):
            _require_steady_state(connection, _read_state, state)
        for step in _list_creation_steps(present | (found & {shares.name})):
            connection.exec_driver_sql(step)
    connection.execute(sa.select(store.c.id).with_for_update()).one()
    marker = sa.select(requests.c.request_id).where(is_reserved_row(requests, MARKER_ROW))
    return connection.scalar(marker) is None, frozenset()


def _require_steady_state(
    connection: Connection, read: Callable[[Connection], object], state: object
) -> None:
    """Raise `Refusal` unless `read` keeps returning `state` for a while, which shows that nobody is creating the tables."""
    for _ in range(POLLS_BEFORE_REPAIR):
        # Otherwise the restore would wait to drop the table that was read.
        connection.exec_driver_sql("COMMIT")
        time.sleep(POLL_SECONDS)
        if read(connection) != state:
            raise overloaded_refusal("the lock tables are being created or restored")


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
