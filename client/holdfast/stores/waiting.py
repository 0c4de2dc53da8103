"""Waiting for a lock in a SQL or Redis store, by notification and polling.

These stores cannot keep a request open. So the first poll of an acquire puts it in the store's queue, and later polls ask whether
it is granted. A store that can notify names the number of the waiter whose turn has come. `wait_for_grant` is the entry point:

    the first poll --> queued --> sleep until woken or due --> poll --> granted, or an error such as the end of the wait
                                             ^                  |
                                             +-- still queued --+

Invariants:
* Notifications are only an optimization. A waiter also polls when the holder's lease or its own wait ends, and with jittered
  backoff, so a lost notification causes only a delay.
* A waiter learns its number only after it is queued. It polls at once if its notification may have come before that.
* A waiter keeps no connection or transaction open.
* Only a few waiters poll at a time, so that they cannot crowd out the release that they wait for. New and notified ones
  have an allowance of their own. A waiter that is notified while it queues for an ordinary poll stays in that queue.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from holdfast.runtime.forks import ProcessLocal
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
POLL_BACKOFF: Final = 1.5
"""The factor by which the interval grows after a poll that shows no progress."""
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
WAKEUPS_BEFORE_TRUST: Final = 3
"""The number of waits in a row that must end with a wake-up before a client without notifications polls more slowly."""
WAKEUPS_AFTER_MISTAKE: Final = 1_000
"""The number of such waits after which it does so again, if a slow poll has had to find its turn."""
EXPIRY_MARGIN_SECONDS: Final = 0.002
"""The margin added to a deadline, so that a poll arrives just after the expiry rather than just before."""


@dataclass(frozen=True, slots=True)
class QueuedAcquireState:
    """The state of an acquire that is waiting in a store's queue.

    `number` identifies the waiter in notifications. `blocked_ms` is the time until the first blocker expires, which triggers no
    notification. The last two are None if unknown.
    """

    number: int
    wait_left_ms: int
    blocked_ms: int | None
    waiters_ahead: int | None = None


type PollResult = Granted | QueuedAcquireState


class FirstPoll(NamedTuple):
    """The result of an acquire's first poll, and the value of `WaiterWakeups.received` before that poll began."""

    result: PollResult
    received_before: int


class WakeupRecord:
    """The evidence that a client's waiters are woken, on a store whose wake-ups depend on the process that releases.

    A waiter that expects a wake-up polls at most every `POLL_HEAD_SECONDS_MAX`. Beside processes that send none, that delays at
    most one wait in `WAKEUPS_AFTER_MISTAKE`.
    """

    def __init__(self) -> None:
        self._wakeups_needed = WAKEUPS_BEFORE_TRUST

    @property
    def expects_wakeups(self) -> bool:
        """Whether enough of the latest waits have ended with a wake-up."""
        return self._wakeups_needed == 0

    def note_grant(self, *, was_woken: bool) -> None:
        """Count a wait that has ended with its grant."""
        if was_woken:
            self._wakeups_needed = max(0, self._wakeups_needed - 1)
        elif self.expects_wakeups:
            self._wakeups_needed = WAKEUPS_AFTER_MISTAKE
        else:
            self._wakeups_needed = max(self._wakeups_needed, WAKEUPS_BEFORE_TRUST)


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
    """The waiter numbers of the latest notifications. A number stays until newer ones displace it, also after its poll."""
    received: int = 0
    """The count of notifications received. `wake_all` adds `REMEMBERED_MAX`, so that a starting waiter assumes it missed one."""
    queued: dict[tuple[str, int], FirstPoll] = field(default_factory=dict)
    """The first polls that blocking callers have made on their own threads, by session and request id."""
    record: WakeupRecord = field(default_factory=WakeupRecord)

    def wake(self, number: int) -> None:
        """Wake the waiter with this number, if it belongs to this client."""
        self.received += 1
        self.notified.append(number)
        event = self.by_number.get(number)
        if event is not None:
            event.set()

    def wake_all(self) -> None:
        """Wake all waiters so that they poll, because notifications may have been lost."""
        self.received += REMEMBERED_MAX  # for `may_have_missed`
        for event in self.by_number.values():
            event.set()

    def note_queued(
        self, request: StoreAcquireRequest, state: QueuedAcquireState, received: int
    ) -> None:
        """Spare `wait_for_grant` its first poll, which another thread began after `received` notifications. Thread-safe."""
        if len(self.queued) >= REMEMBERED_MAX:
            self.queued.clear()
        self.queued[request.session, request.request_id] = FirstPoll(state, received)

    def take_first_poll(self, request: StoreAcquireRequest) -> FirstPoll | None:
        """Return and forget what `note_queued` has recorded for `request`."""
        return self.queued.pop((request.session, request.request_id), None)

    def find_event(self, request: StoreAcquireRequest) -> asyncio.Event | None:
        """Return the event of the waiter that serves `request`, or an earlier copy of it, or None."""
        return self.by_request.get((request.session, request.request_id))

    def register(self, request: StoreAcquireRequest, number: int, event: asyncio.Event) -> None:
        """Let `event` wake the waiter for `request`. The waiter for an earlier copy of the request is woken, so that it ends."""
        replaced = self.find_event(request)
        self.by_request[request.session, request.request_id] = event
        self.by_number[number] = event
        if replaced is not None:
            replaced.set()

    def unregister(self, request: StoreAcquireRequest, number: int, event: asyncio.Event) -> None:
        """Undo `register`, except where a later copy of the request has replaced `event`."""
        if self.find_event(request) is event:
            del self.by_request[request.session, request.request_id]
        if self.by_number.get(number) is event:
            del self.by_number[number]

    def may_have_missed(self, number: int, received_before: int) -> bool:
        """Return whether a waiter's notification may have come during its first poll, before it knew its `number`."""
        may_be_forgotten = self.received - received_before >= REMEMBERED_MAX
        return number in self.notified or may_be_forgotten


async def wait_for_grant(
    request: StoreAcquireRequest,
    poll: Callable[[bool], Awaitable[PollResult]],
    wakes: WaiterWakeups,
    ready: Callable[[], Awaitable[bool]],
    clock: Clock,
    draw: Callable[[], float],
    poll_unless_blocked: Callable[[int], Awaitable[PollResult]] | None = None,
) -> Granted:
    """Poll a store until an acquire is granted, sleeping between polls until notified or due.

    Args:
        request: The acquire. The client resends a long wait under the same request id, and each copy calls this function.
        poll: Runs one transaction or script. Its argument is True for the first poll, which may enqueue the request or extend
            its wait.
        wakes: The wake-up events of the client.
        ready: Returns whether the store sends notifications.
        clock: The client's clock.
        draw: Returns a random number from 0 to 1.
        poll_unless_blocked: A cheaper poll, if the store has one, for a waiter that has no reason to expect its grant. Its
            argument is the waiter's number.

    Raises:
        Refusal: A later copy of the request has taken over the wait. The errors of a poll propagate too.
    """
    first = await _poll_first(request, poll, wakes)
    state = first.result
    if isinstance(state, Granted):
        return state
    number = state.number
    woken = asyncio.Event()
    wakes.register(request, number, woken)
    if wakes.may_have_missed(number, first.received_before):
        woken.set()
    try:
        has_notifications = await ready()
        if not has_notifications:
            _add_polling_waiter(request.keys, number, woken)
        timer = _PollTimer(clock, draw, wakes.record, has_notifications=has_notifications)
        poller = _Poller(request, number, woken, wakes, poll, poll_unless_blocked)
        while True:
            await timer.sleep(state, woken)
            result = await poller.poll_again(state)
            if isinstance(result, Granted):
                if not has_notifications:
                    wakes.record.note_grant(was_woken=poller.was_just_notified())
                return result
            timer.adapt_to_progress(state.waiters_ahead, result.waiters_ahead)
            state = result
    finally:
        wakes.unregister(request, number, woken)
        _remove_polling_waiter(request.keys, woken)
        if request.mode == "shared":  # the next waiter may join too, and is the first only now
            wake_polling_waiters(request.keys)


async def _poll_first(
    request: StoreAcquireRequest,
    poll: Callable[[bool], Awaitable[PollResult]],
    wakes: WaiterWakeups,
) -> FirstPoll:
    """Make the first poll of this copy of the request, unless a blocking caller has made it and the wait goes on."""
    direct = wakes.take_first_poll(request)
    if direct is not None and request.wait_ms > 0:
        return direct
    received_before = wakes.received if direct is None else direct.received_before
    async with _choose_first_allowance(request, wakes):
        return FirstPoll(await poll(True), received_before)


def _choose_first_allowance(
    request: StoreAcquireRequest, wakes: WaiterWakeups
) -> AbstractAsyncContextManager[None]:
    """Return the semaphore that limits a first poll."""
    is_queued = wakes.find_event(request) is not None
    has_wait = request.wait_ms > 0
    if is_queued and has_wait:
        return wakes.polls  # it only extends a wait
    if is_queued or has_wait:
        return wakes.urgent_polls  # it ends or begins a wait
    return nullcontext()  # the client's admission limits the acquires that do not wait


@dataclass(slots=True)
class _Poller:
    """Makes the later polls of one waiter. `wait_for_grant` describes the fields."""

    request: StoreAcquireRequest
    number: int
    woken: asyncio.Event
    wakes: WaiterWakeups
    poll: Callable[[bool], Awaitable[PollResult]]
    poll_unless_blocked: Callable[[int], Awaitable[PollResult]] | None
    _was_woken_before_poll: bool = False

    async def poll_again(self, state: QueuedAcquireState) -> PollResult:
        """Poll as soon as the waiter's allowance has room. `state` is the result of the previous poll."""
        allowance = self.wakes.urgent_polls if self.woken.is_set() else self.wakes.polls
        async with allowance:
            expects_grant = self._expects_grant(state)
            self._was_woken_before_poll = self.woken.is_set()
            self.woken.clear()
            if self.wakes.find_event(self.request) is not self.woken:
                detail = "a retry with the same request id has taken over this wait"
                raise Refusal(Code.UNKNOWN_OUTCOME, detail)
            if expects_grant or self.poll_unless_blocked is None:
                return await self.poll(False)
            return await self.poll_unless_blocked(state.number)

    def was_just_notified(self) -> bool:
        """Return whether a notification has caused the latest poll, or has come during it."""
        was_woken = self._was_woken_before_poll or self.woken.is_set()
        return was_woken and self.number in self.wakes.notified

    def _expects_grant(self, state: QueuedAcquireState) -> bool:
        """Return whether the waiter was woken, and either a recent notification names it, or it is the head of its queue."""
        if not self.woken.is_set():
            return False
        return self.number in self.wakes.notified or state.waiters_ahead == 0


class _PollTimer:
    """Decides how long one waiter sleeps between two polls."""

    def __init__(
        self,
        clock: Clock,
        draw: Callable[[], float],
        record: WakeupRecord,
        *,
        has_notifications: bool,
    ) -> None:
        self._record = record
        self._clock = clock
        self._draw = draw
        self._has_notifications = has_notifications
        self._pause = POLL_FIRST_SECONDS
        """The polling interval at the head of the queue, without notifications."""
        self._slept_at = clock.now()

    async def sleep(self, state: QueuedAcquireState, woken: asyncio.Event) -> None:
        """Sleep until the next poll is due, or the waiter is woken."""
        self._slept_at = self._clock.now()
        with suppress(TimeoutError):
            async with self._clock.timeout(self._choose_seconds(state)):
                await woken.wait()

    def _choose_seconds(self, state: QueuedAcquireState) -> float:
        if self._has_notifications:
            interval = POLL_FALLBACK_SECONDS
        else:
            waiters_ahead = state.waiters_ahead or 0
            interval = min(self._pause * (1 + 2 * waiters_ahead), POLL_MAX_SECONDS)
            if self._record.expects_wakeups:
                interval = max(interval, POLL_HEAD_SECONDS_MAX)
        jitter = 0.5 + self._draw() / 2
        # No notification comes when the wait ends, or when a blocker expires.
        expiry_ms = state.wait_left_ms
        if state.blocked_ms is not None:
            expiry_ms = min(expiry_ms, state.blocked_ms)
        return min(interval * jitter, expiry_ms / 1000 + EXPIRY_MARGIN_SECONDS)

    def adapt_to_progress(self, ahead_before: int | None, ahead_now: int | None) -> None:
        """Adapt the interval to the waiters that were ahead at the last two polls. None says that the store does not count them."""
        if ahead_before is None or ahead_now is None:
            self._pause = min(self._pause * POLL_BACKOFF, POLL_MAX_SECONDS)
        elif ahead_now >= ahead_before:
            self._pause = min(self._pause * POLL_BACKOFF, POLL_HEAD_SECONDS_MAX)
        elif ahead_now == 0:
            self._pause = POLL_FIRST_SECONDS
        else:
            # At the pace of the queue, the waiter then polls again after about two fifths of its way to the head. With a longer
            # pause it would often be late there, which slows the queue and so lengthens the next pauses.
            seconds_per_waiter = (self._clock.now() - self._slept_at) / (ahead_before - ahead_now)
            paced = max(seconds_per_waiter / 5, POLL_FIRST_SECONDS)
            self._pause = min(paced, POLL_HEAD_SECONDS_MAX)


# -- without notifications, a release wakes the waiters of its own process


class _PollingWaiter(NamedTuple):
    number: int
    loop: asyncio.AbstractEventLoop


_polling: Final = ProcessLocal(dict[str, dict[asyncio.Event, _PollingWaiter]])
"""The waiters in this process that get no notifications, by key and event. Each access is atomic."""


def wake_polling_waiters(keys: Iterable[str]) -> None:
    """Make this process's first waiter for each of `keys` poll now, if it gets no notifications. Thread-safe."""
    for key in keys:
        waiters = _polling.get().get(key, {}).copy()
        if waiters:
            first = min(waiters, key=lambda event: waiters[event].number)
            with suppress(RuntimeError):  # its event loop has closed
                waiters[first].loop.call_soon_threadsafe(first.set)


def _add_polling_waiter(keys: Iterable[str], number: int, event: asyncio.Event) -> None:
    waiter = _PollingWaiter(number, asyncio.get_running_loop())
    for key in keys:
        _polling.get().setdefault(key, {})[event] = waiter


def _remove_polling_waiter(keys: Iterable[str], event: asyncio.Event) -> None:
    by_key = _polling.get()
    for key in keys:
        waiters = by_key.get(key, {})
        if event in waiters:
            del waiters[event]
            if not waiters:
                by_key.pop(key, None)
