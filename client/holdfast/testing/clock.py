"""Virtual time for tests: one shared timeline, and a pausable clock for each client.

No real clock is read. `move_to` wakes each sleeper on its own event loop, so clients may use any loops and threads.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import threading
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

START_SECONDS: Final = 1000.0
"""The initial virtual time. It is not zero, so that confusing a timestamp with a duration fails a test."""


@dataclass(frozen=True, slots=True)
class _VirtualTimer:
    instant: float
    clock: VirtualClock
    loop: asyncio.AbstractEventLoop
    fire: Callable[[], object]

    @property
    def is_due(self) -> bool:
        return not self.clock.is_still and self.instant <= self.clock.now()


@dataclass(frozen=True, slots=True)
class _LostMessageTimer(_VirtualTimer):
    clock: ClientClock

    @property
    def is_due(self) -> bool:
        if self.clock.is_still:
            return False
        return self.clock.has_run_ahead or self.instant <= self.clock.now()


class VirtualTime:
    """The thread-safe virtual timeline of one simulated cluster."""

    def __init__(self) -> None:
        self._now = START_SECONDS
        self._mutex = threading.Lock()
        self._alarms: dict[int, _VirtualTimer] = {}
        self._numbers = itertools.count()

    def now(self) -> float:
        """Return the current virtual time in seconds."""
        return self._now

    def move_to(self, instant: float) -> None:
        """Advance the virtual time and wake all sleepers that are due.

        Args:
            instant: The new time in seconds. Time never moves backwards.
        """
        with self._mutex:
            self._now = max(self._now, instant)
        self.fire_due_alarms()

    def next_due(self, limit: float) -> float | None:
        """Find the earliest timer on the clocks that are not paused.

        Args:
            limit: The latest time to consider.

        Returns:
            The timer's time, or None if no timer is due by `limit`.
        """
        with self._mutex:
            waited_for = [each.instant for each in self._alarms.values() if not each.clock.is_still]
        first = min(waited_for, default=math.inf)
        return first if first <= limit else None

    def loops(self) -> set[asyncio.AbstractEventLoop]:
        """Return the event loops that have pending virtual timers."""
        with self._mutex:
            return {each.loop for each in self._alarms.values()}

    def add_alarm(self, alarm: _VirtualTimer) -> int | None:
        """Register an alarm and return its id, or None if it is already due."""
        with self._mutex:
            if alarm.is_due:
                return None
            number = next(self._numbers)
            self._alarms[number] = alarm
            return number

    def remove_alarm(self, number: int) -> None:
        """Remove an alarm, unless it has fired."""
        with self._mutex:
            self._alarms.pop(number, None)

    def fire_due_alarms(self) -> None:
        """Fire the alarms that are due on the clocks that are not paused."""
        with self._mutex:
            due = [(number, each) for number, each in self._alarms.items() if each.is_due]
            for number, _ in due:
                del self._alarms[number]
        for _, each in sorted(due, key=lambda pair: pair[1].instant):
            if not each.loop.is_closed():
                each.loop.call_soon_threadsafe(each.fire)


class VirtualClock:
    """One client's pausable view of the virtual time.

    While the clock is paused, time passes but no timer fires, as in a suspended process.

    Args:
        time: The shared timeline.
    """

    def __init__(self, time: VirtualTime) -> None:
        self._time = time
        self.is_still: bool = False

    def now(self) -> float:
        """Return the current virtual time in seconds, which advances even while the clock is paused."""
        return self._time.now()

    def stop(self) -> None:
        """Pause the clock, so that none of its timers fire."""
        self.is_still = True

    def go_on(self) -> None:
        """Resume the clock and fire the timers that became due during the pause."""
        self.is_still = False
        self._time.fire_due_alarms()

    async def sleep_until(self, instant: float) -> None:
        """Sleep until a virtual time.

        Args:
            instant: The earliest time to wake, in seconds.
        """
        await self._sleep(_VirtualTimer, instant)

    async def _sleep(self, timer_class: type[_VirtualTimer], instant: float) -> None:
        loop = asyncio.get_running_loop()
        woken = loop.create_future()

        def fire() -> None:
            if not woken.done():
                woken.set_result(None)

        number = self._time.add_alarm(timer_class(instant, self, loop, fire))
        if number is None:
            return
        try:
            await woken
        finally:
            self._time.remove_alarm(number)

    @asynccontextmanager
    async def timeout(self, seconds: float) -> AsyncIterator[None]:
        """Limit an `async with` block to a span of virtual time.

        Args:
            seconds: The time after which the block is cancelled.

        Raises:
            TimeoutError: The block did not finish in time.
        """
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(None) as block:

            def fire() -> None:
                if not block.expired():
                    block.reschedule(loop.time())

            instant = self.now() + max(seconds, 0.0)
            number = self._time.add_alarm(_VirtualTimer(instant, self, loop, fire))
            if number is None:
                fire()
            try:
                yield
            finally:
                if number is not None:
                    self._time.remove_alarm(number)


class ClientClock(VirtualClock):
    """The clock of a simulated cluster's client. It can run ahead of the shared timeline while the client closes (`closing.py`)."""

    def __init__(self, time: VirtualTime) -> None:
        super().__init__(time)
        self._ahead_at = -math.inf

    def now(self) -> float:
        """Return the time of the shared timeline, or the later time to which this clock has run ahead."""
        return max(super().now(), self._ahead_at)

    @property
    def has_run_ahead(self) -> bool:
        """Whether `run_ahead` was called."""
        return self._ahead_at > -math.inf

    def run_ahead(self, seconds: float) -> None:
        """Advance this clock alone, and fire its timers that are due."""
        self._ahead_at = self.now() + seconds
        self._time.fire_due_alarms()

    async def wait_for_lost_message(self, give_up_at: float) -> None:
        """Sleep until `give_up_at`, or until the clock has run ahead, because a dropped message must not delay the closing."""
        await self._sleep(_LostMessageTimer, give_up_at)
