"""Formats locks and history records as human-readable lines."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Any, Final

import msgspec

import holdfast
from holdfast import wire
from holdfast.cli.endings import describe_ending, format_resolve_command
from holdfast.payments.description import (
    describe_payment,
    describe_result,
    name_decision,
    summarize_payment,
)
from holdfast.protocol.decoding import decode_response
from holdfast.protocol.views import LockState
from holdfast.runtime.durations import format_duration

PRECISE_SECONDS_MAX: Final = 120


def format_owner(owner: str | None, session_ref: str | None, context: str | None = None) -> str:
    """Format a lock owner's name together with its session reference and context."""
    session = f"session {session_ref or 'unknown'}"
    where = session if context is None else f"{session}, {context}"
    return f"{owner} ({where})" if owner else where


def format_mode(mode: str, limit: int | None) -> str:
    """Describe a shared or semaphore lock mode, or return an empty string for an exclusive lock."""
    if limit is not None:
        return f"as one of {limit} "
    return "" if mode == "exclusive" else f"{mode} "


def count_holders(lock: holdfast.LockInfo) -> int:
    """Return the number of a key's holders, including those that the store has left out of a long list."""
    return decode_response(lock.raw, LockState).holder_count or len(lock.holders)


def describe_holders(lock: holdfast.LockInfo) -> str | None:
    """Say how many hold a semaphore or a shared lock, or return None for a free key or an exclusive lock."""
    if not lock.holders:
        return None
    first, count = lock.holders[0], count_holders(lock)
    if first.limit is not None:
        return f"{format_count(count, 'holder')}, limit {first.limit:,}"
    return None if first.mode == "exclusive" else f"{format_count(count, 'holder')}, shared"


def format_lock(lock: holdfast.LockInfo) -> Iterator[str]:
    """Yield lines that describe a key's holders, waiters, checkpoint and previous holder."""
    if lock.closed is not None:
        yield f"{lock.key}: {format_closed_key_reason(lock.closed)}"
        if (payment := describe_payment(lock.closed)) is not None:
            yield f"  booked: {payment.booked}"
            yield f"  next step: {payment.next_step}"
        yield from format_doubt_details(lock.closed)
    elif not count_holders(lock):
        yield f"{lock.key}: nobody holds it"
    for holder in lock.holders:
        name = format_owner(holder.owner, holder.session_ref, holder.context)
        left = f"for another {holder.remaining:.1f} s unless renewed"
        kind = format_mode(holder.mode, holder.limit)
        yield f"{lock.key}: held {kind}with token {holder.token} by {name}, {left}"
    for place, waiter in enumerate(lock.waiters, start=1):
        also = [other for other in waiter.keys if other != lock.key]
        together = f", together with {', '.join(also)}" if also else ""
        name = format_owner(waiter.owner, waiter.session_ref, waiter.context)
        kind = format_mode(waiter.mode, waiter.limit)
        yield f"  {place}. waits: {kind}{name}{together}"
    more = lock.queue_length - len(lock.waiters)
    if more > 0:
        yield f"  and {more} more"
    if lock.checkpoint is not None:
        yield f"  checkpoint of token {lock.checkpoint.token}: {lock.checkpoint.value}"
    if lock.previous is not None:
        yield f"  before: {format_previous_hold(lock.previous)}"


def format_elapsed_times(lock: holdfast.LockInfo) -> Iterator[str]:
    """Yield lines that say how long a key has been held and waited for. An unknown time, which is 0.0, gets no line."""
    for holder in lock.holders:
        if holder.held:
            yield f"  token {holder.token} has been held for {holder.held:.3f} s"
    for place, waiter in enumerate(lock.waiters, start=1):
        if waiter.waited:
            yield f"  {place}. has waited {waiter.waited:.3f} s"


def format_in_doubt_advice(closed: holdfast.Closure) -> Iterator[str]:
    """Yield instructions for resolving a key whose last holder may or may not have finished its work."""
    command = format_resolve_command(closed.key, closed.token)
    if (payment := describe_payment(closed)) is not None:
        if not payment.is_automatic:
            yield f"To resolve it as paid:  {command} --result REFERENCE"
            yield f"To resolve it as declined:  {command} --declined REASON"
            yield payment.loss or "`book` then gets that outcome."
        return
    if closed.by == "pending":
        yield "Nothing is wrong yet: a webhook settles the key, or `holdfast reconcile MODULE` when it is due."
        return
    yield "If the key belongs to a `once` handler with `recover`, run `holdfast reconcile MODULE`, or redeliver the message."
    yield "Otherwise, check whether the work was done, and resolve the key:"
    yield f"  done, store its result:  {command} --result TEXT  (JSON for `once`)"
    yield f"  declined, store the error:  {command} --declined CLASS"
    yield f"  not done, run it again:  {command}"


def describe_state(closed: holdfast.Closure) -> str:
    """Return the key's state for display: `closed.by`, `reversed` for such a payment, or `overdue` if a pending key is due."""
    if closed.by == "declined" and (payment := describe_payment(closed)) is not None:
        return payment.outcome or closed.by
    was_pending = closed.doubt is not None and closed.doubt.check_after is not None
    return "overdue" if was_pending and closed.by == "in_doubt" else closed.by


def add_payment_field(raw: Mapping[str, Any], closed: holdfast.Closure) -> Mapping[str, Any]:
    """Return a closed key's JSON object with the field `payment`, which SQL stores do not send."""
    payment = None if "payment" in raw else describe_payment(closed)
    return raw if payment is None else {**raw, "payment": msgspec.to_builtins(payment)}


def format_count(count: int, noun: str) -> str:
    """Format `count` followed by `noun`, adding a plural "s" unless the count is 1."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def format_result(result: str) -> str:
    """Return a stored result for display: a payment's outcome, "declined with" and the class of an error, or else unchanged."""
    if (payment := describe_result(result)) is not None:
        return summarize_payment(payment)
    error = wire.read_error_name(result)
    return result if error is None else f"declined with {error}"


def format_closed_key_reason(closed: holdfast.Closure) -> str:
    """Describe why a key cannot be acquired: its work is done, declined, pending or in doubt, or a delay applies."""
    left = "" if closed.remaining is None else f" for another {closed.remaining:.1f} s"
    payment = describe_payment(closed)
    if closed.result is not None:
        if payment is not None:
            return f"{summarize_payment(payment)} (token {closed.token}), remembered{left}"
        state = "done" if closed.error is None else format_result(closed.result)
        return f"{state} (token {closed.token}), remembered{left}: {closed.result}"
    since = ""
    if closed.ended_at is not None:
        since = f"; left by {format_holder(closed.owner, closed.context)} at {format_time(closed.ended_at)}"
    check_after = closed.doubt and closed.doubt.check_after
    due = f"; due for a lookup in {check_after:.0f} s" if check_after else ""
    if payment is not None:
        return f"{summarize_payment(payment)} (token {closed.token}){since}{due}"
    if describe_state(closed) == "overdue":
        return f"in doubt: pending at the provider (token {closed.token}), and overdue{since}"
    if closed.by == "pending":
        return f"pending at the provider (token {closed.token}){since}{due}"
    cause = f"its last hold (token {closed.token}) {describe_ending(closed)}{since}"
    if closed.by == "in_doubt":
        return f"in doubt: {cause}; closed until it is recovered or resolved"
    return f"closed{left}: {cause}"


def format_doubt_details(closed: holdfast.Closure) -> Iterator[str]:
    """Yield display lines for an in-doubt or pending key: its error, its later attempts and its stored call arguments."""
    if (doubt := closed.doubt) is None:
        return
    if doubt.error is not None:
        yield f"  error: {doubt.error}"
    if doubt.later_attempts:
        yield f"  later attempts: {format_later_attempts(doubt)}"
    if doubt.arguments is not None:
        yield f"  kept arguments: {doubt.arguments}"
    if (payment := describe_payment(closed)) is not None and payment.state == "unreadable":
        yield f"  record: {doubt.note}"
    if doubt.recovering:
        yield "  a call is recovering it now"


def format_later_attempts(doubt: holdfast.Doubt) -> str:
    """Format how many attempts followed the first one on an in-doubt key, with the time and error of the latest attempt."""
    when = "" if doubt.later_at is None else f", last at {format_time(doubt.later_at)}"
    error = "" if doubt.later_error is None else f" ({doubt.later_error})"
    return f"{doubt.later_attempts}{when}{error}"


def format_previous_hold(previous: holdfast.Previous) -> str:
    """Describe how the previous hold of a lock ended."""
    floor = "" if previous.floor is None else f", floor {previous.floor}"
    resolved = ", resolved" if previous.resolved else ""
    return f"token {previous.token}, {describe_ending(previous)}{floor}{resolved}"


def format_time(moment: datetime) -> str:
    """Format a time in ISO 8601, to the second, as `--since` and `--until` accept it."""
    return moment.isoformat(timespec="seconds")


def format_time_left(seconds: float) -> str:
    """Format the rest of a lease or a retention: to a tenth of a second if it is short, and otherwise in a larger unit."""
    return f"{seconds:.1f} s" if seconds < PRECISE_SECONDS_MAX else format_duration(seconds)


def format_holder(owner: str | None, context: str | None) -> str:
    """Format a lock's former holder as "owner (context)", where `context` names the holder's task or thread."""
    name = owner or "an unnamed holder"
    return name if context is None else f"{name} ({context})"


def format_last_hold(end: holdfast.Record) -> str:
    """Describe who held a key last, from the event that ended the hold."""
    how = f"{_describe_ending_with_reason(end)} at {format_time(end.at)} after {end.held or 0.0:.3f} s"
    by = "" if end.operator is None else f", operator {end.operator}: {end.reason}"
    return f"last held by {format_holder(end.owner, end.context)}, token {end.token}: {how}{by}"


def _describe_ending_with_reason(end: holdfast.Record) -> str:
    """Describe how a held lock ended. For a `once` attempt, append its outcome, such as `declined: CardError`."""
    has_outcome = end.operator is None and end.reason is not None and not end.failed
    reason = "reversed" if end.reason == f"{wire.REASON_DECLINED}: Reversed" else end.reason
    return f"{describe_ending(end)} ({reason})" if has_outcome else describe_ending(end)


def is_import_event(record: holdfast.Record) -> bool:
    """Return whether a history event came from `records import`, rather than from a manual `resolve` with the same reason text."""
    is_done = record.marked_done and record.result_after is None
    return (record.kind, record.reason) == ("resolved", wire.REASON_IMPORTED) and (
        is_done or record.context == wire.CONTEXT_IMPORTED
    )


def format_import(record: holdfast.Record) -> str:
    """Describe a history event in which an operator imported a key's record from another store. The timestamp is omitted."""
    what = "its result" if record.marked_done else "its record, which has no result,"
    return f"operator {record.operator} imported {what} from another store"


def _describe_resolution(record: holdfast.Record) -> str:
    if record.marked_done:
        return f"marked {name_decision(record.result_after or '')}"
    new_idempotency_key = record.context == wire.CONTEXT_NEW_IDEMPOTENCY_KEY
    return "reopened with a new idempotency key" if new_idempotency_key else "reopened"


def format_history_event(record: holdfast.Record) -> str:
    """Format one history event as a line, with the leader's timestamp."""
    when, subject = record.at.isoformat(timespec="milliseconds"), ", ".join(record.keys)
    if is_import_event(record):
        return f"{when}  imported  token {record.token}  {subject}  {format_import(record)}"
    words = [when, record.kind, f"token {record.token}", subject]
    if record.owner is not None:
        words.append(f"by {record.owner}")
    if record.kind == "granted":
        kind = format_mode(record.mode or "exclusive", record.limit).strip()
        words += [kind] if kind else []
        words.append(f"after {record.waited or 0.0:.3f} s")
    if record.kind == "resolved":
        words.append(_describe_resolution(record))
    elif record.ended is not None:
        words.append(_describe_ending_with_reason(record))
    if record.held is not None:
        words.append(f"after {record.held:.3f} s")
    if record.operator is not None:
        words.append(f"operator {record.operator}: {record.reason}")
    if record.result_before is not None:
        words.append(f"result before: {format_result(record.result_before)}")
    if record.result_after is not None:
        words.append(f"result after: {format_result(record.result_after)}")
    return "  ".join(words)


def format_late_write(late: holdfast.LateWrite) -> str:
    """Format a write that a resource rejected because of a stale fencing token."""
    when = late.at.isoformat(timespec="milliseconds")
    return f"{when}  late write refused  fence {late.fence}  {late.key}  the resource had seen fence {late.highest}"
