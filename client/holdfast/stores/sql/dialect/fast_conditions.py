"""The SQL conditions and parameters that the fast paths share. The query must select from `holdfast_sessions`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import sqlalchemy as sa

from holdfast.stores.sql.losses.markers import CHECKED_PAUSE
from holdfast.stores.sql.schema.lookups import select_by_index
from holdfast.stores.sql.schema.statements import IS_SESSION_ALIVE
from holdfast.stores.sql.schema.tables import now_ms, queue, records, requests, sessions

if TYPE_CHECKING:
    from holdfast.stores.base import StoreAcquireRequest

ACKNOWLEDGED_MAX: Final = 128
"""The number of acknowledged outcomes after which an acquire takes the general transaction, because that deletes them."""

KEY: Final = sa.bindparam("a_key", type_=sa.Text)
SESSION: Final = sa.bindparam("a_session", type_=sa.Text)
REQUEST: Final = sa.bindparam("a_request", type_=sa.BigInteger)
OWNER: Final = sa.func.coalesce(sa.bindparam("an_owner", type_=sa.Text), sessions.c.owner)


def _has_no_row(*conditions: sa.ColumnElement[bool]) -> sa.ColumnElement[bool]:
    return ~sa.select(1).where(*conditions).correlate(None).exists()


_IS_REQUEST_NEW: Final = sa.and_(
    sessions.c.settled < REQUEST,
    _has_no_row(requests.c.session == SESSION, requests.c.request_id == REQUEST),
)
_HAS_FEW_ACKNOWLEDGED: Final = sessions.c.settled >= sa.bindparam("least_settled")
_HAS_PAUSE_ENDED: Final = now_ms() > sa.bindparam("pause_ends_ms", type_=sa.BigInteger)

MAY_HAVE_FREE_KEY: Final = sa.and_(
    IS_SESSION_ALIVE,
    _IS_REQUEST_NEW,
    _HAS_FEW_ACKNOWLEDGED,
    _HAS_PAUSE_ENDED,
    select_by_index(sa.select(1), records.c.key, KEY).scalar_subquery().is_(None),
    _has_no_row(queue.c.key == KEY),
)
"""The condition that nothing but a holder, or a new loss of data, could keep the request from its key."""


def bind_request(connection: sa.Connection, request: StoreAcquireRequest) -> dict[str, object]:
    """Return the values of this module's parameters for a request with one key."""
    pause = connection.info[CHECKED_PAUSE]
    return {
        "a_key": request.keys[0],
        "a_session": request.session,
        "a_request": request.request_id,
        "an_owner": request.owner,
        "least_settled": request.settled - ACKNOWLEDGED_MAX,
        "pause_ends_ms": 0 if pause is None else pause.ends_ms,
    }
