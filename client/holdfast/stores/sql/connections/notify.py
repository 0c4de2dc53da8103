"""PostgreSQL NOTIFY statements that wake the waiters of a key. `listener.py` receives them."""

from __future__ import annotations

from typing import Final

from sqlalchemy import bindparam, func, select

from holdfast.stores.sql.rows.statements import session_is_alive
from holdfast.stores.sql.schema.tables import now_ms, queue, sessions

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
NOTIFY_FIRST: Final = select(func.pg_notify(CHANNEL, func.concat(_HEADS.subquery().c.number)))
NOTIFY_ALL: Final = select(func.pg_notify(CHANNEL, func.concat(_WAITERS.subquery().c.number)))
