"""Counts and describes the keys in doubt and the pending keys, for `doctor`, `status` and the console.

A node reports the counts and the oldest age, but no key names. Names come from a list request, which needs read permission
and stops after `LISTING_SECONDS_MAX`. A SQL store has no node reports, so its counts also come from the list request.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

from holdfast.errors import HoldfastError, NotAllowed, Unsuitable
from holdfast.monitoring.health.cluster_poll import has_leader
from holdfast.monitoring.health.finding import Finding
from holdfast.monitoring.health.reconcilers import covers_all_keys, find_reported_summary
from holdfast.payments.description import describe_payment
from holdfast.runtime.durations import format_duration, ms_to_seconds
from holdfast.runtime.wall_clock import utc_now

if TYPE_CHECKING:
    from holdfast.api.asynchronous import AsyncClient
    from holdfast.monitoring.health.cluster_poll import ClusterPoll
    from holdfast.protocol.cluster.node_report import ReconcilerSummary
    from holdfast.results.closed import Closure

CHECK: Final = "doubts"
KEYS_NAMED_MAX: Final = 3
LISTING_SECONDS_MAX: Final = 3.0
"""The time for listing keys: enough for tens of thousands, and short enough not to look hung."""

_BY_HAND: Final = (
    "to decide by hand with `holdfast resolve`, list the keys: holdfast closed --by in_doubt"
)
ADVICE: Final = f"run `holdfast reconcile MODULE` with the module of the handlers; {_BY_HAND}"
COVERED_ADVICE: Final = f"their reconciler is running, so read its log if they stay; {_BY_HAND}"


@dataclass(frozen=True, slots=True)
class KeyInDoubt:
    """An in-doubt key. `age_seconds` counts from the first attempt or, for an overdue key, from the last provider lookup."""

    key: str
    age_seconds: float | None
    error: str | None
    overdue: bool


@dataclass(frozen=True, slots=True)
class Doubts:
    """A summary of the keys whose work has no known outcome yet: the in-doubt keys and the pending keys.

    Attributes:
        in_doubt: The number of keys in doubt, including overdue ones.
        overdue: The number of pending keys whose provider lookup or booking is due.
        pending: The number of pending keys that are not yet due.
        oldest_age_seconds: The age of the oldest in-doubt key, or None if there is no such key or its age is unknown.
        oldest: The oldest keys among those that could be listed.
        complete: False if the counts are lower bounds.
        note: Why `oldest` may lack older keys.
        payments: The number of listed payments in doubt for each description, such as `paid twice`.
    """

    in_doubt: int = 0
    overdue: int = 0
    pending: int = 0
    oldest_age_seconds: float | None = None
    oldest: tuple[KeyInDoubt, ...] = ()
    complete: bool = True
    note: str | None = None
    payments: dict[str, int] = field(default_factory=dict)

    def to_json(self) -> dict[str, Any]:
        """Return the `--json` representation."""
        return asdict(self)


def count_reported_doubts(poll: ClusterPoll) -> Doubts | None:
    """Return the counts of in-doubt and pending keys from the most up-to-date node, or None if no node has responded."""
    if not poll.reports:
        return None
    counts = max(poll.views, key=lambda view: view.applied_index).doubts
    age = ms_to_seconds(counts.oldest_age_ms) if counts.in_doubt else None
    return Doubts(counts.in_doubt, counts.overdue, counts.pending, age)


async def read_cluster_doubts(client: AsyncClient, poll: ClusterPoll) -> Doubts | None:
    """Count a cluster's in-doubt keys from `poll`, and fetch the oldest keys' names. If fetching fails, `note` says why."""
    counted = count_reported_doubts(poll)
    if counted is None or not counted.in_doubt:
        return counted
    if not has_leader(poll):
        return replace(counted, note="naming them needs a leader")
    try:
        listed = await _list_doubts(client, with_pending=False)
    except NotAllowed:
        return replace(counted, note="naming them needs the right `read`")
    except HoldfastError as error:
        return replace(counted, note=f"they could not be listed: {error}")
    note = None
    if listed.in_doubt < counted.in_doubt:
        note = f"{listed.in_doubt:,} of them could be listed"
    ages = (counted.oldest_age_seconds, listed.oldest_age_seconds)  # the listing is more recent
    age = max((each for each in ages if each is not None), default=None)
    return replace(
        counted, oldest_age_seconds=age, oldest=listed.oldest, note=note, payments=listed.payments
    )


async def read_store_doubts(client: AsyncClient) -> Doubts | None:
    """List and count a store's in-doubt and pending keys. Return None if the store does not support these key states."""
    try:
        return await _list_doubts(client, with_pending=True)
    except Unsuitable:
        return None
    except HoldfastError as error:
        return Doubts(complete=False, note=f"they could not be listed: {error}")


async def _list_doubts(client: AsyncClient, *, with_pending: bool) -> Doubts:
    found: list[KeyInDoubt] = []
    payments: Counter[str] = Counter()
    now, pending, is_complete = utc_now(), 0, True
    try:
        async with asyncio.timeout(LISTING_SECONDS_MAX):
            async for closed in client.all_closures(by="in_doubt"):
                found.append(_describe_key(closed, now))
                if (payment := describe_payment(closed)) is not None:
                    payments[payment.label] += 1
            if with_pending:
                async for _ in client.all_closures(by="pending"):
                    pending += 1
    except TimeoutError:
        is_complete = False
    # A listing does not say since when a key is overdue, so such keys come last.
    found.sort(key=lambda each: (each.overdue, -(each.age_seconds or 0.0)))
    return Doubts(
        len(found),
        sum(each.overdue for each in found),
        pending,
        found[0].age_seconds if found and not found[0].overdue else None,
        tuple(found[:KEYS_NAMED_MAX]),
        is_complete,
        None if is_complete else f"the listing was stopped after {LISTING_SECONDS_MAX:g} s",
        dict(payments.most_common()),
    )


def _describe_key(closed: Closure, now: datetime) -> KeyInDoubt:
    doubt = closed.doubt
    if doubt is not None and doubt.check_after is not None:
        age = doubt.age if doubt.later_age is None else doubt.later_age
        return KeyInDoubt(closed.key, age, None, overdue=True)
    ages = [] if doubt is None else [doubt.age]
    # A repeated body restarts the store's age.
    if closed.ended_at is not None and (doubt is None or doubt.later_attempts):
        ages.append(max(0.0, round((now - closed.ended_at).total_seconds(), 3)))
    return KeyInDoubt(closed.key, max(ages, default=None), closed.error, overdue=False)


def check_doubts(poll: ClusterPoll) -> list[Finding]:
    """Report the numbers of keys in doubt and pending keys that the nodes have counted, without naming any key."""
    doubts = count_reported_doubts(poll)
    return [] if doubts is None else [build_finding(doubts, find_reported_summary(poll))]


def build_finding(doubts: Doubts, reconciling: ReconcilerSummary | None = None) -> Finding:
    """Build the health finding about in-doubt keys. Its severity is at most a warning, because the cluster itself works."""
    seen = format_counts(doubts)
    if doubts.oldest:
        seen += ": " + ", ".join(map(_format_key, doubts.oldest))
        if more := max(0, doubts.in_doubt - len(doubts.oldest)):
            seen += f" and {more:,} more"
    if doubts.payments:
        seen += "; payments: " + ", ".join(
            f"{label} ({count:,})" for label, count in doubts.payments.items()
        )
    if doubts.note is not None:
        seen += f"; {doubts.note}"
    if doubts.in_doubt:
        is_covered = reconciling is not None and covers_all_keys(reconciling)
        return Finding(CHECK, "warning", (), seen, COVERED_ADVICE if is_covered else ADVICE)
    return Finding(CHECK, "ok", (), seen)


def format_counts(doubts: Doubts) -> str:
    """Format the counts of in-doubt and pending keys, and the age of the oldest in-doubt key, for display."""
    if not (doubts.complete or doubts.in_doubt or doubts.pending):
        return "the number of keys in doubt is unknown"
    bound = "" if doubts.complete else "at least "
    # The pending keys are listed only after all keys in doubt.
    text = f"{'' if doubts.pending else bound}{_count_keys(doubts.in_doubt)} in doubt"
    if doubts.overdue:
        text += f" ({doubts.overdue:,} overdue for a lookup or a booking)"
    if doubts.oldest_age_seconds is not None:
        text += f", the oldest for {format_duration(doubts.oldest_age_seconds)}"
    return f"{bound}{_count_keys(doubts.pending)} pending; {text}" if doubts.pending else text


def _count_keys(count: int) -> str:
    return {0: "no key is", 1: "1 key is"}.get(count, f"{count:,} keys are")


def _format_key(key: KeyInDoubt) -> str:
    details = [] if key.age_seconds is None else [format_duration(key.age_seconds)]
    if key.overdue:
        details = ["overdue", *(f"checked {age} ago" for age in details)]
    details += [] if key.error is None else [key.error]
    return f"{key.key} ({', '.join(details)})" if details else key.key
