"""Applies an operator's decisions for `holdfast resolve --from`, skipping the keys that have changed since the export.

Invariants:
* Each key is read again and compared with its row. The decision is then sent with the exported fencing token and the state that
  was compared, so that it discards no outcome that the list did not show. A decision never replaces a result.
* A request whose outcome is unknown is repeated only after the same check, so nothing is applied twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

import holdfast
from holdfast import wire
from holdfast.cli.closed_keys.decisions import REOPEN, REOPEN_NEW_KEY, Decision, is_same_result
from holdfast.cli.closed_keys.key_history import CONCURRENT_REQUESTS, KeyHistory
from holdfast.cli.formatting import describe_state, format_result, is_import_event
from holdfast.cli.output import Progress
from holdfast.payments.description import describe_payment, summarize_payment

RETRY_DELAYS_SECONDS: Final = (0.2, 0.5, 1.0, 2.0)
"""The pauses between rounds of retries that finish no row: long enough for a lookup at a provider, or an election."""

_CLOSE_ANYWAY: Final = (
    "if its work was done, use `holdfast resolve KEY` with this token and a result"
)

EVENTS_SEARCHED_MAX: Final = 100
"""The newest events of a changed key that are searched for an earlier run of the same decision."""

_PENDING_STATES: Final = ("pending", "overdue")
_STATES_WITHOUT_RESULT: Final = ("in_doubt", "delay", *_PENDING_STATES)


class Status(StrEnum):
    """The progress or outcome of one row's decision in `holdfast resolve --from`."""

    READY = "ready"
    BUSY = "busy"  # a call holds the key
    APPLIED = "applied"
    ALREADY_APPLIED = "already_applied"
    SKIPPED = "skipped"
    REFUSED = "refused"
    UNKNOWN = "unknown"  # a request was sent, and may have taken effect


@dataclass(slots=True)
class Item:
    """An operator's decision and its status. `closed` is the key's state, if its fencing token is unchanged since the export."""

    decision: Decision
    status: Status
    detail: str = ""
    closed: holdfast.Closure | None = None

    @property
    def is_open(self) -> bool:
        """Whether the decision is unfinished: it still has to be applied, or its outcome is unknown."""
        return self.status in (Status.READY, Status.BUSY, Status.UNKNOWN)


async def preview(client: holdfast.AsyncClient, decisions: Sequence[Decision]) -> list[Item]:
    """Check each decision against the current state of its key in the store, without changing anything."""
    history, progress = KeyHistory(client), Progress()
    items: list[Item] = []
    for start in range(0, len(decisions), CONCURRENT_REQUESTS):
        batch = decisions[start : start + CONCURRENT_REQUESTS]
        items += await asyncio.gather(*(_find_key(client, history, each) for each in batch))
        progress.report(f"checked {len(items):,} of {len(decisions):,} rows")
    return items


class Batch:
    """Applies an operator's decisions to the store. Each item's status is kept current, for the report after an interruption."""

    def __init__(self, items: Sequence[Item], operator: str, retain: float | None) -> None:
        self._items = [each for each in items if each.is_open]
        self._operator = operator
        self._retain = retain
        self._progress = Progress()
        self.outage: holdfast.HoldfastError | None = None
        """The error that ended the last round, if the store did not respond."""

    async def apply(self, client: holdfast.AsyncClient) -> None:
        """Apply the decisions, and retry the unfinished ones until none is left or several rounds in a row make no progress."""
        history = KeyHistory(client)
        remaining, delays = self._items, iter(RETRY_DELAYS_SECONDS)
        while True:
            self.outage = None
            await self._run_round(client, history, remaining)
            still_open = [each for each in remaining if each.is_open]
            if not still_open:
                return
            if len(still_open) < len(remaining):
                delays = iter(RETRY_DELAYS_SECONDS)
            if (delay := next(delays, None)) is None:
                return
            await asyncio.sleep(delay)
            remaining = still_open

    async def _run_round(
        self, client: holdfast.AsyncClient, history: KeyHistory, items: Sequence[Item]
    ) -> None:
        """Try to apply each decision once. Stop early if the store is down, since every further request would time out."""
        ended_count = len(self._items) - len(items)
        for start in range(0, len(items), CONCURRENT_REQUESTS):
            batch = items[start : start + CONCURRENT_REQUESTS]
            await asyncio.gather(*(self._try_once(client, history, each) for each in batch))
            ended_count += sum(not each.is_open for each in batch)
            self._progress.report(f"finished {ended_count:,} of {len(self._items):,} rows")
            if self.outage is not None:
                return

    async def _try_once(
        self, client: holdfast.AsyncClient, history: KeyHistory, item: Item
    ) -> None:
        try:
            found = await _compare(client, history, item.decision)
            if item.status is not Status.UNKNOWN:
                item.status, item.detail = found.status, found.detail
            elif found.status is Status.ALREADY_APPLIED:
                item.status, item.detail = Status.APPLIED, ""
            elif found.status is Status.SKIPPED:
                item.detail = f"the request may have been applied; {found.detail}"
            if found.status is Status.READY and found.closed is not None:
                await self._send(client, item, found.closed)
        except (holdfast.Unreachable, holdfast.UnknownOutcome) as error:
            self.outage = error
        except (holdfast.Refused, holdfast.Unsuitable) as error:
            if isinstance(error, holdfast.LimitReached) and error.retry_after is not None:
                self.outage = error
            elif item.status is not Status.UNKNOWN:
                item.status, item.detail = Status.REFUSED, str(error)

    async def _send(self, client: holdfast.AsyncClient, item: Item, seen: holdfast.Closure) -> None:
        decision, before = item.decision, (item.status, item.detail)
        item.status, item.detail = Status.UNKNOWN, "the request may have been applied"
        try:
            is_resolved = await client.resolve(
                seen.key,
                token=seen.token,
                recorded=seen.recorded,
                reason=decision.reason,
                operator=self._operator,
                result=decision.result,
                retain=None if decision.result is None else self._retain,
                new_idempotency_key=decision.action == REOPEN_NEW_KEY,
            )
        except holdfast.Unreachable, holdfast.Refused, holdfast.Unsuitable:
            item.status, item.detail = before
            raise
        if is_resolved:
            item.status, item.detail = Status.APPLIED, ""
        elif before[0] is not Status.UNKNOWN:
            # The key has just changed, or the client has repeated a request that took effect. The next round tells which.
            item.status, item.detail = Status.BUSY, "the key changed while it was being resolved"


async def _find_key(client: holdfast.AsyncClient, history: KeyHistory, decision: Decision) -> Item:
    """Compare `decision` with its key's current state. On a mismatch, try other spellings in case a spreadsheet altered the key."""
    item = await _compare(client, history, decision)
    for spelling in decision.other_spellings if item.status is Status.SKIPPED else ():
        other = await _compare(client, history, replace(decision, key=spelling))
        if other.status is Status.ALREADY_APPLIED or other.closed is not None:
            return other
    return item


async def _compare(client: holdfast.AsyncClient, history: KeyHistory, decision: Decision) -> Item:
    """Read the key of `decision`, and judge whether the decision is in effect, can be applied, or is out of date."""
    lock = await client.read_lock(decision.key)
    closed = lock.closed
    if closed is not None:
        if _has_decided_result(closed, decision):
            return Item(decision, Status.ALREADY_APPLIED)
        if closed.token == decision.token:
            return _compare_with_same_token(decision, closed, is_held=bool(lock.holders))
    events = await history.read_newest(decision.key, EVENTS_SEARCHED_MAX)
    return _compare_with_history(decision, lock, events)


def _has_decided_result(closed: holdfast.Closure, decision: Decision) -> bool:
    """Return whether a key has the result of `decision`: stored, or under a newer token and waiting for a payment's `book`."""
    if closed.token < decision.token:
        return False
    if closed.result is not None and is_same_result(closed.result, decision.result):
        return True
    return closed.token > decision.token and awaits_booking(closed, decision.result)


def _compare_with_history(
    decision: Decision, lock: holdfast.LockInfo, events: Sequence[holdfast.Record]
) -> Item:
    """Check whether `decision` itself, or something else, is why a key is not closed under the exported token."""
    resolutions = [
        each
        for each in events
        if (each.kind, each.token) == ("resolved", decision.token) and not is_import_event(each)
    ]
    if any(_records_decision(each, decision) for each in resolutions):
        return Item(decision, Status.ALREADY_APPLIED)
    if lock.closed is None and lock.holders and not resolutions:
        return Item(decision, Status.BUSY, "a call holds the key")
    if decision.action == REOPEN_NEW_KEY and lock.generation == decision.token:
        return Item(decision, Status.ALREADY_APPLIED)
    if decision.result is None and not resolutions and _is_reopened(lock, decision.token):
        if decision.action == REOPEN:
            return Item(decision, Status.ALREADY_APPLIED)
        return Item(decision, Status.SKIPPED, "it has been reopened under its old idempotency key")
    return Item(
        decision, Status.SKIPPED, _describe_change(lock, resolutions, has_events=bool(events))
    )


def _compare_with_same_token(
    decision: Decision, closed: holdfast.Closure, *, is_held: bool
) -> Item:
    """Check whether `decision` still applies to a key whose token is unchanged. The key may have become pending or done."""
    state = describe_state(closed)
    if closed.result is not None and decision.result is not None:
        detail = f"it has another result ({format_result(closed.result)}); only `holdfast resolve KEY` replaces one"
        return Item(decision, Status.SKIPPED, detail, closed)
    if closed.result is not None and decision.state in _STATES_WITHOUT_RESULT:
        detail = f"it has got a result since the export ({format_result(closed.result)}); export it again"
        return Item(decision, Status.SKIPPED, detail, closed)
    payment = describe_payment(closed)
    if payment is not None and closed.doubt is not None and closed.doubt.note is not None:
        detail = f"it has a recorded outcome ({summarize_payment(payment)}), which only `holdfast resolve KEY` discards. "
        detail += payment.next_step
        return Item(decision, Status.SKIPPED, detail, closed)
    was_known = decision.state in ("pending", state)
    if state in _PENDING_STATES and not was_known:
        change = "it has become" if decision.state else "the row has no state, and it is"
        detail = f"{change} pending at the provider; wait for the outcome, or export it again"
        return Item(decision, Status.SKIPPED, detail, closed)
    if is_held or (closed.doubt is not None and closed.doubt.recovering):
        return Item(decision, Status.BUSY, "a call is recovering the key", closed)
    return Item(decision, Status.READY, "", closed)


def awaits_booking(closed: holdfast.Closure | None, result: str | None) -> bool:
    """Return whether an operator has resolved a payment with `result`, but the payment's `book` callback has yet to record it."""
    doubt = None if closed is None else closed.doubt
    if doubt is None or result is None:
        return False
    # A note that an earlier release has stored has the result as it was sent.
    spellings = (result, wire.normalize_prefix(result))
    return any(doubt.note == wire.build_resolved_note(each) for each in spellings)


def _records_decision(event: holdfast.Record, decision: Decision) -> bool:
    if decision.result is not None:
        return is_same_result(event.result_after, decision.result)
    new_idempotency_key = event.context == wire.CONTEXT_NEW_IDEMPOTENCY_KEY
    return not event.marked_done and new_idempotency_key == (decision.action == REOPEN_NEW_KEY)


def _is_reopened(lock: holdfast.LockInfo, token: int) -> bool:
    """Return whether a key that was blocked under fencing token `token` is available again, and no work has run on it since."""
    previous = lock.previous
    if lock.closed is not None or previous is None:
        return False
    return previous.token == token or (previous.token < token and previous.resolved)


def _describe_change(
    lock: holdfast.LockInfo, resolutions: Sequence[holdfast.Record], *, has_events: bool
) -> str:
    closed = lock.closed
    if closed is not None and closed.result is not None:
        state = format_result(closed.result)
        state = f"done with {state}" if state == closed.result else state
        return f"it has changed, and is now {state}"
    if closed is not None:
        return f"it has changed, and is now {describe_state(closed)} with token t{closed.token}; export it again"
    if resolutions:
        return f"it has changed: {resolutions[0].operator} resolved it otherwise, and it is open; {_CLOSE_ANYWAY}"
    if has_events or lock.previous is not None:
        return f"it has changed, and is no longer closed; {_CLOSE_ANYWAY}"
    return "the store does not know this key; check --endpoints, and whether the spreadsheet or its code page has altered the cell"
