"""A checker that compares the events that watchers received with the responses that clients received.

Watchers may have missed only events that were evicted before they were requested. Within each range of consecutive revisions, every
acknowledged grant, release and completion must appear once, with its keys, and granted tokens must increase. An event is due once
watchers have received a later grant, or have caught up with the cluster, as they do at the end of a test.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING, NamedTuple

from holdfast_jepsen.history.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from holdfast.table.event_log import EventRecord
    from holdfast_jepsen.history import History

ENDED = {"release": "released", "complete": "completed", "force": "forced"}


class CaughtUp(NamedTuple):
    """A time at which watchers had read to the end of the cluster's event log, and the last revision then."""

    at: int
    revision: int


NEVER_CAUGHT_UP = CaughtUp(-1, 0)


def check(
    history: History,
    events: Mapping[int, EventRecord],
    *,
    caught_up: CaughtUp,
    has_gaps: bool = True,
) -> list[str]:
    """Compare the watch events with the history, and return a message for each missing, duplicate, misordered or wrong event.

    `events` maps revisions to the events that watchers received. By default, a gap in the revisions excuses a missing event. Pass
    `has_gaps=False` if the events were fetched key by key: their revisions are then not consecutive, but none is missing after the
    first. Whatever was acknowledged before the time of `caught_up` must have its event, even if no other event follows.
    """
    found: list[str] = []
    revisions = sorted(events) if has_gaps else None
    granted: dict[int, EventRecord] = {}
    ended: dict[int, EventRecord] = {}
    highest = 0
    for revision in sorted(events):
        record = events[revision]
        if record.kind == "granted":
            if record.token <= highest:
                found.append(f"{revision}: token {record.token} was granted after {highest}")
            highest = max(highest, record.token)
            granted[record.token] = record
        elif record.kind == "ended":
            if record.token in ended:
                found.append(f"{revision}: token {record.token} ended a second time")
            ended[record.token] = record
    tokens = sorted(granted)
    watched = [each for each in history.grants() if each.token in granted]
    for each in history.operations:
        if each.result != "ok":
            continue
        is_due = each.returned is not None and each.returned < caught_up.at
        if each.kind == "acquire":
            event = granted.get(each.token)
            place = bisect_left(tokens, each.token)
            # The event belongs between the grants of the next lower and the next higher token.
            before = granted[tokens[place - 1]].revision if place else 0
            if place == len(tokens):
                is_expected = is_due and _has_all_after(before, caught_up.revision, revisions)
            else:
                after = granted[tokens[place]].revision
                is_expected = (has_gaps or place > 0) and _has_all_after(before, after, revisions)
            if event is None and is_expected:
                what = f"token {each.token} was granted, and watchers were not told"
                found.append(Violation(what, each.returned))
            elif event is not None and event.keys != each.keys:
                what = f"token {each.token} was granted, and watchers were told {event}"
                found.append(Violation(what, each.returned))
        how = ENDED.get(each.kind)
        if how is None or each.token not in granted or each.returned is None:
            continue
        event = ended.get(each.token)
        if event is None:
            # The event precedes every grant that was requested after this operation returned.
            later = (granted[it.token].revision for it in watched if it.called > each.returned)
            behind = min(later, default=caught_up.revision if is_due else None)
            if behind is not None and _has_all_after(
                granted[each.token].revision, behind, revisions
            ):
                what = f"token {each.token} was {how}, and watchers were not told"
                found.append(Violation(what, each.returned))
        elif event.ended != how:
            what = f"token {each.token} was {how}, and watchers were told {event.ended}"
            found.append(Violation(what, each.returned))
    return found


def _has_all_after(first: int, last: int, revisions: Sequence[int] | None) -> bool:
    """Return whether the sorted `revisions` include all after `first`, up to `last`. None stands for all revisions."""
    return (
        revisions is None
        or bisect_right(revisions, last) - bisect_right(revisions, first) == last - first
    )
