"""Batching of SQL statements into one round trip with libpq's pipeline mode, through psycopg's low-level interface.

SQLAlchemy compiles each statement once, and psycopg converts the values. Their normal execution path costs several times as much
CPU as the server needs for the statement.

Invariant: a failure counts as a rollback only if the server has finished the pipeline. If the connection breaks, libpq blames
the first statement whose result is missing, although the server may have run them all and committed.

An application's thread may use `run_unattended`. A signal handler or an exception can stop that thread between any two steps:

    before `pipeline_sync`   the statements are only in libpq's buffer, so the server has begun nothing
    after it                 the server has them all, and commits or rolls back without a further message

So no transaction waits for that thread.
"""

from __future__ import annotations

import select
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

import psycopg
from psycopg import pq
from psycopg.adapt import PyFormat, Transformer
from sqlalchemy import event
from sqlalchemy.dialects.postgresql import psycopg as psycopg_dialect

from holdfast.connection.transport import NoResponse, NotSent
from holdfast.runtime import forks
from holdfast.runtime.logs import log
from holdfast.stores.sql.connections import pipeline
from holdfast.stores.sql.connections.driver_errors import describe_driver_error, is_read_only
from holdfast.stores.sql.connections.engines import READ_ONLY_OPTION
from holdfast.stores.sql.connections.prebuilt import (
    Compiled,
    QueuedStatement,
    bind_values,
    discard_pool,
    find_row_maker,
    wrap_error,
)
from holdfast.stores.sql.postgresql import poolers, preparing

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from contextlib import AbstractContextManager

    from psycopg.pq.abc import PGconn, PGresult
    from sqlalchemy import Connection, Engine, Executable
    from sqlalchemy.exc import DBAPIError
    from sqlalchemy.pool import ConnectionPoolEntry

    from holdfast.stores.sql.connections.deadlines import DeadlineEnforcer

PREPARED_STATEMENTS_MAX: Final = 100
"""The maximum number of prepared statements per connection. A statement with a list of keys counts once for each list length."""
UNATTENDED_BYTES_MAX: Final = 7_000
"""The most SQL and values that `run_unattended` sends. From 8 KiB on, libpq would send a part before `pipeline_sync`."""

_DIALECT: Final = psycopg_dialect.dialect(paramstyle="numeric_dollar")  # type: ignore[no-untyped-call]
_FAILED: Final = int(pq.ExecStatus.FATAL_ERROR)
_PREPARED: Final = int(pq.ExecStatus.COMMAND_OK)
_SYNCED: Final = int(pq.ExecStatus.PIPELINE_SYNC)
_PIPELINE_OFF: Final = int(pq.PipelineStatus.OFF)
_TEXT: Final = PyFormat.TEXT
_CONNECTED: Final = int(pq.ConnStatus.OK)
_IDLE: Final = int(pq.TransactionStatus.IDLE)


def is_supported() -> bool:
    """Return whether pipeline mode is usable. It needs support in libpq, and `select.poll`, which eventlet removes."""
    return psycopg.capabilities.has_pipeline() and hasattr(select, "poll")


def enable_pipelines(engine: Engine, enforcer: DeadlineEnforcer) -> None:
    """Give each connection of a psycopg engine its pipeline. Call this after `poolers.apply_connection_settings`."""
    create = partial(LibpqPipeline, switch=preparing.PreparingSwitch())
    pipeline.enable_pipelines(engine, enforcer, create)

    @event.listens_for(engine, "connect")
    def probe_pooler(_connection: object, entry: ConnectionPoolEntry) -> None:
        created = pipeline.get_pipeline(entry)
        if isinstance(created, LibpqPipeline) and poolers.needs_tracking_probe(entry):
            created.prepare_if_tracked()


_BEGIN: Final = Compiled("BEGIN ISOLATION LEVEL READ COMMITTED", has_plan=False)
_BEGIN_READ: Final = Compiled("BEGIN ISOLATION LEVEL REPEATABLE READ", has_plan=False)
_COMMIT: Final = Compiled("COMMIT", has_plan=False)

_Step: TypeAlias = tuple[QueuedStatement, bool]
"""One command in a pipeline: a statement, and whether the command executes it. Otherwise it prepares it."""


class _Failure(NamedTuple):
    statement: Compiled
    cause: psycopg.Error
    is_statement_lost: bool


class _NewName(NamedTuple):
    """The name of a statement that is being prepared, and the position of that command among the results."""

    name: bytes
    position: int


class _ResponseLate(Exception):
    """The server has sent nothing for as long as the caller wanted to wait."""


class LibpqPipeline:
    """The `Pipeline` of one psycopg connection."""

    def __init__(
        self,
        connection: psycopg.Connection[Any],
        deadline: AbstractContextManager[None],
        switch: preparing.PreparingSwitch | None = None,
    ) -> None:
        self._deadline = deadline
        self._pgconn: PGconn = connection.pgconn
        self._transformer = Transformer(connection)
        self._poller = select.poll()
        self._poller.register(self._pgconn.socket, select.POLLIN)
        self._may_prepare = connection.prepare_threshold is not None  # not yet behind a pooler
        self._is_tracked = False
        self._switch = switch or preparing.PreparingSwitch()
        # Once psycopg has prepared a statement, it deallocates all of the connection's at each rollback.
        connection.prepare_threshold = None
        self._names: dict[str, bytes] = {}
        """The names of the prepared statements, by their text."""
        self._new_names: dict[str, _NewName] = {}
        """The same for the statements that the current round trip prepares."""
        self._row_makers: dict[str, Callable[[Sequence[Any]], Any]] = {}
        self._queue: list[QueuedStatement] = []
        self._late_results: list[PGresult] | None = None
        """What has arrived of a response that `run_unattended` no longer waits for."""
        self._fork_cutoff = forks.SocketCutoff(self._pgconn.socket)

    def prepare_if_tracked(self) -> None:
        """Allow prepared statements if the pooler tracks them. Call this while connecting, which has a deadline of its own."""
        self._is_tracked = self._switch.is_on and preparing.probe_tracking(self._run_commands)
        self._may_prepare = self._is_tracked

    def _run_commands(self, commands: list[preparing.Command]) -> list[str]:
        self._pgconn.enter_pipeline_mode()
        for text, name in commands:
            if name is None:
                self._pgconn.send_query_params(text.encode(), None)
            else:
                self._pgconn.send_prepare(name.encode(), text.encode())
                self._pgconn.send_query_prepared(name.encode(), None)
        self._pgconn.pipeline_sync()
        results: list[PGresult] = []
        self._receive_all(results)
        last = results[-1]
        return [(last.get_value(row, 0) or b"").decode() for row in range(last.ntuples)]

    def send(
        self, connection: Connection, statement: Executable, values: Mapping[str, Any]
    ) -> QueuedStatement:
        """Queue a statement and return its rows lazily: reading them sends all queued statements."""
        schemas = connection.get_execution_options().get("schema_translate_map")
        compiled, ordered = bind_values(statement, _DIALECT, schemas and schemas.get(None), values)
        if bytes in map(type, ordered):
            # psycopg would escape them for a string literal, which depends on `standard_conforming_strings`.
            ordered = [rf"\x{each.hex()}" if type(each) is bytes else each for each in ordered]
        encoded = self._transformer.dump_sequence(ordered, [_TEXT] * len(ordered))
        queued = QueuedStatement(self, connection, compiled, encoded)
        self._queue.append(queued)
        return queued

    @property
    def is_idle(self) -> bool:
        """Whether the server has no open transaction on this connection."""
        return self._pgconn.transaction_status == _IDLE

    @property
    def is_ready(self) -> bool:
        """Whether the connection works, and has neither unsent statements nor unread results."""
        return self._pgconn.pipeline_status == _PIPELINE_OFF and self.is_idle and not self._queue

    def may_be_closed(self) -> bool:
        """Return whether the server has sent something to this idle connection, as it does when it closes it."""
        return bool(self._poller.poll(0))

    def clear(self) -> None:
        """Drop the statements of an abandoned transaction."""
        self._queue = []

    def _load_rows(self, compiled: Compiled, result: PGresult) -> list[Any]:
        if (make_row := self._row_makers.get(compiled.text)) is None:
            columns = tuple(((result.fname(at) or b"").decode(),) for at in range(result.nfields))
            make_row = self._row_makers[compiled.text] = find_row_maker(columns)
        self._transformer.set_pgresult(result)
        return self._transformer.load_rows(0, result.ntuples, make_row)

    def run(self, connection: Connection, *, commits: bool = False) -> DBAPIError | None:
        """Send all queued statements, followed by COMMIT if `commits`. See `Pipeline.run`."""
        queue, self._queue = self._queue, []
        if not queue and (self.is_idle or not commits):
            return None
        if self.is_idle:
            begin = (
                _BEGIN_READ if connection.get_execution_options().get(READ_ONLY_OPTION) else _BEGIN
            )
            queue.insert(0, QueuedStatement(self, connection, begin, None))
        if commits:
            queue.append(QueuedStatement(self, connection, _COMMIT, None))
        results: list[PGresult] = []
        was_preparing = self._switch.is_on
        try:
            with self._deadline:
                steps = self._send_all(queue)
                self._receive_all(results)
        except (psycopg.OperationalError, OSError) as lost:
            reported = next((each for each in results if each.status == _FAILED), None)
            cause = lost if reported is None else _build_driver_error(reported)
            error = wrap_error(connection, cause, is_disconnect=True)
            if commits:
                return error
            raise error from cause
        except BaseException as interruption:
            connection.invalidate(interruption)  # it cannot leave pipeline mode with results unread
            raise
        failure = self._load_results(steps, results)
        if failure is None:
            return None
        if was_preparing and failure.is_statement_lost and failure.statement is not _COMMIT:
            raise pipeline.PreparedStatementLost from failure.cause
        error = wrap_error(connection, failure.cause, is_disconnect=is_read_only(failure.cause))
        if failure.statement is _COMMIT:
            return error
        raise error from failure.cause

    def _load_results(self, steps: list[_Step], results: list[PGresult]) -> _Failure | None:
        """Keep the rows of `steps`, up to the one that has failed. Return that failure, if any."""
        for (queued, is_executed), result in zip(steps, results, strict=True):
            if result.status == _FAILED:
                cause = _build_driver_error(result)
                return _Failure(queued.compiled, cause, _is_statement_lost(result))
            if is_executed:
                queued.rows = self._load_rows(queued.compiled, result) if result.ntuples else ()
        return None

    def run_unattended(
        self,
        seconds: float,
        connection: Connection,
        statements: Sequence[Executable],
        values: Mapping[str, Any],
    ) -> Any:
        """Run statements as one implicit transaction, and return the last one's row or None (`BatchRunner`).

        Unless `is_ready` is true afterwards, call `finish_abandoned`.

        Raises:
            NotSent: The statements had no effect. If one has failed, `run` will report its error.
            NoResponse: They may have been committed. The response took more than `seconds`, or the connection is lost.
        """
        if self.may_be_closed() or not poolers.can_omit_begin(connection):
            raise NotSent("the connection does not suit an implicit transaction")
        poolers.begin_transaction(connection)
        for each in statements:
            self.send(connection, each, values)
        queue = self._queue
        self.clear()
        if sum(map(_count_bytes, queue)) > UNATTENDED_BYTES_MAX:
            raise NotSent("the statements are too long")
        results: list[PGresult] = []
        try:
            steps = self._send_all(queue)
            self._receive_all(results, seconds * 1000)
        except _ResponseLate:
            self._late_results = results
            raise NoResponse(f"no response within {seconds:.3g} s") from None
        except psycopg.OperationalError as lost:
            raise NoResponse(describe_driver_error(lost)) from lost
        if len(results) > len(steps):
            raise NoResponse(f"the commit has failed: {_build_driver_error(results[-1])}")
        if self._load_results(steps, results) is not None:
            raise NotSent("a statement has failed")
        return next(iter(queue[-1]), None)

    def finish_abandoned(self, connection: Connection, *, may_wait: bool) -> None:
        """Make the connection ready again after `run_unattended`, or invalidate it."""
        if self._pgconn.status != _CONNECTED:
            discard_pool(connection, None)
        elif self._late_results is not None and may_wait:
            self._drop_late_response(connection, self._late_results)
        elif not self.is_ready:
            connection.invalidate()  # the server is not at fault, so the pool stays

    def _drop_late_response(self, connection: Connection, results: list[PGresult]) -> None:
        self._late_results = None
        try:
            with self._deadline:
                self._receive_all(results)
        except (psycopg.OperationalError, OSError) as lost:
            log.debug("a connection was lost before its late response: %s", lost)
            discard_pool(connection, lost)

    def _send_all(self, queue: list[QueuedStatement]) -> list[_Step]:
        """Send the statements in `queue`. Return one step for each expected result."""
        pgconn = self._pgconn
        steps: list[_Step] = []
        may_prepare = self._may_prepare and self._switch.is_on
        pgconn.enter_pipeline_mode()
        for queued in queue:
            text = queued.compiled.text
            name = None
            if may_prepare and queued.compiled.has_plan:
                name = self._names.get(text) or self._send_prepare(queued, steps)
            if name is None:
                pgconn.send_query_params(text.encode(), queued.values)
            else:
                pgconn.send_query_prepared(name, queued.values)
            steps.append((queued, True))
        pgconn.pipeline_sync()
        return steps

    def _send_prepare(self, queued: QueuedStatement, steps: list[_Step]) -> bytes | None:
        """Prepare a statement once in this round trip, as a further step. Return its name, or None if there are too many."""
        text = queued.compiled.text
        if text in self._new_names:
            return self._new_names[text].name
        if len(self._names) >= PREPARED_STATEMENTS_MAX:
            return None
        name = preparing.derive_name(text)
        self._pgconn.send_prepare(name, text.encode())
        self._new_names[text] = _NewName(name, len(steps))
        steps.append((queued, False))
        return name

    def _keep_new_names(self, results: list[PGresult]) -> None:
        """Remember the names that are now taken, because preparing one again would fail.

        A pooler takes a name even if the server has refused or skipped the statement, and prepares it at its next use.
        """
        for text, (name, position) in self._new_names.items():
            if self._is_tracked or results[position].status == _PREPARED:
                self._names[text] = name
        self._new_names.clear()

    def _receive_all(self, results: list[PGresult], silence_ms: float | None = None) -> None:
        """Read all results of the pipeline into `results`. Raise if the connection breaks or is shut down at its deadline."""
        pgconn = self._pgconn
        while pgconn.flush():
            writable = select.poll()
            writable.register(pgconn.socket, select.POLLIN | select.POLLOUT)
            self._wait(writable, silence_ms)
        while True:
            while pgconn.is_busy():
                self._wait(self._poller, silence_ms)
            result = pgconn.get_result()
            if result is None:
                if pgconn.status != _CONNECTED:
                    raise psycopg.OperationalError("the connection is lost")
            elif (status := result.status) == _SYNCED:
                # Before the connection counts as ready, so that an interrupt cannot make it forget a name.
                if self._new_names:
                    self._keep_new_names(results)
                pgconn.exit_pipeline_mode()
                return
            else:
                results.append(result)
                if status == _FAILED and _is_statement_lost(result):
                    self._switch.turn_off(str(_build_driver_error(result)))

    def _wait(self, poller: select.poll, silence_ms: float | None) -> None:
        if not poller.poll(silence_ms):
            raise _ResponseLate
        self._pgconn.consume_input()


def _count_bytes(queued: QueuedStatement) -> int:
    return len(queued.compiled.text.encode()) + sum(map(len, filter(None, queued.values)))


def _read_error_field(result: PGresult, field: pq.DiagnosticField) -> str:
    return (result.error_field(field) or b"").decode(errors="replace")


def _is_statement_lost(result: PGresult) -> bool:
    return preparing.is_statement_lost(
        _read_error_field(result, pq.DiagnosticField.SQLSTATE),
        _read_error_field(result, pq.DiagnosticField.SOURCE_FUNCTION),
        _read_error_field(result, pq.DiagnosticField.MESSAGE_PRIMARY),
    )


def _build_driver_error(result: PGresult) -> psycopg.Error:
    state = _read_error_field(result, pq.DiagnosticField.SQLSTATE)
    message = result.error_field(pq.DiagnosticField.MESSAGE_PRIMARY) or result.error_message
    try:
        kind = psycopg.errors.lookup(state)
    except KeyError:
        kind = psycopg.OperationalError
    return kind(message.decode(errors="replace"))
