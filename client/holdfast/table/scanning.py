"""One page of a listing, found in steps, for any number of keys and prefixes.

Rule: the page shows one moment, that of the last step. The keys are copied at the beginning, which is quick, and then searched
some thousand at a time; changes in between are read from the event log. If a step finds another state than the last one (the node
has loaded a snapshot), the search starts again. Pure. The caller decides what runs between two steps.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final, NamedTuple

from holdfast.table.event_log import NoLongerKept
from holdfast.table.outcomes import ClosedBy
from holdfast.table.records import Closure
from holdfast.table.state import State

KEYS_PER_STEP: Final = 8_000
"""Two or three milliseconds."""

RECORDS_PER_STEP: Final = 4_096
"""Records of the event log: more than a cluster writes between two steps. If there are more, they are read in the next one."""


class Kind(NamedTuple):
    """What is listed. `keys`: among which it is; `has`: whether this key is one of them now."""

    keys: Callable[[State], Collection[str]]
    has: Callable[[State, str], bool]


def is_in_use(state: State, key: str) -> bool:
    stands = state.standing.get(key)
    return (stands is not None and type(stands) is not Closure) or key in state.queues


IN_USE: Final = Kind(lambda state: state.standing, is_in_use)
"""Held, or waited for."""


def closed_by(by: ClosedBy | None) -> Kind:
    """Closed keys; `by` None: whatever closes them."""

    def has(state: State, key: str) -> bool:
        closure = state.closures.get(key)
        return closure is not None and by in (None, closure.by)

    return Kind(lambda state: state.closures, has)


class Scan:
    """Call `step` until it returns that the page is complete. Then `keys` is the page, and `following` continues the list
    (`after`), None at its end. `prefixes`: sorted, none within another one. A page may have fewer keys than `limit` although the
    list continues."""

    def __init__(self, kind: Kind, prefixes: Sequence[str], after: str | None, limit: int) -> None:
        self._kind = kind
        self._prefixes = prefixes
        self._after = after or ""
        self._limit = max(1, limit)
        self._state: State | None = None
        self.keys: list[str] = []
        self.following: str | None = None

    def step(self, state: State) -> bool:
        if state is not self._state:
            self._begin(state)
        try:
            is_up_to_date = self._follow(state)
        except NoLongerKept:
            self._state = None
            return False
        if self._rest:
            self._take(state, self._rest[-KEYS_PER_STEP:])
            del self._rest[-KEYS_PER_STEP:]
            return False  # the page is made in a step of its own
        if not is_up_to_date:
            return False
        self._finish(state)
        return True

    def _begin(self, state: State) -> None:
        self._state = state
        self._rest = list(self._kind.keys(state))
        self._revision = state.event_log.last_revision
        self._found: list[str] = []
        self._changed: set[str] = set()

    def _follow(self, state: State) -> bool:
        """What has happened since the last step. False: not all of it was read."""
        event_log = state.event_log
        if self._revision < event_log.last_revision:
            for record in event_log.read(self._revision, RECORDS_PER_STEP):
                self._changed.update(filter(self._is_meant, record.keys))
                self._revision = record.revision
        return self._revision == event_log.last_revision

    def _take(self, state: State, keys: Iterable[str]) -> None:
        has = self._kind.has
        found = [key for key in keys if self._is_meant(key) and has(state, key)]
        self._found = sorted(self._found + found)[: self._limit + 1]

    def _is_meant(self, key: str) -> bool:
        if key <= self._after:
            return False
        prefixes = self._prefixes
        if len(prefixes) == 1:
            return key.startswith(prefixes[0])
        # Sorted, and none within another: only the last one that is not behind the key can be its beginning.
        number = bisect_right(prefixes, key)
        return number > 0 and key.startswith(prefixes[number - 1])

    def _finish(self, state: State) -> None:
        found, limit, has = self._found, self._limit, self._kind.has
        # Of what lies behind it, only the changes are known.
        horizon = found[limit] if len(found) > limit else None
        candidates = {*found, *self._changed, *filter(self._is_meant, _only_waited_for(state))}
        there = sorted(
            key for key in candidates if (horizon is None or key <= horizon) and has(state, key)
        )
        self.keys = there[:limit]
        if len(there) > limit:
            self.following = self.keys[-1]
        else:
            self.following = horizon


def _only_waited_for(state: State) -> Iterable[str]:
    """Keys that are free, or closed for a while, and have waiters: the event log has no records of them. Such keys exist only if
    a request waits for several keys, or behind such a closure."""
    if not state.tally.waiters_of_several and not state.tally.closed["delay"]:
        return ()
    standing = state.standing
    return [key for key in state.queues if isinstance(standing.get(key), Closure | None)]
