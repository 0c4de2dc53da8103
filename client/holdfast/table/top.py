"""What people look for when a lock is stuck: the keys with the longest queues or the oldest holds, the sessions behind them, and
what a holder waits for itself.

Rule: lookups only, in steps as in `scanning`, because there may be a million holds. Holds are kept in the order of their grants, so
the oldest ones are found without a look at the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from heapq import nlargest
from itertools import chain, islice
from typing import Final, Literal, NamedTuple

from holdfast.table.deadlocks import holds_before
from holdfast.table.records import Hold, Queue, Session, Waiter
from holdfast.table.scanning import is_in_use
from holdfast.table.state import State
from holdfast.table.table import holds_on

By = Literal["waiters", "held"]

RECORDS_PER_STEP: Final = 8_000
"""Two or three milliseconds."""

CHAIN_LINKS_MAX: Final = 20
"""Of holders that wait for one another. A longer chain would not fit a screen."""

_Record = Hold | Waiter | Session


class _Search:
    """The first `limit` names that records of the state have, in the order of the records, each once. A step looks at
    `per_step` records at most, and no step looks at a record again."""

    def __init__(self, limit: int, per_step: int) -> None:
        self._limit = limit
        self._per_step = per_step
        self._state: State | None = None
        self._rest: Iterator[_Record] = iter(())
        self.found: dict[str, None] = {}

    def step(self, state: State) -> bool:
        """Whether `found` is complete. A step that finds another state than the last one (a node took one over) begins anew."""
        if state is not self._state:
            self._state, self.found = state, {}
            # Most searches end here, without a copy of the records.
            if self._take(state, islice(self._records(state), self._per_step)):
                return True
            self._rest = iter(list(self._records(state)))
            return False
        return self._take(state, islice(self._rest, self._per_step))

    def _take(self, state: State, records: Iterator[_Record]) -> bool:
        looked_at = 0
        for record in records:
            looked_at += 1
            self.found.update(dict.fromkeys(self._names(state, record)))
            if len(self.found) >= self._limit:
                return True
        return looked_at < self._per_step

    def _records(self, state: State) -> Iterator[_Record]:
        raise NotImplementedError

    def _names(self, state: State, record: _Record) -> Iterator[str]:
        raise NotImplementedError


class TopKeys(_Search):
    """Keys under `prefixes`. `by` waiters: those with the longest queues, then those with the oldest holds. `held`: the latter."""

    def __init__(
        self, by: By, prefixes: Sequence[str], limit: int, per_step: int = RECORDS_PER_STEP
    ) -> None:
        super().__init__(limit, per_step)
        self._by = by
        self._prefixes = tuple(prefixes)
        self._queues: list[tuple[str, Queue]] | None = None
        self._longest: list[tuple[int, int, str]] = []
        self.keys: list[str] = []

    def step(self, state: State) -> bool:
        if self._by == "waiters" and not self._has_ranked_queues(state):
            return False
        if not super().step(state):
            return False
        keys = (key for *_, key in self._longest)
        # Some may have been released since the first step.
        there = dict.fromkeys(key for key in chain(keys, self.found) if is_in_use(state, key))
        self.keys = list(there)[: self._limit]
        return True

    def _has_ranked_queues(self, state: State) -> bool:
        if self._queues is None:
            self._queues = list(state.queues.items())
        some = self._queues[-self._per_step :]
        del self._queues[-self._per_step :]
        lengths = (
            # Of two that are as long, the one whose first request is older.
            (len(queue), -next(iter(queue), 0), key)
            for key, queue in some
            if key.startswith(self._prefixes)
        )
        self._longest = nlargest(self._limit, chain(self._longest, lengths))
        return not self._queues

    def _records(self, state: State) -> Iterator[_Record]:
        return iter(state.holds.values())

    def _names(self, state: State, record: _Record) -> Iterator[str]:
        assert type(record) is Hold
        return (key for key in record.keys if key.startswith(self._prefixes))


class TopSessions(_Search):
    """Ids of the sessions that `is_meant`: those with holds first, the oldest hold first; then those that wait; then the others."""

    def __init__(
        self, is_meant: Callable[[Session], bool], limit: int, per_step: int = RECORDS_PER_STEP
    ) -> None:
        super().__init__(limit, per_step)
        self._is_meant = is_meant

    def _records(self, state: State) -> Iterator[_Record]:
        return chain(state.holds.values(), state.waiters.values(), state.sessions.values())

    def _names(self, state: State, record: _Record) -> Iterator[str]:
        name = record.id if type(record) is Session else record.session
        session = state.sessions.get(name)
        if session is not None and name not in self.found and self._is_meant(session):
            yield name


def owner_of(session: Session) -> str | None:
    """The session's own, or else that of its first hold or request that names one."""
    if session.owner:
        return session.owner
    holds = (hold.owner for hold in session.holds.values())
    waiters = (waiter.owner for waiter in (session.waiters or {}).values())
    return next(filter(None, chain(holds, waiters)), None)


class Link(NamedTuple):
    """`hold` stands on `key`; `waiter` is what its task waits for, if it does."""

    key: str
    hold: Hold
    waiter: Waiter | None


def wait_chain(state: State, key: str) -> tuple[list[Link], bool]:
    """The holder of `key`, the holder of what that one waits for, and so on; and whether the last one waits for an earlier one.

    Of several holds on a key the oldest is followed. Such a cycle is a deadlock for certain only if each of its requests named its
    context, and then the last of them was refused: what is found here are requests without one, which may belong to any task of
    their session.
    """
    links: list[Link] = []
    seen: set[int] = set()
    hold = next(iter(holds_on(state, key)), None)
    while hold is not None and len(links) < CHAIN_LINKS_MAX:
        if hold.token in seen:
            return links, True
        seen.add(hold.token)
        waiter = wait_of(state, hold)
        links.append(Link(key, hold, waiter))
        if waiter is None:
            break
        key, hold = next(holds_before(state, waiter), (key, None))
    return links, False


def wait_of(state: State, hold: Hold) -> Waiter | None:
    """What the task that has this hold waits for."""
    for waiter in (state.sessions[hold.session].waiters or {}).values():
        if None in (hold.context, waiter.context) or hold.context == waiter.context:
            return waiter
    return None
