"""Incremental search of the event log for the history of one key.

A busy key may appear in every block, and decoding all of them would block the event loop for longer than an election timeout.
Events are immutable, so pausing does not change the result, except for dropped events, which `first_revision` reveals.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from holdfast.protocol.operations import KeyHistoryQuery
    from holdfast.table.event_log import EventLog, EventRecord

BLOCKS_PER_STEP: Final = 4
"""Matching event log blocks decoded per search step, which takes a few milliseconds."""


class HistorySearch:
    """An incremental search for one page of a key's events.

    `found` holds the events. `following` is the revision to continue after, or None on the last page.
    """

    def __init__(self, read: KeyHistoryQuery) -> None:
        self._read = read
        self._after = read.after
        self.found: list[EventRecord] = []
        self.following: int | None = None

    def scan_blocks(self, event_log: EventLog) -> bool:
        """Search the next few blocks and return whether the page is complete."""
        read, found = self._read, self.found
        records, self._after = event_log.search_key_events(read.key, self._after, BLOCKS_PER_STEP)
        for record in records:
            if not read.includes_time(record.wall_ms):
                continue
            if len(found) == read.limit:
                self.following = found[-1].revision
                return True
            found.append(record)
        return self._after >= event_log.last_revision
