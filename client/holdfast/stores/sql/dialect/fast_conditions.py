"""The SQL conditions and parameters that the fast paths share. The query must select from `holdfast_sessions`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import sqlalchemy as sa

from holdfast.stores.sql.losses.markers import CHECKED_PAUSE, CHECKED_SEAL
from holdfast.stores.sql.schema.lookups import select_by_index
from holdfast.stores.sql.schema.statements import IS_SESSION_ALIVE
from holdfast.stores.sql.schema.tables import now_ms, queue, records, requests, sessions

if TYPE_CHECKING:
    from holdfast.stores.base import StoreAcquireRequest

ACKNOWLEDGED_MAX: Final = 128
"""The number of acknowledged outcomes after which an acquire takes the general transaction, because that deletes them."""
ACKNOWLEDGED_IN_BATCH_MAX: Final = 8 * ACKNOWLEDGED_MAX
"""The number after which all acquires of a batch do so."""
_NEVER_MS: Final = 2**62

KEY: Final = sa.bindparam("a_key", type_=sa.Text)
SESSION: Final = sa.bindparam("a_session", type_=sa.Text)
REQUEST: Final = sa.bindparam("a_request", type_=sa.BigInteger)
LEAST_SETTLED: Final = sa.bindparam("least_settled", type_=sa.BigInteger)
OWNER: Final = sa.func.coalesce(sa.bindparam("an_owner", type_=sa.Text), sessions.c.owner)


def _has_no_row(*conditions: sa.ColumnElement[bool]) -> sa.ColumnElement[bool]:
    return ~sa.select(1).where(*conditions).correlate(None).exists()


_HAS_PAUSE_ENDED: Final = now_ms() > sa.bindparam("pause_ends_ms", type_=sa.BigInteger)


def build_key_condition(
    key: sa.ColumnElement[str],
    session: sa.ColumnElement[str],
    request: sa.ColumnElement[int],
    least_settled: sa.ColumnElement[int],
) -> sa.ColumnElement[bool]:
    """Build the condition that nothing but a holder, or a new loss of data, could keep a request from its key."""
    return sa.and_(
        IS_SESSION_ALIVE,
        sessions.c.settled < request,
        _has_no_row(requests.c.session == session, requests.c.request_id == request),
        sessions.c.settled >= least_settled,
        _HAS_PAUSE_ENDED,
        select_by_index(sa.select(1), records.c.key, key).scalar_subquery().is_(None),
        _has_no_row(queue.c.key == key),
    )


MAY_HAVE_FREE_KEY: Final = build_key_condition(KEY, SESSION, REQUEST, LEAST_SETTLED)
"""That condition for the request of `bind_request`."""


def bind_request(connection: sa.Connection, request: StoreAcquireRequest) -> dict[str, object]:
    """Return the values of this module's parameters for a request with one key."""
    return {
        "a_key": request.keys[0],
        "a_session": request.session,
        "a_request": request.request_id,
        "an_owner": request.owner,
        "least_settled": request.settled - ACKNOWLEDGED_MAX,
        "pause_ends_ms": read_pause_end_ms(connection),
    }


def read_pause_end_ms(connection: sa.Connection) -> int:
    """Return the value of the parameter `pause_ends_ms`. To the fast paths, a known seal is a pause without an end."""
    if connection.info[CHECKED_SEAL]:
        return _NEVER_MS
    pause = connection.info[CHECKED_PAUSE]
    return 0 if pause is None else int(pause.ends_ms)


def choose_least_settled_in_batch(request: StoreAcquireRequest) -> int:
    """Return `least_settled` for a request of a batch, so that one request leaves it to delete outcomes, and not all of them."""
    is_chosen = request.request_id % ACKNOWLEDGED_MAX == 0
    return request.settled - (ACKNOWLEDGED_MAX if is_chosen else ACKNOWLEDGED_IN_BATCH_MAX)
