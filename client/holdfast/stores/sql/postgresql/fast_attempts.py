"""The fast path of `once` and `payment` on PostgreSQL, for an attempt on one key that nobody else uses.

    call                          round trips   statements
    a duplicate of a done key     1             2
    the grant of a new key        2             4
    a mark, or the completion     2             3

The client decides with the functions of the general transactions, on rows that it has read without a lock. The server then writes
if those rows are unchanged (`attempt_statements.py`). No transaction is open between two round trips, so the calling thread can
stop anywhere. A connection to a pooler declines, because the second round trip might reach another session of the server.

The general transactions serve the rest:
* An acquire whose key has a row but no result, which has `lock=` keys, or which reopens its key.
* A mark whose record has payloads of an earlier attempt, a completion whose key has a waiter, and either after a pause.
* Asynchronous clients, `max_connections`, and calls that overlap with another call of the same client.
* A client's first calls, until all threads of the store have started. And the first step after the borrowed connection has gone
  back to the pool, as it does once a second.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from holdfast.stores import base
from holdfast.stores.sql.dialect.fast_attempts import UncontendedAttempts
from holdfast.stores.sql.dialect.fast_path import is_plain_request
from holdfast.stores.sql.losses.markers import LossSuspected
from holdfast.stores.sql.postgresql import attempt_statements
from holdfast.stores.sql.postgresql.encodings import may_respell
from holdfast.stores.sql.postgresql.fast_path import bind_grant
from holdfast.stores.sql.postgresql.fast_statements import ADD_KEY_ROW
from holdfast.stores.sql.postgresql.payloads import STAGE, StagedPayloads
from holdfast.stores.sql.rows import attempts, once_rows
from holdfast.stores.sql.rows.once_codec import (
    DatabaseMoment,
    KeyRecord,
    decode_record,
    encode_attempt,
    spell_payloads,
)
from holdfast.stores.sql.rows.pause_rows import get_checked_pause
from holdfast.stores.sql.rows.periods import decode_periods
from holdfast.stores.sql.schema.holder_codec import encode_last_hold
from holdfast.stores.transport import convert_acquire
from holdfast.table.once import doubts
from holdfast.table.once.attempts import check_mark_fits, describe_inheritance
from holdfast.table.once.verification import check_missing_record
from holdfast.table.operations import Acquire, Complete, MarkWithNote
from holdfast.table.outcomes import Completed, Marked, Previous

if TYPE_CHECKING:
    from sqlalchemy import Connection, Row

    from holdfast.stores.base import Refusal, StoreAcquireRequest
    from holdfast.stores.granted_holds import TrackedHold
    from holdfast.stores.sql.connections.pipeline import BatchRunner
    from holdfast.stores.sql.dialect.fast_attempts import AttemptStep
    from holdfast.table.operations import Attempt, Operation
    from holdfast.table.outcomes import Granted


class _Look(NamedTuple):
    """The row of `LOOK_AT_ATTEMPT`, its attempt, and the values that every write after it needs."""

    row: Row[Any]
    attempt: attempts.HeldAttempt
    values: dict[str, object]


class PostgresAttempts(UncontendedAttempts):
    """Decides the first tries of one client's attempts. It has no mutex, because signal handlers may call it."""

    def find_step(self, operation: Operation) -> AttemptStep | None:
        """Return the step for an acquire, a payment's mark or a completion. A subclass has further fields, and so gets none."""
        if type(operation) is Acquire:
            return _find_acquire_step(operation)
        if type(operation) is MarkWithNote and operation.mark == "pending":
            hold = self._find_attempt(operation.session, operation.token)
            return None if hold is None else partial(_mark, operation, hold)
        if type(operation) is Complete:
            hold = self._find_attempt(operation.session, operation.token)
            return None if hold is None else partial(_complete, operation, hold)
        return None

    def _find_attempt(self, session: str, token: int) -> TrackedHold | None:
        """Return the hold `token` if it is an attempt that has only one key."""
        hold = self._granted.find_hold(session, token)
        if hold is None or hold.acquire.terms.attempt is None or len(hold.granted.keys) > 1:
            return None
        return hold


def _find_acquire_step(operation: Acquire) -> AttemptStep | None:
    attempt = operation.terms.attempt
    if attempt is None or attempt.reopen:  # a key that is reopened is rarely new
        return None
    request = convert_acquire(operation)
    if request is None or not is_plain_request(replace(request, attempt=None)):
        return None
    return partial(_acquire, request, attempt)


def _acquire(
    request: StoreAcquireRequest, attempt: Attempt, connection: Connection, run: BatchRunner
) -> Granted | Refusal | None:
    """Refuse a key that is done, or grant one that is new."""
    if may_respell(connection, request.keys):
        return None
    staged = StagedPayloads(spell_payloads(texts=[attempt.arguments]))
    asked = {"a_key": attempt.key, "a_session": request.session, "a_request": request.request_id}
    seen = run(connection, (STAGE, attempt_statements.LOOK_AT_KEY), asked | staged.bind())
    if seen is None:
        return None
    if seen.expires_ms is not None and seen.expires_ms > seen.now:
        done = {attempt.key: decode_record(seen, is_held=False)}
        return once_rows.acquire_refusal_from_record(request, done, is_waiting=False)
    if seen.key is not None or seen.has_key_row:
        return None
    try:
        periods = decode_periods(connection, seen.periods)
    except LossSuspected:
        return None
    if check_missing_record(periods, attempt, seen.now) is not None:
        return None
    owner = seen.owner if request.owner is None else request.owner
    # The server draws the token, which the templates do not contain.
    hold = attempts.build_attempt_hold(
        request, attempt, owner, 0, KeyRecord(attempt.key, seen.now), periods, has_waited=False
    )
    if (record := staged.build_templates(encode_attempt(hold, None, None))) is None:
        return None
    values = bind_grant(connection, request) | record
    values |= {"seen_periods": seen.periods, "looked_ms": seen.now}
    written = run(connection, (ADD_KEY_ROW, attempt_statements.GRANT_ATTEMPT), values)
    if written is None:
        return None
    horizon = max(0, written.token - base.PREVIOUS_HOLDS_RETAINED)
    granted = base.build_grant(request, written.token, written.left_ms, (None,), horizon)
    return describe_inheritance(DatabaseMoment(seen.now), hold, None, granted)


def _look_at_attempt(
    connection: Connection, run: BatchRunner, hold: TrackedHold, staged: StagedPayloads
) -> _Look | None:
    """Stage the payloads, and read the record of `hold`. Return None if it is missing, or may have to be put back first."""
    token, key = hold.granted.token, hold.granted.keys[0]
    pause = get_checked_pause(connection)
    if pause is not None and token < pause.token:
        return None
    values: dict[str, object] = {"a_key": key, "a_session": hold.acquire.session, "a_token": token}
    seen = run(connection, (STAGE, attempt_statements.LOOK_AT_ATTEMPT), values | staged.bind())
    if seen is None or (attempt := attempts.find_attempt([seen], [key])) is None:
        return None
    return _Look(seen, attempt, values | {"looked_ms": seen.now})


def _mark(
    operation: MarkWithNote, hold: TrackedHold, connection: Connection, run: BatchRunner
) -> Marked | None:
    """Record the note of a payment, unless its record has payloads of earlier attempts."""
    terms = hold.acquire.terms.attempt
    arguments = None if terms is None else terms.arguments
    staged = StagedPayloads(spell_payloads(texts=[arguments], notes=[operation.note]))
    look = _look_at_attempt(connection, run, hold, staged)
    if look is None or check_mark_fits(look.attempt.hold, operation):
        return None
    attempt = look.attempt
    doubts.apply_mark(attempt.moment, attempt.hold, operation)
    record = staged.build_templates(
        encode_attempt(attempt.hold, attempt.found, attempt.completed_by)
    )
    if record is None:
        return None
    values = look.values | record | {"a_version": look.row.record_version}
    written = run(connection, (attempt_statements.MARK_ATTEMPT,), values)
    return None if written is None else Marked(operation.token)


def _complete(
    operation: Complete, hold: TrackedHold, connection: Connection, run: BatchRunner
) -> Completed | None:
    """Store the result and end the hold, unless somebody waits for the key."""
    staged = StagedPayloads(spell_payloads(result=operation.result))
    look = _look_at_attempt(connection, run, hold, staged)
    if look is None or look.row.key_version is None:
        return None
    columns = {
        "digest": doubts.read_attempt_digest(look.attempt.hold),
        "result": operation.result.encode(),
        "expires_ms": look.row.now + operation.retain_ms,
    }
    if (record := staged.build_templates(columns)) is None:
        return None
    _, ended, details = encode_last_hold(Previous(operation.token, "completed"))
    values = {
        **look.values,
        **record,
        "a_version": look.row.key_version,
        "a_request": hold.acquire.request_id,
        "an_expiry": columns["expires_ms"],
        "an_end": ended,
        "details": details,
    }
    written = run(connection, (attempt_statements.COMPLETE_ATTEMPT,), values)
    return None if written is None else Completed(operation.token, operation.retain_ms)
