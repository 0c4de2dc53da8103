"""Tells whether a connection to MySQL or MariaDB is in the middle of a streamed result, as with `yield_per`.

Such a connection can run no other statement. PyMySQL would discard the remaining rows, and the application's loop would end early.
"""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from sqlalchemy import Connection
    from sqlalchemy.engine import ExecutionContext

_streams: Final[weakref.WeakKeyDictionary[Connection, weakref.ref[ExecutionContext]]] = (
    weakref.WeakKeyDictionary()
)
"""The latest statement of each connection, if it was streamed."""


def note_execution(connection: Connection, context: ExecutionContext) -> None:
    """Note a statement that is about to run."""
    if context.execution_options.get("stream_results"):
        _streams[connection] = weakref.ref(context)
    elif _streams:
        _streams.pop(connection, None)


def is_streaming(connection: Connection) -> bool:
    """Return whether rows remain. SQLAlchemy closes a cursor after its last row."""
    if (reference := _streams.get(connection)) is None or (context := reference()) is None:
        return False
    # A closed cursor has no connection, and the adapter of an asynchronous one has no description.
    sign = "description" if connection.dialect.is_async else "connection"
    return getattr(context.cursor, sign, None) is not None
