"""The decision whether a client is busy, which is when the leader's endpoint is worth a new connection.

A cluster can serve only some hundred clients that call so often all the time, so they do not crowd the leader as a fleet would.
This module has no clock and no I/O.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

BUSY_CALLS: Final = 32
"""The calls within `WINDOW_SECONDS` that make a client busy. A worker that starts up, or handles one message, makes fewer."""
WINDOW_SECONDS: Final = 4.0
"""The period in which calls are counted."""
BUSY_MEMORY_SECONDS: Final = 15.0
"""How long a client stays busy after such calls. It outlasts a failover, and the pause between two switches to the leader."""


class Activity:
    """Counts the calls of one client. Any thread may record a call; one that is lost in a race only delays the decision."""

    __slots__ = ("_busy_until", "_calls", "_window_ends_at", "on_busy")

    def __init__(self) -> None:
        self._calls = 0
        self._window_ends_at = -math.inf
        self._busy_until = -math.inf
        self.on_busy: Callable[[], None] = lambda: None
        """A callback that runs once in each period with many calls, on the thread that records the call."""

    def record_call(self, sent_at: float) -> None:
        """Count a call that was sent at `sent_at`. Renewals and probes are no calls, because nobody waits for them."""
        if sent_at > self._window_ends_at:
            self._window_ends_at = sent_at + WINDOW_SECONDS
            self._calls = 0
        self._calls += 1
        if self._calls == BUSY_CALLS:
            self._busy_until = self._window_ends_at + BUSY_MEMORY_SECONDS
            self.on_busy()

    def is_busy(self, now: float) -> bool:
        """Return whether the client has recently made many calls."""
        return now < self._busy_until
