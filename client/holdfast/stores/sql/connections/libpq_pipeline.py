"""Batching of SQL statements into one round trip with libpq's pipeline mode, through psycopg's low-level interface.

SQLAlchemy compiles each statement once, and psycopg converts the values. Their normal execution path costs several times as much
CPU as the server needs for the statement.

Invariant: a failure counts as a rollback only if the server has finished the pipeline. If the connection breaks, libpq blames
the first statement whose result is missing, although the server may have run them all and committed.
"""

from __future__ import annotations

import functools
import select
from collections import namedtuple
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

import psycopg
from psycopg import pq
from psycopg.adapt import PyFormat, Transformer
from sqlalchemy.dialects.postgresql import psycopg as psycopg_dialect
from sqlalchemy.exc import DBAPIError

from holdfast.stores.sql.connections.driver_errors import READ_ONLY_STATE
from holdfast.stores.sql.connections.engines import READ_ONLY_OPTION

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from psycopg.pq.abc import PGconn, PGresult
    from sqlalchemy import ClauseElement, Connection, Executable

COMPILED_STATEMENTS_MAX: Final = 1_024
PREPARED_STATEMENTS_MAX: Final = 100
"""The maximum number of prepared statements per connection. A statement with a list of keys counts once for each list length."""

_DIALECT: Final = psycopg_dialect.dialect(paramstyle="numeric_dollar")  # type: ignore[no-untyped-call]
_FAILED: Final = int(pq.ExecStatus.FATAL_ERROR)
_SYNCED: Final = int(pq.ExecStatus.PIPELINE_SYNC)
_IDLE: Final = int(pq.TransactionStatus.IDLE)


def is_supported() -> bool:
    """Return whether pipeline mode is usable. It needs support in libpq, and `select.poll`, which eventlet removes."""
    return psycopg.capabilities.has_pipeline() and hasattr(select, "poll")


class _Compiled(NamedTuple):
    """A compiled SQL statement. Each entry of `parameters` has a name, an index if the named value is a list, and a default."""

    text: bytes
    parameters: tuple[tuple[str, int | None, object], ...] = ()
    has_plan: bool = True


_BEGIN: Final = _Compiled(b"BEGIN ISOLATION LEVEL READ COMMITTED", has_plan=False)
_BEGIN_READ: Final = _Compiled(b"BEGIN ISOLATION LEVEL REPEATABLE READ", has_plan=False)
_COMMIT: Final = _Compiled(b"COMMIT", has_plan=False)


@functools.lru_cache(COMPILED_STATEMENTS_MAX)
def _compile(
    statement: ClauseElement, schema: str | None, lists: tuple[tuple[str, int], ...]
) -> _Compiled:
    """Compile `statement` to SQL for `schema`. `lists` has the name and length of each list parameter, to expand placeholders."""
    translation: Any = {"schema_translate_map": {None: schema}, "render_schema_translate": True}
    compiled: Any = statement.compile(dialect=_DIALECT, **(translation if schema else {}))
    required = {name: None for name, each in compiled.binds.items() if each.required}
    items = {name: [(name, at) for at in range(length)] for name, length in lists}
    expanded = compiled.construct_expanded_state(required | items)
    values = zip(expanded.positiontup, expanded.positional_parameters, strict=True)
    return _Compiled(
        expanded.statement.encode(),
        tuple(
            (*value, None) if type(value) is tuple else (name, None, value)
            for name, value in values
        ),
    )


class _QueuedStatement:
    """A statement queued in a pipeline. Iterating over it runs the pipeline if necessary, and yields the statement's rows."""

    __slots__ = ("compiled", "connection", "pipeline", "result", "values")

    def __init__(
        self, pipeline: LibpqPipeline, connection: Connection, compiled: _Compiled, values: Any
    ) -> None:
        self.pipeline, self.connection = pipeline, connection
        self.compiled, self.values = compiled, values
        self.result: PGresult | None = None

    def __iter__(self) -> Iterator[Any]:
        if self.result is None:
            self.pipeline.run(self.connection)
        if self.result is None:
            raise RuntimeError("the rows of a failed transaction were read")
        return iter(self.pipeline.load_rows(self.compiled, self.result))


class LibpqPipeline:
    """A queue of SQL statements that one psycopg connection sends to PostgreSQL in a single round trip."""

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self._pgconn: PGconn = connection.pgconn
        self._transformer = Transformer(connection)
        self._may_prepare = connection.prepare_threshold is not None  # not behind a pooler
        # Once psycopg has prepared a statement, it deallocates all of the connection's at each rollback.
        connection.prepare_threshold = None
        self._names: dict[bytes, bytes] = {}
        self._named = 0
        self._row_makers: dict[bytes, Callable[[Sequence[Any]], Any]] = {}
        self._queue: list[_QueuedStatement] = []

    def send(
        self, connection: Connection, statement: Executable, values: Mapping[str, Any]
    ) -> _QueuedStatement:
        """Queue a statement and return its rows lazily: reading them sends all queued statements."""
        schemas = connection.get_execution_options().get("schema_translate_map")
        lists = [(name, len(each)) for name, each in values.items() if type(each) in (list, tuple)]
        compiled = _compile(statement, schemas and schemas.get(None), tuple(lists))
        ordered = [
            values.get(name, default) if at is None else values[name][at]
            for name, at, default in compiled.parameters
        ]
        encoded = self._transformer.dump_sequence(ordered, [PyFormat.TEXT] * len(ordered))
        queued = _QueuedStatement(self, connection, compiled, encoded)
        self._queue.append(queued)
        return queued

    @property
    def is_idle(self) -> bool:
        """Whether the server has no open transaction on this connection."""
        return self._pgconn.transaction_status == _IDLE

    def clear(self) -> None:
        """Drop the statements of an abandoned transaction."""
        self._queue = []

    def load_rows(self, compiled: _Compiled, result: PGresult) -> list[Any]:
        """Convert a result to named tuples."""
        if not result.ntuples:
            return []
        if (make_row := self._row_makers.get(compiled.text)) is None:
            names = [(result.fname(at) or b"").decode() for at in range(result.nfields)]
            row_type = namedtuple("row_type", names, rename=True)  # type: ignore[misc]
            make_row = self._row_makers[compiled.text] = functools.partial(tuple.__new__, row_type)
        self._transformer.set_pgresult(result)
        return self._transformer.load_rows(0, result.ntuples, make_row)

    def run(self, connection: Connection, *, commits: bool = False) -> DBAPIError | None:
        """Send all queued statements, followed by COMMIT if `commits`, and read their results.

        An error that certainly rolled the transaction back is raised. A failed or unanswered COMMIT is returned as an error.
        """
        queue, self._queue = self._queue, []
        if not queue:
            return None
        if self.is_idle:
            begin = (
                _BEGIN_READ if connection.get_execution_options().get(READ_ONLY_OPTION) else _BEGIN
            )
            queue.insert(0, _QueuedStatement(self, connection, begin, None))
        if commits:
            queue.append(_QueuedStatement(self, connection, _COMMIT, None))
        results: list[PGresult] = []
        try:
            steps = self._send_all(queue)
            self._receive_all(results)
        except (psycopg.OperationalError, OSError) as lost:
            reported = next((each for each in results if each.status == _FAILED), None)
            cause = lost if reported is None else _build_driver_error(reported)
            error = _wrap_error(connection, cause, is_disconnect=True)
            if commits:
                return error
            raise error from cause
        except BaseException as interruption:
            connection.invalidate(interruption)  # it cannot leave pipeline mode with results unread
            raise
        for (queued, name), result in zip(steps, results, strict=True):
            if result.status == _FAILED:
                cause = _build_driver_error(result)
                is_read_only = cause.sqlstate == READ_ONLY_STATE
                error = _wrap_error(connection, cause, is_disconnect=is_read_only)
                if queued.compiled is _COMMIT:
                    return error
                raise error from cause
            if name is None:
                queued.result = result
            else:
                self._names[queued.compiled.text] = name
        return None

    def _send_all(
        self, queue: list[_QueuedStatement]
    ) -> list[tuple[_QueuedStatement, bytes | None]]:
        """Send the statements in `queue`. Return one (statement, name) pair per expected result; only a PREPARE step has a name."""
        pgconn, names = self._pgconn, self._names
        steps: list[tuple[_QueuedStatement, bytes | None]] = []
        new_names: dict[bytes, bytes] = {}
        pgconn.enter_pipeline_mode()
        for queued in queue:
            text = queued.compiled.text
            name = names.get(text) or new_names.get(text)
            may_prepare = self._may_prepare and queued.compiled.has_plan
            if name is None and may_prepare and len(names) < PREPARED_STATEMENTS_MAX:
                self._named += 1
                name = new_names[text] = b"holdfast_%d" % self._named
                pgconn.send_prepare(name, text)
                steps.append((queued, name))
            if name is None:
                pgconn.send_query_params(text, queued.values)
            else:
                pgconn.send_query_prepared(name, queued.values)
            steps.append((queued, None))
        pgconn.pipeline_sync()
        return steps

    def _receive_all(self, results: list[PGresult]) -> None:
        """Read all results of the pipeline into `results`. Raise if the connection breaks or its TCP timeout expires."""
        pgconn = self._pgconn
        while pgconn.flush():
            self._wait(select.POLLIN | select.POLLOUT)
        while True:
            while pgconn.is_busy():
                self._wait(select.POLLIN)
            result = pgconn.get_result()
            if result is None:
                if pgconn.status != pq.ConnStatus.OK:
                    raise psycopg.OperationalError("the connection is lost")
            elif result.status == _SYNCED:
                pgconn.exit_pipeline_mode()
                return
            else:
                results.append(result)

    def _wait(self, events: int) -> None:
        poller = select.poll()
        poller.register(self._pgconn.socket, events)
        poller.poll()
        self._pgconn.consume_input()


def _build_driver_error(result: PGresult) -> psycopg.Error:
    state = (result.error_field(pq.DiagnosticField.SQLSTATE) or b"").decode()
    message = result.error_field(pq.DiagnosticField.MESSAGE_PRIMARY) or result.error_message
    try:
        kind = psycopg.errors.lookup(state)
    except KeyError:
        kind = psycopg.OperationalError
    return kind(message.decode(errors="replace"))


def _wrap_error(connection: Connection, cause: Exception, *, is_disconnect: bool) -> DBAPIError:
    """Wrap a driver error in SQLAlchemy's `DBAPIError`. After a disconnect, also discard the connection and its whole pool."""
    if is_disconnect:
        connection.invalidate(cause)
        connection.engine.dispose()
    if not isinstance(cause, psycopg.Error):
        cause = psycopg.OperationalError(str(cause))
    error = DBAPIError.instance(
        None, None, cause, psycopg.Error, connection_invalidated=is_disconnect
    )
    return cast("DBAPIError", error)
