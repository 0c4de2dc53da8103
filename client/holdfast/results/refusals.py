"""Conversion of refused acquires to client exceptions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from holdfast.errors import AlreadyDone, Deadlock, InDoubt, KeyClosed, KeyHeld, NotAcquired
from holdfast.protocol.decoding import ReceivedProblem, decode_response
from holdfast.protocol.key_validation import describe_keys
from holdfast.results.closed import Closure
from holdfast.results.locks import Holder
from holdfast.results.parsing import parse_closed_key, parse_deadlock_cycle, parse_holders
from holdfast.wire import Code

CLOSED_CODES: Final = frozenset({Code.CLOSED, Code.IN_DOUBT, Code.ALREADY_DONE, Code.DECLINED})
HELD_CODES: Final = frozenset({Code.HELD, Code.WAIT_TIMEOUT})

DOUBT_REMEDY: Final = (
    "find out whether its work happened, and record that with `holdfast resolve` or client.resolve(); "
    "a `once` handler does so by itself if it has recover="
)
PENDING_REMEDY: Final = "a webhook that calls settle(), or `holdfast reconcile`, settles it"


def build_acquire_error(
    code: str, body: Mapping[str, Any], keys: tuple[str, ...]
) -> NotAcquired | None:
    """Return the exception for a refused acquire, or None if `code` is a different kind of error."""
    if code not in HELD_CODES and code not in CLOSED_CODES and code != Code.DEADLOCK:
        return None
    problem = decode_response(body, ReceivedProblem)
    if code in HELD_CODES:
        holders = parse_holders(problem.holders or ())
        blocker = _describe_blocker(code, holders, problem.holder_count or len(holders))
        return KeyHeld(
            f"{describe_keys(keys)} was not acquired: {blocker}",
            keys=keys,
            code=code,
            holders=holders,
            queue_length=problem.queue_length or 0,
        )
    if code == Code.DEADLOCK:
        cycle = parse_deadlock_cycle(problem.cycle or ())
        message = f"{describe_keys(keys)}: waiting would deadlock a cycle of {len(cycle)} tasks"
        return Deadlock(message, keys=keys, cycle=cycle)
    closed = None if problem.closed is None else parse_closed_key(problem.closed)
    if code == Code.IN_DOUBT:
        remedy = PENDING_REMEDY if closed is not None and closed.by == "pending" else DOUBT_REMEDY
        return InDoubt(f"{describe_doubt(keys, closed)}; {remedy}", keys=keys, closed=closed)
    if closed is None:  # the node gave no details
        kind = KeyHeld if code == Code.CLOSED else NotAcquired
        return kind(f"{describe_keys(keys)} was not acquired: {code}", keys=keys, code=code)
    if code == Code.ALREADY_DONE and closed.error is None:
        return AlreadyDone(f"{closed.key!r} is done already", keys=keys, closed=closed)
    if code in (Code.ALREADY_DONE, Code.DECLINED):
        return AlreadyDone(
            f"{closed.key!r} was declined with {closed.error}", keys=keys, closed=closed
        )
    left = closed.remaining or 0.0
    return KeyClosed(
        f"{closed.key!r} stays closed for another {left:.1f} s after an unclean end",
        keys=keys,
        closed=closed,
    )


def describe_doubt(keys: tuple[str, ...], closed: Closure | None) -> str:
    """Return the part of an `InDoubt` message that says why the key is blocked, without the advice on resolving it."""
    if closed is None:
        return f"{describe_keys(keys)} is in doubt"
    if closed.by == "pending":
        return f"{closed.key!r} is pending at the provider (token {closed.token})"
    ended = "failed" if closed.failed else closed.ended
    return f"{closed.key!r} is in doubt: its last hold (token {closed.token}) {ended}"


def _describe_blocker(code: str, holders: tuple[Holder, ...], holder_count: int) -> str:
    if code == Code.WAIT_TIMEOUT:
        return "it was not free before the wait ended"
    if not holders:
        return "other requests are waiting for it"
    first, more = holders[0], holder_count - 1
    owner = f"session {first.session_ref}" if first.owner is None else repr(first.owner)
    return f"held by {owner} (token {first.token}){f' and {more} more' if more else ''}"
