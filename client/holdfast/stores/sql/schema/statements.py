"""Prebuilt SQL statements for acquire and release. Building them per call took longer than running them.

They follow the rules of `lookups.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import (
    BigInteger,
    Select,
    and_,
    bindparam,
    case,
    delete,
    func,
    insert,
    literal_column,
    select,
    update,
)

from holdfast.stores.sql.schema.holder_codec import FAILED_FLAG
from holdfast.stores.sql.schema.lookups import (
    has_row,
    look_up,
    select_by_index,
    select_newest,
    steering,
    unindexed,
)
from holdfast.stores.sql.schema.tables import (
    generations,
    locks,
    now_ms,
    queue,
    records,
    requests,
    sessions,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy import ColumnElement, Table, Update
    from sqlalchemy.dialects import postgresql, sqlite

RECORD_VALUES: Final = tuple(each.name for each in records.c if not each.primary_key)
SOME_KEYS: Final[Any] = bindparam("some_keys", expanding=True)
IS_SESSION_ALIVE: Final = and_(sessions.c.ended.is_(None), sessions.c.deadline_ms > now_ms())
"""The condition that a session has neither ended nor passed its deadline."""
IS_LIVE_HOLD: Final = and_(
    look_up(sessions.c.id, locks.c.session), locks.c.ended.is_(None), IS_SESSION_ALIVE
)
"""The condition that joins a lock to its session while the hold lasts."""
_IS_WAITERS_SESSION: Final = look_up(sessions.c.id, queue.c.session)
LIVE_WAITERS: Final = queue.join(
    sessions,
    and_(_IS_WAITERS_SESSION, queue.c.deadline_ms > now_ms(), IS_SESSION_ALIVE),
)
"""The waiters whose wait and session have not ended."""
WAITER_NUMBER: Final = unindexed(queue.c.number)
"""The number of a waiter, for a query that finds the waiters by their key."""
IS_THE_REQUEST: Final = and_(
    requests.c.session == bindparam("a_session"), requests.c.request_id == bindparam("a_request")
)
IS_LOCK_OF_RECORD: Final = and_(
    look_up(locks.c.key, records.c.key), unindexed(locks.c.token) == records.c.token
)
"""The condition that joins a record to the row of its key, while that names the hold which wrote it."""
IS_OPEN_RECORD: Final = records.c.expires_ms.is_(None)
"""The condition that a record is an attempt or a doubt, and not a result."""


def add_conflict_clause(
    statement: postgresql.Insert | sqlite.Insert, rows: Any, changed: Sequence[str]
) -> postgresql.Insert | sqlite.Insert:
    """Complete an INSERT of `rows` with the ON CONFLICT that sets the columns `changed`. A query's columns name the table's."""
    is_query = isinstance(rows, Select)
    statement = (
        statement.from_select(rows.selected_columns.keys(), rows)
        if is_query
        else statement.values(rows)
    )
    if not changed:
        return statement.on_conflict_do_nothing()
    values = {name: statement.excluded[name] for name in changed}
    return statement.on_conflict_do_update(
        index_elements=list(statement.table.primary_key), set_=values
    )


SELECT_REQUEST: Final[Select[Any]] = select_newest(
    select(
        sessions.c.id,
        sessions.c.ttl_ms,
        sessions.c.deadline_ms,
        sessions.c.ended,
        sessions.c.settled,
        sessions.c.owner,
        requests.c.fingerprint,
        requests.c.names,
        requests.c.state,
        requests.c.token,
        requests.c.number,
        requests.c.outcome,
        now_ms().label("now"),
    ).select_from(sessions.outerjoin(requests, IS_THE_REQUEST)),
    sessions.c.id,
    bindparam("a_session"),
)
"""The query for session `a_session`, joined with its stored request `a_request` if there is one."""

_SESSION_ROWS: Final[Select[Any]] = select(
    sessions.c.id,
    sessions.c.ttl_ms,
    sessions.c.deadline_ms,
    sessions.c.ended,
    sessions.c.settled,
    now_ms().label("now"),
)
SELECT_SESSION: Final = select_newest(_SESSION_ROWS, sessions.c.id, bindparam("a_session"))
"""The query for session `a_session`, with the current time."""
SELECT_SESSIONS: Final = _SESSION_ROWS.where(
    sessions.c.id.in_(bindparam("some_sessions", expanding=True))
)
"""The query for the sessions with ids `some_sessions`, with the current time."""

LOCK_SESSION: Final = (
    select(sessions.c.id)
    .where(sessions.c.id == bindparam("a_session"))
    .with_for_update(key_share=True)
)
"""The query that locks the row of `a_session`. On PostgreSQL it is FOR NO KEY UPDATE, which waits for no exclusive acquire."""

WAIT_ENDS_MS: Final = case(
    (queue.c.deadline_ms < sessions.c.deadline_ms, queue.c.deadline_ms),
    else_=sessions.c.deadline_ms,
)
"""The time at which a row of `LIVE_WAITERS` stops waiting."""
_OWN_NUMBER: Final = select(requests.c.number).where(IS_THE_REQUEST).scalar_subquery()
COUNT_WAITERS_AHEAD: Final[Select[*tuple[Any, ...]]] = (
    select(
        queue.c.key,
        func.count().label("waiters"),
        (func.min(WAIT_ENDS_MS) - now_ms()).label("left_ms"),
    )
    .select_from(LIVE_WAITERS)
    .where(
        queue.c.key.in_(SOME_KEYS),
        func.coalesce(_OWN_NUMBER, literal_column(str(2**63 - 1))) > WAITER_NUMBER,
    )
    .group_by(queue.c.key)
)
"""The query for the live waiters ahead of request `a_request` on each of `some_keys`, and the time until the first one expires."""

READ_WAITERS: Final[Select[Any]] = (
    select(queue.c.session, queue.c.number, queue.c.names)
    .select_from(LIVE_WAITERS)
    .where(look_up(queue.c.key, bindparam("a_key")))
    .order_by(queue.c.key, queue.c.number)
)
"""The query for the live waiters of `a_key`, in their order."""
READ_FIRST_WAITER: Final = READ_WAITERS.limit(1)

_IS_WAITER: Final = and_(queue.c.key.in_(SOME_KEYS), queue.c.number == bindparam("a_number"))
_WAIT_END: Final = now_ms() + bindparam("a_wait_ms", type_=BigInteger)
ENQUEUE: Final = insert(queue).values(
    {each.name: bindparam(each.name) for each in queue.c} | {"deadline_ms": _WAIT_END}
)
DEQUEUE: Final = delete(queue).where(_IS_WAITER)
EXTEND_WAIT: Final = (
    update(queue).where(_IS_WAITER, queue.c.deadline_ms < _WAIT_END).values(deadline_ms=_WAIT_END)
)
READ_WAIT_LEFT: Final[Select[Any]] = (
    select((queue.c.deadline_ms - now_ms()).label("left_ms"))
    .join_from(queue, sessions, _IS_WAITERS_SESSION)
    .where(queue.c.key.in_(SOME_KEYS), queue.c.number == _OWN_NUMBER, IS_SESSION_ALIVE)
)
"""The query for the remaining wait of request `a_request` for `some_keys`, if it is queued and its session is alive."""


def select_open_records(query: Select[Any]) -> Select[Any]:
    """Limit a query of `holdfast_records` to attempts and doubts, in key order, by the index that skips all done records."""
    open_records = query.where(IS_OPEN_RECORD).order_by(
        steering(records.c.expires_ms), records.c.key
    )
    return open_records.with_hint(records, "FORCE INDEX (holdfast_records_expiry)", "mysql")


def bind_all_columns(table: Table) -> dict[str, Any]:
    """Map each column of `table` to a bind parameter of the same name, for use as the values of an INSERT."""
    return {each.name: bindparam(each.name, type_=each.type) for each in table.c}


GRANT_KEYS: Final = (
    update(locks)
    .where(locks.c.key.in_(SOME_KEYS))
    .values(
        token=bindparam("a_token"),
        session=bindparam("a_session"),
        owner=bindparam("an_owner"),
        ended=None,
        hold_details=bindparam("details"),
    )
)
"""The update that grants the locked rows `some_keys` to `a_session` and `an_owner`, with `a_token` and `details`."""


def _has_no_row(table: Table, *conditions: ColumnElement[bool]) -> ColumnElement[bool]:
    return ~select(1).where(table.c.key.in_(SOME_KEYS), *conditions).exists()


ARE_KEYS_UNUSED: Final = and_(
    _has_no_row(locks, locks.c.ended.is_(None)),
    ~has_row(select_by_index(select(1), records.c.key, SOME_KEYS)),
    _has_no_row(queue),
    _has_no_row(generations),
)
"""The condition that the locked keys `some_keys` have no hold, record, waiter or generation."""

IS_HELD_BY_SESSION: Final = locks.c.session == bindparam("a_session")
IS_THE_HOLD: Final = and_(IS_HELD_BY_SESSION, locks.c.token == bindparam("a_token"))
IS_HOLDER_ALIVE: Final = (
    select(1).where(sessions.c.id == bindparam("a_session"), IS_SESSION_ALIVE).exists()
)
IS_ATTEMPT: Final = has_row(select(1).where(records.c.token == locks.c.token))
DETAILS_AFTER_RELEASE: Final = case((IS_ATTEMPT, FAILED_FLAG), else_=locks.c.session)
"""The `session` of a hold that is released without an outcome. An attempt that ends this way has failed."""


def build_hold_locking(which: ColumnElement[bool]) -> Select[Any]:
    """Build the query that locks and returns, in key order, the keys of the holds that match `which` and have not ended."""
    lasting = select(locks.c.key).where(which, locks.c.ended.is_(None))
    query = lasting.order_by(unindexed(locks.c.key))
    # To avoid the sort, MySQL could scan the table, and would wait for every locked row.
    return query.with_hint(locks, "FORCE INDEX (holdfast_locks_session)", "mysql").with_for_update()


def _is_locked_now(key: ColumnElement[str], which: ColumnElement[bool]) -> ColumnElement[bool]:
    """Build the condition that first locks the matching holds of live session `a_session`, and is true for their keys."""
    return look_up(key, build_hold_locking(which).where(IS_HOLDER_ALIVE))


def _build_release(*conditions: ColumnElement[bool]) -> Update:
    """Build the update that releases the matching holds, and leaves their session in the rows."""
    return (
        update(locks)
        .where(*conditions)
        .values(ended="released")
        .returning(locks.c.key, locks.c.token, locks.c.session)
    )


_RELEASE_ALL: Final = _build_release(_is_locked_now(locks.c.key, IS_HELD_BY_SESSION))
# The index of the keys would lead to every version of a busy key's row that a long transaction keeps.
_RELEASE_ONE: Final = _build_release(
    IS_THE_HOLD, _is_locked_now(unindexed(locks.c.key), IS_THE_HOLD)
)
RELEASE_ALL_HOLDS: Final = _RELEASE_ALL.values(session=DETAILS_AFTER_RELEASE)
"""The update that releases all holds of `a_session`."""
RELEASE_ONE_HOLD: Final = _RELEASE_ONE.values(session=DETAILS_AFTER_RELEASE)
"""The update that releases hold `a_token` of `a_session`."""
RELEASE_UNLESS_ATTEMPT: Final = _RELEASE_ONE.where(~IS_ATTEMPT)
"""The update that releases that hold only if it is no `once` attempt."""
LOCK_HOLD: Final = build_hold_locking(IS_THE_HOLD)
"""The query that locks and returns the keys of hold `a_token` of `a_session`, unless it has ended or been taken over."""

LOCK_HELD_KEYS: Final = (
    select_by_index(select(locks), locks.c.key, SOME_KEYS)
    .with_hint(locks, "FORCE INDEX (PRIMARY)", "mysql")
    .with_for_update()
)
"""The query that locks and returns the rows of `some_keys`, in key order."""

SET_LAST_HOLD: Final = (
    update(locks)
    .where(locks.c.key == bindparam("a_key"))
    .values(token=bindparam("a_token"), ended=bindparam("an_end"), session=bindparam("details"))
)
"""The update that frees key `a_key` and records its last hold from `a_token`, `an_end` and `details`."""
