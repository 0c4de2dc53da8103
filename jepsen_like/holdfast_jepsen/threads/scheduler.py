"""A deterministic scheduler for real threads, in virtual time.

Exactly one thread runs at a time. The scheduler may switch threads whenever the running one waits, and before any line of the
selected source files, which it intercepts with `sys.settrace`. Time advances only while all threads wait. The module also has
replacements for the queue, lock and event loop on which the client blocks, so that the scheduler controls every wait.
"""

from __future__ import annotations

import asyncio
import math
import selectors
import sys
import threading
from collections import deque
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Iterator
    from contextlib import AbstractAsyncContextManager
    from types import FrameType

SWITCH_INTERVALS: Final = (5, 40, 300)
"""The mean numbers of lines between two switches, of which each seed takes one."""


class Actor:
    """The scheduling state of one thread."""

    def __init__(self) -> None:
        self.gate = threading.Lock()
        self.gate.acquire()
        self.is_ready: Callable[[], object] = lambda: True
        self.wake_at = math.inf
        self.suspended_until = 0
        """The line count before which the thread runs only if no other can."""


class Scheduler:
    """A seeded scheduler that runs one thread at a time, and also serves as the client's virtual clock.

    It controls the thread that created it and all threads created with `new_thread`.
    """

    def __init__(self, rng: random.Random, is_traced: Callable[[str], bool]) -> None:
        self.time = 1000.0
        self.lines = 0
        """The number of traced lines that have run."""
        self.undisturbed_since = 0
        """The line count at the last switch or action."""
        self.actions: dict[int, Callable[[], object]] = {}
        """Functions to call before the line with their number, in whichever thread runs it."""
        self._rng = rng
        self._is_traced = is_traced
        self._switch_chance = 1 / rng.choice(SWITCH_INTERVALS)
        self._current = Actor()
        self._actors = [self._current]
        self._is_atomic = False

    def now(self) -> float:
        """Return the virtual time in seconds."""
        return self.time

    async def sleep_until(self, instant: float) -> None:
        """Suspend the current task until the virtual time reaches `instant`, in seconds."""
        if instant > self.time:
            await asyncio.sleep(instant - self.time + 1e-6)  # rounding must not end the sleep early

    def timeout(self, seconds: float) -> AbstractAsyncContextManager[object]:
        """Return a context manager that times out after `seconds` of virtual time, or never if `seconds` is infinite."""
        return asyncio.timeout(None if math.isinf(seconds) else max(seconds, 0.0))

    def wait(self, is_ready: Callable[[], object] = bool, seconds: float = math.inf) -> bool:
        """Let other threads run until `is_ready()` is true or `seconds` of virtual time have passed, and return `is_ready()`."""
        actor = self._current
        actor.is_ready, actor.wake_at = is_ready, self.time + seconds
        if self._pass_turn() is not actor:
            actor.gate.acquire()
        return bool(is_ready())

    def suspend_current(self, lines: int) -> None:
        """Suspend the running thread until the other threads have executed `lines` lines of client code, or are all blocked."""
        self._current.suspended_until = self.lines + lines
        self.wait(lambda: True)

    @contextmanager
    def atomic(self) -> Iterator[None]:
        """Run a block without thread switches, so that a checker can read the client's state consistently."""
        self._is_atomic = True
        try:
            yield
        finally:
            self._is_atomic = False

    def new_thread(self, target: Callable[[], object], **options: Any) -> threading.Thread:
        """Create a daemon thread that runs only when this scheduler selects it."""
        scheduler, actor = self, Actor()

        class ScheduledThread(threading.Thread):
            def start(self) -> None:
                scheduler._actors.append(actor)
                super().start()

            def run(self) -> None:
                actor.gate.acquire()
                sys.settrace(scheduler._trace_call)
                try:
                    target()
                finally:
                    sys.settrace(None)
                    scheduler._actors.remove(actor)
                    scheduler._pass_turn()

            def join(self, timeout: float | None = None) -> None:
                scheduler.wait(lambda: actor not in scheduler._actors, timeout or math.inf)

        return ScheduledThread(**{**options, "daemon": True})

    def _pass_turn(self) -> Actor:
        while not (
            ready := [each for each in self._actors if each.wake_at <= self.time or each.is_ready()]
        ):
            self.time = min(each.wake_at for each in self._actors)
        following = self._rng.choice(
            [each for each in ready if each.suspended_until <= self.lines] or ready
        )
        if following is not self._current:
            self._current, self.undisturbed_since = following, self.lines
            following.gate.release()
        return following

    def _trace_call(self, frame: FrameType, _event: str, _argument: object) -> Any:
        return self._trace_line if self._is_traced(frame.f_code.co_filename) else None

    def _trace_line(self, _frame: FrameType, event: str, _argument: object) -> Any:
        if event == "line" and not self._is_atomic:
            self.lines += 1
            if (action := self.actions.pop(self.lines, None)) is not None:
                self.undisturbed_since = self.lines
                action()
            elif self._rng.random() < self._switch_chance:
                self.wait(lambda: True)
        return self._trace_line


class ScheduledQueue:
    """A replacement for `queue.SimpleQueue` whose `get` yields to the deterministic scheduler instead of blocking."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._items: deque[object] = deque()

    def put(self, item: object) -> None:
        """Append an item to the queue without blocking."""
        self._items.append(item)

    def get(self) -> object:
        """Let other threads run until the queue has an item, then remove and return the oldest."""
        self._scheduler.wait(self._items.__len__)
        return self._items.popleft()


class ScheduledLock:
    """A replacement for `threading.RLock` that yields to the deterministic scheduler instead of blocking."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._owners: list[int] = []

    def __enter__(self) -> None:
        if threading.get_ident() not in self._owners:
            self._scheduler.wait(lambda: not self._owners)
        self._owners.append(threading.get_ident())

    def __exit__(self, *_: object) -> None:
        self._owners.pop()


class ScheduledLoop(asyncio.SelectorEventLoop):
    """An asyncio event loop without sockets that uses virtual time, and yields to the deterministic scheduler when it is idle."""

    def __init__(self, scheduler: Scheduler) -> None:
        wakeups: list[None] = []

        class Selector(selectors.SelectSelector):
            def select(self, timeout: float | None = None) -> list[Any]:
                if timeout != 0:
                    scheduler.wait(wakeups.__len__, math.inf if timeout is None else timeout)
                wakeups.clear()
                return []

        self._scheduler, self._wakeups = scheduler, wakeups
        super().__init__(Selector())

    def time(self) -> float:
        """Return the scheduler's virtual time in seconds."""
        return self._scheduler.time

    def call_soon_threadsafe(self, callback: Any, *args: Any, context: Any = None) -> Any:  # type: ignore[override]  # untyped
        """Schedule a callback from another thread, and mark the loop's thread as ready to run."""
        self._wakeups.append(None)
        return super().call_soon_threadsafe(callback, *args, context=context)
