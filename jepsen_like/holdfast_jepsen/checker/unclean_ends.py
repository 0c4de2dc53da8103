"""A checker for the acquire options that restrict a key after a hold ends uncleanly, that is, by expiry or forced release.

* `on_unclean="refuse"`: after an unclean end, the key is not granted until an operator resolves it.
* `on_unclean="delay"`: after an unclean end, the key is not granted until the delay has passed or an operator resolves it.
* `require_clean`: the key's previous hold ended cleanly or was resolved, as far as the cluster remembers it.

The checker reads the events that watchers received. It does not compare events across a gap in their revisions.
The event of an expiry is written by the cleanup, so it may follow later ends. Its `held_ms` gives the real time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.table.outcomes import UNCLEAN
from holdfast_jepsen.history.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast.table.event_log import EventRecord
    from holdfast_jepsen.history import History, Operation


def check(history: History, events: Mapping[int, EventRecord]) -> list[str]:
    """Return a message for each grant that the acquire options `on_unclean` or `require_clean` should have prevented.

    These options restrict a key after its hold has expired or was force-released. `events` maps revisions to watch events.
    """
    asked = {each.token: each for each in history.operations if each.kind == "acquire"}
    found: list[str] = []
    unclean: dict[str, EventRecord] = {}
    """The event that ended each key's last hold, if that end was unclean and is unresolved."""
    granted_ms: dict[int, int] = {}
    clean_ms: dict[str, int] = {}
    """The time of each key's last event that was a clean end or a resolution."""
    before = 0
    gap_ms = -1
    for revision in sorted(events):
        if revision != before + 1:
            unclean.clear()
            gap_ms = events[revision].cluster_ms
        before, record = revision, events[revision]
        if record.kind == "granted":
            granted_ms[record.token] = record.cluster_ms
            for key in record.keys:
                end = unclean.pop(key, None)
                wrong = end is not None and _describe_violation(record, end, asked)
                if wrong:
                    grant = asked.get(record.token)
                    what = f"token {record.token} was granted on {key}, and {wrong}"
                    found.append(Violation(what, grant.returned if grant else None))
        elif record.kind == "ended" and record.ended in UNCLEAN:
            end = _date_back(record, granted_ms)
            for key in record.keys:
                if end.mode != "shared" or end.cluster_ms > max(gap_ms, clean_ms.get(key, -1)):
                    unclean[key] = end
        else:
            for key in record.keys:
                unclean.pop(key, None)
                clean_ms[key] = record.cluster_ms
    return found


def _date_back(end: EventRecord, granted_ms: Mapping[int, int]) -> EventRecord:
    """Return the event of an expiry with the time at which the lease ended, or with an earlier one if the grant is unknown."""
    if end.ended != "expired" or end.held_ms is None:
        return end
    return end._replace(cluster_ms=granted_ms.get(end.token, 0) + end.held_ms)


def _describe_violation(
    grant: EventRecord, end: EventRecord, asked: Mapping[int, Operation]
) -> str:
    last, new = asked.get(end.token), asked.get(grant.token)
    if new is not None and new.require_clean and end.token > new.horizon:
        return f"asked for a clean one, and token {end.token} was {end.ended}"
    if last is None:
        return ""
    if last.on_unclean == "refuse":
        return f"token {end.token} was {end.ended}, which closes it until that is resolved"
    if last.on_unclean == "delay" and grant.cluster_ms < end.cluster_ms + last.delay_ms:
        return f"token {end.token} was {end.ended} less than {last.delay_ms} ms before"
    return ""
