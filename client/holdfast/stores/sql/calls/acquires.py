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
from typing import TYPE_CHECKING, Any, NamedTuple

from sqlalchemy import insert

from holdfast.stores import base
from holdfast.stores.base import PREVIOUS_HOLDS_RETAINED, Refusal, StoreAcquireRequest
from holdfast.stores.sql.calls import attempts, endings, lost_leases
from holdfast.stores.sql.calls.session_calls import require_live_session
from holdfast.stores.sql.connections.pipeline import Rows, first_row, first_value, send
from holdfast.stores.sql.dialects import get_dialect
from holdfast.stores.sql.rows import generations, key_rows, once_rows, outcomes
from holdfast.stores.sql.rows.access import can_use, require_table
from holdfast.stores.sql.rows.key_rows import notify_waiters
from holdfast.stores.sql.rows.periods import decode_periods
from holdfast.stores.sql.rows.statements import (
    COUNT_WAITERS_AHEAD,
    ENQUEUE,
    EXTEND_WAIT,
    GRANT_KEYS,
    READ_HOLDER_LEASE,
    READ_WAIT_LEFT,
)
from holdfast.stores.sql.schema import tables
from holdfast.stores.waiting import QueuedAcquireState

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from sqlalchemy import Connection, Row

    from holdfast.protocol.views import HolderView
    from holdfast.stores.sql.rows.once_codec import KeyRecord
    from holdfast.table.outcomes import Granted, Previous

# -- acquire


class _KeyReads:
    """The first queries of an acquire. They lock the keys' rows, and then read the request, `once` records and waiters.

    On a server, a new request first checks with a single query whether any record or waiter exists, because most keys have none.
    """

    def __init__(self, connection: Connection, request: StoreAcquireRequest, first: bool) -> None:
        keys, dialect = request.keys, get_dialect(connection)
        self.locked = dialect.send_row_locks(connection, keys)
        self.stored = outcomes.send_request_query(connection, request.session, request.request_id)
        self.drawn: Rows = ()
        self.records: Rows = ()
        self.waiters: Rows = ()
        self.generations: Rows = ()
        if (
            first
            and can_use(connection, tables.records)
            and can_use(connection, tables.generations)
        ):
            self.drawn = list(dialect.send_early_token_draw(connection, keys))
        if not self.drawn:
            self.records = once_rows.send_records_query(connection, keys)
            self.waiters = send(connection, COUNT_WAITERS_AHEAD, _name_waiter(request))
            if request.attempt is not None:
                self.generations = generations.send_generation_query(connection, keys[0])
        if not first:
            self.drawn = dialect.send_early_token_draw(connection, None)


class _Blockers(NamedTuple):
    """What keeps a request from its keys: their holders, and the rows of `COUNT_WAITERS_AHEAD`. There is at least one of them."""

    holders: list[HolderView]
    ahead: list[Row[Any]]

    @property
    def queue_length(self) -> int:
        return _longest_queue_length(self.ahead)

    @property
    def blocked_ms(self) -> int:
        """The time until the first holder or earlier waiter expires."""
        leases = [each.remaining_ms for each in self.holders]
        waits = [int(each.left_ms) for each in self.ahead]
        return max(0, min(leases + waits))


def _name_waiter(request: StoreAcquireRequest) -> dict[str, Any]:
    return {
        "some_keys": request.keys,
        "a_session": request.session,
        "a_request": request.request_id,
    }


def acquire(
    connection: Connection, request: StoreAcquireRequest, first: bool
) -> Granted | QueuedAcquireState | Refusal:
    """Grant, queue or refuse an acquire in one transaction.

    `first` marks a new call from the client, which may extend the wait, as opposed to a poll.
    """
    if request.attempt is not None:
        require_table(connection, tables.records)
    reads = _KeyReads(connection, request, first)
    known = require_live_session(first_row(reads.stored))
    replayed = _replay_if_decided(connection, request, known)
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
    ahead = list(reads.waiters)
    owner = request.owner if request.owner is not None else known.owner
    if not holders and not ahead:
        return _grant_acquire(connection, request, owner, number, free, found, known, reads)
    blockers = _Blockers(holders, ahead)
    if number is None:
        return _begin_wait(connection, request, owner, blockers)
    if first:
        send(connection, EXTEND_WAIT, {"a_number": number, "a_wait_ms": request.wait_ms})
    return _continue_wait(connection, request, number, blockers)


def _replay_if_decided(
    connection: Connection, request: StoreAcquireRequest, known: Row[Any]
) -> Granted | None:
    """Return a repeated request's grant, or None for a new or waiting request. Raise `Refusal` if it was refused or is over."""
    if known.state is not None:
        return outcomes.replay_outcome(connection, request, known)
    if request.request_id <= known.settled:
        raise base.request_id_conflict_refusal(base.REQUEST_ID_SETTLED_MESSAGE)
    return None


def _begin_wait(
    connection: Connection, request: StoreAcquireRequest, owner: str | None, blockers: _Blockers
) -> QueuedAcquireState | Refusal:
    """Queue a new request that is blocked, or refuse it if it does not want to wait."""
    if request.wait_ms == 0:
        refusal = base.key_held_refusal(blockers.holders, blockers.queue_length)
        return _save_refusal(connection, request, None, refusal)
    number = _enqueue_waiter(connection, request, owner)
    return QueuedAcquireState(number, request.wait_ms, blockers.blocked_ms, blockers.queue_length)


def _continue_wait(
    connection: Connection, request: StoreAcquireRequest, number: int, blockers: _Blockers
) -> QueuedAcquireState | Refusal:
    """Leave the blocked waiter `number` in its queues, or refuse it if its time is up."""
    wait = first_row(send(connection, READ_WAIT_LEFT, _name_waiter(request)))
    if wait is None or wait.left_ms <= 0:
        return _save_refusal(connection, request, number, base.wait_timeout_refusal())
    return QueuedAcquireState(
        int(number), int(wait.left_ms), blockers.blocked_ms, blockers.queue_length
    )


def read_state_if_blocked(
    connection: Connection, request: StoreAcquireRequest
) -> QueuedAcquireState | None:
    """Return a waiter's queue state if it is certainly still blocked, or None if `acquire` must decide.

    This takes no locks, so polling waiters do not block other transactions. The next notification or poll catches later
    changes.
    """
    waits, holders, waiters = (
        send(connection, each, _name_waiter(request))
        for each in (READ_WAIT_LEFT, READ_HOLDER_LEASE, COUNT_WAITERS_AHEAD)
    )
    found = once_rows.read_records(connection, request.keys)
    wait, ahead = first_row(waits), list(waiters)
    ends = [int(each.left_ms) for each in (*holders, *ahead)]
    if wait is None or wait.left_ms <= 0 or not ends:
        return None
    if once_rows.acquire_refusal_from_record(request, found, is_waiting=True):
        return None
    return QueuedAcquireState(
        int(wait.number), int(wait.left_ms), max(0, min(ends)), _longest_queue_length(ahead)
    )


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
    drawn = first_row(reads.drawn) or next(
        iter(get_dialect(connection).send_token_draw(connection))
    )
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
        notify_waiters(connection, request.keys)
    return refusal


def _store_outcome(
    connection: Connection, request: StoreAcquireRequest, number: int | None, state: str, **row: Any
) -> None:
    """Record how a request was decided, and dequeue it if it waited under `number`."""
    if number is None:
        outcomes.insert_request(connection, request, state, **row)
    else:
        outcomes.end_wait(connection, request.session, request.request_id, number, state, **row)


def _enqueue_waiter(connection: Connection, request: StoreAcquireRequest, owner: str | None) -> int:
    number = get_dialect(connection).draw_waiter_number(connection)
    names = json.dumps(request.keys, ensure_ascii=False)
    row = {"number": number, "session": request.session, "owner": owner, "names": names}
    for key in request.keys:
        send(connection, ENQUEUE, {**row, "key": key, "a_wait_ms": request.wait_ms})
    outcomes.insert_request(connection, request, "waiting", number=number)
    return number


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
                insert(tables.requests).values(**row, outcome=outcomes.encode_refusal(refusal))
            )
        return None
    keys = json.loads(known.names)
    if not keys:
        return None
    key_rows.create_and_lock_rows(connection, keys)
    known = outcomes.read_live_request(connection, session, request_id)
    if known.state == "waiting":
        outcome = outcomes.encode_refusal(base.wait_timeout_refusal("cancelled by its client"))
        outcomes.end_wait(connection, session, request_id, known.number, "refused", outcome=outcome)
        notify_waiters(connection, keys)
    elif known.state == "granted" and endings.end_hold(connection, session, known.token, "unused"):
        return int(known.token)
    return None
