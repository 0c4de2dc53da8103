"""The rule that PostgreSQL gets each request as one message, so that no stalled client keeps a row locked.

The server ends an idle transaction by a timer, which runs from its last response until it has read the next *message* completely.
A request of the extended query protocol has several messages. After the first, no timer runs until the last one, Sync:

    time 0   the server reads Bind, and stops the timer
    time 1   it reads Execute, and locks a row
    time 2   the client freezes, or its connection is cut. The server waits for Sync, and keeps the row, for ever

A request of the simple query protocol is one message, with any number of statements and their values as literals. Until its last
byte has arrived, nothing of it runs, and the timer of an open transaction goes on. This needs no special right, and also holds
behind PgBouncer. It rules out libpq's pipeline mode and psycopg's `executemany`, which use the extended protocol.

psycopg2 knows only the simple protocol. This module holds psycopg 3 to it for the statements that SQLAlchemy executes, and
`pipeline.py` does so for the queued ones. `poolers.build_delivery_timeout` covers a response that the client does not read.

The one exception is a transaction that has no row yet, and so keeps nobody waiting. It may bind values (`payloads.py`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Self

import psycopg
from sqlalchemy import event

from holdfast.stores.sql.connections.engines import BINDS_OPTION

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy import Engine
    from sqlalchemy.engine.default import DefaultExecutionContext


class _BindingCursor(psycopg.Cursor[Any]):
    """A cursor that binds values, but prepares no statement, which a pooler might not track."""

    def execute(self, query: Any, params: Any = None, **_options: Any) -> Self:
        return super().execute(query, params, prepare=False)


def use_simple_protocol(engine: Engine) -> None:
    """Make a psycopg engine send each statement as one message. psycopg then prepares no statement either."""

    @event.listens_for(engine, "connect", insert=True)
    def bind_values_in_client(connection: psycopg.Connection[Any], _entry: object) -> None:
        connection.cursor_factory = _derive_client_cursor(connection.cursor_factory)

    @event.listens_for(engine, "do_execute")
    def bind_if_asked(
        cursor: Any, statement: str, values: Any, context: DefaultExecutionContext
    ) -> bool:
        if not context.execution_options.get(BINDS_OPTION):
            return False
        binding: Any = _BindingCursor(cursor.connection)
        with binding:
            engine.dialect.do_execute(binding, statement, values, context)
        return True

    @event.listens_for(engine, "do_executemany")
    def execute_singly(
        cursor: Any, statement: str, rows: Sequence[Any], context: DefaultExecutionContext
    ) -> bool:
        # psycopg's `executemany` uses the extended protocol with every class of cursor.
        for row in rows:
            engine.dialect.do_execute(cursor, statement, row, context)
        return True


def _derive_client_cursor(given: object) -> type[Any]:
    """Return a class of cursors that send values as literals. The class `given` stays its base, because it may trace queries."""
    base: type[Any] = given if isinstance(given, type) else psycopg.Cursor
    bases = (base,) if issubclass(base, psycopg.ClientCursor) else (psycopg.ClientCursor, base)

    def initialize(cursor: Any, *arguments: Any, **named: Any) -> None:
        base.__init__(cursor, *arguments, **named)
        cursor.format = psycopg.pq.Format.TEXT  # the simple protocol has no binary results

    return type("ClientCursor", bases, {"__init__": initialize})
