"""A sorted index of keys that the lock table has in memory, so that a page of a listing need not visit all of them.

The index is derived: no decision reads it, and no snapshot contains it. A listing builds it from a copy of the keys, and later
listings learn of new keys from the event log. So it costs a lock cycle nothing.

Invariant: once `update` has returned True, the index has every key that has been in memory since the revision `until`. It may
also have keys that have left, so the reader must test each key.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence
from heapq import merge
from itertools import chain, filterfalse, groupby
from typing import Final, NamedTuple

from holdfast.table.containers.sorted_keys import SortedKeys
from holdfast.table.event_log import EventLog

KEYS_PER_STEP: Final = 4_000
"""The keys that one step sorts, which takes about two milliseconds."""

EVENTS_PER_STEP: Final = 500
"""The events that one step reads, which takes about two milliseconds."""

KEYS_PER_EVENT: Final = 4
"""Reading an event takes at least as long as sorting this many keys into a new index."""

OUTDATED_SLACK: Final = 1_000
"""Keeps a small index from being rebuilt for a few changes."""

IDLE_MS_MAX: Final = 60_000
"""How long an index is kept after a listing has used it. It keeps the keys that have left the table in memory."""


class Candidates(NamedTuple):
    """A live view of the keys to index: those that are in one of `containers`, and not in `excluded`."""

    containers: Sequence[Collection[str]]
    excluded: Collection[str] = ()

    def has(self, key: str) -> bool:
        """Return whether `key` is a candidate now."""
        return key not in self.excluded and any(key in each for each in self.containers)


class KeyIndex:
    """The candidates of one kind of listing, in key order: sorted runs of the first keys, and a set of the later ones."""

    __slots__ = ("_built_at", "_built_size", "_later", "_revision", "_runs", "_unsorted", "used_ms")

    def __init__(self, candidates: Candidates, event_log: EventLog) -> None:
        self._unsorted = list(chain.from_iterable(candidates.containers))
        self._built_size = len(self._unsorted)
        self._built_at = self._revision = event_log.last_revision
        self._runs: list[list[str]] = []
        self._later: SortedKeys[str] = SortedKeys()
        self.used_ms = 0

    def is_outdated(self, candidates: Candidates, event_log: EventLog) -> bool:
        """Return whether events are missing, or so much has changed that a new index would be cheaper or much smaller."""
        if self._revision + 1 < event_log.first_revision:
            return True
        events = event_log.last_revision - self._built_at
        size = sum(map(len, candidates.containers))
        return self._built_size + KEYS_PER_EVENT * events > 2 * size + OUTDATED_SLACK

    def update(self, candidates: Candidates, event_log: EventLog, until: int) -> bool:
        """Do one step of sorting or of reading events, and return whether the index has reached the revision `until`.

        Raises:
            NoLongerKept: The event log has dropped events that the index has not read.
        """
        if self._unsorted:
            keys = filterfalse(candidates.excluded.__contains__, self._unsorted[-KEYS_PER_STEP:])
            self._runs.append(sorted(keys))
            del self._unsorted[-KEYS_PER_STEP:]
        elif self._revision < until:
            events = event_log.read(self._revision, EVENTS_PER_STEP)
            for key in {key for event in events for key in event.keys}:
                self._later.discard(key)
                if candidates.has(key):
                    self._later.add(key)
            self._revision = events[-1].revision
        return not self._unsorted and self._revision >= until

    def iterate_from(self, first: str) -> Iterator[str]:
        """Yield the keys from `first` on, in order, and each once. The index must not change meanwhile."""
        runs = [_iterate_run(run, first) for run in self._runs if run and run[-1] >= first]
        return (key for key, _ in groupby(merge(*runs, self._later.iterate_from(first))))


def _iterate_run(run: list[str], first: str) -> Iterator[str]:
    return map(run.__getitem__, range(bisect_left(run, first), len(run)))


def drop_idle_indexes[Name](indexes: dict[Name, KeyIndex], now_ms: int) -> None:
    """Remove from `indexes` those that no listing has used for `IDLE_MS_MAX`."""
    for name in [name for name, each in indexes.items() if now_ms - each.used_ms > IDLE_MS_MAX]:
        del indexes[name]
