"""Prebuilt SQL statements for acquire and release. Building them per call took longer than running them."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import and_, bindparam, case, func, select, update
from sqlalchemy.dialects import postgresql, sqlite

from holdfast.stores.fence_recovery import FENCES_PER_MS, FOLLOWS_CLOCK_FROM
from holdfast.stores.sql.schema.tables import (
    generations,
    locks,
    now_ms,
    numbers,
    queue,
    records,
    requests,
    sessions,
    store,
    tokens,
)
from holdfast.wire import KEYS_PER_ACQUIRE_MAX

if TYPE_CHECKING:
    from sqlalchemy import ColumnElement, Executable, Select, Table, Update

NEVER_HELD: Final = "never"
"""The `ended` value of a placeholder row for a key that has never been held."""
FLAG_SEPARATOR: Final = "!"
"""The separator before each flag of an ended hold in the `session` column. Session ids cannot contain it."""
FAILED_FLAG: Final = f"{FLAG_SEPARATOR}failed"


def session_is_alive() -> ColumnElement[bool]:
    """Return the SQL condition that a session has neither ended nor passed its deadline."""
    return and_(sessions.c.ended.is_(None), sessions.c.deadline_ms > now_ms())


def insert_into(dialect: str, table: Table) -> postgresql.Insert | sqlite.Insert:
    """Return the dialect's own INSERT statement, which supports ON CONFLICT."""
    return sqlite.insert(table) if dialect == "sqlite" else postgresql.insert(table)


SELECT_REQUEST: Final[Select[Any]] = (
    select(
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
    )
    .select_from(
        sessions.outerjoin(
            requests,
            and_(
                requests.c.session == sessions.c.id,
                requests.c.request_id == bindparam("a_request"),
            ),
        )
    )
    .where(sessions.c.id == bindparam("a_session"))
)
"""The query for session `a_session`, joined with its stored request `a_request` if there is one."""

SELECT_REQUEST_FOR_SHARE: Final = SELECT_REQUEST.with_for_update(
    read=True, key_share=True, of=sessions
)
"""The session-and-request query with FOR KEY SHARE, which blocks deletion of the session but not its renewal."""

SELECT_SESSIONS: Final[Select[Any]] = select(
    sessions.c.id,
    sessions.c.ttl_ms,
    sessions.c.deadline_ms,
    sessions.c.ended,
    now_ms().label("now"),
).where(sessions.c.id.in_(bindparam("some_sessions", expanding=True)))
"""The query for the sessions with ids `some_sessions`, with the current time."""

_ENDS_MS: Final = case(
    (queue.c.deadline_ms < sessions.c.deadline_ms, queue.c.deadline_ms),
    else_=sessions.c.deadline_ms,
)
COUNT_WAITERS: Final[Select[Any]] = (
    select(
        queue.c.key,
        func.count().label("waiters"),
        (func.min(_ENDS_MS) - now_ms()).label("left_ms"),
    )
    .join(sessions, sessions.c.id == queue.c.session)
    .where(
        queue.c.key.in_(bindparam("some_keys", expanding=True)),
        queue.c.deadline_ms > now_ms(),
        session_is_alive(),
    )
    .group_by(queue.c.key)
)
"""The query for the number of live waiters on each of `some_keys`, and the time until the first one expires."""

COUNT_WAITERS_AHEAD: Final = COUNT_WAITERS.where(queue.c.number < bindparam("a_number"))
"""The query that counts, for each of `some_keys`, the live waiters ahead of waiter `a_number`."""


@functools.lru_cache(2 * KEYS_PER_ACQUIRE_MAX)
def build_lock_upsert(dialect: str, count: int) -> Executable:
    """Build the upsert that creates or locks `count` rows of `holdfast_locks`. Each key is a numbered bind parameter."""
    rows = [{"key": bindparam(f"key_{at}"), "token": 0, "ended": NEVER_HELD} for at in range(count)]
    statement = insert_into(dialect, locks).values(rows)
    return statement.on_conflict_do_update(
        index_elements=[locks.c.key], set_={"key": statement.excluded.key}
    ).returning(locks.c.key, locks.c.token, locks.c.session, locks.c.owner, locks.c.ended)


def bind_all_columns(table: Table) -> dict[str, Any]:
    """Map each column of `table` to a bind parameter of the same name, for use as the values of an INSERT."""
    return {each.name: bindparam(each.name, type_=each.type) for each in table.c}


GRANT_KEYS: Final = (
    update(locks)
    .where(locks.c.key.in_(bindparam("some_keys", expanding=True)))
    .values(
        token=bindparam("a_token"),
        session=bindparam("a_session"),
        owner=bindparam("an_owner"),
        ended=None,
    )
)
"""The update that grants the locked rows `some_keys` to `a_session` and `an_owner` with token `a_token`."""

_clock: Final = now_ms() * FENCES_PER_MS
_next_token: Final = case(
    # Follow the clock (`fence_recovery.py`), because an older copy of the file may have been restored.
    (and_(store.c.token >= FOLLOWS_CLOCK_FROM, store.c.token < _clock), _clock),
    else_=store.c.token + 1,
)
NEXT_COUNTER_VALUE: Final[dict[tuple[str, str], Any]] = {
    ("sqlite", "token"): update(store).values(token=_next_token).returning(store.c.token),
    ("sqlite", "number"): update(store).values(number=store.c.number + 1).returning(store.c.number),
    ("postgresql", "token"): select(tokens.next_value()),
    ("postgresql", "number"): select(numbers.next_value()),
}
"""The statements that draw the next token or waiter number, by dialect and counter name."""


def _has_no_row(table: Table, *conditions: ColumnElement[bool]) -> ColumnElement[bool]:
    is_key = table.c.key.in_(bindparam("some_keys", expanding=True))
    return ~select(1).where(is_key, *conditions).exists()


DRAW_TOKEN_IF_UNUSED: Final = select(tokens.next_value()).where(
    _has_no_row(locks, locks.c.ended.is_(None)), *map(_has_no_row, (records, queue, generations))
)
"""The query that draws a token on PostgreSQL if the locked keys `some_keys` have no hold, record, waiter or generation."""


def build_release_updates(which: ColumnElement[bool]) -> dict[bool, Update]:
    """Build the updates that release the matching holds of live session `a_session`, locking rows in key order.

    The result is indexed by `migration.can_use_records_table`. With records, an attempt that ends this way has failed.
    """
    alive = select(1).where(sessions.c.id == bindparam("a_session"), session_is_alive()).exists()
    keys = (
        select(locks.c.key)
        .where(which, locks.c.ended.is_(None), alive)
        .order_by(locks.c.key)
        .with_for_update()
    )
    end = (
        update(locks)
        .where(locks.c.key.in_(keys), which, locks.c.ended.is_(None))
        .values(ended="released")
        .returning(locks.c.key, locks.c.token, locks.c.session)
    )
    is_attempt = select(1).where(records.c.token == locks.c.token).exists()
    details = case((is_attempt, FAILED_FLAG), else_=locks.c.session)
    return {False: end, True: end.values(session=details)}


_HELD_BY_SESSION: Final = locks.c.session == bindparam("a_session")
RELEASE_ALL_HOLDS: Final = build_release_updates(_HELD_BY_SESSION)
"""The updates that release all holds of `a_session`."""
RELEASE_ONE_HOLD: Final = build_release_updates(
    and_(_HELD_BY_SESSION, locks.c.token == bindparam("a_token"))
)
"""The updates that release hold `a_token` of `a_session`."""

LOCK_HOLD: Final = (
    select(locks.c.key)
    .where(_HELD_BY_SESSION, locks.c.token == bindparam("a_token"), locks.c.ended.is_(None))
    .order_by(locks.c.key)
    .with_for_update()
)
"""The query that locks and returns the keys of hold `a_token` of `a_session`, unless it has ended or been taken over."""

SET_LAST_HOLD: Final = (
    update(locks)
    .where(locks.c.key == bindparam("a_key"))
    .values(token=bindparam("a_token"), ended=bindparam("an_end"), session=bindparam("details"))
)
"""The update that frees key `a_key` and records its last hold from `a_token`, `an_end` and `details`."""
