"""Virtual time: one queue of events, and an asyncio event loop for every actor that takes its turns from it.

Rules:
* One thread, one queue, ordered by (time, order of scheduling). Time passes only from event to event.
* An actor is a process with a clock of its own: it can be paused (its events wait, in order), and killed
  (they are dropped). Real asyncio code runs on it unchanged.
* A turn of an actor is one event of the queue. What takes time within it is spent: what follows in this turn happens so much later
  (`present`), and the next turn comes after it.
* Whatever an event raises ends the run: nothing is logged and passed over.

Not known here: nodes, clients, messages.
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
LINES_A_HASH = 512
CLOSINGS_MAX = 100
"""Of one coroutine, each of which gets it one await further on its way out."""
EVENTS_A_MILLISECOND_MAX = 100_000
"""Hundreds of times as many as the busiest millisecond of an honest run has. Beyond that the product goes in a circle, and virtual
time would never come to the end of the run."""


class Crashed(BaseException):
    """The process dies here, in the middle of what it does. Not an Exception: no code may survive it."""


class Livelock(Exception):
    """Things happen without end, and time does not pass."""


Entry = list[Any]
"""What is due some time: when, its place in the order of scheduling, callback, arguments, actor. Each event has one, and Python
makes and compares nothing as quickly as a list. No two in a queue have the same place, so that callbacks are never compared."""
CALLBACK, ARGUMENTS = 2, 3


def cancel(entry: Entry) -> None:
    """It will not happen."""
    entry[CALLBACK], entry[ARGUMENTS] = None, ()


class Handle(Entry):
    """The same for asyncio."""

    __slots__ = ()

    cancel = cancel

    def cancelled(self) -> bool:
        """Whether it was cancelled."""
        return self[CALLBACK] is None


class World:
    """The queue, the time, and the trace of a run."""

    def __init__(self, *, keep_trace: bool = False, pace: int = 1) -> None:
        self.pace = pace
        """What every period is multiplied by; see `pace`."""
        self.now = 0
        """Nanoseconds since the beginning: true time, which no actor can see."""
        self.events = 0
        self.trace: list[str] | None = [] if keep_trace else None
        self.running: Actor | None = None
        """Whoever has had a turn last."""
        self.actors: list[Actor] = []
        self._order = 0
        self._queue: list[Entry] = []
        """What is due later, by time and order of scheduling."""
        self._present: deque[Entry] = deque()
        """What is due now: scheduled in this instant, so after all of `_queue` that is due in it."""
        self._lines: list[str] = []
        """Noted, and not yet in the hash."""
        self._digest = hashlib.blake2b(digest_size=16)

    def at(
        self, when: int, callback: Callable[..., Any], *args: Any, actor: Actor | None = None
    ) -> Entry:
        """Call `callback` at this true time, in the name of `actor`."""
        entry = [when, 0, callback, args, actor]
        self.put(entry)
        return entry

    def put(self, entry: Entry) -> None:
        """It gets the next place in the order."""
        if entry[0] <= self.now:
            self._present.append(entry)
        else:
            self._order = entry[1] = self._order + 1
            heappush(self._queue, entry)

    def after(
        self, delay: int, callback: Callable[..., Any], *args: Any, actor: Actor | None = None
    ) -> Entry:
        """Call it after `delay` nanoseconds."""
        return self.at(self.now + delay, callback, *args, actor=actor)

    def run(self, until: int) -> None:
        """Everything that happens up to this time. Raises Livelock where it would never come there."""
        queue, present = self._queue, self._present
        looked_at, look_again = self.now, self.events + EVENTS_A_MILLISECOND_MAX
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
                if self.events >= look_again:
                    if self.now < looked_at + MILLISECOND:
                        raise Livelock(
                            f"more than {EVENTS_A_MILLISECOND_MAX} events in one millisecond"
                        )
                    looked_at, look_again = self.now, self.events + EVENTS_A_MILLISECOND_MAX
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
        """From now on it is the event loop that asyncio finds, until another one is. What happens in nobody's name needs none."""
        self.running = actor
        asyncio._set_running_loop(cast("Any", actor))

    def perform(self, entry: Entry, actor: Actor) -> None:
        """Let an actor do one thing now."""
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
        """End every process, so that no coroutine is left to the garbage collector, which has no event loop."""
        for actor in self.actors:
            actor.is_dead = True
        for actor in self.actors:
            actor.end()

    def note(self, what: str) -> None:
        """A line of the trace. Two runs are the same run if their traces are."""
        self._lines.append(f"{self.now} {what}\n")
        if len(self._lines) >= LINES_A_HASH:
            self._hash_lines()

    def _hash_lines(self) -> None:
        self._digest.update("".join(self._lines).encode())
        if self.trace is not None:
            self.trace += self._lines
        self._lines.clear()

    @property
    def trace_hash(self) -> str:
        """Of everything noted so far."""
        self._hash_lines()
        return self._digest.hexdigest()


class Actor(_EventLoop):
    """One life of one process: the event loop that its code runs on. `rate` is how fast its clock runs."""

    def __init__(self, world: World, name: str, *, clock: Callable[[], int], rate: float) -> None:
        self.world = world
        self.name = name
        self.held: deque[Entry] = deque()
        self.is_dead = False
        self._coroutines: list[tuple[Coroutine[Any, Any, Any], contextvars.Context]] = []
        self.has_crashed = False
        """`Crashed` was raised somewhere in it; whoever swallowed it, the actor dies after this event."""
        self.on_crash: Callable[[], None] | None = None
        self.is_paused = False
        self._clock = clock
        self._rate = rate
        self._pauses = 0
        self._paused_until = 0
        self._spent_until = 0
        world.actors.append(self)

    # Faults.

    def set_rate(self, rate: float) -> None:
        """How fast its clock runs from now on."""
        self._rate = rate

    def pause(self, duration: int) -> None:
        """It does nothing for so long; what is due meanwhile happens afterwards, in order."""
        until = self.world.now + duration
        if self.is_dead or until <= self._paused_until:
            return
        self.is_paused = True
        self._paused_until = until
        self._pauses += 1
        self.world.at(until, self._resume, self._pauses)

    @property
    def stood_still_at(self) -> int:
        """When that was last; later than now while it does."""
        return self._paused_until

    @property
    def present(self) -> int:
        """True time as far as its code has come: later than that of the world in a turn that takes long."""
        now, spent_until = self.world.now, self._spent_until
        return max(spent_until, now)

    def spend(self, duration: int) -> int:
        """What it does now takes so long: a sync of its disk, or it stands still in the middle of its code. Gives the end."""
        until = self._spent_until = self.present + duration
        self.pause(until - self.world.now)
        return until

    def die(self) -> None:
        """Of a crash, unless it is dead already."""
        if not self.is_dead and self.on_crash is not None:
            self.on_crash()

    def kill(self) -> None:
        """It never does anything again."""
        self.is_dead = True
        self.held.clear()
        for coro, _ in self._coroutines:
            if inspect.getcoroutinestate(coro) == inspect.CORO_CREATED:
                coro.close()  # or Python would say that it was never awaited

    def end(self) -> None:
        """The same for a process whose code cleans up behind itself: its coroutines are closed now, in their order, and
        not by whoever collects them some day. What they begin meanwhile never happens."""
        self.is_dead = True
        before = asyncio._get_running_loop()
        asyncio._set_running_loop(cast("Any", self))
        try:
            while self._coroutines:
                _close(*self._coroutines.pop(0))
        finally:
            asyncio._set_running_loop(before)
        self.kill()

    def cancel_tasks(self) -> None:
        """Cancel every task, in the order of creation."""
        tasks = {task.get_coro(): task for task in asyncio.all_tasks(cast("Any", self))}
        for coro, _ in self._coroutines:
            if coro in tasks:
                tasks[coro].cancel()

    def _resume(self, pause: int) -> None:
        if pause != self._pauses or self.is_dead:
            return
        self.is_paused = False
        if not self.held:
            return
        self.world.enter(self)
        while self.held and not self.is_paused and not self.is_dead:
            self.world.perform(self.held.popleft(), self)

    # asyncio's event loop, as far as futures, tasks, timers and sleeps need it.

    def time(self) -> float:
        return self._clock() / SECOND

    def call_soon(self, callback: Callable[..., Any], *args: Any, context: Any = None) -> Handle:
        if context is not None:  # each task has its own variables, such as `current_grant()`
            callback, args = context.run, (callback, *args)
        handle = Handle((self.world.now, 0, callback, args, self))
        self.world._present.append(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_later(
        self, delay: float, callback: Callable[..., Any], *args: Any, context: Any = None
    ) -> Handle:
        del context
        nanoseconds = int(delay * SECOND / self._rate) + 1
        if nanoseconds < 0:
            nanoseconds = 0
        return self.call_when(self.present + nanoseconds, callback, args)

    def call_when(self, when: int, callback: Callable[..., Any], args: tuple[Any, ...]) -> Handle:
        """At this true time."""
        handle = Handle((when, 0, callback, args, self))
        self.world.put(handle)
        return handle

    def call_at(
        self, when: float, callback: Callable[..., Any], *args: Any, context: Any = None
    ) -> Handle:
        return self.call_later(when - self.time(), callback, *args, context=context)

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:
        """Another thread or process works for a while; its result appears at once, later."""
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
        except Exception as error:  # noqa: BLE001 - it belongs to whoever awaits the future
            future.set_exception(error)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)  # type: ignore[arg-type]  # it has what futures ask for

    def create_task(
        self, coro: Coroutine[Any, Any, Any], *, name: str | None = None, context: Any = None
    ) -> asyncio.Task[Any]:
        if context is None:
            context = contextvars.copy_context()
        self._coroutines.append((coro, context))
        task = asyncio.Task(coro, loop=cast("Any", self), name=name or "task", context=context)
        task._log_destroy_pending = False  # type: ignore[attr-defined]  # a killed process ends no tasks
        if self.is_dead:
            coro.close()  # it never begins
        return task

    get_debug = staticmethod(bool)  # False, without a call of Python for each future

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self.is_dead:
            return
        error = context.get("exception")
        if isinstance(error, BaseException):
            raise error
        raise RuntimeError(str(context.get("message")))

    def _timer_handle_cancelled(self, handle: Any) -> None: ...


def _close(coro: Coroutine[Any, Any, Any], context: contextvars.Context) -> None:
    if inspect.getcoroutinestate(coro) == inspect.CORO_RUNNING:
        return
    for _ in range(CLOSINGS_MAX):
        try:
            return context.run(coro.close)
        except RuntimeError:
            continue  # it went on to another await, as leaving an `async with` does
    raise AssertionError(f"{coro!r} does not end")
