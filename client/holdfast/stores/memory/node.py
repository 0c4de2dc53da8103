"""An in-process lock table with a clock, thread safety and asynchronous waiters.

* The table is read and changed under one mutex, which is never held while waiting.
* Before each operation, table time advances deadline by deadline, so leases and waits expire in order. While a caller
  waits, an `ExpiryTimer` on its event loop advances the time.
* Callers may use any thread or event loop. A cancelled caller leaves no waiter behind, and no grant unless it has a request
  id.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
import threading
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Self

from holdfast.runtime.background import start_task, stop_tasks
from holdfast.table.cleanup import clean_up_everything
from holdfast.table.containers.steps import run_all_steps
from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.limits.definitions import Limits, with_former_defaults
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    Entry,
    OpenSession,
    Operation,
    Origin,
    ReleaseWithOutcome,
    Withdraw,
)
from holdfast.table.outcomes import Granted, Imported, Queued, Refused, TableOutcome
from holdfast.wire import INTEGER_MAX, MS_PER_SECOND

if TYPE_CHECKING:
    from holdfast.runtime.clock import Clock
    from holdfast.stores.memory.counter_file import CounterFile

NODE_NAME: Final = "memory"
"""The node name that the memory store reports."""
TERM: Final = 1
BOOT: Final = 1
MICROSECOND_IN_MS: Final = 0.001
"""The tolerance that lets a deadline count as reached despite floating-point rounding."""


class Wakeup(asyncio.Event):
    """An event of the running loop that any thread can set, by calling the event."""

    def __init__(self) -> None:
        super().__init__()
        self._call_soon = asyncio.get_running_loop().call_soon_threadsafe

    def __call__(self) -> None:
        """Set the event, unless its loop has closed and so has no task to wake."""
        with contextlib.suppress(RuntimeError):
            self._call_soon(self.set)


@dataclass(slots=True)
class QueuedAcquire:
    """A queued acquire, with the event on which its caller waits for the outcome."""

    sequence: int
    operation: Operation
    outcome: TableOutcome | None = None
    wake: Wakeup = field(default_factory=Wakeup)


class MemoryNode:
    """A thread-safe lock table that runs inside the process.

    `clock` times the leases, and `wall_ms` only timestamps the history.
    With a `counter` file, tokens continue those of earlier processes. While this process does not own that file, another may
    grant the same locks, and every operation is refused.
    """

    def __init__(
        self,
        clock: Clock,
        *,
        wall_ms: Callable[[], int],
        limits: Limits | None = None,
        counter: CounterFile | None = None,
    ) -> None:
        self.clock: Final = clock
        self.limits: Final = limits or with_former_defaults(Limits())
        self.counter: Final = counter
        self._wall_ms = wall_ms
        self._mutex = threading.Lock()
        self._machine = Machine(self.limits)
        state = self._machine.state
        # Earlier processes issued the tokens up to this one, so their outcomes are unknown.
        state.last_token = state.history.horizon = counter.last if counter else 0
        self._started_at = clock.now()
        self._counted_ms = 0  # clock time already applied to the table
        self._sequence = 0
        self._waiting: dict[int, QueuedAcquire] = {}
        self._deadline_listeners: weakref.WeakSet[Wakeup] = weakref.WeakSet()
        self._alarm_ms = -1  # the earliest deadline known to the listeners, in table time
        self._watchers: list[Callable[[], object]] = []
        self._apply_entry(0)  # the table ignores the elapsed time of a term's first entry

    # -- callers

    def submit(self, operation: Operation, *, waits: bool = True) -> TableOutcome | QueuedAcquire:
        """Apply an operation and return its outcome, or a `QueuedAcquire` for `wait_for_outcome`, which needs a running loop.

        Without `waits`, a queued acquire returns `Queued`, and a retry with the same request id must take over the wait.
        """
        with self._mutex:
            if self.counter and (lost := self.counter.ownership_loss_reason()):
                if type(operation) is OpenSession:  # another session would not help
                    return Refused("conflict", lost)
                return Refused("session_expired", lost, ended="expired")
            outcome = self._submit(operation)
            if type(outcome) is not Queued or not waits:
                return outcome
            waiting = self._waiting[self._sequence] = QueuedAcquire(self._sequence, operation)
            return waiting

    def is_locked_by_caller(self) -> bool:
        """Return whether the caller is a finalizer or a signal handler that has interrupted this thread's work on the table."""
        frame = inspect.currentframe() if self._mutex.locked() else None
        while frame := frame and frame.f_back:
            if frame.f_globals is globals():
                return True
        return False

    async def wait_for_outcome(self, waiting: QueuedAcquire) -> TableOutcome:
        """Wait for the outcome of a queued acquire. Cancellation withdraws the acquire."""
        try:
            await waiting.wake.wait()
        except asyncio.CancelledError:
            self._undo_cancelled_acquire(waiting)
            raise
        if waiting.outcome is None:
            raise AssertionError("a waiter was woken without an outcome")
        return waiting.outcome

    def query_table[T](self, query: Callable[[Machine], T]) -> T:
        """Run a query on the lock table under the mutex. The query must not change the table or keep references into it."""
        with self._mutex:
            self._advance_time()
            return query(self._machine)

    def raise_token_floor(self, floor: int) -> None:
        """Make all future tokens greater than `floor`."""
        with self._mutex:
            state = self._machine.state
            state.last_token = max(state.last_token, floor)

    def expire_session(self, session: str) -> None:
        """Expire a session's lease immediately, for tests; raise `KeyError` if the session is not open."""
        with self._mutex:
            self._advance_time()
            state = self._machine.state
            state.move_deadline(state.sessions[session], state.cluster_time_ms)
            self._apply_entry(0)

    # -- listeners

    def add_event_listener(self, callback: Callable[[], object]) -> None:
        """Register a callback for new events. It runs on any thread, with the table locked."""
        with self._mutex:
            self._watchers.append(callback)

    def remove_event_listener(self, callback: Callable[[], object]) -> None:
        """Remove a callback for new events, if it is registered."""
        with self._mutex:
            self._watchers = [each for each in self._watchers if each is not callback]

    def next_deadline(self, wake: Wakeup) -> float:
        """Return the clock time of the next possible expiry, or infinity. `wake`, held weakly, is called if it moves earlier."""
        with self._mutex:
            self._deadline_listeners.add(wake)
            self._advance_time()
            due_ms = self._next_deadline_ms()
            if due_ms is None:
                self._alarm_ms = INTEGER_MAX
                return math.inf
            self._alarm_ms = due_ms
            since_ms = self._counted_ms - self._machine.cluster_time_ms
            return self._started_at + (due_ms + since_ms) / MS_PER_SECOND

    # -- called with the mutex held

    def _submit(self, operation: Operation) -> TableOutcome:
        state, counter = self._machine.state, self.counter
        # Reserve a token for this operation and for each waiter, so that later grants cannot fail.
        if counter is not None:
            counter.reserve_tokens(state.last_token + len(state.waiters) + 2)
        self._sequence += 1
        self._advance_time()
        outcome = self._apply_entry(0, operation)
        if outcome is None:
            raise AssertionError("the lock table returned no outcome for a submitted operation")
        if counter is not None and type(outcome) is Imported:  # its floor must outlast the process
            counter.reserve_tokens(state.last_token + len(state.waiters) + 1)
        return outcome

    def _apply_entry(
        self, elapsed_ms: int, operation: Operation | None = None
    ) -> TableOutcome | None:
        """Apply one log entry with the elapsed time and an optional operation, and return that operation's outcome."""
        machine, sequence = self._machine, self._sequence
        operations = () if operation is None else ((Origin(NODE_NAME, BOOT, sequence), operation),)
        last_revision = machine.event_log.last_revision
        own: TableOutcome | None = None
        entry = Entry(TERM, elapsed_ms, operations, self._wall_ms(), HIGHEST_LEVEL)
        outcomes = machine.apply(entry)
        if machine.state.is_behind:  # no leader would continue the cleanup
            run_all_steps(clean_up_everything(machine.state, outcomes))
        for origin, outcome in outcomes:
            if operation is not None and origin.sequence == sequence:
                own = outcome
            elif (waiting := self._waiting.pop(origin.sequence, None)) is not None:
                waiting.outcome = outcome
                waiting.wake()
        if self._watchers and machine.event_log.last_revision != last_revision:
            for callback in self._watchers:
                callback()
        if self._deadline_listeners:
            due_ms = self._next_deadline_ms()
            if due_ms is not None and due_ms < self._alarm_ms:
                self._alarm_ms = due_ms
                for wake in self._deadline_listeners:
                    wake()
        return own

    def _advance_time(self) -> None:
        """Advance the table to the current time, one deadline at a time."""
        passed_ms = (self.clock.now() - self._started_at) * MS_PER_SECOND + MICROSECOND_IN_MS
        left_ms = int(passed_ms) - self._counted_ms
        if left_ms <= 0:
            return
        self._counted_ms += left_ms
        state = self._machine.state
        while (due_ms := self._next_deadline_ms()) is not None:
            until_due_ms = max(1, due_ms - state.cluster_time_ms)
            if left_ms < until_due_ms:
                state.cluster_time_ms += left_ms
                return
            # Skip to the millisecond of the next expiry; nothing happens before it.
            state.cluster_time_ms += until_due_ms - 1
            self._apply_entry(1)
            left_ms -= until_due_ms
        if self._machine.has_deadlines:  # a key in doubt has an age, but no deadline
            state.cluster_time_ms += left_ms

    def _next_deadline_ms(self) -> int | None:
        """Return the next deadline in table time, or None. Table time stands still without deadlines."""
        machine = self._machine
        return machine.next_deadline_ms if machine.has_deadlines else None

    def _undo_cancelled_acquire(self, waiting: QueuedAcquire) -> None:
        """Withdraw a cancelled caller's acquire, or release its unseen grant if it has no request id."""
        with self._mutex:
            if self._waiting.pop(waiting.sequence, None) is not None:
                self._submit(Withdraw(NODE_NAME, BOOT, waiting.sequence))
                return
            outcome, operation = waiting.outcome, waiting.operation
            has_request_id = isinstance(operation, Acquire) and operation.request_id is not None
            if isinstance(outcome, Granted) and not has_request_id:
                self._submit(ReleaseWithOutcome(outcome.session, outcome.token, "unused"))


class ExpiryTimer:
    """A context manager that expires leases and waits on time while callers are inside it, with a task on each of their loops."""

    def __init__(self, node: MemoryNode) -> None:
        self._node = node
        self._waiter_count = 0
        self._tasks: dict[asyncio.AbstractEventLoop, asyncio.Task[None]] = {}

    def __enter__(self) -> Self:
        self._waiter_count += 1
        loop = asyncio.get_running_loop()
        if (task := self._tasks.get(loop)) is None or task.done():
            task = self._tasks[loop] = start_task(self._run_timer(), "time")
            task.add_done_callback(
                lambda end: self._tasks.get(loop) is end and self._tasks.pop(loop)
            )
        return self

    def __exit__(self, *_: object) -> None:
        self._waiter_count -= 1  # the task lives until the next deadline, for the next waiter

    async def stop(self) -> None:
        """End the running loop's task that advances the table's time."""
        await stop_tasks(self._tasks.get(asyncio.get_running_loop()))

    async def _run_timer(self) -> None:
        earlier = Wakeup()
        while self._waiter_count:
            earlier.clear()
            sleep = self._node.clock.sleep_until(self._node.next_deadline(earlier))
            ends = [start_task(each, "wait") for each in (earlier.wait(), sleep)]
            try:
                await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for each in ends:
                    each.cancel()
