"""Incremental, paginated listing of the keys in the lock table.

A page is consistent as of the last step. The scan walks the keys in order from its cursor: those in memory through their index
(`key_index.py`), and those in the record store. It reads intervening changes from the event log, and restarts if a snapshot
replaces the state. A listing of open keys reads only their own index (`open_keys.py`).
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, islice
from typing import Final, NamedTuple

from holdfast.table.entities import Closure
from holdfast.table.event_log import NoLongerKept
from holdfast.table.formats.record_store import DONE, read_record_kind
from holdfast.table.once.closed_views import classify_closed_key
from holdfast.table.once.open_keys import GROUPS_BY_FILTER, Group, OpenKeyIndex, classify_open_key
from holdfast.table.outcomes import ClosedBy
from holdfast.table.overdue import read_occupant
from holdfast.table.queries.key_index import Candidates, KeyIndex
from holdfast.table.state import State
from holdfast.wire import Due

KEYS_PER_STEP: Final = 256
"""Keys that a scan step reads from the index, and from the record store. Testing them takes up to three milliseconds."""

RECORDS_PER_STEP: Final = 4_096
"""Events read per scan step. This exceeds what a cluster writes between steps; any excess is read in the next step."""


class KeyFilter(NamedTuple):
    """The selection of keys for a listing: `candidates` are in memory, and `has` tests whether one currently matches.

    With `reads_store`, the keys of the record store are candidates too. With `groups`, the index of open keys has the candidates.
    Filters with the same function `candidates` share an index. A key may become a candidate only together with an event.
    """

    candidates: Callable[[State], Candidates]
    has: Callable[[State, str], bool]
    reads_store: bool = False
    groups: tuple[Group, ...] = ()


def is_key_held_or_awaited(state: State, key: str) -> bool:
    """Return whether a key is held or waited for."""
    occupant = read_occupant(state, key) if state.is_behind else state.occupants.get(key)
    return (occupant is not None and type(occupant) is not Closure) or key in state.queues


IN_USE: Final = KeyFilter(
    lambda state: Candidates((state.occupants,), excluded=state.closures), is_key_held_or_awaited
)
"""The listing filter for keys that are held or waited for."""


def closed_key_filter(by: ClosedBy | Due | None) -> KeyFilter:
    """Return a filter for the keys in the state `by`; "done" includes declined keys. None matches every `ClosedBy` state."""
    groups = GROUPS_BY_FILTER.get(by, ())

    def has(state: State, key: str) -> bool:
        closure = state.find_listed_closure(key)
        if closure is None:
            return False
        if groups:
            return classify_open_key(closure, state.cluster_time_ms) in groups
        return by in (None, classify_closed_key(state, closure)) or by == closure.by == "done"

    if by in (None, "done", "declined"):
        return KeyFilter(_view_closed_and_done_keys, has, reads_store=True)
    return KeyFilter(_view_closed_keys, has, groups=groups)


def _view_closed_keys(state: State) -> Candidates:
    return Candidates((state.closures, state.recoveries))


def _view_closed_and_done_keys(state: State) -> Candidates:
    return Candidates((state.closures, state.recoveries, state.records.changed_keys()))


class KeyPageScan:
    """An incremental search for one page of keys.

    Call `step` until it returns True. Then `keys` is the page and `following` is the next cursor, or None at the end. A page
    may be shorter than `limit` without being the last. `prefixes` must be sorted and must not overlap.
    """

    def __init__(
        self, kind: KeyFilter, prefixes: Sequence[str], after: str | None, limit: int
    ) -> None:
        self._kind = kind
        self._prefixes = prefixes
        self._after = after or ""
        self._limit = max(1, limit)
        self._state: State | None = None
        self.keys: list[str] = []
        self.following: str | None = None

    def step(self, state: State) -> bool:
        """Advance the scan and return whether the page is complete."""
        if self._kind.groups:
            return self._read_open_keys(state)
        if state is not self._state:
            self._begin(state)
        try:
            is_up_to_date = self._collect_changed_keys(state)
            is_indexed = self._update_index(state)
        except NoLongerKept:
            self._state = None
            return False
        if not is_indexed:
            return False
        if self._unread_prefixes:
            self._read_next_keys(state)
            return False  # the page is made in a step of its own
        if not is_up_to_date:
            return False
        self._finalize_page(state)
        return True

    def _read_open_keys(self, state: State) -> bool:
        """Advance the index of open keys, and take the page from it once it is current."""
        index = state.open_keys = state.open_keys or OpenKeyIndex(state)
        if not index.update(state):
            return False
        ranges = (index.iterate(self._kind.groups, each, self._after) for each in self._prefixes)
        candidates = list(islice(chain.from_iterable(ranges), self._limit + 1))
        self.keys = [key for key in candidates[: self._limit] if self._kind.has(state, key)]
        if len(candidates) > self._limit:
            if not self.keys:  # the caller may read none of them, so none can be its cursor
                self._after = candidates[-2]
                return False
            self.following = self.keys[-1]
        return True

    def _begin(self, state: State) -> None:
        self._state = state
        self._index = _find_index(state, self._kind)
        self._first_revision = self._revision = state.event_log.last_revision
        self._found: list[str] = []
        self._changed: set[str] = set()
        self._unread_prefixes = deque(self._prefixes)
        self._read_until = self._after

    def _update_index(self, state: State) -> bool:
        """Advance the index, and return whether it has the keys from the start of the scan. Later ones are in `_changed`."""
        self._index.used_ms = state.cluster_time_ms
        candidates = self._kind.candidates(state)
        return self._index.update(candidates, state.event_log, self._first_revision)

    def _read_next_keys(self, state: State) -> None:
        """Examine the next range of keys, until the page is full.

        Memory and the record store are read in one step, because a record may move from one to the other between steps.
        """
        prefix = self._unread_prefixes[0]
        first = max(prefix, self._read_until + "\0")
        indexed = list(islice(self._index.iterate_from(first), KEYS_PER_STEP))
        store = state.records.store if self._kind.reads_store else None
        records = [] if store is None else store.scan(first, KEYS_PER_STEP)
        stored = [key for key, _ in records]
        # Beyond the end of a full batch, its source may have keys that were not read.
        ends = [keys[-1] for keys in (indexed, stored) if len(keys) == KEYS_PER_STEP]
        end = min((key for key in ends if key.startswith(prefix)), default=None)
        done = [key for key, data in records if read_record_kind(data) == DONE]
        keys = sorted({key for key in (*indexed, *done) if end is None or key <= end})
        matches = (key for key in keys if key.startswith(prefix) and self._kind.has(state, key))
        self._found += islice(matches, self._limit + 1 - len(self._found))
        if len(self._found) > self._limit:
            self._unread_prefixes.clear()
        elif end is None:
            self._unread_prefixes.popleft()
        else:
            self._read_until = end

    def _collect_changed_keys(self, state: State) -> bool:
        """Collect from the event log the keys that changed since the last step, and return whether the scan has caught up."""
        event_log = state.event_log
        if self._revision < event_log.last_revision:
            for record in event_log.read(self._revision, RECORDS_PER_STEP):
                self._changed.update(filter(self._matches_cursor_and_prefixes, record.keys))
                self._revision = record.revision
        return self._revision == event_log.last_revision

    def _matches_cursor_and_prefixes(self, key: str) -> bool:
        if key <= self._after:
            return False
        prefixes = self._prefixes
        if len(prefixes) == 1:
            return key.startswith(prefixes[0])
        # The prefixes are sorted and disjoint, so only the last one at or before the key can match.
        number = bisect_right(prefixes, key)
        return number > 0 and key.startswith(prefixes[number - 1])

    def _finalize_page(self, state: State) -> None:
        found, limit, has = self._found, self._limit, self._kind.has
        # Beyond this key, the scan knows only the keys that changed.
        horizon = found[limit] if len(found) > limit else None
        candidates = {
            *found,
            *self._changed,
            *filter(self._matches_cursor_and_prefixes, _unheld_keys_with_waiters(state)),
        }
        present = sorted(
            key for key in candidates if (horizon is None or key <= horizon) and has(state, key)
        )
        self.keys = present[:limit]
        if len(present) > limit:
            self.following = self.keys[-1]
        else:
            self.following = horizon


def _find_index(state: State, kind: KeyFilter) -> KeyIndex:
    """Return the index of the candidates of `kind`, which is a new one if the table has none that is worth updating."""
    candidates, index = kind.candidates(state), state.key_indexes.get(kind.candidates)
    if index is None or index.is_outdated(candidates, state.event_log):
        index = state.key_indexes[kind.candidates] = KeyIndex(candidates, state.event_log)
    return index


def _unheld_keys_with_waiters(state: State) -> Iterable[str]:
    """Return the keys that have waiters but no holder, which the event log does not reveal.

    Such keys exist only while a multi-key request waits, a key is delayed, or the waiter of an ended session awaits its cleanup.
    """
    if not (state.tally.waiters_of_several or state.tally.closed["delay"] or state.is_behind):
        return ()
    occupants = state.occupants
    return [key for key in state.queues if isinstance(occupants.get(key), Closure | None)]
