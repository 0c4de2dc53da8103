"""The SQL transactions for acquire and cancel.

How there is one holder at a time (on a server; on SQLite every transaction locks the whole file):
* An acquire first locks the rows of its keys, in the order of the keys, and creates missing ones. The unique key decides which of
  two transactions is first. The second one then reads, in new statements, what the first has committed. On MariaDB
  it may not see that yet, and is then repeated (`key_rows.require_locked_rows`).
* A hold whose session is past its deadline may be taken over only after that session was ENDED in the same transaction.
  Otherwise:

      time 0   the holder's renewal reads the clock: still in time
      time 1   another acquire reads the old deadline: past
      time 2   the renewal commits, and the other one takes the lock: two holders

  With the update at time 1, either the acquire waits for the row that the renewal has locked, sees the new deadline, and does not
take the lock; or it is first, and the renewal finds its session ended.
* Locks are taken in the order key rows, session rows, request rows, to avoid deadlocks. On MySQL, a release can still deadlock
  with a grant, because it reaches its rows through an index. One of them is then rolled back, and its client retries.
  A key's other rows need no place in that order, because the key's row is their mutex. Only changes that cannot make a grant
  wrong go without it, such as the deletion of an expired result or of a closed session's waiters.

Readers and permits hold a key as a group (`rows/groups.py`). They wait in the same queue as writers, and each wakes the next.
A new one does not queue behind waiters whose turn has come, and who only have to poll for it: that queue might never drain.

During the pause after a loss (`stores/pauses.py`), a request is neither granted nor told of a holder, which may be an earlier one.
A sealed store (`moves.py`) refuses every request that it has not decided before.

A refusal that must be stored is returned (and committed); one that is raised is rolled back.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, NamedTuple

from holdfast.stores import base
from holdfast.stores.base import PREVIOUS_HOLDS_RETAINED, Refusal, StoreAcquireRequest
from holdfast.stores.sql.calls import endings
from holdfast.stores.sql.calls.reads import read_clock_ms
from holdfast.stores.sql.connections.pipeline import Rows, first_row, first_value, send
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.rows import (
    attempts,
    generations,
    groups,
    key_rows,
    move_rows,
    once_rows,
    outcomes,
    pause_rows,
    shares,
)
from holdfast.stores.sql.rows.details import HoldDetails, WaitDetails, encode_details
from holdfast.stores.sql.rows.key_rows import notify_waiters, require_live_session
from holdfast.stores.sql.rows.once_codec import spell_payloads
from holdfast.stores.sql.rows.periods import decode_periods, read_periods
from holdfast.stores.sql.schema.statements import (
    COUNT_WAITERS_AHEAD,
    ENQUEUE,
    EXTEND_WAIT,
    READ_FIRST_WAITER,
    READ_WAIT_LEFT,
    READ_WAITERS,
)
from holdfast.stores.waiting import QueuedAcquireState
from holdfast.table.once.verification import check_missing_record
from holdfast.table.rules.refusals import limit_conflict_refusal

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from sqlalchemy import Connection, Row

    from holdfast.protocol.views import HolderView
    from holdfast.table.outcomes import Granted

# -- acquire


class _KeyReads:
    """The first queries of an acquire. They lock the keys' rows, and then read the request, `once` records and waiters.

    A new request first checks with a single query whether any record or waiter exists, because most keys have none. If its keys
    are probably in use, it draws its number in the queue instead. Both save a round trip while the rows are locked.
    """

    def __init__(
        self, connection: Connection, request: StoreAcquireRequest, first: bool, is_contended: bool
    ) -> None:
        keys, dialect = request.keys, get_dialect(connection)
        self.locked = dialect.send_row_locks(connection, keys)
        self.stored = outcomes.send_request_query(connection, request.session, request.request_id)
        self.drawn: Rows = ()
        self.number: Rows = ()
        self.records: Rows = ()
        self.waiters: Rows = ()
        self.generations: Rows = ()
        if is_contended:
            if request.wait_ms > 0:
                self.number = dialect.send_number_draw(connection)
        elif first:
            self.drawn = list(dialect.send_early_token_draw(connection, keys))
        if not self.drawn:
            self.waiters = send(connection, COUNT_WAITERS_AHEAD, _name_waiter(request))
            if request.attempt is None:
                self.records = once_rows.send_rare_records_query(connection, keys)
            else:
                self.records = once_rows.send_records_query(connection, keys)
                self.generations = generations.send_generation_query(connection, keys[0])
        if not first:
            self.drawn = dialect.send_early_token_draw(connection, None)


class _Blockers(NamedTuple):
    """What keeps a request from its keys: exclusive holders, groups that do not accept it, and each key's earlier waiters."""

    holders: list[HolderView]
    groups: list[groups.Group]
    ahead: list[Row[Any]]

    @property
    def queue_length(self) -> int:
        """The most waiters ahead on one key."""
        return max((int(each.waiters) for each in self.ahead), default=0)

    @property
    def blocked_ms(self) -> int:
        """The time until the first holder or earlier waiter expires. There must be at least one."""
        leases = [each.remaining_ms for each in self.holders]
        leases += [each.blocked_ms for each in self.groups]
        waits = [int(each.left_ms) for each in self.ahead]
        return max(0, min(leases + waits))


def _name_waiter(request: StoreAcquireRequest) -> dict[str, Any]:
    return {
        "some_keys": request.keys,
        "a_session": request.session,
        "a_request": request.request_id,
    }


def acquire(
    connection: Connection, request: StoreAcquireRequest, first: bool, *, is_contended: bool = False
) -> Granted | QueuedAcquireState | Refusal:
    """Grant, queue or refuse an acquire in one transaction.

    `first` marks a new call from the client, which may extend the wait, as opposed to a poll. `is_contended` says that the keys
    are probably in use, which changes only the order of the queries.
    """
    if request.attempt is not None:
        payloads = spell_payloads(texts=[request.attempt.arguments])
        get_dialect(connection).bind_payloads(connection, payloads)
        get_dialect(connection).require_durable_records(connection, is_holder=True)
    if first:
        get_dialect(connection).require_exact_keys(connection, request.keys)
    reads = _KeyReads(connection, request, first, is_contended)
    known = require_live_session(first_row(reads.stored))
    replayed = _replay_if_decided(connection, request, known)
    if replayed is not None:
        return replayed
    if request.settled - known.settled >= outcomes.DELETION_BATCH_SIZE:
        outcomes.delete_acknowledged_requests(connection, request, known.settled)
    number = known.number if known.state == "waiting" else None
    rows = key_rows.require_locked_rows(reads.locked, request.keys)
    if sealed := move_rows.find_known_seal(connection):
        return _save_sealed_refusal(connection, request, number, sealed)
    keys = attempts.read_locked_keys(connection, rows, reads.records)
    refusal = once_rows.acquire_refusal_from_record(
        request, keys.records, is_waiting=number is not None
    )
    checked = pause_rows.get_checked_pause(connection)
    if pause := pause_rows.find_running_pause(connection, checked, known.now, request.keys):
        if sealed := move_rows.build_refusal_if_sealed(move_rows.read_move(connection)):
            return _save_sealed_refusal(connection, request, number, sealed)
        refusal = _find_refusal_in_pause(connection, request, keys, refusal)
        if refusal is None:
            raise pause_rows.build_refusal(pause)
    if refusal is not None:
        return _save_refusal(connection, request, number, refusal)
    closed_groups = [
        each
        for each in keys.groups.values()
        if not each.accepts(request) or each.may_have_ended(checked)
    ]
    blockers = _Blockers(keys.holders, closed_groups, list(reads.waiters))
    may_pass = number is None and _may_pass_waiters(connection, request, keys, blockers)
    if may_pass or not any(blockers):
        return _grant_acquire(connection, request, number, keys, known, reads)
    if number is None:
        return _begin_wait(connection, request, known, keys, blockers, reads)
    if first:
        wait = {"some_keys": request.keys, "a_number": number, "a_wait_ms": request.wait_ms}
        send(connection, EXTEND_WAIT, wait)
    return _continue_wait(connection, request, number, blockers)


def require_no_pause(connection: Connection, keys: Sequence[str]) -> None:
    """Raise `Paused` if grants of `keys` pause. Unlike `acquire`, this locks no row for which a holder would have to wait."""
    if move_rows.build_refusal_if_sealed(move_rows.read_move(connection)):
        return  # `acquire` refuses at once
    checked = pause_rows.get_checked_pause(connection)
    if pause := pause_rows.find_running_pause(connection, checked, read_clock_ms(connection), keys):
        raise pause_rows.build_refusal(pause)


def _find_refusal_in_pause(
    connection: Connection,
    request: StoreAcquireRequest,
    keys: attempts.LockedKeys,
    by_record: Refusal | None,
) -> Refusal | None:
    """Return the refusal that need not wait for the end of a pause, if any. A doubt may be an attempt that is about to return."""
    closures = [each.closure for each in keys.records.values()]
    if closures:
        return by_record if all(each and each.by == "done" for each in closures) else None
    if request.attempt is None:
        return None
    periods, now_ms = read_periods(connection)
    refused = check_missing_record(periods, request.attempt, now_ms)
    return None if refused is None else base.convert_table_refusal(refused)


def _may_pass_waiters(
    connection: Connection,
    request: StoreAcquireRequest,
    keys: attempts.LockedKeys,
    blockers: _Blockers,
) -> bool:
    """Return whether a new shared request can hold its keys together with all their waiters, so that it delays none of them."""
    if request.mode != "shared" or blockers.holders or blockers.groups:
        return False
    for queue in blockers.ahead:
        members = keys.groups[queue.key].size if queue.key in keys.groups else 0
        if request.limit is not None and members + queue.waiters >= request.limit:
            return False
        # A long queue usually begins with a writer, and then need not be read.
        for query in (READ_FIRST_WAITER, READ_WAITERS):
            waiters = list(send(connection, query, {"a_key": queue.key}))
            if not _can_share_with(connection, request, waiters):
                return False
    return True


def _can_share_with(
    connection: Connection, request: StoreAcquireRequest, waiters: Sequence[Row[Any]]
) -> bool:
    """Return whether `waiters` want the same kind of hold as `request`, and no further key that could block them."""
    awaited = {key for each in waiters for key in json.loads(each.names)}
    if not awaited.issubset(request.keys):
        return False
    details = outcomes.read_wait_details(connection, waiters).values()
    return all(each.mode == request.mode and each.limit == request.limit for each in details)


def _replay_if_decided(
    connection: Connection, request: StoreAcquireRequest, known: Row[Any]
) -> Granted | None:
    """Return a repeated request's grant, or None for a new or waiting request. Raise `Refusal` if it was refused or is over."""
    if known.state is not None:
        return outcomes.replay_outcome(connection, request, known)
    if request.request_id <= known.settled:
        raise base.request_id_conflict_refusal(base.REQUEST_ID_SETTLED_MESSAGE)
    return None


def _choose_owner(request: StoreAcquireRequest, session: Row[Any]) -> str | None:
    return request.owner if request.owner is not None else session.owner


def _begin_wait(
    connection: Connection,
    request: StoreAcquireRequest,
    session: Row[Any],
    keys: attempts.LockedKeys,
    blockers: _Blockers,
    reads: _KeyReads,
) -> QueuedAcquireState | Refusal:
    """Queue a new request that is blocked. Refuse it if it has the wrong limit, or does not want to wait."""
    for limit in _read_limits_in_use(connection, request, keys):
        if limit != request.limit:
            refusal = base.convert_table_refusal(limit_conflict_refusal(limit))
            return _save_refusal(connection, request, None, refusal)
    if request.wait_ms == 0:
        refusal = _build_held_refusal(connection, keys, blockers.queue_length)
        return _save_refusal(connection, request, None, refusal)
    ((number,),) = reads.number or get_dialect(connection).send_number_draw(connection)
    _enqueue_waiter(connection, request, session, number)
    return QueuedAcquireState(number, request.wait_ms, blockers.blocked_ms, blockers.queue_length)


def _read_limits_in_use(
    connection: Connection, request: StoreAcquireRequest, keys: attempts.LockedKeys
) -> Iterator[int | None]:
    """Yield the semaphore limit of each key that is held, or else that of its first waiter. A lock has the limit None.

    An exclusive request is spared the queries for waiters, which would slow every hand-over. It may safely wait behind them.
    """
    for key in request.keys:
        if key in keys.groups:
            yield keys.groups[key].details.limit
        elif key not in keys.free:
            yield None
        elif request.mode == "shared":
            first = list(send(connection, READ_FIRST_WAITER, {"a_key": key}))
            for details in outcomes.read_wait_details(connection, first).values():
                yield details.limit


def _build_held_refusal(
    connection: Connection, keys: attempts.LockedKeys, queue_length: int
) -> Refusal:
    holders = {each.token: each for each in keys.holders}
    omitted = 0
    for group in keys.groups.values():
        members = shares.describe_members(connection, group.id, group.details.limit)
        holders |= {each.token: each for each in members}
        omitted += group.size - len(members)
    return base.key_held_refusal(list(holders.values()), queue_length, omitted)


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


def _grant_acquire(
    connection: Connection,
    request: StoreAcquireRequest,
    number: int | None,
    keys: attempts.LockedKeys,
    session: Row[Any],
    reads: _KeyReads,
) -> Granted | Refusal:
    """Grant the free keys to a new request or to the waiter `number`, unless a verification period refuses its attempt."""
    drawn = first_row(reads.drawn) or next(
        iter(get_dialect(connection).send_token_draw(connection))
    )
    token, periods = int(drawn[0]), decode_periods(connection, drawn.periods)
    attempt = request.attempt
    if attempt is not None and not keys.is_closed(attempt.key):
        refused = check_missing_record(periods, attempt, session.now)
        if refused is not None:
            return _save_refusal(connection, request, number, base.convert_table_refusal(refused))
    owner = _choose_owner(request, session)
    details = HoldDetails(token, session.now, request.context)
    previous = tuple(map(keys.find_previous, request.keys))
    horizon = max(0, token - PREVIOUS_HOLDS_RETAINED)
    remaining_ms = int(session.deadline_ms - session.now)
    granted = base.build_grant(request, token, remaining_ms, previous, horizon)
    fences: Sequence[int] = ()
    if request.mode == "exclusive":
        key_rows.grant_keys(connection, request.keys, request.session, owner, details)
    else:
        lease_ms = max(session.ttl_ms, remaining_ms)
        fences = groups.join_groups(
            connection, request, owner, details, lease_ms, keys.groups, keys.free
        )
        granted = base.convert_to_shared_grant(granted, request.limit, fences)
    if attempt is not None:
        record, generation = keys.records.get(attempt.key), first_value(reads.generations)
        granted = attempts.begin_attempt(
            connection,
            request,
            attempt,
            owner,
            granted,
            record,
            session.now,
            generation,
            periods,
            has_waited=number is not None,
        )
    outcome = outcomes.encode_grant(granted, fences)
    _store_outcome(connection, request, number, "granted", token=token, outcome=outcome)
    if request.mode == "shared" and number is not None:  # the next waiter may join too
        notify_waiters(connection, request.keys)
    return granted


def _save_refusal(
    connection: Connection, request: StoreAcquireRequest, number: int | None, refusal: Refusal
) -> Refusal:
    """Store the refusal of a new request, or of the waiter `number`, which leaves its queues."""
    _store_outcome(connection, request, number, "refused", outcome=outcomes.encode_refusal(refusal))
    if number is not None:
        notify_waiters(connection, request.keys)
    return refusal


def _save_sealed_refusal(
    connection: Connection, request: StoreAcquireRequest, number: int | None, refusal: Refusal
) -> Refusal:
    """Do what `_save_refusal` does, in a form that passes the triggers of a seal."""
    if number is not None:
        return _save_refusal(connection, request, number, refusal)
    outcomes.insert_cancellation(connection, request.session, request.request_id, refusal)
    return refusal


def _store_outcome(
    connection: Connection, request: StoreAcquireRequest, number: int | None, state: str, **row: Any
) -> None:
    """Record how a request was decided, and dequeue it if it waited under `number`."""
    if number is None:
        outcomes.insert_request(connection, request, state, **row)
    else:
        waiter = outcomes.Waiter(request.session, request.request_id, request.keys, number)
        outcomes.end_wait(connection, waiter, state, **row)


def _enqueue_waiter(
    connection: Connection, request: StoreAcquireRequest, session: Row[Any], number: int
) -> None:
    owner = _choose_owner(request, session)
    names = json.dumps(request.keys, ensure_ascii=False)
    row = {"number": number, "session": request.session, "owner": owner, "names": names}
    for key in request.keys:
        send(connection, ENQUEUE, {**row, "key": key, "a_wait_ms": request.wait_ms})
    details = encode_details(WaitDetails(session.now, request.context, request.mode, request.limit))
    outcomes.insert_request(connection, request, "waiting", number=number, outcome=details)


# -- cancel


def cancel_acquire(connection: Connection, session: str, request_id: int) -> int | None:
    """Cancel an acquire, and return the token if a hold was released.

    The request is re-read after its keys are locked, because another transaction may be granting it.
    """
    known = outcomes.read_live_request(connection, session, request_id)
    if known.state is None:
        if request_id > known.settled:
            refusal = base.wait_timeout_refusal("cancelled by its client before it arrived")
            outcomes.insert_cancellation(connection, session, request_id, refusal)
        return None
    keys = json.loads(known.names)
    if not keys:
        return None
    key_rows.create_and_lock_rows(connection, keys)
    known = outcomes.read_live_request(connection, session, request_id)
    if known.state == "waiting":
        outcome = outcomes.encode_refusal(base.wait_timeout_refusal("cancelled by its client"))
        waiter = outcomes.Waiter(session, request_id, keys, known.number)
        outcomes.end_wait(connection, waiter, "refused", outcome=outcome)
        notify_waiters(connection, keys)
    elif known.state == "granted" and endings.end_hold(connection, session, known.token, "unused"):
        return int(known.token)
    return None
