"""Prebuilt statements that share a round trip to the database.

`send` may only queue its statement. The queue is run, in order, before a result is read, before any other statement of the
connection, and with the commit. So a transaction behaves as if each statement had run when it was sent, except that its error
is raised later. psycopg and PyMySQL have a queue (`postgresql/pipeline.py`, `mysql/pipeline.py`); with SQLite
(`sqlite/pipeline.py`) and other drivers, `send` executes at once.

Two rules follow for the code of a transaction:
* Do not catch a statement's error around `send`. That works on SQLite, but with a queue the error comes from a later read or from
  the commit, outside the handler.
* Go on after `commit_early` only if that commit has decided nothing. The whole work is repeated if a later statement fails in
  certain ways, as when a prepared statement is lost (`postgresql/preparing.py`), and would then meet its own first commit.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from sqlalchemy import event

from holdfast.stores.sql.connections.engines import ENFORCER_OPTION

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from sqlalchemy import Connection, Engine, Executable, Row
    from sqlalchemy.exc import DBAPIError
    from sqlalchemy.pool import ConnectionPoolEntry, PoolProxiedConnection

    from holdfast.stores.sql.connections.deadlines import DeadlineEnforcer
    from holdfast.stores.sql.connections.prebuilt import BatchPipeline, Pipeline

type Rows = Iterable[Row[Any]]
type BatchRunner = Callable[[Connection, Sequence[Executable], Mapping[str, Any]], Row[Any] | None]
"""A function that sends statements with their commit, and returns the last one's row. Without a row, they have decided nothing."""

_PIPELINE: Final = "holdfast_pipeline"


class CommitFailed(Exception):
    """The COMMIT of `commit_early` has failed, or was not answered."""

    def __init__(self, error: DBAPIError) -> None:
        self.error = error


class PreparedStatementLost(Exception):
    """A prepared statement could not be used. Its transaction had no effect, and a repetition avoids the cause."""


def get_pipeline(connection: Connection | ConnectionPoolEntry) -> Pipeline | None:
    """Return the pipeline of a connection, if its driver has one."""
    return connection.info.get(_PIPELINE)


def send(connection: Connection, statement: Executable, values: Mapping[str, Any]) -> Rows:
    """Execute or queue `statement`, and return its rows. Pass a prebuilt statement, because compiled SQL is cached per object.

    A write without RETURNING has one empty row for each row that it has changed.
    """
    pipeline = get_pipeline(connection)
    if pipeline is not None:
        return pipeline.send(connection, statement, values)
    result = connection.execute(statement, values)
    return result.all() if result.returns_rows else list_changed_rows(result.rowcount)


def list_changed_rows(count: int) -> list[Any]:
    """Return the rows that `send` gives for a write without RETURNING."""
    return [()] * count


def first_row(rows: Rows) -> Row[Any] | None:
    """Return the first of the rows, or None."""
    return next(iter(rows), None)


def first_value(rows: Rows) -> int | None:
    """Return the first column of the first row as an integer, or None if there are no rows."""
    return next((int(each[0]) for each in rows), None)


def send_commit(connection: Connection) -> DBAPIError | None:
    """Run any queued statements together with the commit, and return the error of the commit, if it fails.

    Raises:
        DBAPIError: A statement has failed, and the commit was certainly not run.
    """
    pipeline = get_pipeline(connection)
    return None if pipeline is None else pipeline.run(connection, commits=True)


def may_be_closed(connection: Connection) -> bool:
    """Return whether the server seems to have closed an idle connection, so that the outcome of a commit would be unknown."""
    pipeline = cast("BatchPipeline | None", get_pipeline(connection))
    return pipeline is not None and pipeline.may_be_closed()


def commit_early(connection: Connection) -> None:
    """Commit together with the queued statements, whose rows can then be read. Without a pipeline the transaction goes on."""
    if (error := send_commit(connection)) is not None:
        raise CommitFailed(error)


def has_committed(connection: Connection | PoolProxiedConnection | ConnectionPoolEntry) -> bool:
    """Return whether `send_commit` has already committed the transaction, so that no separate COMMIT is needed."""
    pipeline: Pipeline | None = connection.info.get(_PIPELINE)
    return pipeline is not None and pipeline.is_idle


def begin_next_transaction(connection: Connection) -> None:
    """Begin another transaction on a connection for which `has_committed` is true, by running the engine's `begin` hooks."""
    connection.dispatch.begin(connection)


def ensure_transaction(connection: Connection) -> None:
    """Begin another transaction if `commit_early` has ended the last one."""
    if has_committed(connection):
        begin_next_transaction(connection)


def enable_pipelines(
    engine: Engine, enforcer: DeadlineEnforcer, create: Callable[..., Pipeline | None]
) -> None:
    """Give each connection of `engine` a pipeline from `create`, if any. Call this after adding the hooks for its setup."""
    engine.update_execution_options(**{ENFORCER_OPTION: enforcer})

    @event.listens_for(engine, "connect")
    def on_connect(connection: Any, entry: ConnectionPoolEntry) -> None:
        entry.info[_PIPELINE] = create(connection, enforcer.get_watch(connection))

    @event.listens_for(engine, "checkout")
    def on_checkout(_connection: object, entry: ConnectionPoolEntry, _proxy: object) -> None:
        if (pipeline := entry.info[_PIPELINE]) is not None:
            pipeline.clear()

    @event.listens_for(engine, "before_cursor_execute")
    @event.listens_for(engine, "commit")
    def run_queue(connection: Connection, *_: object) -> None:
        if (pipeline := connection.info[_PIPELINE]) is not None:
            pipeline.run(connection)

    @event.listens_for(engine, "connect", once=True)
    def after_first_connect(*_: object) -> None:
        # PyMySQL would send these to the server even without a transaction, and could hang on a connection that is only idle.
        for name in ("do_commit", "do_rollback"):
            setattr(
                engine.dialect, name, partial(_end_unless_committed, getattr(engine.dialect, name))
            )


def _end_unless_committed(
    end: Callable[[PoolProxiedConnection], None], connection: PoolProxiedConnection
) -> None:
    if not has_committed(connection):
        end(connection)
