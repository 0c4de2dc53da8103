"""The lock table of one process: the table that a cluster replicates, with a clock, threads and waiters around it.

    caller -> submit -> an entry of the table -> its outcome, now or when its wait ends

Rules:
* One operation at a time: the table is changed and read under `_gate`, which nobody holds while waiting.
* Before each operation, time advances in the table from one deadline to the next. So each lease and each wait ends at its own
  time and in order. While a caller waits, a `Timekeeper` on its event loop does this.
* Callers may be on any thread and any event loop. A caller that is cancelled leaves neither a waiter nor a grant without an
  idempotency key.
It knows neither addresses nor the calls of the API.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Self, TypeVar

from holdfast.stores.waiting import event_or_time
from holdfast.table import (
    Acquire,
    Entry,
    Granted,
    Limits,
    Machine,
    Operation,
    Origin,
    Outcome,
    Queued,
    Refused,
    ReleaseWithOutcome,
    Withdraw,
)
from holdfast.table.levels import HIGHEST
from holdfast.wire import INTEGER_MAX, MS_PER_SECOND

if TYPE_CHECKING:
    from holdfast.runtime.clock import Clock

NAME: Final = "memory"
"""Of the one node that there is."""
TERM: Final = 1
BOOT: Final = 1
MICROSECOND_IN_MS: Final = 0.001
"""An instant that was computed from a deadline may lie below it by the last bit of a float: then it counts as reached."""

T = TypeVar("T")


@dataclass(slots=True)
class Tokens:
    """Which tokens a table gives out: those after `last`, up to `end`. To go beyond, up to some token, it asks for `more`, and gets
    the next end."""

    last: int = 0
    end: int = INTEGER_MAX
    more: Callable[[int], int] = lambda _: INTEGER_MAX


class Waiting:
    """An acquire that stands in the queue, and the caller that waits for it. `outcome`: once it is decided."""

    __slots__ = ("future", "loop", "operation", "outcome", "sequence")

    def __init__(self, sequence: int, operation: Operation) -> None:
        self.sequence = sequence
        self.operation = operation
        self.outcome: Outcome | None = None
        self.loop = asyncio.get_running_loop()
        self.future: asyncio.Future[None] = self.loop.create_future()

    def decided(self, outcome: Outcome) -> None:
        """From any thread."""
        self.outcome = outcome
        # A loop that has ended has no waiters; the holds of its session end with the lease.
        with contextlib.suppress(RuntimeError):
            self.loop.call_soon_threadsafe(self._wake)

    def _wake(self) -> None:
        if not self.future.done():
            self.future.set_result(None)


class MemoryNode:
    """`clock`: the time of its leases. `wall_ms`: Unix milliseconds, written into the history for people and for nothing else.
    `why_lost`: a sentence if another process may have the same locks; then nothing is granted nor renewed here."""

    def __init__(
        self,
        clock: Clock,
        *,
        wall_ms: Callable[[], int],
        limits: Limits | None = None,
        tokens: Tokens | None = None,
        why_lost: Callable[[], str | None] = lambda: None,
    ) -> None:
        self.clock: Final = clock
        self.limits: Final = limits or Limits()
        self._wall_ms = wall_ms
        self._why_lost = why_lost
        self._gate = threading.Lock()
        self._machine = Machine(self.limits)
        self._tokens = tokens or Tokens()
        state = self._machine.state
        # Tokens up to this one belong to processes before: how their holds ended is not known here.
        state.last_token = state.history.horizon = self._tokens.last
        self._began = clock.now()
        self._counted_ms = 0  # of the clock, since it began
        self._sequence = 0
        self._waiting: dict[int, Waiting] = {}
        self._keepers: dict[object, Callable[[], object]] = {}
        self._alarm_ms = -1  # the first deadline that the keepers know of, in the table's time
        self._watchers: dict[object, Callable[[], object]] = {}
        self._apply(0)  # the first stamp of a term does not count

    # -- callers

    def submit(self, operation: Operation) -> Outcome | Waiting:
        """The outcome, or what to `wait` for. The latter on an event loop only."""
        with self._gate:
            lost = self._why_lost()
            if lost is not None:
                return Refused("session_expired", lost, ended="expired")
            return self._submit(operation)

    async def wait(self, waiting: Waiting) -> Outcome:
        """The outcome of an acquire that stands in the queue. Being cancelled takes it out."""
        try:
            await waiting.future
        except asyncio.CancelledError:
            self._abandon(waiting)
            raise
        if waiting.outcome is None:
            raise AssertionError("a waiter was woken without an outcome")
        return waiting.outcome

    def read(self, look: Callable[[Machine], T]) -> T:
        """What `look` sees in the table. It must not change it, nor keep anything of it."""
        with self._gate:
            self._let_time_pass()
            return look(self._machine)

    def raise_floor(self, floor: int) -> None:
        """Every token from now on is above it."""
        with self._gate:
            state = self._machine.state
            state.last_token = max(state.last_token, floor)

    def expire(self, session: str) -> None:
        """For tests: the lease of this session is over now. Raises `KeyError` if it is not open."""
        with self._gate:
            self._let_time_pass()
            state = self._machine.state
            ending = state.sessions[session]
            ending.deadline_ms = state.cluster_time_ms
            state.deadlines.add_session(ending)
            self._apply(0)

    # -- who follows it

    def watch(self, told: Callable[[], object]) -> object:
        """`told` is called, on any thread and with the table locked, whenever something has happened. Ended by `unwatch`."""
        with self._gate:
            number = object()
            self._watchers[number] = told
            return number

    def unwatch(self, number: object) -> None:
        with self._gate:
            self._watchers.pop(number, None)

    def keep_time(self, wake: Callable[[], object]) -> object:
        """`wake` is called like that when there is an earlier deadline than `next_deadline` said. Ended by `keep_no_time`."""
        with self._gate:
            number = object()
            self._keepers[number] = wake
            return number

    def keep_no_time(self, number: object) -> None:
        with self._gate:
            self._keepers.pop(number, None)
            if not self._keepers:
                self._alarm_ms = -1

    def next_deadline(self) -> float:
        """The instant at which something may end next; infinity if nothing does."""
        with self._gate:
            self._let_time_pass()
            due_ms = self._due_ms()
            if due_ms is None:
                self._alarm_ms = INTEGER_MAX
                return math.inf
            self._alarm_ms = due_ms
            since_ms = self._counted_ms - self._machine.cluster_time_ms
            return self._began + (due_ms + since_ms) / MS_PER_SECOND

    # -- inside: the gate is held

    def _submit(self, operation: Operation) -> Outcome | Waiting:
        state = self._machine.state
        # This operation takes one at most, and later every waiter one, whatever happens then.
        needed = state.last_token + len(state.waiters) + 2
        if needed > self._tokens.end:
            self._tokens.end = self._tokens.more(needed)
        self._sequence = sequence = self._sequence + 1
        self._let_time_pass()
        outcome = self._apply(0, operation)
        if outcome is None:
            raise AssertionError("the table gave no outcome")
        if type(outcome) is not Queued:
            return outcome
        waiting = self._waiting[sequence] = Waiting(sequence, operation)
        return waiting

    def _apply(self, elapsed_ms: int, operation: Operation | None = None) -> Outcome | None:
        """One entry: time that has passed, and at most one operation, whose outcome is returned."""
        machine, sequence = self._machine, self._sequence
        operations = () if operation is None else ((Origin(NAME, BOOT, sequence), operation),)
        last_revision = machine.event_log.last_revision
        own: Outcome | None = None
        entry = Entry(TERM, elapsed_ms, operations, self._wall_ms(), HIGHEST)
        for origin, outcome in machine.apply(entry):
            if operation is not None and origin.sequence == sequence:
                own = outcome
            elif (waiting := self._waiting.pop(origin.sequence, None)) is not None:
                waiting.decided(outcome)
        if self._watchers and machine.event_log.last_revision != last_revision:
            for told in self._watchers.values():
                told()
        if self._keepers:
            due_ms = self._due_ms()
            if due_ms is not None and due_ms < self._alarm_ms:
                self._alarm_ms = due_ms
                for wake in self._keepers.values():
                    wake()
        return own

    def _let_time_pass(self) -> None:
        """Advance the table by the time that has passed, deadline by deadline."""
        passed_ms = (self.clock.now() - self._began) * MS_PER_SECOND + MICROSECOND_IN_MS
        left_ms = int(passed_ms) - self._counted_ms
        if left_ms <= 0:
            return
        self._counted_ms += left_ms
        state = self._machine.state
        while (due_ms := self._due_ms()) is not None:
            until_due_ms = max(1, due_ms - state.cluster_time_ms)
            if left_ms < until_due_ms:
                state.cluster_time_ms += left_ms
                return
            # An entry for the millisecond in which something ends. Before it nothing happens, however long that is.
            state.cluster_time_ms += until_due_ms - 1
            self._apply(1)
            left_ms -= until_due_ms

    def _due_ms(self) -> int | None:
        """When something may end next, in the table's time, which stands still where nothing can."""
        machine = self._machine
        return machine.next_deadline_ms if machine.has_deadlines else None

    def _abandon(self, waiting: Waiting) -> None:
        """The caller was cancelled. Its request may have been granted without its knowledge."""
        with self._gate:
            if self._waiting.pop(waiting.sequence, None) is not None:
                self._submit(Withdraw(NAME, BOOT, waiting.sequence))
                return
            outcome, operation = waiting.outcome, waiting.operation
            is_named = isinstance(operation, Acquire) and operation.request_id is not None
            if isinstance(outcome, Granted) and not is_named:
                self._submit(ReleaseWithOutcome(outcome.session, outcome.token, "unused"))


class Timekeeper:
    """Advances the time of a table while callers of one event loop wait inside of `with`."""

    def __init__(self, node: MemoryNode) -> None:
        self._node = node
        self._inside = 0
        self._task: asyncio.Task[None] | None = None

    def __enter__(self) -> Self:
        self._inside += 1
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._keep(), name="holdfast: time")
        return self

    def __exit__(self, *_: object) -> None:
        self._inside -= 1  # the task ends by itself at the next deadline; often another caller waits before that

    def stop(self) -> None:
        """No caller waits."""
        if self._task is not None:
            self._task.cancel()

    async def _keep(self) -> None:
        loop, earlier = asyncio.get_running_loop(), asyncio.Event()

        def wake() -> None:
            # A loop that has ended keeps no time; others do, for those who wait on theirs.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(earlier.set)

        number = self._node.keep_time(wake)
        try:
            while self._inside:
                earlier.clear()
                await event_or_time(earlier, self._node.clock, self._node.next_deadline())
        finally:
            self._node.keep_no_time(number)
