"""The SQL transactions that seal a store for a move, and lift the seal. `schema/seal_triggers.py` has the triggers.

A change has two steps, and its repeat makes up for a step that was not reached:

    to a sealed state   `change_move` creates the triggers, then writes the row   `refuse_waiters`, `end_overdue_sessions`
    to an open state    `change_move` writes the row                              `remove_triggers`

Invariants:
* The row says "sealed" only while the triggers exist, even where each DDL statement commits. Triggers without it refuse nothing.
* Whoever changes the row or the triggers has the turn for DDL, and reads the row with a lock.
* No grant commits after the row says "sealed": its commit waits for each transaction that has passed the triggers.

A client learns of a seal from the error of a trigger. It then checks the store as after a lost connection, and keeps the finding
(`markers.CHECKED_SEAL`), so that its acquires read the row and store a refusal. A store that is not sealed costs a grant nothing.

The triggers do not see every call. The look of a duplicate writes nothing, so it reads the row. `resolve` and an import read it
with a shared lock; a `resolve` of 0.8.0 does not, and is not refused. A hold that is put back in a pause gets past the triggers,
because its request is first written with the state `restored`.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from sqlalchemy import select

from holdfast.stores.sql.connections.pipeline import send
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.rows import key_rows, move_rows, outcomes, periods
from holdfast.stores.sql.schema import seal_triggers
from holdfast.stores.sql.schema.holder_codec import GROUP_PREFIX
from holdfast.stores.sql.schema.statements import DEQUEUE
from holdfast.stores.sql.schema.tables import now_ms, queue, sessions

if TYPE_CHECKING:
    from sqlalchemy import Connection

    from holdfast.table.operations import ChangeMove
    from holdfast.table.portable import MoveState

WAITERS_PER_BATCH: Final = 200
"""The most waiters that one transaction refuses, and the most sessions that it ends."""

_SOME_OVERDUE_SESSIONS: Final = (
    select(sessions.c.id)
    .where(sessions.c.ended.is_(None), sessions.c.deadline_ms <= now_ms())
    .where(~sessions.c.id.startswith(GROUP_PREFIX))
    .limit(WAITERS_PER_BATCH)
)
_SOME_WAITERS: Final = (
    select(queue.c.session, queue.c.number, queue.c.names)
    .order_by(queue.c.key, queue.c.number)
    .limit(WAITERS_PER_BATCH)
)


def change_move(connection: Connection, operation: ChangeMove) -> MoveState | None:
    """Set the state of the move if it is the expected one, and return the state in force. This also checks for lost data."""
    dialect, new = get_dialect(connection), operation.new
    dialect.require_durable_records(connection, is_holder=False)
    periods.require_checked_store(connection)
    with dialect.take_ddl_turn(connection, seal_triggers.BLOCKED):
        present = move_rows.lock_move(connection)
        if present not in (operation.expected, new):
            return present
        was_sealed = present is not None and present.is_sealed
        is_enforced = was_sealed and dialect.list_seal_triggers(connection) == seal_triggers.NAMES
        if new.is_sealed and not is_enforced:
            move_rows.create_row(connection)
            dialect.create_seal_triggers(connection)
        move_rows.write_move(connection, new)
        dialect.flush_earlier_commits(connection)  # a repeat changes no row
    return new


def refuse_waiters(connection: Connection) -> bool:
    """Refuse and wake a batch of waiters if the store is sealed. Return whether there were any."""
    refusal = move_rows.build_refusal_if_sealed(move_rows.lock_move(connection))
    if refusal is None:
        return False
    found = {each.number: each for each in connection.execute(_SOME_WAITERS)}
    keys_by_number = {number: json.loads(each.names) for number, each in found.items()}
    if not found:
        return False
    locked = key_rows.lock_many_rows(
        connection, [key for keys in keys_by_number.values() for key in keys]
    )
    key_rows.notify_waiters(connection, locked, only_first=False)  # while they are in the queues
    request_ids = outcomes.read_waiting_requests(
        connection, {each.session for each in found.values()}
    )
    outcome = outcomes.encode_refusal(refusal)
    for number, keys in keys_by_number.items():
        if number in request_ids:
            waiter = outcomes.Waiter(found[number].session, request_ids[number], keys, number)
            outcomes.end_wait(connection, waiter, "refused", outcome=outcome)
        else:
            send(connection, DEQUEUE, {"some_keys": keys, "a_number": number})
    return True


def end_overdue_sessions(connection: Connection) -> bool:
    """End a batch of sessions whose deadline has passed, and return whether there were any.

    A listing omits the holds of such a session, although a renewal that is about to commit would keep them. Ending the session
    waits for that renewal. A group needs no end, because each member has a session of its own.
    """
    overdue = sorted(connection.scalars(_SOME_OVERDUE_SESSIONS))
    for session in overdue:
        key_rows.expire_if_overdue(connection, session)
    return bool(overdue)


def remove_triggers(connection: Connection) -> None:
    """Drop the triggers, unless the store is sealed."""
    dialect = get_dialect(connection)
    if not dialect.list_seal_triggers(connection):
        return
    with dialect.take_ddl_turn(connection, seal_triggers.BLOCKED):
        move = move_rows.lock_move(connection)
        if move is None or not move.is_sealed:
            dialect.drop_seal_triggers(connection)
