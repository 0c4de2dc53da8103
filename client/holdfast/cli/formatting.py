"""Formats locks and history records as human-readable lines."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from datetime import datetime

import holdfast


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


def format_lock(lock: holdfast.LockInfo) -> Iterator[str]:
    """Yield lines that describe a key's holders, waiters, checkpoint and previous holder."""
    if lock.closed is not None:
        yield f"{lock.key}: {format_closed_key_reason(lock.closed)}"
    elif not lock.holders:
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
        yield f"  {place}. waits: {kind}{name}, for another {waiter.remaining_wait:.1f} s{together}"
    more = lock.queue_length - len(lock.waiters)
    if more > 0:
        yield f"  and {more} more"
    if lock.checkpoint is not None:
        yield f"  checkpoint of token {lock.checkpoint.token}: {lock.checkpoint.value}"
    if lock.previous is not None:
        yield f"  before: {format_previous_hold(lock.previous)}"


def describe_ending(hold: holdfast.Previous | holdfast.Closure | holdfast.Record) -> str:
    """Return one word for how a lock hold ended, such as "released", "expired" or "failed".

    The API reports a failed hold as released, with a flag.
    """
    return "failed" if hold.failed else hold.ended or ""


def format_resolve_command(key: str, token: int | None) -> str:
    """Return the command line that reopens a key, quoted for a shell."""
    return (
        f"holdfast resolve {shlex.quote(key)} --token {token or '...'} --reason ... --operator ..."
    )


def format_in_doubt_advice(closed: holdfast.Closure) -> Iterator[str]:
    """Yield instructions for resolving a key whose last holder may or may not have finished its work."""
    command = format_resolve_command(closed.key, closed.token)
    yield "If the key belongs to a `once` function with `recover`, the next call settles it: redeliver the message."
    yield "Otherwise, check whether the work was done, and resolve the key:"
    yield f"  done, store its result:  {command} --result TEXT  (JSON for `once`)"
    yield f"  not done, run it again:  {command}"


def format_closed_key_reason(closed: holdfast.Closure) -> str:
    """Describe why a key cannot be acquired: its work is done or in doubt, or a delay applies."""
    left = "" if closed.remaining is None else f" for another {closed.remaining:.1f} s"
    if closed.by == "done":
        return f"done (token {closed.token}), remembered{left}: {closed.result}"
    cause = f"its last hold (token {closed.token}) {describe_ending(closed)}"
    if closed.ended_at is not None:
        cause += f"; left by {format_holder(closed.owner, closed.context)} at {format_time(closed.ended_at)}"
    if closed.by == "in_doubt":
        return f"in doubt: {cause}; closed until it is recovered or resolved"
    return f"closed{left}: {cause}"


def format_previous_hold(previous: holdfast.Previous) -> str:
    """Describe how the previous hold of a lock ended."""
    floor = "" if previous.floor is None else f", floor {previous.floor}"
    resolved = ", resolved" if previous.resolved else ""
    return f"token {previous.token}, {describe_ending(previous)}{floor}{resolved}"


def format_time(moment: datetime) -> str:
    """Format a time in ISO 8601, to the second, as `--since` and `--until` accept it."""
    return moment.isoformat(timespec="seconds")


def format_holder(owner: str | None, context: str | None) -> str:
    """Name a former holder. The history does not record its session."""
    name = owner or "an unnamed holder"
    return name if context is None else f"{name} ({context})"


def format_last_hold(end: holdfast.Record) -> str:
    """Describe who held a key last, from the event that ended the hold."""
    how = f"{describe_ending(end)} at {format_time(end.at)} after {end.held or 0.0:.3f} s"
    by = "" if end.operator is None else f", operator {end.operator}: {end.reason}"
    return f"last held by {format_holder(end.owner, end.context)}, token {end.token}: {how}{by}"


def format_history_event(record: holdfast.Record) -> str:
    """Format one history event as a line, with the leader's timestamp."""
    words = [record.at.isoformat(timespec="milliseconds"), record.kind, f"token {record.token}"]
    words.append(", ".join(record.keys))
    if record.owner is not None:
        words.append(f"by {record.owner}")
    if record.kind == "granted":
        kind = format_mode(record.mode or "exclusive", record.limit).strip()
        words += [kind] if kind else []
        words.append(f"after {record.waited or 0.0:.3f} s")
    if record.kind == "resolved":
        words.append("marked done" if record.marked_done else "reopened")
    elif record.ended is not None:
        words.append(describe_ending(record))
    if record.held is not None:
        words.append(f"after {record.held:.3f} s")
    if record.operator is not None:
        words.append(f"operator {record.operator}: {record.reason}")
    return "  ".join(words)


def format_late_write(late: holdfast.LateWrite) -> str:
    """Format a write that a resource rejected because of a stale fencing token."""
    when = late.at.isoformat(timespec="milliseconds")
    return f"{when}  late write refused  fence {late.fence}  {late.key}  the resource had seen fence {late.highest}"
