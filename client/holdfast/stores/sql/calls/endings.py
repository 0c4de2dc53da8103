"""The SQL transactions that release a lock, record a `once` attempt's progress, store a result, or resolve an in-doubt key.

Invariant: before a holder changes a record, it locks its keys and then checks its session in a new statement. Otherwise, on
a server:

    time 0   complete takes its snapshot, in which the session is alive, and waits for the key's row
    time 1   the lease ends; resolve, which has that row, ends the session and stores the operator's result
    time 2   complete gets the row and overwrites that result
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from holdfast.stores.base import Refusal, Work, convert_table_refusal, not_held_refusal
from holdfast.stores.sql.calls import reads
from holdfast.stores.sql.calls.session_calls import read_session, send_session_query
from holdfast.stores.sql.connections.pipeline import first_row, send
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.rows import (
    attempts,
    generations,
    groups,
    key_rows,
    move_rows,
    once_rows,
    outcomes,
    shares,
)
from holdfast.stores.sql.rows.key_rows import notify_waiters, require_live_session
from holdfast.stores.sql.rows.once_codec import DatabaseMoment, encode_closure, spell_payloads
from holdfast.stores.sql.schema.statements import LOCK_HOLD
from holdfast.table.entities import Closure
from holdfast.table.once import doubts
from holdfast.table.once.attempts import check_mark_fits
from holdfast.table.once.resolution import classify_pending, decide_condition, decide_resolution
from holdfast.table.operations import MarkWithNote
from holdfast.table.outcomes import Ended, Previous
from holdfast.wire import Code, build_resolved_note

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy import Connection, Row

    from holdfast.stores.base import DoneResult
    from holdfast.table.operations import MarkAttempt, ReleaseOutcome, ResolveIfUnchanged


class Resolution(NamedTuple):
    """The outcome of an operator's successful `resolve` call. `result_before` is the key's previously stored result, if any."""

    result_before: str | None


def release_hold(
    connection: Connection,
    session: str,
    token: int,
    outcome: ReleaseOutcome | None = None,
    error: str | None = None,
) -> None:
    """Release a hold. A retry succeeds without effect."""
    dialect = get_dialect(connection)
    if error:
        dialect.bind_payloads(connection, spell_payloads(texts=[error]))
    if outcome is None:
        if keys := dialect.release_plain_hold(connection, session, token):
            connection.info[key_rows.CHANGED_KEYS] = keys
            return
        if freed := dialect.release_holds(connection, session, token):
            attempts.end_attempts_without_outcome(connection, freed)
            notify_waiters(connection, [each.key for each in freed])
            return
        if _end_shared_hold(connection, session, token, None):
            return
    elif end_hold(connection, session, token, outcome, error):
        return
    ended = outcomes.read_hold_end_reason(connection, session, token)
    if ended != "forced":
        require_live_session(read_session(connection, session))
    if ended != "released":
        raise not_held_refusal(ended)


def end_hold(
    connection: Connection,
    session: str,
    token: int,
    outcome: ReleaseOutcome,
    error: str | None = None,
) -> bool:
    """End a hold with an outcome, and return whether the session held it."""
    keys, holder, attempt = _lock_hold(connection, session, token)
    if not keys:
        return _end_shared_hold(connection, session, token, outcome)
    require_live_session(holder)
    holds = dict.fromkeys(keys, _describe_release(token, outcome))
    if outcome == "unused":
        found = outcomes.read_replaced_holds(connection, session, token)
        holds |= {key: each for key, each in found.items() if key_rows.is_unfinished(each)}
    key_rows.free_keys(connection, holds)
    if attempt is not None:
        attempts.end_attempt(connection, attempt, outcome, error)
    notify_waiters(connection, keys)
    return True


def _end_shared_hold(
    connection: Connection, session: str, token: int, outcome: ReleaseOutcome | None
) -> bool:
    """Remove a reader or a permit from the groups of its keys, and return whether the session had such a hold."""
    keys = [each.key for each in shares.list_memberships(connection, session, token)]
    if not keys:
        return False
    present = groups.remove_lost_members(connection, key_rows.lock_held_rows(connection, keys))
    # A retry, a force or the end of the lease may have come first.
    members = shares.list_memberships(connection, session, token)
    for member in sorted(members, key=lambda each: each.group_id):
        group = present.get(member.key)
        if group is None:  # its details were lost, so it lasts until its deadline
            shares.delete_members(connection, [member])
            continue
        previous = group.details.previous
        if not (outcome == "unused" and previous and key_rows.is_unfinished(previous)):
            previous = _describe_release(token, outcome)
        groups.remove_members(connection, group, [member], previous)
    return bool(members)


def _describe_release(token: int, outcome: ReleaseOutcome | None) -> Previous:
    return Previous(token, "released", failed=outcome in ("failed", "unclean"))


def mark_attempt(connection: Connection, operation: MarkAttempt) -> None:
    """Record the progress of a running `once` attempt: `lookup`, `body`, `pending` or `not_done`."""
    session, token = operation.session, operation.token
    if isinstance(operation, MarkWithNote):
        get_dialect(connection).bind_payloads(connection, spell_payloads(notes=[operation.note]))
    keys, holder, attempt = _lock_hold(connection, session, token)
    if not keys:
        _refuse_shared_hold(connection, session, token)
        ended = outcomes.read_hold_end_reason(connection, session, token)
        raise _build_ended_hold_refusal(connection, session, ended)
    _require_live_holder(holder)
    if attempt is None:
        detail = "only an attempt can be marked, and this hold is none"
        raise Refusal(Code.CONFLICT, detail, field="token")
    if refused := check_mark_fits(attempt.hold, operation):
        raise convert_table_refusal(refused)
    attempts.write_mark(connection, attempt, operation)
    get_dialect(connection).flush_earlier_commits(connection)  # a repeated mark changes no row


def complete_hold(
    connection: Connection, session: str, token: int, done: DoneResult, named: Sequence[str] | None
) -> int:
    """End a hold, close its named keys as done, and return the milliseconds of retention left."""
    get_dialect(connection).bind_payloads(connection, spell_payloads(result=done.result))
    keys, holder, attempt = _lock_hold(connection, session, token)
    if not keys:
        _refuse_shared_hold(connection, session, token)
        return _replay_completion(connection, session, token, done)
    holder = _require_live_holder(holder)
    work = (
        done.work
        if attempt is None
        else Work(attempt.key, doubts.read_attempt_digest(attempt.hold))
    )
    allowed = keys if work is None else [work.key]
    closed = named or allowed
    for key in closed:
        if key not in allowed:
            detail = f"this hold cannot complete {key!r}; name one of {allowed}"
            raise Refusal(Code.CONFLICT, detail, field="keys")
    key_rows.free_keys(
        connection,
        {key: Previous(token, "completed" if key in closed else "released") for key in keys},
    )
    columns = {
        "token": token,
        "session": session,
        "digest": None if work is None else work.digest,
        "result": done.result.encode(),
        "expires_ms": holder.now + done.retain_ms,
    }
    once_rows.replace_records(connection, closed, columns)
    outcomes.mark_completed(connection, session, token, holder.settled)
    notify_waiters(connection, closed, only_first=False)
    notify_waiters(connection, [key for key in keys if key not in closed])
    return done.retain_ms


def resolve_closed_key(
    connection: Connection,
    key: str,
    token: int,
    done: DoneResult | None,
    new_idempotency_key: bool,
    condition: ResolveIfUnchanged | None,
) -> Resolution | None:
    """Reopen an in-doubt or done key, or store `done` as its result. Return None if `token` matches nothing to resolve.

    `condition` is the request if it names a recorded outcome. None is also returned if the key is not as it expects.
    A stored result gets a new token, so that a second operator who still has the old token cannot reopen finished work.
    """
    get_dialect(connection).require_durable_records(connection, is_holder=False)
    result = None if done is None else done.result
    if result is not None:
        payloads = spell_payloads(result=result, notes=[build_resolved_note(result)])
        get_dialect(connection).bind_payloads(connection, payloads)
    if sealed := move_rows.build_refusal_if_sealed(move_rows.lock_move(connection)):
        raise sealed
    rows = key_rows.create_and_lock_rows(connection, [key])
    _, _, free, found = attempts.read_locked_keys(connection, rows)
    record = found[key].closure if key in found else None
    last = _find_resolvable_hold(token, record, free.get(key))
    decision = decide_resolution(
        token, result, record, last, is_held=record is None and key not in free
    )
    if condition is not None:
        generation = generations.read_generations(connection, [key]).get(key)
        pending = classify_pending(found[key].moment, record) if key in found else "no"
        is_resolved = decide_condition(condition, decision, record, last, generation, pending)
        if is_resolved is not None:
            return Resolution(result) if is_resolved else None
    if decision.target is None:
        return Resolution(result) if decision.is_repeat else None
    if last is not None and decision.marks_last_hold:
        key_rows.free_keys(connection, {key: replace(last, resolved=True)})
    if done is None:
        _reopen_key(connection, key, token, new_idempotency_key)
    else:
        stored = found[key].stored if key in found else b""
        _store_operator_result(connection, key, record, done, stored)
    notify_waiters(connection, [key], only_first=False)
    return Resolution(None if record is None else record.result)


def _find_resolvable_hold(
    token: int, record: Closure | None, last: Previous | None
) -> Previous | None:
    """Return a free key's `last` hold in the form that the lock table's rules expect, or None if it cannot be resolved.

    Unlike the lock table, this store resolves no hold of a key that is held again, or that another token has closed.
    """
    is_closed_by_another = record is not None and record.token != token
    if last is None or is_closed_by_another:
        return None
    if last.failed:
        # A row does not say whether a failure was unclean, but only an unclean failure leaves a record.
        return replace(last, unclean=record is not None)
    return last


def _reopen_key(connection: Connection, key: str, token: int, new_idempotency_key: bool) -> None:
    """Delete the record of `key`, so that its work runs again, under a new idempotency key or the current one."""
    once_rows.delete_record(connection, key)
    if new_idempotency_key:
        generations.start_generation(connection, key, token)
    else:
        generations.extend_generations(connection, [key])


def _store_operator_result(
    connection: Connection, key: str, record: Closure | None, done: DoneResult, stored: bytes
) -> None:
    """Replace `record` with an operator's result, under a new token. The key is then done, unless a payment must book it first."""
    now_ms = reads.read_clock_ms(connection)
    if refused := doubts.check_operator_result(DatabaseMoment(now_ms), record, done.result):
        raise convert_table_refusal(refused)
    (new_token,) = get_dialect(connection).draw_tokens(connection, 1)
    closure = doubts.record_operator_result(DatabaseMoment(now_ms), record, done.result, new_token)
    if closure is None:
        expires_ms = now_ms + done.retain_ms
        digest = None if record is None else record.digest
        closure = Closure(
            key, "done", new_token, "completed", expires_ms, done.result, digest=digest
        )
    once_rows.replace_records(connection, [key], encode_closure(closure), stored)


def _lock_hold(
    connection: Connection, session: str, token: int
) -> tuple[list[str], Row[Any] | None, attempts.HeldAttempt | None]:
    """Return the keys, session row and `once` attempt of a held lock, read under row locks. There are no keys if it has ended."""
    locked = send(connection, LOCK_HOLD, {"a_session": session, "a_token": token})
    holder = send_session_query(connection, session)
    written = once_rows.send_attempt_query(connection, token)
    keys = [each.key for each in locked]
    return keys, first_row(holder), attempts.find_attempt(written, keys)


def _refuse_shared_hold(connection: Connection, session: str, token: int) -> None:
    """Raise `Refusal` if `token` is a shared hold of the session, because that cannot record work."""
    if shares.list_memberships(connection, session, token):
        _require_live_holder(read_session(connection, session))
        detail = "mark and complete require an exclusive hold, but this hold is shared"
        raise Refusal(Code.CONFLICT, detail, field="token")


def _require_live_holder(holder: Row[Any] | None) -> Row[Any]:
    """Return the session row `holder`. Raise `Refusal` if that session is missing, ended or expired."""
    if holder is None or holder.ended is not None:
        raise not_held_refusal("expired")
    return require_live_session(holder)


def _replay_completion(connection: Connection, session: str, token: int, done: DoneResult) -> int:
    """Return the original response to a retried `complete`, even after its session ended; refuse any other caller."""
    record = once_rows.read_done_record_of_hold(connection, session, token)
    if record is not None:
        if record.result != done.result.encode():
            detail = "the work was already completed with a different result"
            raise Refusal(Code.CONFLICT, detail, field="result")
        return max(0, int(record.expires_ms - record.now))
    ended = outcomes.read_hold_end_reason(connection, session, token)
    if ended == "completed":
        return 0
    raise _build_ended_hold_refusal(connection, session, ended)


def _build_ended_hold_refusal(connection: Connection, session: str, ended: Ended | None) -> Refusal:
    """Build the `not_held` refusal for a lock that has ended. If its session expired, report `expired` instead of `released`."""
    holder = read_session(connection, session)
    if ended == "released" and holder is not None:
        ended = holder.ended or ended
    return not_held_refusal(ended)
