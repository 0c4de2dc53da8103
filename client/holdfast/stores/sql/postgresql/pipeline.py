"""Batching of SQL statements into one query message (`whole_requests.py`), through psycopg's low-level interface.

SQLAlchemy compiles each statement once, and psycopg converts the values. Their normal execution path costs several times as much
CPU as the server needs for the statement. The server stops at the first statement that fails.

Invariant: a failure counts as a rollback only if the server has finished the query. If the connection breaks, libpq blames
the first statement whose result is missing, although the server may have run them all and committed.

An application's thread may use `run_unattended`. A signal handler or an exception can stop that thread between any two steps:

    before the message's last byte   the server has begun nothing
    after it                         the server commits or rolls back without a further message

So no transaction waits for that thread. Queries that bind values have several messages, but they lock no row.

With psycopg2, a lock takes more round trips, as it does with psycopg 3 on a libpq before 14. With psycopg2, a reader of a shared
lock that is suspended in the middle of a call can also delay the renewals of the key's other readers, for up to 5 s.
"""

from __future__ import annotations

import select
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import psycopg
from psycopg import pq
from psycopg.adapt import PyFormat, Transformer
from sqlalchemy import event
from sqlalchemy.dialects.postgresql import psycopg as psycopg_dialect

from holdfast.runtime import forks
from holdfast.runtime.logs import log
from holdfast.stores.connection.transport import NoResponse, NotSent
from holdfast.stores.sql.connections import pipeline
from holdfast.stores.sql.connections.driver_errors import (
    DEADLOCK_STATES,
    describe_driver_error,
    get_sqlstate,
    is_read_only,
)
from holdfast.stores.sql.connections.engines import BINDS_OPTION, READ_ONLY_OPTION
from holdfast.stores.sql.connections.prebuilt import (
    Compiled,
    QueuedStatement,
    bind_values,
    discard_connections,
    find_row_maker,
    wrap_error,
)
from holdfast.stores.sql.postgresql import poolers, preparing

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from contextlib import AbstractContextManager

    from psycopg.abc import Buffer
    from psycopg.pq.abc import PGconn, PGresult
    from sqlalchemy import Connection, Engine, Executable
    from sqlalchemy.exc import DBAPIError
    from sqlalchemy.pool import ConnectionPoolEntry

    from holdfast.stores.sql.connections.deadlines import DeadlineEnforcer

_DIALECT: Final = psycopg_dialect.dialect(paramstyle="numeric_dollar")  # type: ignore[no-untyped-call]
_FAILED: Final = int(pq.ExecStatus.FATAL_ERROR)
_SYNCED: Final = int(pq.ExecStatus.PIPELINE_SYNC)
_TEXT: Final = PyFormat.TEXT
_CONNECTED: Final = int(pq.ConnStatus.OK)
_IDLE: Final = int(pq.TransactionStatus.IDLE)


def is_supported() -> bool:
    """Return whether pipelines work. They need `select.poll`, which eventlet removes, and the pipeline mode of libpq 14."""
    return hasattr(select, "poll") and psycopg.Pipeline.is_supported()


def enable_pipelines(engine: Engine, enforcer: DeadlineEnforcer, *, may_prepare: bool) -> None:
    """Give each connection of a psycopg engine its pipeline. Call this after `poolers.apply_connection_settings`."""
    create = partial(LibpqPipeline, switch=preparing.PreparingSwitch(is_on=may_prepare))
    pipeline.enable_pipelines(engine, enforcer, create)

    @event.listens_for(engine, "connect")
    def probe_pooler(_connection: object, entry: ConnectionPoolEntry) -> None:
        created = pipeline.get_pipeline(entry)
        if isinstance(created, LibpqPipeline) and poolers.has_pooler(entry):
            created.adapt_to_pooler()


_BEGIN: Final = Compiled("BEGIN ISOLATION LEVEL READ COMMITTED", has_plan=False)
_BEGIN_READ: Final = Compiled("BEGIN ISOLATION LEVEL REPEATABLE READ", has_plan=False)
_COMMIT: Final = Compiled("COMMIT", has_plan=False)
_ROLLBACK_STATES: Final = ("0A", "22", "23", "25", "26", "3F", "42", "53", "55", *DEADLOCK_STATES)
"""The SQLSTATE prefixes of the errors that cannot follow a commit. An implicit commit fails as an error of the last statement."""


class _Batch(NamedTuple):
    """What one query message has asked for.

    Attributes:
        steps: For each expected result, its statement, and whether the step executes it. Otherwise the step is its preparation.
        prepared: The texts of the statements that have a preparation.
    """

    steps: list[tuple[QueuedStatement, bool]]
    prepared: set[str]


class _Failure(NamedTuple):
    statement: Compiled
    cause: psycopg.Error
    is_caused_by_preparing: bool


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
        self._quote = pq.Escaping(self._pgconn).escape_literal
        self._switch = switch or preparing.PreparingSwitch()
        self._prepared: preparing.PreparedStatements | None = None
        if connection.prepare_threshold is not None:
            self._prepared = preparing.PreparedStatements(
                self._switch, self._quote, is_pooled=False
            )
        self._row_makers: dict[str, Callable[[Sequence[Any]], Any]] = {}
        self._queue: list[QueuedStatement] = []
        self._sends_begin_alone = False
        """Whether the pooler answers a query that begins with BEGIN by itself, as PgDog does, and so hides its other results."""
        self._is_response_late = False
        """Whether `run_unattended` has stopped waiting for a response."""
        self._fork_cutoff = forks.SocketCutoff(self._pgconn.socket)

    def adapt_to_pooler(self) -> None:
        """Find out how the pooler treats BEGIN and prepared statements. Call this while connecting, which has its own deadline."""
        may_prepare = self._prepared is not None and self._switch.is_on
        self._prepared = None
        self._sends_begin_alone = not self._query_column("BEGIN; SELECT 1")
        if may_prepare and preparing.probe_tracking(
            self._query_column, self._prepare_probe, self._close_probe
        ):
            self._prepared = preparing.PreparedStatements(self._switch, self._quote, is_pooled=True)
        self._query_column("COMMIT")

    def _query_column(self, text: str) -> list[str]:
        results: list[PGresult] = []
        self._pgconn.send_query(text.encode())
        self._receive_all(results)
        last = results[-1]
        return [(last.get_value(row, 0) or b"").decode() for row in range(last.ntuples)]

    def _prepare_probe(self, name: str, text: str) -> None:
        self._pgconn.send_prepare(name.encode(), text.encode())
        self._receive_all([])

    def _close_probe(self, name: str) -> None:
        """Remove a prepared statement, if possible with a message of the protocol, because Supavisor may forbid DEALLOCATE."""
        if psycopg.capabilities.has_send_close_prepared():
            self._pgconn.send_close_prepared(name.encode())
        else:
            self._pgconn.send_query(f"DEALLOCATE {name}".encode())
        self._receive_all([])

    def send(
        self, connection: Connection, statement: Executable, values: Mapping[str, Any]
    ) -> QueuedStatement:
        """Queue a statement and return its rows lazily: reading them sends all queued statements."""
        compiled, ordered = _compile(connection, statement, values)
        literals = list(map(self._build_literal, ordered))
        queued = QueuedStatement(self, connection, compiled, literals)
        self._queue.append(queued)
        return queued

    def _build_literal(self, value: object) -> bytes:
        if value is None:
            return b"NULL"
        if type(value) is int:
            return b"'%d'" % value
        if type(value) is bytes:
            # psycopg would escape it for a string literal, which depends on `standard_conforming_strings`.
            value = rf"\x{value.hex()}"
        text = self._dump(value)
        return b"NULL" if text is None else self._quote(text)

    def _dump(self, value: object) -> Buffer | None:
        return self._transformer.get_dumper(value, _TEXT).dump(value)

    @property
    def is_idle(self) -> bool:
        """Whether the server has no open transaction on this connection."""
        return self._pgconn.transaction_status == _IDLE

    @property
    def is_ready(self) -> bool:
        """Whether the connection works, and has neither unsent statements nor unread results."""
        return self.is_idle and not self._queue and not self._pgconn.pipeline_status

    def may_be_closed(self) -> bool:
        """Return whether the server has sent something to this idle connection, as it does when it closes it."""
        return bool(self._poller.poll(0))

    def clear(self) -> None:
        """Drop the statements of an abandoned transaction."""
        self._queue = []

    def _load_rows(self, compiled: Compiled, result: PGresult) -> list[Any]:
        if not result.ntuples:
            return pipeline.list_changed_rows(result.command_tuples or 0)
        if (make_row := self._row_makers.get(compiled.text)) is None:
            columns = tuple(((result.fname(at) or b"").decode(),) for at in range(result.nfields))
            make_row = self._row_makers[compiled.text] = find_row_maker(columns)
        self._transformer.set_pgresult(result)
        return self._transformer.load_rows(0, result.ntuples, make_row)

    def run(self, connection: Connection, *, commits: bool = False) -> DBAPIError | None:
        """Send all queued statements, followed by COMMIT if `commits`. See `Pipeline.run`."""
        if not self._queue and (self.is_idle or not commits):
            return None
        queue = self._take_queue(connection)
        if commits:
            queue.append(QueuedStatement(self, connection, _COMMIT, ()))
        return self._run_exchange(connection, partial(self._exchange, queue), commits=commits)

    def run_bound(
        self, connection: Connection, statement: Executable, values: Mapping[str, str]
    ) -> None:
        """Run the queued statements and then `statement` in one round trip. See `BatchPipeline.run_bound`."""
        compiled, ordered = _compile(connection, statement, values)
        bound = QueuedStatement(self, connection, compiled, [each.encode() for each in ordered])
        exchange = partial(self._exchange_bound, self._take_queue(connection), bound)
        self._run_exchange(connection, exchange, commits=False)

    def _take_queue(self, connection: Connection) -> list[QueuedStatement]:
        """Empty the queue, and return its statements. A BEGIN that they need comes first, or is sent ahead."""
        queue, self._queue = self._queue, []
        if not self.is_idle:
            return queue
        is_read_only = connection.get_execution_options().get(READ_ONLY_OPTION)
        begin = QueuedStatement(self, connection, _BEGIN_READ if is_read_only else _BEGIN, ())
        if not self._sends_begin_alone:
            return [begin, *queue]
        self._run_exchange(connection, partial(self._exchange, [begin]), commits=False)
        return queue

    def _run_exchange(
        self, connection: Connection, exchange: Callable[[list[PGresult]], _Batch], *, commits: bool
    ) -> DBAPIError | None:
        """Make a round trip with `exchange`, which fills a list with the results. Report its failure as `run` does."""
        results: list[PGresult] = []
        try:
            with self._deadline:
                batch = exchange(results)
        except (psycopg.OperationalError, OSError) as lost:
            reported = next((each for each in results if each.status == _FAILED), None)
            cause = lost if reported is None else _build_driver_error(reported)
            error = wrap_error(connection, cause, is_disconnect=True)
            if commits:
                return error
            raise error from cause
        except BaseException as interruption:
            connection.invalidate(interruption)  # its results are unread
            raise
        failure = self._load_results(batch, results)
        if failure is None:
            return None
        if failure.is_caused_by_preparing and failure.statement is not _COMMIT:
            raise pipeline.PreparedStatementLost from failure.cause
        error = wrap_error(connection, failure.cause, is_disconnect=is_read_only(failure.cause))
        if failure.statement is _COMMIT:
            return error
        raise error from failure.cause

    def _load_results(self, batch: _Batch, results: list[PGresult]) -> _Failure | None:
        """Keep the rows of the batch's statements, up to the one that has failed. Return that failure, if any."""
        for (queued, is_executed), result in zip(batch.steps, results, strict=False):
            if result.status == _FAILED:
                return self._describe_failure(queued.compiled, result)
            if is_executed:
                queued.rows = self._load_rows(queued.compiled, result)
        if results[-1].status == _FAILED:  # a cancellation can still follow the last result
            last, _ = batch.steps[-1]
            return self._describe_failure(last.compiled, results[-1])
        if self._prepared is not None:
            self._prepared.note_success(batch.prepared)
        return None

    def _describe_failure(self, statement: Compiled, result: PGresult) -> _Failure:
        is_caused_by_preparing = self._prepared is not None and self._prepared.note_failure(
            statement.text,
            _read_error_field(result, pq.DiagnosticField.SQLSTATE),
            _read_error_field(result, pq.DiagnosticField.SOURCE_FUNCTION),
            _read_error_field(result, pq.DiagnosticField.MESSAGE_PRIMARY),
        )
        return _Failure(statement, _build_driver_error(result), is_caused_by_preparing)

    def run_unattended(
        self,
        seconds: float,
        connection: Connection,
        statements: Sequence[Executable],
        values: Mapping[str, Any],
    ) -> Any:
        """Run statements as one implicit transaction, and return the last one's row or None (`BatchRunner`).

        If the first one has `BINDS_OPTION`, none may lock a row. Unless `is_ready` is true afterwards, call `finish_abandoned`.

        Raises:
            NotSent: The statements had no effect. If one has failed, `run` will report its error.
            NoResponse: They may have been committed. The response took more than `seconds`, or the connection is lost.
        """
        # PgDog routes a query without BEGIN by its first statement, and so might send it to a replica.
        if (
            self.may_be_closed()
            or self._sends_begin_alone
            or not poolers.can_omit_begin(connection)
        ):
            raise NotSent("the connection does not suit an implicit transaction")
        if statements[0].get_execution_options().get(BINDS_OPTION):
            return self._query_unattended(seconds, connection, statements, values)
        poolers.begin_transaction(connection)
        for each in statements:
            self.send(connection, each, values)
        queue = self._queue
        self.clear()
        self._exchange_unattended(seconds, partial(self._exchange, queue))
        return next(iter(queue[-1]), None)

    def _query_unattended(
        self,
        seconds: float,
        connection: Connection,
        queries: Sequence[Executable],
        values: Mapping[str, Any],
    ) -> Any:
        """Run queries whose values stay out of their text, and which may leave a setting for the connection's next transaction."""
        if poolers.has_pooler(connection):
            raise NotSent("a pooler may give the next transaction another session")
        queue, prepared = [], self._prepared
        for query in queries:
            compiled, ordered = _compile(connection, query, values)
            bound = QueuedStatement(self, connection, compiled, list(map(self._dump, ordered)))
            queue.append(bound)
            if (
                prepared
                and prepared.admit(compiled.text)
                and prepared.needs_preparation(compiled.text)
            ):
                preparation = prepared.build_preparation(compiled.text)
                self._exchange_unattended(seconds, partial(self._prepare, bound, preparation))
        self._exchange_unattended(seconds, partial(self._exchange_queries, queue))
        return next(iter(queue[-1]), None)

    def _prepare(
        self, bound: QueuedStatement, preparation: bytes, results: list[PGresult], silence_ms: float
    ) -> _Batch:
        self._pgconn.send_query(preparation)
        self._receive_all(results, silence_ms)
        return _Batch([(bound, False)], {bound.compiled.text})

    def _exchange_queries(
        self, queue: list[QueuedStatement], results: list[PGresult], silence_ms: float
    ) -> _Batch:
        pgconn = self._pgconn
        pgconn.enter_pipeline_mode()
        for each in queue:
            text = each.compiled.text
            if self._prepared and self._prepared.admit(text):
                pgconn.send_query_prepared(preparing.derive_name(text), each.values)
            else:
                pgconn.send_query_params(text.encode(), each.values)
        pgconn.pipeline_sync()
        self._receive_until_sync(results, silence_ms)
        return _Batch([(each, True) for each in queue], set())

    def _exchange_unattended(
        self, seconds: float, exchange: Callable[[list[PGresult], float], _Batch]
    ) -> None:
        """Make a round trip with `exchange`, which fills a list with the results. Report its failure as `run_unattended` does."""
        results: list[PGresult] = []
        try:
            batch = exchange(results, seconds * 1000)
        except _ResponseLate:
            self._is_response_late = True
            raise NoResponse(f"no response within {seconds:.3g} s") from None
        except psycopg.OperationalError as lost:
            raise NoResponse(describe_driver_error(lost)) from lost
        failure = self._load_results(batch, results)
        if failure is None:
            return
        if get_sqlstate(failure.cause).startswith(_ROLLBACK_STATES):
            raise NotSent("a statement has failed")
        raise NoResponse(f"a statement or its commit has failed: {failure.cause}")

    def finish_abandoned(self, connection: Connection, *, may_wait: bool) -> None:
        """Make the connection ready again after `run_unattended`, or invalidate it."""
        if self._pgconn.status != _CONNECTED:
            discard_connections(connection, None)
        elif self._is_response_late and may_wait:
            self._drop_late_response(connection)
        elif not self.is_ready:
            connection.invalidate()  # the server is not at fault, so the other connections stay

    def _drop_late_response(self, connection: Connection) -> None:
        self._is_response_late = False
        try:
            with self._deadline:
                if self._pgconn.pipeline_status:
                    self._receive_until_sync([])
                else:
                    self._receive_all([])
        except (psycopg.OperationalError, OSError) as lost:
            log.debug("a connection was lost before its late response: %s", lost)
            discard_connections(connection, lost)

    def _exchange(
        self, queue: list[QueuedStatement], results: list[PGresult], silence_ms: float | None = None
    ) -> _Batch:
        """Send `queue` as one message, and read its `results`. If some are missing, the outcome is as unknown as after a cut."""
        batch = self._send_all(queue)
        self._receive_all(results, silence_ms)
        if len(results) < len(batch.steps) and not _has_failure(results):
            raise psycopg.OperationalError(
                f"a proxy has returned {len(results)} results for {len(batch.steps)} statements"
            )
        return batch

    def _exchange_bound(
        self, queue: list[QueuedStatement], bound: QueuedStatement, results: list[PGresult]
    ) -> _Batch:
        """Send `queue` and then `bound` in the extended protocol, and read their `results`. Only `bound` has parameters."""
        pgconn = self._pgconn
        pgconn.enter_pipeline_mode()
        for each in queue:
            text = preparing.insert_literals(each.compiled.text, each.values)
            pgconn.send_query_params(text, None)
        pgconn.send_query_params(bound.compiled.text.encode(), bound.values)
        pgconn.pipeline_sync()
        self._receive_until_sync(results)
        return _Batch([(each, True) for each in (*queue, bound)], set())

    def _receive_until_sync(self, results: list[PGresult], silence_ms: float | None = None) -> None:
        """Read the `results` of all statements before the Sync, and leave libpq's pipeline mode."""
        while not results or results[-1].status != _SYNCED:
            self._receive_all(results, silence_ms)
        results.pop()
        self._pgconn.exit_pipeline_mode()

    def _send_all(self, queue: list[QueuedStatement]) -> _Batch:
        """Send the statements in `queue` as one query, with the preparations that they need."""
        batch, commands = _Batch([], set()), []
        prepared = self._prepared
        for queued in queue:
            text = queued.compiled.text
            if prepared is not None and queued.compiled.has_plan and prepared.admit(text):
                if prepared.needs_preparation(text) and text not in batch.prepared:
                    commands.append(prepared.build_preparation(text))
                    batch.steps.append((queued, False))
                    batch.prepared.add(text)
                commands.append(preparing.build_execution(text, queued.values))
            else:
                commands.append(preparing.insert_literals(text, queued.values))
            batch.steps.append((queued, True))
        self._pgconn.send_query(b";".join(commands))
        return batch

    def _receive_all(self, results: list[PGresult], silence_ms: float | None = None) -> None:
        """Read all results of the query into `results`. Raise if the connection breaks or is shut down at its deadline."""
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
                break
            results.append(result)
        if pgconn.status != _CONNECTED:
            raise psycopg.OperationalError("the connection is lost")

    def _wait(self, poller: select.poll, silence_ms: float | None) -> None:
        if not poller.poll(silence_ms):
            raise _ResponseLate
        self._pgconn.consume_input()


def _has_failure(results: Sequence[PGresult]) -> bool:
    return any(each.status == _FAILED for each in results)


def _compile(
    connection: Connection, statement: Executable, values: Mapping[str, Any]
) -> tuple[Compiled, list[Any]]:
    schemas = connection.get_execution_options().get("schema_translate_map")
    return bind_values(statement, _DIALECT, schemas and schemas.get(None), values)


def _read_error_field(result: PGresult, field: pq.DiagnosticField) -> str:
    return (result.error_field(field) or b"").decode(errors="replace")


def _build_driver_error(result: PGresult) -> psycopg.Error:
    state = _read_error_field(result, pq.DiagnosticField.SQLSTATE)
    message = result.error_field(pq.DiagnosticField.MESSAGE_PRIMARY) or result.error_message
    try:
        kind = psycopg.errors.lookup(state)
    except KeyError:
        kind = psycopg.OperationalError
    return kind(message.decode(errors="replace"))
