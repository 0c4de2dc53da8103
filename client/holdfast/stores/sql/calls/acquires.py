"""The SQL transactions for acquire and cancel.

How there is one holder at a time (on a server; on SQLite every transaction locks the whole file):
* An acquire first locks the rows of its keys, in the order of the keys, and creates missing ones. The unique key decides which of
  two transactions is first. The second one then reads, in new statements, what the first has committed.
* A hold whose session is past its deadline may be taken over only after that session was ENDED in the same transaction.
  Otherwise:

      time 0   the holder's renewal reads the clock: still in time
      time 1   another acquire reads the old deadline: past
      time 2   the renewal commits, and the other one takes the lock: two holders

  With the update at time 1, either the acquire waits for the row that the renewal has locked, sees the new deadline, and does not
take the lock; or it is first, and the renewal finds its session ended.
* Locks are taken in the order key rows, session rows, request rows, so that there is no deadlock.

A refusal that must be stored is returned (and committed); one that is raised is rolled back.
"""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from sqlalchemy import and_, delete, func, insert, select, update

from holdfast.stores import base
from holdfast.stores.base import PREVIOUS_HOLDS_RETAINED, Refusal, StoreAcquireRequest
from holdfast.stores.sql.calls import attempts, endings, lost_leases
from holdfast.stores.sql.calls.session_calls import require_live_session
from holdfast.stores.sql.connections.pipeline import Rows, first_row, first_value, send
from holdfast.stores.sql.dialects import get_dialect
from holdfast.stores.sql.rows import generations, key_rows, once_rows, outcomes
from holdfast.stores.sql.rows.access import can_use_added_tables, require_records_table
from holdfast.stores.sql.rows.key_rows import notify_first_waiters
from holdfast.stores.sql.rows.periods import decode_periods
from holdfast.stores.sql.rows.statements import (
    COUNT_WAITERS,
    COUNT_WAITERS_AHEAD,
    GRANT_KEYS,
    SELECT_REQUEST,
    session_is_alive,
)
from holdfast.stores.sql.schema.tables import locks, now_ms, queue, requests, sessions
from holdfast.stores.waiting import QueuedAcquireState

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from sqlalchemy import Connection, Row

    from holdfast.stores.sql.rows.once_codec import KeyRecord
    from holdfast.table.outcomes import Granted, Previous

# -- acquire


class _KeyReads:
    """The first queries of an acquire. They lock the keys' rows, and read `once` records, waiters and the idempotency key version.

    On a server a single query first checks whether any such data exists, because most keys have none.
    """

    def __init__(self, connection: Connection, request: StoreAcquireRequest) -> None:
        keys = request.keys
        self.locked = key_rows.send_row_locks(connection, keys)
        self.drawn = None
        if can_use_added_tables(connection):
            self.drawn = first_row(
                get_dialect(connection).send_token_draw_if_unused(connection, keys)
            )
        self.records: Rows = ()
        self.waiters: Rows = ()
        self.generations: Rows = ()
        if self.drawn is None:
            self.records = once_rows.send_records_query(connection, keys)
            self.waiters = send(connection, COUNT_WAITERS, {"some_keys": keys})
            if request.attempt is not None:
                self.generations = generations.send_generation_query(connection, keys[0])


def acquire(
    connection: Connection, request: StoreAcquireRequest, first: bool
) -> Granted | QueuedAcquireState | Refusal:
    """Grant, queue or refuse an acquire in one transaction.

    `first` marks a new call from the client, which may extend the wait, as opposed to a poll.
    """
    if request.attempt is not None:
        require_records_table(connection)
    stored = outcomes.send_request_query(connection, request.session, request.request_id)
    reads = _KeyReads(connection, request)
    known = require_live_session(first_row(stored))
    if known.state is not None:
        replayed = outcomes.replay_outcome(connection, request, known)
        if replayed is not None:
            return replayed
    elif request.request_id <= known.settled:
        raise base.request_id_conflict_refusal(base.REQUEST_ID_SETTLED_MESSAGE)
    if known.state == "waiting":  # a poll or cancel may have decided it before the rows were locked
        known = outcomes.read_live_request(connection, request.session, request.request_id)
        replayed = outcomes.replay_outcome(connection, request, known)
        if replayed is not None:
            return replayed
    if request.settled - known.settled >= outcomes.SETTLE_BATCH_SIZE:
        outcomes.delete_settled_requests(connection, request)
    number = known.number if known.state == "waiting" else None
    holders, free, found = attempts.read_locked_keys(
        connection, {each.key: each for each in reads.locked}, reads.records
    )
    refusal = once_rows.acquire_refusal_from_record(request, found, is_waiting=number is not None)
    if refusal is not None:
        return _save_refusal(connection, request, number, refusal)
    ahead = list(
        reads.waiters if number is None else _count_waiters_ahead(connection, request.keys, number)
    )
    owner = request.owner if request.owner is not None else known.owner
    if not holders and not ahead:
        return _grant_acquire(connection, request, owner, number, free, found, known, reads)
    queue_length = _longest_queue_length(ahead)
    if number is None and request.wait_ms == 0:
        return _save_refusal(
            connection, request, None, base.key_held_refusal(holders, queue_length)
        )
    ends = [each.remaining_ms for each in holders] + [int(each.left_ms) for each in ahead]
    blocked_ms = max(0, min(ends))  # until the first holder or earlier waiter expires
    if number is None:
        number = _enqueue_waiter(connection, request, owner)
        return QueuedAcquireState(number, request.wait_ms, blocked_ms, queue_length)
    waits = QueuedAcquireState(int(number), 0, blocked_ms, queue_length)
    return _extend_or_time_out_wait(connection, request, waits, first)


def queue_state_if_still_blocked(
    connection: Connection, request: StoreAcquireRequest
) -> QueuedAcquireState | None:
    """Return a waiter's queue state if it is certainly still blocked, or None if `acquire` must decide.

    This takes no locks, so polling waiters do not block other transactions. The next notification or poll catches later
    changes.
    """
    names = {"a_session": request.session, "a_request": request.request_id}
    known = first_row(send(connection, SELECT_REQUEST, names))
    if known is None or known.state != "waiting" or known.deadline_ms <= known.now:
        return None
    mine = select(func.min(queue.c.deadline_ms) - now_ms()).where(queue.c.number == known.number)
    left_ms = connection.execute(mine).scalar()
    if left_ms is None or left_ms <= 0:
        return None
    found = once_rows.read_records(connection, request.keys)
    if once_rows.acquire_refusal_from_record(request, found, is_waiting=True):
        return None
    holding = (
        select(func.min(sessions.c.deadline_ms) - now_ms())
        .join(locks, sessions.c.id == locks.c.session)
        .where(locks.c.key.in_(request.keys), locks.c.ended.is_(None), session_is_alive())
    )
    ahead = _count_waiters_ahead(connection, request.keys, known.number)
    ends = [connection.execute(holding).scalar(), *(each.left_ms for each in ahead)]
    blocked = [int(each) for each in ends if each is not None]
    if not blocked:
        return None
    return QueuedAcquireState(
        int(known.number), int(left_ms), max(0, min(blocked)), _longest_queue_length(ahead)
    )


def _count_waiters_ahead(
    connection: Connection, keys: Sequence[str], number: int
) -> list[Row[Any]]:
    """Return, per key, how many live waiters are ahead of queue position `number`, and the time until the first of them expires."""
    return list(send(connection, COUNT_WAITERS_AHEAD, {"some_keys": keys, "a_number": number}))


def _longest_queue_length(ahead: Iterable[Row[Any]]) -> int:
    """Return the largest waiter count among the queues of a request's keys."""
    return max((int(each.waiters) for each in ahead), default=0)


def _grant_acquire(
    connection: Connection,
    request: StoreAcquireRequest,
    owner: str | None,
    number: int | None,
    free: Mapping[str, Previous | None],
    found: Mapping[str, KeyRecord],
    session: Row[Any],
    reads: _KeyReads,
) -> Granted:
    drawn = reads.drawn or next(iter(get_dialect(connection).send_token_draw(connection)))
    token, periods = int(drawn[0]), decode_periods(connection, drawn.periods)
    lost_leases.require_lost_leases_ended(connection, request.keys, session, periods)
    holder = {"a_session": request.session, "an_owner": owner, "a_token": token}
    send(connection, GRANT_KEYS, {"some_keys": request.keys, **holder})
    previous = tuple(free[key] for key in request.keys)
    horizon = max(0, token - PREVIOUS_HOLDS_RETAINED)
    remaining_ms = int(session.deadline_ms - session.now)
    granted = base.build_grant(request, token, remaining_ms, previous, horizon)
    if (attempt := request.attempt) is not None:
        record, generation = found.get(attempt.key), first_value(reads.generations)
        granted = attempts.begin_attempt(
            connection, request, attempt, owner, granted, record, session.now, generation, periods
        )
    outcome = outcomes.encode_grant(granted)
    _store_outcome(connection, request, number, "granted", token=token, outcome=outcome)
    return granted


def _save_refusal(
    connection: Connection, request: StoreAcquireRequest, number: int | None, refusal: Refusal
) -> Refusal:
    """Store the refusal of a new request, or of the waiter `number`, which leaves its queues."""
    _store_outcome(connection, request, number, "refused", outcome=outcomes.encode_refusal(refusal))
    if number is not None:
        notify_first_waiters(connection, request.keys)
    return refusal


def _store_outcome(
    connection: Connection, request: StoreAcquireRequest, number: int | None, state: str, **row: Any
) -> None:
    """Record how a request was decided, and dequeue it if it waited under `number`."""
    if number is None:
        outcomes.insert_request(connection, request, state, **row)
    else:
        connection.execute(delete(queue).where(queue.c.number == number))
        outcomes.update_request(connection, request.session, request.request_id, state=state, **row)


def _enqueue_waiter(connection: Connection, request: StoreAcquireRequest, owner: str | None) -> int:
    number = get_dialect(connection).draw_waiter_number(connection)
    names = json.dumps(request.keys, ensure_ascii=False)
    common = {"number": number, "session": request.session, "owner": owner, "names": names}
    rows = [
        {"key": key, **common, "deadline_ms": now_ms() + request.wait_ms} for key in request.keys
    ]
    connection.execute(insert(queue).values(rows))
    outcomes.insert_request(connection, request, "waiting", number=number)
    return number


def _extend_or_time_out_wait(
    connection: Connection, request: StoreAcquireRequest, waits: QueuedAcquireState, first: bool
) -> QueuedAcquireState | Refusal:
    """Keep a waiter queued, extending its deadline on a new call, or refuse it if its wait has timed out."""
    mine = queue.c.number == waits.number
    if first:
        later = and_(mine, queue.c.deadline_ms < now_ms() + request.wait_ms)
        connection.execute(
            update(queue).where(later).values(deadline_ms=now_ms() + request.wait_ms)
        )
    left_ms = connection.execute(
        select(func.min(queue.c.deadline_ms) - now_ms()).where(mine)
    ).scalar()
    if left_ms is not None and left_ms > 0:
        return replace(waits, wait_left_ms=int(left_ms))
    return _save_refusal(connection, request, waits.number, base.wait_timeout_refusal())


# -- cancel


def cancel_acquire(connection: Connection, session: str, request_id: int) -> int | None:
    """Cancel an acquire, and return the token if a hold was released.

    The request is re-read after its keys are locked, because another transaction may be granting it.
    """
    known = outcomes.read_live_request(connection, session, request_id)
    if known.state is None:
        if request_id > known.settled:
            refusal = base.wait_timeout_refusal("cancelled by its client before it arrived")
            row = {"session": session, "request_id": request_id, "names": "[]", "state": "refused"}
            connection.execute(
                insert(requests).values(**row, outcome=outcomes.encode_refusal(refusal))
            )
        return None
    keys = json.loads(known.names)
    if not keys:
        return None
    key_rows.create_and_lock_rows(connection, keys)
    known = outcomes.read_live_request(connection, session, request_id)
    if known.state == "waiting":
        refusal = base.wait_timeout_refusal("cancelled by its client")
        connection.execute(delete(queue).where(queue.c.number == known.number))
        outcome = outcomes.encode_refusal(refusal)
        outcomes.update_request(connection, session, request_id, state="refused", outcome=outcome)
        notify_first_waiters(connection, keys)
    elif known.state == "granted" and endings.end_hold(connection, session, known.token, "unused"):
        return int(known.token)
    return None
