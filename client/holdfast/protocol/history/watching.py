"""The starting revision and key filter of a watch, shared by all transports."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.protocol.history.history_views import LockEventView, build_event_view
from holdfast.protocol.problems import Problem, bad_request
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from holdfast.table.event_log import EventLog, EventRecord


def validate_start_revision(event_log: EventLog, after: int | None) -> int:
    """Return the revision after which a watch starts: `after`, or the newest revision if None.

    Raises:
        Problem: The following events were dropped, or `after` is in the future.
    """
    if after is None:
        return event_log.last_revision
    if after > event_log.last_revision:
        raise bad_request("after", f"is beyond the last revision, {event_log.last_revision}")
    if after + 1 < event_log.first_revision:
        raise events_dropped_problem(event_log.first_revision)
    return after


def events_dropped_problem(first_revision: int) -> Problem:
    """Build the error for a watch whose next events were dropped from the event log."""
    detail = f"events before revision {first_revision} were dropped; read the locks again and start a new watch"
    return Problem(Code.NO_LONGER_KEPT, detail, first_revision=first_revision)


def filter_events_by_prefix(
    prefixes: tuple[str, ...], records: Iterable[EventRecord], permits: Callable[[str], bool]
) -> list[LockEventView]:
    """Return the events with a key that starts with one of `prefixes` and passes `permits`. Omit each event's other keys."""
    events = []
    for record in records:
        keys = [key for key in record.keys if key.startswith(prefixes) and permits(key)]
        if keys:
            events.append(build_event_view(record, keys))
    return events
