"""What the pipelines share: statements that are compiled once, rows that are read lazily, and the wrapping of errors."""

from __future__ import annotations

import functools
from collections import namedtuple
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, cast

from sqlalchemy.exc import DBAPIError

from holdfast.stores.sql.connections.engines import ENFORCER_OPTION

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from sqlalchemy import ClauseElement, Connection, Dialect, Executable

COMPILED_STATEMENTS_MAX: Final = 1_024

_SCHEMA_MARKER: Final = "holdfast_schema_marker"
"""Stands for the schema until the parameters are numbered, because SQLAlchemy would take `%(key)s` in its name for a parameter."""
_LIST_TYPES: Final = frozenset({list, tuple})


class Compiled(NamedTuple):
    """A compiled SQL statement. Each parameter has a name and a default. An item of a list is named by that list and its index."""

    text: str
    names: tuple[str | tuple[str, int], ...] = ()
    defaults: tuple[object, ...] = ()
    has_plan: bool = True


class Pipeline(Protocol):
    """A queue of SQL statements that one connection sends in a single round trip."""

    @property
    def is_idle(self) -> bool:
        """Whether the server has no open transaction on this connection."""

    def send(
        self, connection: Connection, statement: Executable, values: Mapping[str, Any]
    ) -> Iterable[Any]:
        """Queue a statement and return its rows lazily: reading them sends all queued statements."""

    def run(self, connection: Connection, *, commits: bool = False) -> DBAPIError | None:
        """Send all queued statements, followed by COMMIT if `commits`, and read their results.

        An error that certainly rolled the transaction back is raised. A failed or unanswered COMMIT is returned as an error.
        """

    def clear(self) -> None:
        """Drop the statements of an abandoned transaction."""


class BatchPipeline(Pipeline, Protocol):
    """A pipeline that can also send a whole transaction, which the server finishes by itself. Only PostgreSQL has one."""

    @property
    def is_ready(self) -> bool:
        """Whether the connection works, and has neither unsent statements nor unread results."""

    def may_be_closed(self) -> bool:
        """Return whether the server has sent something to this idle connection, as it does when it closes it."""

    def run_bound(
        self, connection: Connection, statement: Executable, values: Mapping[str, str]
    ) -> None:
        """Run the queued statements and then `statement`, whose values stay out of its text. No row may be locked by then."""

    def run_unattended(
        self,
        seconds: float,
        connection: Connection,
        statements: Sequence[Executable],
        values: Mapping[str, Any],
    ) -> Any:
        """Run statements as one transaction within `seconds`, and return the last one's row or None."""

    def finish_abandoned(self, connection: Connection, *, may_wait: bool) -> None:
        """Make the connection ready again after `run_unattended`, or invalidate it."""


class QueuedStatement:
    """A statement queued in a pipeline. Iterating over it runs the pipeline if necessary, and yields the statement's rows."""

    __slots__ = ("compiled", "connection", "pipeline", "rows", "values")

    def __init__(
        self, pipeline: Pipeline, connection: Connection, compiled: Compiled, values: Any
    ) -> None:
        self.pipeline, self.connection = pipeline, connection
        self.compiled, self.values = compiled, values
        self.rows: Sequence[Any] | None = None

    def __iter__(self) -> Iterator[Any]:
        if self.rows is None:
            self.pipeline.run(self.connection)
        if self.rows is None:
            raise RuntimeError("the rows of a failed transaction were read")
        return iter(self.rows)


def bind_values(
    statement: Executable, dialect: Dialect, schema: str | None, values: Mapping[str, Any]
) -> tuple[Compiled, list[Any]]:
    """Return `statement` compiled for `dialect`, which has positional parameters, and `values` in the order of those."""
    named: Mapping[Any, Any] = values
    lengths: tuple[tuple[str, int], ...] = ()
    if not _LIST_TYPES.isdisjoint(map(type, values.values())):
        lists = [(name, each) for name, each in values.items() if type(each) in _LIST_TYPES]
        lengths = tuple([(name, len(each)) for name, each in lists])
        items = {(name, at): item for name, each in lists for at, item in enumerate(each)}
        named = {**named, **items}
    compiled = _compile(statement, dialect, schema, lengths)
    return compiled, list(map(named.get, compiled.names, compiled.defaults, strict=True))


@functools.lru_cache(COMPILED_STATEMENTS_MAX)
def _compile(
    statement: ClauseElement,
    dialect: Dialect,
    schema: str | None,
    lists: tuple[tuple[str, int], ...],
) -> Compiled:
    """Compile `statement` to SQL for `schema`. `lists` has the name and length of each list parameter, to expand placeholders."""
    translation: Any = {
        "schema_translate_map": {None: _SCHEMA_MARKER},
        "render_schema_translate": True,
    }
    compiled: Any = statement.compile(dialect=dialect, **(translation if schema else {}))
    required = {name: None for name, each in compiled.binds.items() if each.required}
    items = {name: [(name, at) for at in range(length)] for name, length in lists}
    expanded = compiled.construct_expanded_state(required | items)
    values = zip(expanded.positiontup, expanded.positional_parameters, strict=True)
    text = expanded.statement
    if schema:
        text = text.replace(_SCHEMA_MARKER, dialect.identifier_preparer.quote_schema(schema))
    names = tuple(value if type(value) is tuple else name for name, value in values)
    return Compiled(text, names, tuple(expanded.positional_parameters))


@functools.lru_cache(COMPILED_STATEMENTS_MAX)
def find_row_maker(columns: tuple[tuple[Any, ...], ...]) -> Callable[[Sequence[Any]], Any]:
    """Return a function that converts the values of a row to a named tuple. `columns` is like a cursor's description."""
    row_type = namedtuple("row_type", [each[0] for each in columns], rename=True)  # type: ignore[misc]
    return functools.partial(tuple.__new__, row_type)


def discard_connections(connection: Connection, cause: Exception | None) -> None:
    """Close a broken connection, and retire the others of its pool, which are probably broken too.

    `Engine.dispose` would replace the pool. Nobody would then count or close the connections that are in use.
    """
    connection.invalidate(cause)
    connection.engine.get_execution_options()[ENFORCER_OPTION].retire_connections()


def wrap_error(connection: Connection, cause: Exception, *, is_disconnect: bool) -> DBAPIError:
    """Wrap a driver error in SQLAlchemy's `DBAPIError`. After a disconnect, also discard the pool's connections."""
    driver = connection.dialect.loaded_dbapi
    if is_disconnect:
        discard_connections(connection, cause)
    if not isinstance(cause, driver.Error):
        cause = driver.OperationalError(str(cause))
    return cast(
        "DBAPIError",
        DBAPIError.instance(None, None, cause, driver.Error, connection_invalidated=is_disconnect),
    )
