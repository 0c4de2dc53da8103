"""Waiting for a lock in a SQL or Redis store, by notification and polling.

Invariants:
* Notifications are only an optimization. A waiter also polls when the holder's lease or its own wait ends, and with jittered
  backoff, so a lost notification causes only a delay.
* A waiter polls once after subscribing, since the lock may have been released before then.
* A waiter keeps no connection or transaction open.
* Only a few waiters poll at a time, so that they cannot crowd out the release that they wait for. A notified one polls at once.
"""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from holdfast.stores.base import StoreAcquireRequest, superseded_by_retry_error
from holdfast.table.outcomes import Granted

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast.runtime.clock import Clock

POLL_FIRST_SECONDS: Final = 0.02
"""The delay before a waiter's first poll, which is short because many locks are held briefly."""
POLL_MAX_SECONDS: Final = 0.5
"""The longest polling interval of a waiter that gets no notifications."""
POLL_PER_POSITION_SECONDS: Final = 0.05
"""The polling interval per queue position, which bounds the hand-over delay without notifications.

The second waiter polls half as often as the first, and so on, so 100 waiters poll 200 times a second rather than 2,000.
"""
POLL_FALLBACK_SECONDS: Final = 5.0
"""The polling interval of a waiter that gets notifications, as a fallback for lost ones."""
POLLS_AT_ONCE_MAX: Final = 2
"""The polls of one client in flight, apart from those that follow a notification."""
EXPIRY_MARGIN_SECONDS: Final = 0.002
"""The margin added to a deadline, so that a poll arrives just after the expiry rather than just before."""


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


@dataclass(slots=True)
class WaiterWakeups:
    """The wake-up events of one client's waiters, by waiter number for notifications and by request id for retries."""

    by_number: dict[int, asyncio.Event] = field(default_factory=dict)
    by_request: dict[tuple[str, int], asyncio.Event] = field(default_factory=dict)
    polls: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(POLLS_AT_ONCE_MAX))

    def wake(self, number: int) -> None:
        """Wake the waiter with this number, if it belongs to this client."""
        event = self.by_number.get(number)
        if event is not None:
            event.set()

    def wake_all(self) -> None:
        """Wake all waiters so that they poll, because notifications may have been lost."""
        for event in self.by_number.values():
            event.set()


async def wait_for_grant(
    request: StoreAcquireRequest,
    poll: Callable[[bool], Awaitable[Granted | QueuedAcquireState]],
    wakes: WaiterWakeups,
    ready: Callable[[], Awaitable[bool]],
    clock: Clock,
    draw: Callable[[], float],
) -> Granted:
    """Poll a store until an acquire is granted, sleeping between polls until notified or due.

    `poll(first)` runs one transaction or script; with `first` it may enqueue the request or extend its wait. `ready` returns
    whether notifications are available. Errors of `poll` propagate, and `Refusal` is raised if a retry takes over the wait.
    """
    name = (request.session, request.request_id)
    async with wakes.polls if name in wakes.by_request else nullcontext():
        outcome = await poll(True)
    if isinstance(outcome, Granted):
        return outcome
    older = wakes.by_request.get(name)
    event = wakes.by_request[name] = wakes.by_number[outcome.number] = asyncio.Event()
    if older is not None:
        older.set()
    try:
        is_pushed = await ready()
        if is_pushed:
            event.set()  # poll again, in case of a release before the subscription
        pause = POLL_FIRST_SECONDS
        while True:
            if outcome.before is not None:
                pause = min(pause, POLL_PER_POSITION_SECONDS * (outcome.before + 1))
            longest = POLL_FALLBACK_SECONDS if is_pushed else pause
            due = min(
                longest * (0.5 + draw() / 2), outcome.wait_left_ms / 1000 + EXPIRY_MARGIN_SECONDS
            )
            if outcome.blocked_ms is not None:
                due = min(due, outcome.blocked_ms / 1000 + EXPIRY_MARGIN_SECONDS)
            await wait_for_event(event, clock, clock.now() + due)
            async with nullcontext() if event.is_set() else wakes.polls:
                event.clear()
                if wakes.by_request.get(name) is not event:
                    raise superseded_by_retry_error()
                outcome = await poll(False)
            pause = min(pause * 2, POLL_MAX_SECONDS)
            if isinstance(outcome, Granted):
                return outcome
    finally:
        if wakes.by_request.get(name) is event:
            del wakes.by_request[name]
        for number in [each for each, known in wakes.by_number.items() if known is event]:
            del wakes.by_number[number]


async def wait_for_event(event: asyncio.Event, clock: Clock, instant: float) -> None:
    """Wait until `event` is set or the clock reaches `instant`."""
    if event.is_set():
        return
    waiting = asyncio.create_task(event.wait(), name="holdfast: wait")
    timer = asyncio.create_task(clock.sleep_until(instant), name="holdfast: wait")
    try:
        await asyncio.wait({waiting, timer}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        waiting.cancel()
        timer.cancel()
