"""The cheap poll of a waiter that has no reason to expect its grant: usually one query, which takes no locks.

It never decides a request. A wrong "still blocked" only delays the waiter until its next notification or poll.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import Select, and_, bindparam, case, func, select

from holdfast.stores.sql.connections.pipeline import ensure_transaction, send
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.rows import groups, once_rows
from holdfast.stores.sql.schema.holder_codec import NAMES_GROUP
from holdfast.stores.sql.schema.lookups import select_by_index
from holdfast.stores.sql.schema.statements import (
    IS_LIVE_HOLD,
    LIVE_WAITERS,
    SOME_KEYS,
    WAIT_ENDS_MS,
    WAITER_NUMBER,
)
from holdfast.stores.sql.schema.tables import inline, locks, now_ms, queue, records, sessions
from holdfast.stores.waiting import QueuedAcquireState

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy import Connection, Row

    from holdfast.stores.base import StoreAcquireRequest

_NUMBER: Final[Any] = bindparam("a_number")
_IS_OWN: Final = and_(queue.c.number == _NUMBER, queue.c.session == bindparam("a_session"))
_HELD_BY_GROUP: Final = -1
"""What `lease_left_ms` has in place of a time if a group holds the key. The leases of its members count instead.

A lease that runs out during the query can give the same number. That only costs the further queries for a group.
"""
_LEASE_LEFT_MS: Final = (
    select(case((NAMES_GROUP, inline(_HELD_BY_GROUP)), else_=sessions.c.deadline_ms - now_ms()))
    .join_from(locks, sessions, IS_LIVE_HOLD)
    .where(locks.c.key == queue.c.key)
    .correlate(queue)
    .scalar_subquery()
)
_OWN_END_MS: Final = func.min(case((_IS_OWN, queue.c.deadline_ms)))
_FIRST_END_MS: Final = func.min(case((queue.c.number < _NUMBER, WAIT_ENDS_MS)))
_HAS_RECORD: Final = select_by_index(select(1), records.c.key, queue.c.key).scalar_subquery()
_READ_STATE: Final[Select[*tuple[Any, ...]]] = (
    select(
        func.count().label("place"),
        (_OWN_END_MS - now_ms()).label("wait_left_ms"),
        (_FIRST_END_MS - now_ms()).label("ahead_left_ms"),
        _LEASE_LEFT_MS.label("lease_left_ms"),
        _HAS_RECORD.label("has_record"),
    )
    .select_from(LIVE_WAITERS)
    .where(queue.c.key.in_(SOME_KEYS), WAITER_NUMBER <= _NUMBER)
    .group_by(queue.c.key)
)
"""The query for a waiter's state on each of its keys. A time is null if there is no such waiter or holder."""

_READ_HOLDERS: Final = (
    select(
        locks.c.key,
        locks.c.session,
        locks.c.ended,
        (sessions.c.deadline_ms - now_ms()).label("left_ms"),
    )
    .join_from(locks, sessions, IS_LIVE_HOLD)
    .where(locks.c.key.in_(SOME_KEYS))
)


def read_state_if_blocked(
    connection: Connection, request: StoreAcquireRequest, number: int
) -> QueuedAcquireState | None:
    """Return the state of the waiter `number` if it is certainly still blocked, or None if `acquires.acquire` must decide."""
    waiter = {"some_keys": request.keys, "a_session": request.session, "a_number": number}
    keys = get_dialect(connection).read_alone(connection, _READ_STATE, waiter)
    wait_left_ms = min((each.wait_left_ms or 0 for each in keys), default=0)
    if wait_left_ms <= 0:
        return None
    ends = [each.ahead_left_ms for each in keys if each.ahead_left_ms is not None]
    ends += _list_ends_of_holds(connection, request, keys)
    if not ends or min(ends) <= 0:
        return None
    # The record of a held key is its running attempt, which refuses no waiter.
    if any(each.has_record and each.lease_left_ms is None for each in keys):
        ensure_transaction(connection)
        found = once_rows.read_records(connection, request.keys)
        if once_rows.acquire_refusal_from_record(request, found, is_waiting=True):
            return None
    waiters_ahead = max(each.place for each in keys) - 1
    return QueuedAcquireState(number, int(wait_left_ms), int(min(ends)), waiters_ahead)


def _may_be_held_by_group(key_state: Row[Any]) -> bool:
    return bool(key_state.lease_left_ms == _HELD_BY_GROUP)


def _list_ends_of_holds(
    connection: Connection, request: StoreAcquireRequest, keys: Sequence[Row[Any]]
) -> list[int]:
    """Return the time until a lease ends, for each holder that blocks `request`. `keys` are the rows of `_READ_STATE`."""
    if not any(map(_may_be_held_by_group, keys)):
        return [each.lease_left_ms for each in keys if each.lease_left_ms is not None]
    ensure_transaction(connection)
    holders = list(send(connection, _READ_HOLDERS, {"some_keys": request.keys}))
    shared = groups.read_groups(connection, holders)
    ends = [each.left_ms for each in holders if each.key not in shared]
    return ends + [each.blocked_ms for each in shared.values() if not each.accepts(request)]
