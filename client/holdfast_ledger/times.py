"""The migration that adds the times of bookings and reversals to a ledger that is in use.

It is a series of steps that each commit, and whoever opens the ledger next continues it. A ledger books at every stage, so a step
that fails is no error. No step rewrites a table:

1. The column is added without a default, so the existing rows have no time.
2. The column gets its default, from which every new row has its time. SQLite cannot add a default, and gets a trigger.
3. The index is built while others write. Only SQLite stops its writers, for one scan of the table.

Writers queue behind a step that waits for a table, so such a step gives up after `BRIEF_WAIT_MS`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

from holdfast.runtime.logs import log
from holdfast.runtime.root_spans import suppress_root_spans
from holdfast.stores.sql.connections.deadlines import DEADLINE_OPTION
from holdfast.stores.sql.connections.driver_errors import describe_driver_error
from holdfast.stores.sql.postgresql import poolers
from holdfast.stores.sql.schema.namespaces import qualify_name
from holdfast_ledger.errors import CommitUnknown
from holdfast_ledger.migration import MIGRATION_SECONDS
from holdfast_ledger.schema import CURRENT_TIME, LOCK_CLASS, TIME_COLUMNS

if TYPE_CHECKING:
    from sqlalchemy import Connection

    from holdfast_ledger.database import Database


_DESCRIBE: Final = {
    "sqlite": """SELECT type, dflt_value IS NOT NULL OR 'holdfast_' || :column IN (SELECT name FROM sqlite_master),
        :index IN (SELECT name FROM sqlite_master) FROM pragma_table_info(:table) WHERE name = :column""",
    "postgresql": """SELECT format_type(atttypid, NULL), atthasdef,
        (SELECT indisvalid FROM pg_catalog.pg_index WHERE indexrelid = to_regclass(:index))
        FROM pg_catalog.pg_attribute WHERE attrelid = to_regclass(:table) AND attname = :column""",
    "mysql": """SELECT column_type, column_default <> 'NULL', :index IN (SELECT index_name FROM information_schema.statistics
            WHERE table_schema = DATABASE() AND table_name = :table)
        FROM information_schema.columns WHERE table_schema = DATABASE() AND table_name = :table AND column_name = :column""",
}
"""The query for the type of a time column, whether it has its default, and whether it has its index."""

_ADD_COLUMN: Final = "ALTER TABLE {table} ADD COLUMN {column} {type}"
_SET_DEFAULT: Final = "ALTER TABLE {table} ALTER COLUMN {column} SET DEFAULT ({now})"
_STEPS: Final = {
    "sqlite": (
        [_ADD_COLUMN],
        [
            # A trial, because a trigger of the application that forbids updates would make every booking fail.
            "SAVEPOINT trial",
            "UPDATE {table} SET {column} = NULL WHERE rowid = (SELECT max(rowid) FROM {table})",
            "ROLLBACK TO trial",
            "CREATE TRIGGER holdfast_{column} AFTER INSERT ON {table} WHEN NEW.{column} IS NULL "
            "BEGIN UPDATE {table} SET {column} = {now} WHERE rowid = NEW.rowid; END",
        ],
        ["CREATE INDEX {name} ON {table} ({columns}) WHERE {column} IS NOT NULL"],
    ),
    "postgresql": (
        [_ADD_COLUMN],
        [_SET_DEFAULT],
        [
            "DROP INDEX CONCURRENTLY IF EXISTS {index}",  # what a failed build has left
            "CREATE INDEX CONCURRENTLY {name} ON {table} ({columns}) WHERE {column} IS NOT NULL",
        ],
    ),
    "mysql": (
        [f"{_ADD_COLUMN}, ALGORITHM=INSTANT"],
        [f"{_SET_DEFAULT}, ALGORITHM=INSTANT"],
        ["ALTER TABLE {table} ADD INDEX {name} ({columns}), ALGORITHM=INPLACE, LOCK=NONE"],
    ),
}


class Step(NamedTuple):
    """One step of the migration. The ledger records times as soon as only steps with `is_index` are left."""

    is_index: bool
    statements: list[str]


def add_times(database: Database) -> str | None:
    """Run the steps that are missing. Return None if the ledger records times, and otherwise the reason with its remedy."""
    tried: list[Step] = []
    cause = "another process is building the index"
    while isinstance(step := database.read_txn(_find_next_step), Step) and step not in tried:
        tried.append(step)
        try:
            _run_step(database, step)
        except (
            DBAPIError,
            CommitUnknown,
        ) as error:  # harmless if another process has made the step
            cause = describe_driver_error(error)
    database.has_times = step is None or (isinstance(step, Step) and step.is_index)
    if isinstance(step, Step):
        failure = (
            f"`{step.statements[-1]}` failed ({cause}). Open the ledger once as the owner of its tables, while no long "
            "transaction is running: see docs/operations/upgrading.md, 'The ledger'"
        )
        if not step.is_index:
            return f"the ledger does not record the times of bookings yet, because {failure}"
        log.warning("bookings(since=) reads the whole ledger until it has its index: %s", failure)
        return None
    return step


def _find_next_step(connection: Connection) -> Step | str | None:
    """Return the first step that is missing, or why the migration is impossible, or None if it is complete."""
    dialect, steps = connection.dialect, []
    for column in TIME_COLUMNS:
        (index,) = column.table.indexes
        name, wanted = str(index.name), column.type.compile(dialect)
        names = {
            "table": qualify_name(connection, column.table.name),
            "index": qualify_name(connection, name),
            "column": column.name,
        }
        found = connection.execute(text(_DESCRIBE[dialect.name]), names).first()
        if found is not None and found[0].upper() != wanted:
            return f"the ledger cannot record times, because {column} is {found[0]} and not {wanted}; rename that column"
        names |= {"name": name, "type": wanted, "now": CURRENT_TIME[dialect.name]}
        names["columns"] = ", ".join(each.name for each in index.columns)
        are_done = (False, False, False) if found is None else (True, *found[1:])
        for stage, templates in enumerate(_STEPS[dialect.name]):
            if not are_done[stage]:
                steps.append(Step(stage == 2, [each.format_map(names) for each in templates]))
    return min(steps, key=lambda step: step.is_index, default=None)


def _run_step(database: Database, step: Step) -> None:
    def execute(connection: Connection) -> None:
        options = {DEADLINE_OPTION: MIGRATION_SECONDS, "no_parameters": True}
        for statement in step.statements:
            connection.exec_driver_sql(statement, execution_options=options)

    if database.dialect == "sqlite":  # a writer that waits delays no other one
        database.write_txn(execute)
    elif database.dialect != "postgresql" or not step.is_index:
        database.brief_txn(execute)
    else:
        with suppress_root_spans(), database.engine.connect() as connection:
            connection.execution_options(isolation_level="AUTOCOMMIT")
            try:
                if poolers.is_pooled(connection) or _claim_build(connection, database.lock_wait_ms):
                    execute(connection)
            finally:
                connection.invalidate()  # ends the session's settings and its lock


def _claim_build(connection: Connection, lock_wait_ms: int) -> bool:
    """Limit the wait of an index build for older transactions, and return whether no other session builds. Two would deadlock."""
    connection.exec_driver_sql(f"SET lock_timeout = {lock_wait_ms}; SET statement_timeout = 0")
    return bool(connection.scalar(text(f"SELECT pg_try_advisory_lock({LOCK_CLASS})")))
