"""The statements of an acquire and a release, built once: building them anew took longer than running them.

Each is executed with the names in its docstring. Rule: no decisions here; `transactions.py` says what they are for.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import and_, bindparam, case, func, select, update
from sqlalchemy.dialects import postgresql, sqlite

from holdfast.stores.fence_recovery import FENCES_PER_MS, FOLLOWS_CLOCK_FROM
from holdfast.stores.sql.schema import (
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

if TYPE_CHECKING:
    from sqlalchemy import ColumnElement, Select, Table, Update

NEVER: Final = "never"
"""How the last hold of a key ended that never had one."""
DETAIL: Final = "!"
"""Precedes each detail of an ended hold (`key_rows.py`). A session id cannot contain it."""


def is_alive() -> ColumnElement[bool]:
    """Of a session."""
    return and_(sessions.c.ended.is_(None), sessions.c.deadline_ms > now_ms())


def insert_into(dialect: str, table: Table) -> postgresql.Insert | sqlite.Insert:
    """The INSERT that knows ON CONFLICT."""
    return sqlite.insert(table) if dialect == "sqlite" else postgresql.insert(table)


KNOWN: Final[Select[Any]] = (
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
"""`a_session`, `a_request`: the session, and the request if it was seen."""

KNOWN_AND_KEPT: Final = KNOWN.with_for_update(read=True, key_share=True, of=sessions)
"""The same; the session's row stays (FOR KEY SHARE), but may be renewed meanwhile."""

SESSIONS: Final[Select[Any]] = select(
    sessions.c.id,
    sessions.c.ttl_ms,
    sessions.c.deadline_ms,
    sessions.c.ended,
    now_ms().label("now"),
).where(sessions.c.id.in_(bindparam("some_sessions", expanding=True)))
"""`some_sessions`."""

_ENDS_MS: Final = case(
    (queue.c.deadline_ms < sessions.c.deadline_ms, queue.c.deadline_ms),
    else_=sessions.c.deadline_ms,
)
WAITERS: Final[Select[Any]] = (
    select(
        queue.c.key,
        func.count().label("waiters"),
        (func.min(_ENDS_MS) - now_ms()).label("left_ms"),
    )
    .join(sessions, sessions.c.id == queue.c.session)
    .where(
        queue.c.key.in_(bindparam("some_keys", expanding=True)),
        queue.c.deadline_ms > now_ms(),
        is_alive(),
    )
    .group_by(queue.c.key)
)
"""`some_keys`: the living waiters, counted by key, and when the first of them would end."""

WAITERS_BEFORE: Final = WAITERS.where(queue.c.number < bindparam("a_number"))
"""`some_keys`, `a_number`: those that came before."""

_HELD_KEY: Final = {"key": bindparam("a_key"), "token": 0, "ended": NEVER}


def lock_keys(dialect: str, rows: Any) -> Any:
    """Make the rows that are missing, and lock them all until the end of the transaction."""
    statement = insert_into(dialect, locks).values(rows)
    return statement.on_conflict_do_update(
        index_elements=[locks.c.key], set_={"key": statement.excluded.key}
    ).returning(locks.c.key, locks.c.token, locks.c.session, locks.c.owner, locks.c.ended)


LOCK_KEY: Final = {each: lock_keys(each, _HELD_KEY) for each in ("sqlite", "postgresql")}
"""By dialect, `a_key`."""


def _taking(token: Any) -> Update:
    return (
        update(locks)
        .where(locks.c.key.in_(bindparam("some_keys", expanding=True)))
        .values(
            token=token, session=bindparam("a_session"), owner=bindparam("an_owner"), ended=None
        )
        .returning(locks.c.token)
    )


TAKE: Final = _taking(bindparam("a_token"))
"""`some_keys`, `a_session`, `an_owner`, `a_token`: the locked rows become a hold."""

TAKE_ONE: Final = _taking(tokens.next_value())
"""The same for ONE key, with the next token of the sequence."""

_clock: Final = now_ms() * FENCES_PER_MS
_next_token: Final = case(
    # As `forgotten.next_fence`: an older copy of the file may have been put back.
    (and_(store.c.token >= FOLLOWS_CLOCK_FROM, store.c.token < _clock), _clock),
    else_=store.c.token + 1,
)
NEXT: Final[dict[tuple[str, str], Any]] = {
    ("sqlite", "token"): update(store).values(token=_next_token).returning(store.c.token),
    ("sqlite", "number"): update(store).values(number=store.c.number + 1).returning(store.c.number),
    ("postgresql", "token"): select(tokens.next_value()),
    ("postgresql", "number"): select(numbers.next_value()),
}
"""By dialect and counter: the next of one that never goes back."""


def ending(which: ColumnElement[bool]) -> dict[bool, Update]:
    """`a_session`: its holds end as released, if it is alive. Their rows are locked in the order of their keys, as everywhere.

    The result is indexed by `migration.has_records`. With records, an attempt that ends this way has failed.
    """
    alive = select(1).where(sessions.c.id == bindparam("a_session"), is_alive()).exists()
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
        .returning(locks.c.key, locks.c.token)
    )
    is_attempt = select(1).where(records.c.token == locks.c.token).exists()
    details = case((is_attempt, f"{DETAIL}failed"), else_=locks.c.session)
    return {False: end, True: end.values(session=details)}


_ITS_HOLDS: Final = locks.c.session == bindparam("a_session")
END_ALL: Final = ending(_ITS_HOLDS)
"""`a_session`."""
END_ONE: Final = ending(and_(_ITS_HOLDS, locks.c.token == bindparam("a_token")))
"""`a_session`, `a_token`."""

LOCK_HOLD: Final = (
    select(locks.c.key)
    .where(_ITS_HOLDS, locks.c.token == bindparam("a_token"), locks.c.ended.is_(None))
    .order_by(locks.c.key)
    .with_for_update()
)
"""`a_session`, `a_token`: locks and returns the keys of a hold that was neither ended nor taken over."""

SET_LAST_HOLD: Final = (
    update(locks)
    .where(locks.c.key == bindparam("a_key"))
    .values(token=bindparam("a_token"), ended=bindparam("an_end"), session=bindparam("details"))
)
"""`a_key`, `a_token`, `an_end`, `details`."""
