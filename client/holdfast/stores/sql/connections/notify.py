"""PostgreSQL NOTIFY statements that wake the waiters of a key. `listener.py` receives them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from sqlalchemy import bindparam, func, select

from holdfast.stores.sql.connections.pipeline import send
from holdfast.stores.sql.rows.statements import session_is_alive
from holdfast.stores.sql.schema.tables import now_ms, queue, sessions

if TYPE_CHECKING:
    from collections.abc import Iterable

    from sqlalchemy import Connection

CHANNEL: Final = "holdfast"
"""The LISTEN/NOTIFY channel. Each payload is the number of a waiter to wake."""

_WAITERS: Final = (
    select(queue.c.number)
    .join(sessions, sessions.c.id == queue.c.session)
    .where(
        queue.c.key.in_(bindparam("some_keys", expanding=True)),
        queue.c.deadline_ms > now_ms(),
        session_is_alive(),
    )
)
_HEADS: Final = _WAITERS.with_only_columns(func.min(queue.c.number).label("number")).group_by(
    queue.c.key
)
_NOTIFY_HEADS: Final = select(func.pg_notify(CHANNEL, func.concat(_HEADS.subquery().c.number)))
_NOTIFY_ALL: Final = select(func.pg_notify(CHANNEL, func.concat(_WAITERS.subquery().c.number)))


def notify_first_waiters(connection: Connection, keys: Iterable[str]) -> None:
    """Notify the first waiter of each key when this transaction commits. On SQLite waiters poll instead."""
    if connection.dialect.name == "postgresql" and (names := list(keys)):
        send(connection, _NOTIFY_HEADS, {"some_keys": names})


def notify_all_waiters(connection: Connection, keys: Iterable[str]) -> None:
    """Notify every waiter of the keys, because a changed record may refuse any of them."""
    if connection.dialect.name == "postgresql":
        send(connection, _NOTIFY_ALL, {"some_keys": list(keys)})
