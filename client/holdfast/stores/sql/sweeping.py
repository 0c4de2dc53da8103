"""Periodic deletion of obsolete rows, which keeps the SQL tables bounded."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from sqlalchemy import delete, func, or_, select, update

from holdfast.stores.base import ENDED_SESSION_SECONDS, PREVIOUS_HOLDS_RETAINED
from holdfast.stores.sql import attempts, generations, key_rows
from holdfast.stores.sql.migration import can_use_records_table
from holdfast.stores.sql.reads import read_clock_ms
from holdfast.stores.sql.records import (
    date_doubts_of_earlier_releases,
    delete_expired_results,
    list_abandoned_attempts,
)
from holdfast.stores.sql.schema import locks, now_ms, queue, records, requests, sessions, store
from holdfast.stores.sql.statements import session_is_alive

if TYPE_CHECKING:
    from sqlalchemy import Connection

SWEEP_EVERY_MS: Final = 60_000
RECORDS_PER_SWEEP: Final = 1_000
"""Expired done records that one sweep deletes. Each `complete` also deletes a few."""
KEYS_PER_SWEEP: Final = 200
"""Abandoned attempts, and expired generations, whose keys one sweep locks."""


def delete_expired_rows_if_due(connection: Connection) -> bool:
    """Delete old sessions, ended holds and expired results, unless a client has done so within the last minute.

    Locked rows are left for the next time (PostgreSQL), so that other transactions never wait for this one. Return
    whether the sweep was due.
    """
    due = connection.execute(
        update(store).where(store.c.swept_ms < now_ms() - SWEEP_EVERY_MS).values(swept_ms=now_ms())
    )
    if due.rowcount == 0:
        return False
    old = now_ms() - ENDED_SESSION_SECONDS * 1000
    gone = select(sessions.c.id).where(sessions.c.deadline_ms < old)
    for table in (queue, requests):
        connection.execute(delete(table).where(table.c.session.in_(gone)))
    dead = ~select(1).where(sessions.c.id == locks.c.session, session_is_alive()).exists()
    last = select(func.max(locks.c.token)).scalar_subquery()
    # Count rows, since tokens can jump, and keep everything above `previous_horizon`.
    oldest = (
        select(locks.c.token)
        .order_by(locks.c.token.desc())
        .offset(PREVIOUS_HOLDS_RETAINED)
        .limit(1)
    ).scalar_subquery()
    forgotten = (
        select(locks.c.key)
        .where(
            locks.c.token <= oldest,
            locks.c.token <= last - PREVIOUS_HOLDS_RETAINED,
            or_(locks.c.ended.isnot(None), dead),
        )
        .with_for_update(skip_locked=True)
    )
    if can_use_records_table(connection):
        delete_expired_results(connection, read_clock_ms(connection), RECORDS_PER_SWEEP)
        # The row of a key in doubt tells the operator how the attempt ended.
        unsettled = select(1).where(records.c.key == locks.c.key, records.c.expires_ms.is_(None))
        forgotten = forgotten.where(~unsettled.exists())
    connection.execute(delete(locks).where(locks.c.key.in_(forgotten)))
    kept = select(1).where(locks.c.session == sessions.c.id, locks.c.ended.is_(None)).exists()
    connection.execute(delete(sessions).where(sessions.c.deadline_ms < old, ~kept))
    return True


def sweep_attempts_and_generations(connection: Connection) -> None:
    """Record the end of attempts whose lease ran out, which deletes abandoned lookups, and drop the generations of free keys."""
    if not can_use_records_table(connection):
        return
    now = read_clock_ms(connection)
    expired = generations.list_expired_generations(connection, now, KEYS_PER_SWEEP)
    if keys := {*expired, *list_abandoned_attempts(connection, KEYS_PER_SWEEP)}:
        rows = key_rows.create_and_lock_rows(connection, list(keys))
        _, free, found = attempts.read_locked_keys(connection, rows)
        in_use = [key for key in expired if key in found or key not in free]
        generations.extend_generations(connection, in_use)
    if expired:
        generations.delete_expired_generations(connection, expired, now)
    date_doubts_of_earlier_releases(connection)
