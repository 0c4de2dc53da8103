"""PostgreSQL NOTIFY statements that wake the waiters of a key. `listener.py` receives them."""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import Select, func, select

from holdfast.stores.sql.schema.lookups import look_up
from holdfast.stores.sql.schema.statements import IS_THE_HOLD, LIVE_WAITERS, SOME_KEYS
from holdfast.stores.sql.schema.tables import locks, queue

CHANNEL: Final = "holdfast"
"""The LISTEN/NOTIFY channel. Each payload is the number of a waiter to wake."""


def _build_notification(keys: Any, *, only_first: bool) -> Select[Any]:
    """Build the statement that notifies the live waiters of `keys`, or the first one of each key."""
    number = func.min(queue.c.number).label("number") if only_first else queue.c.number
    waiters = select(number).select_from(LIVE_WAITERS).where(look_up(queue.c.key, keys))
    if only_first:
        waiters = waiters.group_by(queue.c.key)
    return select(func.pg_notify(CHANNEL, func.concat(waiters.subquery().c.number)))


NOTIFY_FIRST: Final = _build_notification(SOME_KEYS, only_first=True)
NOTIFY_ALL: Final = _build_notification(SOME_KEYS, only_first=False)
NOTIFY_FIRST_OF_HOLD: Final = _build_notification(
    select(locks.c.key).where(IS_THE_HOLD), only_first=True
)
