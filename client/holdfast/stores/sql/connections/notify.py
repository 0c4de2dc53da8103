"""PostgreSQL NOTIFY statements that wake the waiters of a key. `listener.py` receives them."""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import Select, bindparam, func, select

from holdfast.stores.sql.rows.statements import IS_THE_HOLD, session_is_alive
from holdfast.stores.sql.schema.tables import locks, now_ms, queue, sessions

CHANNEL: Final = "holdfast"
"""The LISTEN/NOTIFY channel. Each payload is the number of a waiter to wake."""


def _build_notification(keys: Any, *, only_first: bool) -> Select[Any]:
    """Build the statement that notifies the live waiters of `keys`, or the first one of each key."""
    is_waiting = queue.c.key.in_(keys), queue.c.deadline_ms > now_ms(), session_is_alive()
    waiters = (
        select(queue.c.number).join(sessions, sessions.c.id == queue.c.session).where(*is_waiting)
    )
    if only_first:
        waiters = waiters.with_only_columns(func.min(queue.c.number).label("number")).group_by(
            queue.c.key
        )
    return select(func.pg_notify(CHANNEL, func.concat(waiters.subquery().c.number)))


NOTIFY_FIRST: Final = _build_notification(bindparam("some_keys", expanding=True), only_first=True)
NOTIFY_ALL: Final = _build_notification(bindparam("some_keys", expanding=True), only_first=False)
NOTIFY_FIRST_OF_HOLD: Final = _build_notification(
    select(locks.c.key).where(IS_THE_HOLD), only_first=True
)
