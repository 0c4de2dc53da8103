"""The decision that an event feed is dead, because its node has missed a heartbeat.

A timeout alone is no evidence. Time 0: the client's event loop is blocked. Time 1: a heartbeat reaches the socket. Time 2: the
loop resumes, and runs the timeout before the heartbeat has reached the feed. So an overdue feed gets a few more short waits.

With the default settings, a watch moves to another endpoint within 5 s if its node is frozen, cut off, removed, damaged or about
two seconds behind the log. A proxy that chooses the same frozen node again adds a second or more each time.

A node sends each idle watch a heartbeat every 1.5 s, which costs no log entry. If `watchers_max` is above 3,000, the period grows
in proportion, up to 10 s. A watch leaves a frozen node about 2 s after a heartbeat was due.
"""

from __future__ import annotations

import contextlib
import math
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast.runtime.clock import Clock


HEARTBEAT_LATE_SECONDS_MAX: Final = 1.5
"""How late a busy node or network may deliver a heartbeat."""

LATE_WAITS: Final = 5
"""The waits after a heartbeat is overdue. Each takes an iteration of the event loop, and a message needs three to reach a feed."""

LATE_WAIT_SECONDS: Final = 0.05


class SilenceTimer:
    """The timer of a feed's silence. It runs on after a cancelled read, so a caller that polls notices a frozen node too."""

    def __init__(self, clock: Clock) -> None:
        self.heartbeat_ms: float = math.inf
        """The period that the node has announced."""
        self._clock = clock
        self._overdue_at: float | None = None
        self._late_waits = 0

    async def wait_for[T](self, receive: Callable[[], Awaitable[T]], seconds: float) -> T:
        """Return the result of `receive`, which must lose nothing when it is cancelled.

        Raises:
            TimeoutError: The node has missed a heartbeat, or has been silent for `seconds`.
        """
        clock = self._clock
        if self._overdue_at is None:
            seconds = min(seconds, self.heartbeat_ms / 1000 + HEARTBEAT_LATE_SECONDS_MAX)
            self._overdue_at, self._late_waits = clock.now() + seconds, 0
        overdue_at = self._overdue_at
        while self._late_waits < LATE_WAITS:
            left = overdue_at - clock.now()
            self._late_waits += left <= 0
            with contextlib.suppress(TimeoutError):
                async with clock.timeout(max(left, LATE_WAIT_SECONDS)):
                    received = await receive()
                self._overdue_at = None
                return received
        self._overdue_at = None
        raise TimeoutError
