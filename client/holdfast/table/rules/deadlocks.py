"""Deadlock detection: a search for cycles in the wait-for graph of tasks.

A task is (session, context). Requests without a context are ignored, because their tasks cannot be distinguished. A waiter
depends on:

* the exclusive hold of a key;
* every shared hold of a key, if this waiter or one ahead of it is exclusive;
* each multi-key waiter ahead of it, which another key may block. A single-key waiter ahead adds no new dependency.

All of these must end before the grant, so a cycle through any of them is a deadlock. Semaphores with several permits are
ignored: any one hold may end, and `wait_ms` bounds the wait.

The graph is not stored. The search runs only when a task that holds a lock is about to wait.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from itertools import takewhile
from typing import Final

from holdfast.table.entities import Hold, RedisKey, Session, SharedHoldGroup, Waiter
from holdfast.table.formats.levels import ORDERED_CLEANUP_LEVEL
from holdfast.table.limits.definitions import DEADLOCK_STEPS_MAX
from holdfast.table.operations import Acquire, Origin, Terms
from holdfast.table.outcomes import DeadlockEdge
from holdfast.table.overdue import read_occupant, read_open_holds
from holdfast.table.redis.redis_keys import describe_as_hold
from holdfast.table.state import State
from holdfast.table.table import holds_on

_DUMMY_ORIGIN = Origin("", 0, 0)
NO_WAITER: Final = 2**63
"""A waiter number greater than any real one, meaning that no such waiter is queued."""


def find_deadlock_cycle(
    state: State, session: Session, operation: Acquire, owner: str | None
) -> tuple[DeadlockEdge, ...]:
    """Return the deadlock cycle that queueing this request would create, or an empty tuple.

    The search is depth-first and visits each task once.

    Time 0: task A holds k, task B holds j. Time 1: A waits for j. Time 2: B asks for k: B would wait for A, which waits for B.
    """
    context = operation.context
    if context is None or not session.tasks or context not in session.tasks:
        return ()  # a task that holds nothing blocks no request
    target = (session.id, context)
    candidate = Waiter(
        state.next_waiter,
        session.id,
        operation.keys,
        owner,
        operation.terms,
        context,
        None,
        _DUMMY_ORIGIN,
        0,
        0,
    )
    search = _DeadlockSearch(state)
    found = _search_for_cycle(search, candidate, target)
    state.effort += search.steps
    return found


def _search_for_cycle(
    search: _DeadlockSearch, candidate: Waiter, target: tuple[str, str]
) -> tuple[DeadlockEdge, ...]:
    stack: list[tuple[Waiter, tuple[DeadlockEdge, ...]]] = [(candidate, ())]
    while stack and search.steps < DEADLOCK_STEPS_MAX:
        waiter, path = stack.pop()
        if search.state.find_open_session(waiter.session) is None:
            continue
        for key, hold in search.visit_blocking_holds(waiter):
            if hold.context is None:
                continue
            step = DeadlockEdge(waiter.session, waiter.context, waiter.owner, key, hold.token)
            task = (hold.session, hold.context)
            if task == target:
                return (*path, step)
            stack += [(each, (*path, step)) for each in search.visit_task_waiters(task)]
        if search.state.tally.waiters_of_several:
            for key, ahead in search.visit_multi_key_waiters_ahead(waiter):
                step = DeadlockEdge(waiter.session, waiter.context, waiter.owner, key, None)
                stack.append((ahead, (*path, step)))
    return ()


class _DeadlockSearch:
    """The visited sets of one deadlock search.

    Each task, hold and queue is visited once, which keeps the search linear in long queues.
    """

    __slots__ = ("held", "multi_key_waiters", "state", "steps", "summaries", "tasks")

    def __init__(self, state: State) -> None:
        self.state = state
        self.steps = 0
        self.tasks: set[tuple[str, str]] = set()
        self.held: set[str] = set()
        self.multi_key_waiters: set[int] = set()
        self.summaries: dict[str, _QueueSummary] = {}

    def visit_blocking_holds(self, waiter: Waiter) -> Iterator[tuple[str, Hold]]:
        """Yield the holds that block `waiter`, skipping keys that the search has already visited."""
        for key in waiter.keys:
            if key in self.held:
                continue
            occupant = self.state.occupants.get(key)
            if type(occupant) is SharedHoldGroup and not self._is_blocked_by_all_readers(
                waiter, key, occupant
            ):
                continue
            self.held.add(key)
            for hold in self._list_holds_to_visit(key):
                self.steps += 1
                if self.steps >= DEADLOCK_STEPS_MAX:
                    return
                if self.state.find_open_session(hold.session) is not None:
                    yield key, hold

    def _list_holds_to_visit(self, key: str) -> Collection[Hold]:
        """Return the holds of a key that cost a step each. From format level 12 on, ended readers do too, which bounds the work."""
        occupant = self.state.occupants.get(key)
        if type(occupant) is SharedHoldGroup and self.state.level >= ORDERED_CLEANUP_LEVEL:
            return occupant.holds.values()
        return holds_on(self.state, key)

    def _is_blocked_by_all_readers(self, waiter: Waiter, key: str, phase: SharedHoldGroup) -> bool:
        if phase.limit is not None:
            return phase.limit == 1
        return (
            _is_exclusive(waiter.terms)
            or self._summarize_queue(key).first_exclusive < waiter.number
        )

    def visit_task_waiters(self, task: tuple[str, str]) -> list[Waiter]:
        """Return the queued requests of a task, or an empty list if the task was already visited."""
        if task in self.tasks:
            return []
        self.tasks.add(task)
        session, context = task
        waiters = self.state.sessions[session].waiters or {}
        self.steps += len(waiters)
        return [waiter for waiter in waiters.values() if waiter.context == context]

    def visit_multi_key_waiters_ahead(self, waiter: Waiter) -> Iterator[tuple[str, Waiter]]:
        """Yield the unvisited multi-key waiters that are queued ahead of `waiter`."""
        for key in waiter.keys:
            summary = self._summarize_queue(key)
            while summary.multi_key_waiters and summary.multi_key_waiters[0].number < waiter.number:
                ahead = summary.multi_key_waiters.popleft()
                self.steps += 1
                if ahead.number not in self.multi_key_waiters:
                    self.multi_key_waiters.add(ahead.number)
                    yield key, ahead

    def _summarize_queue(self, key: str) -> _QueueSummary:
        summary = self.summaries.get(key)
        if summary is None:
            queue = list(self.state.queues.get(key, OrderedDict()).values())
            first = next((each.number for each in queue if _is_exclusive(each.terms)), NO_WAITER)
            multi_key_waiters = deque([each for each in queue if len(each.keys) > 1])
            summary = self.summaries[key] = _QueueSummary(first, multi_key_waiters)
        return summary


@dataclass(slots=True)
class _QueueSummary:
    """A queue as deadlock detection sees it: its first exclusive waiter's number and its multi-key waiters."""

    first_exclusive: int
    multi_key_waiters: deque[Waiter]


def blocking_holds(state: State, waiter: Waiter) -> Iterator[tuple[str, Hold]]:
    """Yield (key, hold) for each hold that must end before `waiter` can be granted."""
    for key in waiter.keys:
        occupant = read_occupant(state, key)
        if type(occupant) is Hold:
            yield key, occupant
        elif type(occupant) is RedisKey:
            yield key, describe_as_hold(occupant)
        elif type(occupant) is SharedHoldGroup and _is_blocked_by_all_readers(
            state, waiter, key, occupant
        ):
            for hold in read_open_holds(state, key, occupant):
                yield key, hold


def _is_blocked_by_all_readers(
    state: State, waiter: Waiter, key: str, phase: SharedHoldGroup
) -> bool:
    """Return whether all shared holds of `key` must end before `waiter` can be granted."""
    if phase.limit is not None:
        return phase.limit == 1
    if _is_exclusive(waiter.terms):
        return True
    ahead = takewhile(lambda each: each.number < waiter.number, state.queues.get(key, {}).values())
    return any(_is_exclusive(each.terms) for each in ahead)


def _is_exclusive(terms: Terms) -> bool:
    return terms.mode == "exclusive"
