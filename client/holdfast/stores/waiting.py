"""Waiting for a lock in a SQL or Redis store, by notification and polling.

Invariants:
* Notifications are only an optimization. A waiter also polls when the holder's lease or its own wait ends, and with jittered
  backoff, so a lost notification causes only a delay.
* A waiter learns its number only after it is queued. It polls at once if its notification may have come before that.
* A waiter keeps no connection or transaction open.
* Only a few waiters poll at a time, so that they cannot crowd out the release that they wait for. New and notified ones
  have an allowance of their own.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, Final

from holdfast.runtime.background import start_task, stop_tasks
from holdfast.runtime.forks import ProcessLocal
from holdfast.runtime.logs import log
from holdfast.stores.base import Refusal, StoreAcquireRequest
from holdfast.table.outcomes import Granted
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from holdfast.runtime.clock import Clock


POLL_FIRST_SECONDS: Final = 0.002
"""The first polling interval of a waiter that has just reached the head of its queue. Many locks are held only briefly."""
POLL_HEAD_SECONDS_MAX: Final = 0.05
"""The interval to which that waiter backs off. It bounds the delay of a hand-over without notifications."""
POLL_MAX_SECONDS: Final = 0.5
"""The longest polling interval without notifications. The further back a waiter is, the less often it polls."""
POLL_FALLBACK_SECONDS: Final = 5.0
"""The polling interval of a waiter that gets notifications, as a fallback for lost ones."""
POLLS_AT_ONCE_MAX: Final = 2
"""The polls of one client in flight, apart from the urgent ones."""
URGENT_POLLS_AT_ONCE_MAX: Final = 16
"""The polls in flight that begin or end a wait, or follow a notification."""
REMEMBERED_MAX: Final = 256
"""The most notifications, and the most states of directly queued acquires, that a client keeps for waiters that are starting."""
EXPIRY_MARGIN_SECONDS: Final = 0.002
"""The margin added to a deadline, so that a poll arrives just after the expiry rather than just before."""
RECONNECT_SECONDS: Final = 1.0
"""The delay between tries to listen for notifications. Waiters poll in the meantime."""


@dataclass(frozen=True, slots=True)
class QueuedAcquireState:
    """The state of an acquire that is waiting in a store's queue.

    `number` identifies the waiter in notifications. `blocked_ms` is the time until the first blocker expires, which triggers no
    notification. `before` counts the waiters ahead. The last two are None if unknown.
    """

    number: int
    wait_left_ms: int
    blocked_ms: int | None
    before: int | None = None


@dataclass(slots=True, eq=False)
class WaiterWakeups:
    """The wake-up events of one client's waiters, by waiter number for notifications and by request id for retries."""

    by_number: dict[int, asyncio.Event] = field(default_factory=dict)
    by_request: dict[tuple[str, int], asyncio.Event] = field(default_factory=dict)
    polls: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(POLLS_AT_ONCE_MAX))
    urgent_polls: asyncio.Semaphore = field(
        default_factory=lambda: asyncio.Semaphore(URGENT_POLLS_AT_ONCE_MAX)
    )
    notified: deque[int] = field(default_factory=lambda: deque(maxlen=REMEMBERED_MAX))
    received: int = 0
    """The count of notifications received. `wake_all` adds `REMEMBERED_MAX`, so that a starting waiter assumes it missed one."""
    queued: dict[tuple[str, int], tuple[QueuedAcquireState, int]] = field(default_factory=dict)

    def wake(self, number: int) -> None:
        """Wake the waiter with this number, if it belongs to this client."""
        self.received += 1
        self.notified.append(number)
        if (event := self.by_number.get(number)) is not None:
            event.set()

    def wake_all(self) -> None:
        """Wake all waiters so that they poll, because notifications may have been lost."""
        self.received += REMEMBERED_MAX
        for event in self.by_number.values():
            event.set()

    def note_queued(
        self, request: StoreAcquireRequest, state: QueuedAcquireState, received: int
    ) -> None:
        """Spare `wait_for_grant` its first poll, which another thread began after `received` notifications. Thread-safe."""
        if len(self.queued) >= REMEMBERED_MAX:
            self.queued.clear()
        self.queued[request.session, request.request_id] = state, received


class Listener(ABC):
    """A lazily started, reconnecting receiver of a store's notifications."""

    errors: ClassVar[tuple[type[Exception], ...]]
    """The errors of a broken connection."""

    def __init__(self, name: str, wakes: WaiterWakeups, clock: Clock) -> None:
        self._name = name
        self._wakes = wakes
        self._clock = clock
        self._task: asyncio.Task[None] | None = None
        self._connect_attempted = asyncio.Event()
        self._is_listening = self._is_closed = self._has_warned = False

    async def ensure_listening(self) -> bool:
        """Start listening if necessary, and return whether notifications are being received."""
        if self._task is None:
            self._task = start_task(self._listen_with_reconnect(), "listen")
        await self._connect_attempted.wait()
        return self._is_listening

    async def aclose(self) -> None:
        """Stop listening and close the connection."""
        self._is_closed = True
        await stop_tasks(self._task)

    @abstractmethod
    async def _listen(self) -> None:
        """Connect, call `_note_attempt`, and deliver notifications. Returning ends the task."""

    def _note_attempt(self, *, is_listening: bool) -> None:
        self._is_listening = is_listening
        self._has_warned &= not is_listening
        self._connect_attempted.set()
        self._wakes.wake_all()  # earlier notifications were missed

    async def _listen_with_reconnect(self) -> None:
        while True:
            try:
                return await self._listen()
            except self.errors as error:
                if self._is_closed:
                    return None  # a connection error can mask this task's cancellation
                if not self._has_warned:
                    self._has_warned = True
                    log.warning("%s failed, so waiters poll instead: %s", self._name, error)
            self._note_attempt(is_listening=False)
            await self._clock.sleep_until(self._clock.now() + RECONNECT_SECONDS)
            if not self._wakes.by_number:
                self._task = None  # the next waiter starts another, and polls meanwhile
                return None


_polling: Final = ProcessLocal(
    dict[str, dict[asyncio.Event, tuple[int, asyncio.AbstractEventLoop]]]
)
"""The number and event loop of each waiter in this process that gets no notifications, by key. Each access is atomic."""


def wake_polling_waiters(keys: Iterable[str]) -> None:
    """Make this process's first waiter for each of `keys` poll now, if it gets no notifications. Thread-safe."""
    for key in keys:
        if waiters := _polling.get().get(key, {}).copy():
            first = min(waiters, key=lambda event: waiters[event][0])
            with suppress(RuntimeError):  # its event loop has closed
                waiters[first][1].call_soon_threadsafe(first.set)


async def wait_for_grant(
    request: StoreAcquireRequest,
    poll: Callable[[bool], Awaitable[Granted | QueuedAcquireState]],
    wakes: WaiterWakeups,
    ready: Callable[[], Awaitable[bool]],
    clock: Clock,
    draw: Callable[[], float],
    poll_unless_blocked: Callable[[], Awaitable[Granted | QueuedAcquireState]] | None = None,
) -> Granted:
    """Poll a store until an acquire is granted, sleeping between polls until notified or due.

    `poll(first)` runs one transaction or script; with `first` it may enqueue the request or extend its wait. A waiter that was not
    notified prefers `poll_unless_blocked`. `ready` returns whether notifications are available. Errors of a poll propagate, and
    `Refusal` is raised if a retry takes over the wait.
    """
    name = (request.session, request.request_id)
    outcome: Granted | QueuedAcquireState | None
    outcome, received = wakes.queued.pop(name, (None, wakes.received))
    if outcome is None or request.wait_ms == 0:
        is_queued = name in wakes.by_request
        polls = wakes.polls if is_queued and request.wait_ms else wakes.urgent_polls
        async with polls if is_queued or request.wait_ms else nullcontext():
            outcome = await poll(True)
    if isinstance(outcome, Granted):
        return outcome
    number, older, polled = outcome.number, wakes.by_request.get(name), _polling.get()
    event = wakes.by_request[name] = wakes.by_number[number] = asyncio.Event()
    if older is not None:
        older.set()
    if number in wakes.notified or wakes.received - received >= REMEMBERED_MAX:
        event.set()
    try:
        is_pushed = await ready()
        for key in () if is_pushed else request.keys:
            polled.setdefault(key, {})[event] = number, asyncio.get_running_loop()
        pause = POLL_FIRST_SECONDS
        while True:
            before, slept_at = outcome.before, clock.now()
            longest = min(pause * (1 + 2 * (before or 0)), POLL_MAX_SECONDS)
            due = (POLL_FALLBACK_SECONDS if is_pushed else longest) * (0.5 + draw() / 2)
            for left_ms in (outcome.wait_left_ms, outcome.blocked_ms):
                if left_ms is not None:
                    due = min(due, left_ms / 1000 + EXPIRY_MARGIN_SECONDS)
            with suppress(TimeoutError):
                async with clock.timeout(due):
                    await event.wait()
            async with wakes.urgent_polls if event.is_set() else wakes.polls:
                is_notified = event.is_set() and (number in wakes.notified or before == 0)
                event.clear()
                if wakes.by_request.get(name) is not event:
                    detail = "a retry with the same request id has taken over this wait"
                    raise Refusal(Code.UNKNOWN_OUTCOME, detail)
                if is_notified or poll_unless_blocked is None:
                    outcome = await poll(False)
                else:
                    outcome = await poll_unless_blocked()
            if isinstance(outcome, Granted):
                return outcome
            pause = _adapt_pause(pause, before, outcome.before, clock.now() - slept_at)
    finally:
        if wakes.by_request.get(name) is event:
            del wakes.by_request[name]
        if wakes.by_number.get(number) is event:
            del wakes.by_number[number]
        for key in request.keys:
            if (waiters := polled.get(key)) and waiters.pop(event, None) and not waiters:
                polled.pop(key, None)


def _adapt_pause(pause: float, before: int | None, after: int | None, seconds: float) -> float:
    """Return the unit of the next polling interval, after the waiters ahead have gone from `before` to `after` in `seconds`."""
    if before is None or after is None:
        return min(pause * 1.5, POLL_MAX_SECONDS)
    if after >= before:
        return min(pause * 1.5, POLL_HEAD_SECONDS_MAX)
    # At the pace of the queue, the waiter then polls again after about a fifth of its way to the head.
    paced = seconds / (before - after) / 10 if after else 0.0
    return min(max(paced, POLL_FIRST_SECONDS), POLL_HEAD_SECONDS_MAX)
