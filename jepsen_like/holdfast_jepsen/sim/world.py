"""Virtual time: one event queue, and for each simulated process an asyncio event loop that runs from that queue.

* There is one thread and one queue, ordered by (time, scheduling order). Time advances only between events.
* An actor is a process with its own clock, and runs real asyncio code unchanged. It can be paused (its events wait, in order)
  or killed (they are dropped).
* Each callback of an actor is one event. A blocking call within it advances the actor's local time (`Actor.spend`), which delays
  both the rest of that callback and the actor's next event.
* An exception from any event ends the run. None is logged and ignored.

This module knows nothing of nodes, clients or messages.
"""

from __future__ import annotations

import asyncio
import contextvars
import hashlib
import inspect
from collections import deque
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Any, cast

from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    # asyncio's interface asks for sockets, threads and signals; nothing that runs here has any.
    _EventLoop = object
else:
    _EventLoop = asyncio.AbstractEventLoop

EXECUTOR_SECONDS = 0.05
LINES_PER_HASH_UPDATE = 512
CLOSE_ATTEMPTS_MAX = 100
"""The maximum number of tries to close one coroutine. Each try advances the coroutine past one await in its cleanup code."""
EVENTS_PER_MILLISECOND_MAX = 100_000
"""The number of events in one virtual millisecond that counts as a livelock. It is hundreds of times a correct run's peak."""


class Crashed(BaseException):
    """Raised to kill a simulated process in the middle of its code. As a BaseException, it escapes `except Exception`."""


class Livelock(Exception):
    """Raised when events keep running but virtual time does not advance."""


Entry = list[Any]
"""A scheduled event: [time, sequence number, callback, arguments, actor].

It is a list because Python creates and compares lists fastest. Sequence numbers are unique, so callbacks are never compared.
"""
CALLBACK, ARGUMENTS = 2, 3


def cancel(entry: Entry) -> None:
    """Cancel a scheduled event, so that its callback never runs."""
    entry[CALLBACK], entry[ARGUMENTS] = None, ()


def resolve(future: asyncio.Future[Any], result: object) -> None:
    """Set the result of `future`, unless it has one or its caller was cancelled."""
    if not future.done():
        future.set_result(result)


class Handle(Entry):
    """A scheduled event that also has the `cancel` and `cancelled` methods of an `asyncio.Handle`."""

    __slots__ = ()

    cancel = cancel

    def cancelled(self) -> bool:
        """Return whether this event was cancelled."""
        return self[CALLBACK] is None


class World:
    """The event queue, virtual clock and trace of one simulated run. Times are in nanoseconds."""

    def __init__(self, *, keep_trace: bool = False, pace: int = 1) -> None:
        self.pace = pace
        """The factor on every period of the run (see `sim.pace`)."""
        self.now = 0
        """True time, in nanoseconds since the start of the run. Actors see only their own clocks."""
        self.events = 0
        self.trace: list[str] | None = [] if keep_trace else None
        self.running: Actor | None = None
        """The actor whose event loop asyncio currently sees as running."""
        self.actors: list[Actor] = []
        self._order = 0
        self._queue: list[Entry] = []
        """The heap of future events, ordered by time and scheduling order."""
        self._present: deque[Entry] = deque()
        """The events scheduled during the current instant. They run after the events in `_queue` that are due at this instant."""
        self._lines: list[str] = []
        """The trace lines that are not yet hashed."""
        self._digest = hashlib.blake2b(digest_size=16)

    def at(
        self, when: int, callback: Callable[..., Any], *args: Any, actor: Actor | None = None
    ) -> Entry:
        """Schedule `callback(*args)` at true time `when`, in nanoseconds. With an `actor`, it runs on that actor's event loop."""
        entry = [when, 0, callback, args, actor]
        self.put(entry)
        return entry

    def put(self, entry: Entry) -> None:
        """Enqueue an event behind all others that are due at the same time."""
        if entry[0] <= self.now:
            self._present.append(entry)
        else:
            self._order = entry[1] = self._order + 1
            heappush(self._queue, entry)

    def after(
        self, delay: int, callback: Callable[..., Any], *args: Any, actor: Actor | None = None
    ) -> Entry:
        """Schedule `callback(*args)` to run after `delay` nanoseconds."""
        return self.at(self.now + delay, callback, *args, actor=actor)

    def run(self, until: int) -> None:
        """Run every event that is due up to true time `until`, in nanoseconds, and advance the clock to that time.

        Raises:
            Livelock: Events keep running but virtual time does not advance.
        """
        queue, present = self._queue, self._present
        checked_at, next_check = self.now, self.events + EVENTS_PER_MILLISECOND_MAX
        try:
            while True:
                if queue and queue[0][0] <= (self.now if present else until):
                    self.now, _, callback, args, actor = entry = heappop(queue)
                elif present:
                    _, _, callback, args, actor = entry = present.popleft()
                else:
                    break
                if callback is None:
                    continue
                if self.events >= next_check:
                    if self.now < checked_at + MILLISECOND:
                        raise Livelock(
                            f"more than {EVENTS_PER_MILLISECOND_MAX} events in one millisecond"
                        )
                    checked_at, next_check = self.now, self.events + EVENTS_PER_MILLISECOND_MAX
                if actor is None:
                    self.events += 1
                    callback(*args)
                elif not actor.is_dead:
                    if actor.is_paused or actor.held:
                        actor.held.append(entry)
                        continue
                    if actor is not self.running:
                        self.enter(actor)
                    self.events += 1
                    try:
                        callback(*args)
                    except Crashed:
                        actor.has_crashed = True
                    if actor.has_crashed:
                        actor.die()
        finally:
            self.enter(None)
        self.now = until

    def enter(self, actor: Actor | None) -> None:
        """Make `actor` asyncio's running event loop, or clear the running loop if `actor` is None."""
        self.running = actor
        asyncio._set_running_loop(cast("Any", actor))

    def perform(self, entry: Entry, actor: Actor) -> None:
        """Run one event of `actor` immediately, and handle a crash of the actor during it."""
        _, _, callback, args, _ = entry
        if callback is None:
            return
        self.events += 1
        try:
            callback(*args)
        except Crashed:
            actor.has_crashed = True
        if actor.has_crashed:
            actor.die()

    def close(self) -> None:
        """Shut down every actor, so that no coroutine is left to the garbage collector, which has no event loop."""
        for actor in self.actors:
            actor.is_dead = True
        for actor in self.actors:
            actor.adopt_eager_tasks()
            actor.end()

    def note(self, what: str) -> None:
        """Append a timestamped line to the trace. Two runs count as identical if their traces are equal."""
        self._lines.append(f"{self.now} {what}\n")
        if len(self._lines) >= LINES_PER_HASH_UPDATE:
            self._hash_lines()

    def _hash_lines(self) -> None:
        self._digest.update("".join(self._lines).encode())
        if self.trace is not None:
            self.trace += self._lines
        self._lines.clear()

    @property
    def trace_hash(self) -> str:
        """Return the hexadecimal hash of all trace lines so far."""
        self._hash_lines()
        return self._digest.hexdigest()


class Actor(_EventLoop):
    """The asyncio event loop of one simulated process, from its start to its death.

    `clock` returns the process's own time in nanoseconds, and `rate` is the speed of that clock relative to true time.
    """

    def __init__(self, world: World, name: str, *, clock: Callable[[], int], rate: float) -> None:
        self.world = world
        self.name = name
        self.held: deque[Entry] = deque()
        self.is_dead = False
        self._coroutines: list[tuple[Coroutine[Any, Any, Any], contextvars.Context]] = []
        self.has_crashed = False
        """Whether `Crashed` was raised in this actor. The actor then dies after the current event, even if its code caught it."""
        self.on_crash: Callable[[], None] | None = None
        self.is_paused = False
        self._clock = clock
        self._rate = rate
        self.pause_ends_at = 0
        """The true time at which the latest pause ends, which is in the future while the actor is paused."""
        self._spent_until = 0
        world.actors.append(self)

    # Faults.

    def set_rate(self, rate: float) -> None:
        """Set the speed of this actor's clock relative to true time, for timers that are scheduled from now on."""
        self._rate = rate

    def pause(self, duration: int) -> None:
        """Pause this actor for `duration` nanoseconds. Events that fall due meanwhile run afterwards, in order."""
        until = self.world.now + duration
        if self.is_dead or until <= self.pause_ends_at:
            return
        self.is_paused = True
        self.pause_ends_at = until
        self.world.at(until, self._resume, until)

    @property
    def present(self) -> int:
        """Return the simulation time as this actor's code sees it: `World.now`, or later after a simulated blocking call."""
        return max(self._spent_until, self.world.now)

    def spend(self, duration: int) -> int:
        """Block this actor for `duration` nanoseconds in the middle of an event, as an fsync does, and return the end time."""
        until = self._spent_until = self.present + duration
        self.pause(until - self.world.now)
        return until

    def die(self) -> None:
        """Call `on_crash` to handle a crash of this actor, unless the actor is already dead."""
        if not self.is_dead and self.on_crash is not None:
            self.on_crash()

    def kill(self) -> None:
        """Kill this actor: drop its pending events, and run none of its cleanup code."""
        self.is_dead = True
        self.held.clear()
        for coro, _ in self._coroutines:
            if inspect.getcoroutinestate(coro) == inspect.CORO_CREATED:
                coro.close()  # avoids the "never awaited" warning

    def end(self) -> None:
        """Kill this actor and close its coroutines in creation order, so that their cleanup code runs deterministically.

        Events that the cleanup code schedules never run.
        """
        self.is_dead = True
        before = asyncio._get_running_loop()
        asyncio._set_running_loop(cast("Any", self))
        try:
            while self._coroutines:
                _close(*self._coroutines.pop(0))
        finally:
            asyncio._set_running_loop(before)
        self.kill()

    def adopt_eager_tasks(self) -> None:
        """Let `end` also close the tasks that bypassed `create_task`, as aiohttp's eager ones do. Their order is arbitrary."""
        known = {coro for coro, _ in self._coroutines}
        for task in asyncio.all_tasks(cast("Any", self)):
            if (coro := task.get_coro()) is not None and coro not in known:
                self._coroutines.append((coro, task.get_context()))

    def cancel_tasks(self) -> None:
        """Cancel every task, in the order of creation."""
        tasks = {task.get_coro(): task for task in asyncio.all_tasks(cast("Any", self))}
        for coro, _ in self._coroutines:
            if coro in tasks:
                tasks[coro].cancel()

    def _resume(self, until: int) -> None:
        if until != self.pause_ends_at or self.is_dead:
            return
        self.is_paused = False
        if not self.held:
            return
        self.world.enter(self)
        while self.held and not self.is_paused and not self.is_dead:
            self.world.perform(self.held.popleft(), self)

    # asyncio's event loop, as far as futures, tasks, timers and sleeps need it.

    def time(self) -> float:
        """Return the time on this actor's own clock, in seconds."""
        return self._clock() / SECOND

    def call_soon(self, callback: Callable[..., Any], *args: Any, context: Any = None) -> Handle:
        """Schedule `callback(*args)` on this actor in the current instant, after the events that are already due."""
        if context is not None:  # each task has its own variables, such as `current_grant()`
            callback, args = context.run, (callback, *args)
        handle = Handle((self.world.now, 0, callback, args, self))
        self.world._present.append(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_later(
        self, delay: float, callback: Callable[..., Any], *args: Any, context: Any = None
    ) -> Handle:
        """Schedule `callback(*args)` after `delay` seconds on this actor's clock. `context` is ignored."""
        del context
        nanoseconds = max(0, int(delay * SECOND / self._rate) + 1)
        return self.call_when(self.present + nanoseconds, callback, args)

    def call_when(self, when: int, callback: Callable[..., Any], args: tuple[Any, ...]) -> Handle:
        """Schedule `callback(*args)` on this actor at true time `when`, in nanoseconds."""
        handle = Handle((when, 0, callback, args, self))
        self.world.put(handle)
        return handle

    def call_at(
        self, when: float, callback: Callable[..., Any], *args: Any, context: Any = None
    ) -> Handle:
        """Schedule `callback(*args)` for the time `when`, in seconds on this actor's clock."""
        return self.call_later(when - self.time(), callback, *args, context=context)

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:
        """Simulate a worker thread: call `func` after a fixed delay, and return a future for its result."""
        del executor
        future = self.create_future()
        self.call_later(EXECUTOR_SECONDS * self.world.pace, self._execute, future, func, args)
        return future

    @staticmethod
    def _execute(
        future: asyncio.Future[Any], func: Callable[..., Any], args: tuple[Any, ...]
    ) -> None:
        if future.done():
            return
        try:
            future.set_result(func(*args))
        except Exception as error:  # noqa: BLE001 - the future passes it to its awaiter
            future.set_exception(error)

    def create_future(self) -> asyncio.Future[Any]:
        """Create an asyncio future that is bound to this actor."""
        return asyncio.Future(loop=self)  # type: ignore[arg-type]  # it has what futures ask for

    def create_task(
        self, coro: Coroutine[Any, Any, Any], *, name: str | None = None, context: Any = None
    ) -> asyncio.Task[Any]:
        """Run `coro` as an asyncio task of this actor. If the actor is dead, the coroutine is closed without starting."""
        if context is None:
            context = contextvars.copy_context()
        self._coroutines.append((coro, context))
        task = asyncio.Task(coro, loop=cast("Any", self), name=name or "task", context=context)
        task._log_destroy_pending = False  # type: ignore[attr-defined]  # a killed process ends no tasks
        if self.is_dead:
            coro.close()  # a dead actor never starts the task
        return task

    get_debug = staticmethod(bool)  # returns False without a Python-level call for each future

    def is_running(self) -> bool:
        """Return True, because asyncio must always see an actor as a running event loop."""
        return True

    def is_closed(self) -> bool:
        """Return False, because cleanup code may still use the event loop of a dead actor."""
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Raise the error that asyncio would only log, so that it ends the run. Errors of a dead actor are ignored."""
        if self.is_dead:
            return
        error = context.get("exception")
        if isinstance(error, BaseException):
            raise error
        raise RuntimeError(str(context.get("message")))


def _close(coro: Coroutine[Any, Any, Any], context: contextvars.Context) -> None:
    if inspect.getcoroutinestate(coro) == inspect.CORO_RUNNING:
        return
    for _ in range(CLOSE_ATTEMPTS_MAX):
        try:
            return context.run(coro.close)
        except RuntimeError:
            continue  # the cleanup code awaited again, as the exit of an `async with` does
    raise AssertionError(f"{coro!r} does not end")
