"""Incremental searches that complete an explanation or a list of closed keys with facts from the history."""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from holdfast.protocol.history.history_search import HistorySearch, NewestEventSearch
from holdfast.protocol.history.history_views import DurationsView, GrantStatistics, build_event_view
from holdfast.table.event_log import ArchiveDamaged, EventQuery, Horizon

if TYPE_CHECKING:
    from holdfast.protocol.history.history_views import ExplanationView
    from holdfast.protocol.views import ClosedKeyView, ClosedPage
    from holdfast.table.event_log import EventLog, EventRecord

EVENTS_EXPLAINED_MAX: Final = 400
"""The number of a key's newest events that an explanation summarizes."""

CLOSED_PAGE_STEPS_MAX: Final = 500
"""The search steps spent on one page of closed keys: about a second. The page then ends early, with a cursor."""

HOLD_ENDS_CACHED_MAX: Final = 4_096


class HoldEnd(NamedTuple):
    """Who held a key, and the wall time at which that hold ended."""

    owner: str | None
    context: str | None
    wall_ms: int


class ExplanationSearch:
    """A search that adds a key's last ended hold, its grant statistics and the horizon to `view`.

    `revision` is the newest revision at the moment that `view` describes.
    """

    def __init__(self, view: ExplanationView, revision: int) -> None:
        self.view = view
        query = EventQuery(view.key, 1, revision, newest_first=True)
        self._search = HistorySearch(query, EVENTS_EXPLAINED_MAX)

    def scan_blocks(self, event_log: EventLog) -> bool:
        """Search the next few blocks and return whether `view` is complete."""
        search = self._search
        if not search.scan_blocks(event_log):
            return False
        horizon = since = event_log.find_horizon()
        if search.following is not None:
            oldest = search.found[-1]
            since = Horizon(oldest.revision, oldest.wall_ms)
        if event_log.gaps:  # an end before a gap need not be the last one
            gap = event_log.gaps[-1]
            horizon = Horizon(gap.last_revision + 1, gap.to_wall_ms)
            if since.revision <= horizon.revision:
                since = horizon
        found = [each for each in search.found if each.revision >= since.revision]
        waited = [each.waited_ms or 0 for each in found if each.kind == "granted"]
        ends = [each for each in found if each.kind == "ended"]
        held = [each.held_ms or 0 for each in ends]
        closed = self.view.closed
        if closed is not None:
            closing = [_describe_end(each) for each in ends if each.token == closed.token]
            closed = _add_hold_end(closed, closing[0] if closing else None)
        self.view = replace(
            self.view,
            closed=closed,
            grants=GrantStatistics(
                len(waited), _summarize(waited), _summarize(held), since.revision, since.wall_ms
            ),
            last_end=build_event_view(ends[0]) if ends else None,
            first_wall_ms=horizon.wall_ms,
        )
        return True


class HoldEndCache:
    """The ends of the holds that closed recently listed keys, by key and token; None if the history no longer has one."""

    def __init__(self) -> None:
        self.ends: OrderedDict[tuple[str, int], HoldEnd | None] = OrderedDict()

    def add(self, closed: ClosedKeyView, end: HoldEnd | None) -> None:
        """Store the end of the hold that closed a key, evicting the oldest entry if the cache is full."""
        self.ends[closed.key, closed.token] = end
        if len(self.ends) > HOLD_ENDS_CACHED_MAX:
            self.ends.popitem(last=False)


class ClosedKeysSearch:
    """A search that adds to each delayed or in-doubt key in `closed` who left it so, and when."""

    def __init__(self, closed: list[ClosedKeyView], cache: HoldEndCache) -> None:
        self.closed = list(closed)
        self._cache = cache
        self._position = 0
        self._search: NewestEventSearch | None = None
        self._steps_left = CLOSED_PAGE_STEPS_MAX

    def scan_blocks(self, event_log: EventLog) -> bool:
        """Search a few more blocks of `event_log` for who left each key delayed or in doubt. Return whether the search is over."""
        while self._position < len(self.closed):
            closed = self.closed[self._position]
            name = closed.key, closed.token
            if name in self._cache.ends:
                self.closed[self._position] = _add_hold_end(closed, self._cache.ends[name])
            elif closed.result is None and closed.ended_wall_ms is UNSET:
                # The first key is searched to the end, so that every page advances the cursor.
                if self._steps_left <= 0 and self._position > 0:
                    return True
                self._advance_search(closed, event_log)
                return False
            self._position += 1
            self._search = None
        return True

    def complete_page(self, page: ClosedPage) -> ClosedPage:
        """Return `page` with the holder details found in the event log. Cut the page before the first key not yet searched."""
        reached = self.closed[: self._position]
        is_whole = len(reached) == len(self.closed)
        return replace(page, closed=reached, next=page.next if is_whole else reached[-1].key)

    def _advance_search(self, closed: ClosedKeyView, event_log: EventLog) -> None:
        self._steps_left -= 1
        search = self._search = self._search or NewestEventSearch(
            closed.key, lambda event: event.kind == "ended" and event.token == closed.token
        )
        try:
            if search.scan_blocks(event_log):
                self._cache.add(closed, _describe_end(search.found[0]) if search.found else None)
        except ArchiveDamaged:  # `reconcile` needs the list, and can do without the owner
            self._position += 1
            self._search = None


def _describe_end(event: EventRecord) -> HoldEnd:
    return HoldEnd(event.owner, event.context, event.wall_ms)


def _add_hold_end(closed: ClosedKeyView, end: HoldEnd | None) -> ClosedKeyView:
    if end is None or closed.ended_wall_ms is not UNSET:
        return closed
    return replace(closed, owner=end.owner, context=end.context, ended_wall_ms=end.wall_ms)


def _summarize(durations: list[int]) -> DurationsView | None:
    if not durations:
        return None
    return DurationsView(sorted(durations)[(len(durations) - 1) // 2], max(durations))
