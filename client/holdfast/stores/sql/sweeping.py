"""Periodic deletion of obsolete rows, which keeps the SQL tables bounded."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from sqlalchemy import delete, func, or_, select, update

from holdfast.stores.base import ENDED_SESSION_SECONDS, PREVIOUS_HOLDS_RETAINED
from holdfast.stores.sql.migration import can_use_records_table
from holdfast.stores.sql.reads import read_clock_ms
from holdfast.stores.sql.records import delete_expired_results
from holdfast.stores.sql.schema import locks, now_ms, queue, records, requests, sessions, store
from holdfast.stores.sql.statements import session_is_alive

if TYPE_CHECKING:
    from sqlalchemy import Connection

SWEEP_EVERY_MS: Final = 60_000
RECORDS_PER_SWEEP: Final = 1_000
"""Expired done records that one sweep deletes. Each `complete` also deletes a few."""


def delete_expired_rows_if_due(connection: Connection) -> None:
    """Delete old sessions, ended holds and expired results, unless a client has done so within the last minute.

    Locked rows are left for the next time (PostgreSQL), so that other transactions never wait for this one.
    """
    due = connection.execute(
        update(store).where(store.c.swept_ms < now_ms() - SWEEP_EVERY_MS).values(swept_ms=now_ms())
    )
    if due.rowcount == 0:
        return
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
        attempts = select(1).where(records.c.key == locks.c.key, records.c.expires_ms.is_(None))
        forgotten = forgotten.where(~attempts.exists())
    connection.execute(delete(locks).where(locks.c.key.in_(forgotten)))
    kept = select(1).where(locks.c.session == sessions.c.id, locks.c.ended.is_(None)).exists()
    connection.execute(delete(sessions).where(sessions.c.deadline_ms < old, ~kept))
