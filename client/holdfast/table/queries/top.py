"""Diagnostic queries for stuck locks: longest queues, oldest holds, their sessions, and wait chains.

The queries are read-only and incremental, since there may be a million holds. Holds are stored in grant order, so finding the
oldest needs no full scan.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from heapq import nlargest, nsmallest
from itertools import chain
from typing import Final, Literal, NamedTuple

from holdfast.table.entities import Hold, RedisKey, Session, Waiter
from holdfast.table.queries.scanning import is_key_held_or_awaited
from holdfast.table.queries.views import find_permitted_blockers
from holdfast.table.state import State
from holdfast.table.table import find_visible_hold, read_visible_lease, visible_holds_on

RankBy = Literal["waiters", "held"]

RECORDS_PER_STEP: Final = 2_000
"""Records examined per search step, which takes two to three milliseconds. A hold or waiter counts once for each key."""

CHAIN_LINKS_MAX: Final = 20
"""The maximum length of a reported chain of holders that wait for each other, chosen to fit a screen."""

_Record = Hold | Waiter | Session


class _IncrementalTopSearch:
    """An incremental search for the first `limit` distinct keys or session ids, examining about `per_step` keys at a time."""

    def __init__(self, limit: int, per_step: int) -> None:
        self._limit = limit
        self._per_step = per_step
        self._state: State | None = None
        self._rest: Iterator[_Record] | None = None
        self.found: dict[str, None] = {}

    def step(self, state: State) -> bool:
        """Advance the search and return whether it is complete. It restarts if a snapshot has replaced the state."""
        if state is not self._state:
            self._state, self.found, self._rest = state, {}, None
            # Most searches end here, without a copy of the records.
            return self._collect_keys_or_session_ids(state, self._records(state))
        if self._rest is None:
            self._rest = iter(list(self._records(state)))
        return self._collect_keys_or_session_ids(state, self._rest)

    def _collect_keys_or_session_ids(self, state: State, records: Iterator[_Record]) -> bool:
        cost = 0
        for record in records:
            self.found.update(dict.fromkeys(self._names(state, record)))
            if len(self.found) >= self._limit:
                return True
            cost += 1 if isinstance(record, Session) else len(record.keys)
            if cost >= self._per_step:
                return False
        return True

    def _records(self, state: State) -> Iterator[_Record]:
        raise NotImplementedError

    def _names(self, state: State, record: _Record) -> Iterator[str]:
        raise NotImplementedError


class TopKeysSearch(_IncrementalTopSearch):
    """An incremental search for the most contended or longest-held keys under `prefixes` that pass `permits`.

    `by="waiters"` ranks by queue length and then by hold age; `by="held"` ranks by hold age alone.
    """

    def __init__(
        self,
        by: RankBy,
        prefixes: Sequence[str],
        limit: int,
        per_step: int = RECORDS_PER_STEP,
        *,
        permits: Callable[[str], bool],
    ) -> None:
        super().__init__(limit, per_step)
        self._by = by
        self._permits = permits
        self._prefixes = tuple(prefixes)
        self._queues: list[str] | None = None
        self._longest: list[tuple[int, int, str]] = []
        self._redis_buckets: list[int] | None = None
        self._oldest_redis_keys: list[tuple[int, str]] = []
        self.keys: list[str] = []

    def step(self, state: State) -> bool:
        """Advance the search and return whether `keys` is complete."""
        if self._by == "waiters" and not self._rank_next_queue_batch(state):
            return False
        if not self._rank_next_redis_batch(state) or not super().step(state):
            return False
        keys = (key for *_, key in self._longest)
        oldest = sorted(
            chain(self.found, (key for _, key in self._oldest_redis_keys)),
            key=lambda key: next((hold.token for hold in visible_holds_on(state, key)), 0),
        )
        # Some may have been released since the first step.
        present = dict.fromkeys(
            key for key in chain(keys, oldest) if is_key_held_or_awaited(state, key)
        )
        self.keys = list(present)[: self._limit]
        return True

    def _rank_next_queue_batch(self, state: State) -> bool:
        if self._queues is None:
            self._queues = list(state.queues)
        batch = self._queues[-self._per_step :]
        del self._queues[-self._per_step :]
        lengths = (
            # Break ties in favor of the queue with the older first request.
            (len(queue), -next(iter(queue), 0), key)
            for key in batch
            if key.startswith(self._prefixes)
            and self._permits(key)
            and (queue := state.queues.get(key))
        )
        self._longest = nlargest(self._limit, chain(self._longest, lengths))
        return not self._queues

    def _rank_next_redis_batch(self, state: State) -> bool:
        """Examine the next buckets of Redis keys, which are not stored in grant order, and return whether all are done."""
        if self._redis_buckets is None:
            self._redis_buckets = list(state.redis.buckets)
        batch: list[RedisKey] = []
        while self._redis_buckets and len(batch) < self._per_step:
            batch += state.redis.buckets.get(self._redis_buckets.pop(), {}).values()
        ages = (
            (each.token, each.key)
            for each in batch
            if each.key.startswith(self._prefixes)
            and self._permits(each.key)
            and not state.is_overdue(each)
        )
        self._oldest_redis_keys = nsmallest(self._limit, chain(self._oldest_redis_keys, ages))
        return not self._redis_buckets

    def _records(self, state: State) -> Iterator[_Record]:
        return iter(state.holds.values())

    def _names(self, state: State, record: _Record) -> Iterator[str]:
        assert type(record) is Hold
        keys = record.keys if state.find_open_session(record.session) else ()
        return (key for key in keys if key.startswith(self._prefixes) and self._permits(key))


class TopSessionsSearch(_IncrementalTopSearch):
    """An incremental search for matching session ids: holders first (oldest hold first), then waiters, then the rest.

    Only holds and waiters with a key that passes `permits` affect the order.
    """

    def __init__(
        self,
        matches: Callable[[Session], bool],
        limit: int,
        per_step: int = RECORDS_PER_STEP,
        *,
        permits: Callable[[str], bool],
    ) -> None:
        super().__init__(limit, per_step)
        self._matches = matches
        self._permits = permits

    def _records(self, state: State) -> Iterator[_Record]:
        return chain(state.holds.values(), state.waiters.values(), state.sessions.values())

    def _names(self, state: State, record: _Record) -> Iterator[str]:
        name = record.id if type(record) is Session else record.session
        session = state.find_open_session(name)
        if session is None or name in self.found or not self._matches(session):
            return
        if isinstance(record, Session) or any(map(self._permits, record.keys)):
            yield name


class HolderWaitLink(NamedTuple):
    """One link of a wait chain: a key, its hold, and the request that the holder is itself waiting on, if any."""

    key: str
    hold: Hold
    waiter: Waiter | None
    lease: tuple[int, int]
    """The TTL and the remaining lease of the hold, which cannot be read once it has ended."""


def trace_wait_chain(
    state: State, key: str, permits: Callable[[str], bool]
) -> Generator[int, None, tuple[list[HolderWaitLink], bool]]:
    """Return the chain of holders that wait for each other, starting at `key`, and whether it forms a cycle.

    The oldest hold of a shared key is followed. A cycle is only a possible deadlock: certain ones are refused, so this one
    involves requests without a context, which may belong to any task of their session. The chain follows only keys that
    pass `permits`.

    Yields the cost of its work, in keys examined, and the table may change at every `yield`. Each link shows the moment at which
    the search reached it. The chain stops at a link that has ended since, and is a cycle only if all its links still exist.
    """
    links: list[HolderWaitLink] = []
    seen: set[int] = set()
    hold = next(iter(visible_holds_on(state, key)), None)
    while hold is not None and len(links) < CHAIN_LINKS_MAX:
        if hold.token in seen:
            return links, all(_is_still_waiting(state, link) for link in links)
        seen.add(hold.token)
        lease = read_visible_lease(state, hold)
        waiter = yield from find_queued_request_of_holder(state, hold, permits)
        link = HolderWaitLink(key, hold, waiter, lease)
        links.append(link)
        if waiter is None or not _is_still_waiting(state, link):
            break
        key, hold = next(find_permitted_blockers(state, waiter, permits), (key, None))
    return links, False


def _is_still_waiting(state: State, link: HolderWaitLink) -> bool:
    """Return whether both the hold and the queued request of `link` still exist."""
    if link.waiter is None or link.waiter.number not in state.waiters:
        return False
    return find_visible_hold(state, link.key, link.hold.token) is not None


def find_queued_request_of_holder(
    state: State, hold: Hold, permits: Callable[[str], bool]
) -> Generator[int, None, Waiter | None]:
    """Return the first request that the task of `hold` has queued for a key that passes `permits`, or None.

    Yields the cost of its work, in keys examined. The table may change at every `yield`; the result is that of the first step.
    """
    session = state.sessions.get(hold.session)  # a Redis key has none
    if session is None or not session.waiters:
        return None
    waiters = list(session.waiters.values())
    yield len(waiters) // 16  # for the copy
    for waiter in waiters:
        may_be_same_task = None in (hold.context, waiter.context) or hold.context == waiter.context
        yield len(waiter.keys) if may_be_same_task else 1
        if may_be_same_task and any(map(permits, waiter.keys)):
            return waiter
    return None
