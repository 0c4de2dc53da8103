"""Read-only SQL queries for the state of locks."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from msgspec import UNSET
from sqlalchemy import func, select, union

from holdfast.protocol.views import (
    LockState,
    QueuedView,
    build_closed_key_view,
    build_previous_hold_view,
)
from holdfast.stores.base import WAITERS_SHOWN_MAX, build_holder_view, build_queued_view
from holdfast.stores.sql.rows import key_rows, once_rows
from holdfast.stores.sql.rows.generations import read_generations
from holdfast.stores.sql.rows.statements import IS_LIVE_HOLD, IS_SESSION_ALIVE, LIVE_WAITERS
from holdfast.stores.sql.schema.tables import locks, now_ms, queue, sessions
from holdfast.table.once import closed_views

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy import ColumnElement, Connection


def read_lock_views(connection: Connection, keys: Sequence[str]) -> list[LockState]:
    """Return the holder, waiters and closure of each key, in the order given."""
    rows = connection.execute(
        select(locks, (sessions.c.deadline_ms - now_ms()).label("left_ms"))
        .outerjoin(sessions, IS_LIVE_HOLD)
        .where(locks.c.key.in_(keys))
    ).all()
    holders = {
        each.key: [build_holder_view(each.token, each.session, each.owner, each.left_ms)]
        for each in rows
        if each.left_ms is not None
    }
    previous = {
        each.key: key_rows.decode_last_hold(each.token, each.ended, each.session)
        for each in rows
        if each.left_ms is None
    }
    held = {each.token for each in rows if each.left_ms is not None}
    found = once_rows.read_records(connection, keys, held)
    previous |= {key: each.found for key, each in found.items() if each.restores_found}
    closed = {
        key: build_closed_key_view(closed_views.build_closed_key_view(each.moment, each.closure))
        for key, each in found.items()
        if each.closure is not None
    }
    waiters: dict[str, list[QueuedView]] = {key: [] for key in keys}
    waiting = connection.execute(
        select(queue, (queue.c.deadline_ms - now_ms()).label("left_ms"))
        .select_from(LIVE_WAITERS)
        .where(queue.c.key.in_(keys))
        .order_by(queue.c.number)
    )
    for each in waiting:
        view = build_queued_view(each.session, each.owner, json.loads(each.names), each.left_ms)
        waiters[each.key].append(view)
    generation_by_key = read_generations(connection, keys)
    return [
        LockState(
            key,
            holders.get(key, []),
            waiters[key][:WAITERS_SHOWN_MAX],
            len(waiters[key]),
            closed.get(key),
            checkpoint=None,
            previous=build_previous_hold_view(previous.get(key)),
            generation=generation_by_key.get(key, UNSET),
        )
        for key in keys
    ]


def keys_in_use(connection: Connection, prefix: str, after: str | None, limit: int) -> list[str]:
    """Return a sorted page of the keys that are held or waited for."""

    def page_conditions(column: ColumnElement[str]) -> list[ColumnElement[bool]]:
        wanted = [_starts_with(column, prefix)] if prefix else []
        return wanted if after is None else [*wanted, column > after]

    holding = select(locks.c.key).join(sessions, IS_LIVE_HOLD).where(*page_conditions(locks.c.key))
    waiting = select(queue.c.key).select_from(LIVE_WAITERS).where(*page_conditions(queue.c.key))
    found = union(holding, waiting).subquery()
    return list(
        connection.execute(select(found.c.key).order_by(found.c.key).limit(limit)).scalars()
    )


def read_session_ages(connection: Connection, owner_prefix: str) -> dict[str, int]:
    """Map each owner name that starts with `owner_prefix` to the milliseconds since that owner last renewed a live session."""
    rows = connection.execute(
        select(sessions.c.owner, func.min(now_ms() - sessions.c.deadline_ms + sessions.c.ttl_ms))
        .where(_starts_with(sessions.c.owner, owner_prefix))
        .where(IS_SESSION_ALIVE)
        .group_by(sessions.c.owner)
    )
    return {owner: int(age_ms) for owner, age_ms in rows}


def _starts_with(column: ColumnElement[str], prefix: str) -> ColumnElement[bool]:
    """Build an exact test for a prefix. The database measures it, because MySQL counts these columns in bytes."""
    return func.substr(column, 1, func.length(prefix)) == prefix


def read_clock_ms(connection: Connection) -> int:
    """Return the database's clock in Unix milliseconds."""
    return int(connection.execute(select(now_ms())).scalar_one())
