"""The decision when a blocked event loop counts as stalled, without I/O.

Each call is timed separately, so a series of slow syncs is no stall. A disk that was recently slow gets more time, because
if all disks are slow, no other node could serve the refused clients.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from holdfast.protocol.cluster.stalls import StallCause

if TYPE_CHECKING:
    from holdfast_coordinator.stalls.calls import BlockingCall

SAMPLE_SECONDS: Final = 0.1
"""The interval between samples. A call is first seen up to two intervals after it began."""

REFUSE_SECONDS: Final = 0.6
"""The time after which a write or sync on a usually fast disk makes the node refuse new connections."""

HUNG_SECONDS: Final = 3.0
"""The time after which any call counts as hung, and the node also disconnects its clients."""

SLOW_CALL_FACTOR: Final = 2.0
"""How many times longer than the slowest recent call a call may take before the node refuses new connections."""

SLOW_CALL_MEMORY_SECONDS: Final = 30.0
"""How long a slow call counts as recent."""


class StallDetector:
    """The timer of the call that blocks the event loop, fed with one sample every `SAMPLE_SECONDS`."""

    def __init__(self) -> None:
        self.call: BlockingCall | None = None
        self.blocked_seconds = 0.0
        self._refuse_seconds = REFUSE_SECONDS
        self._sampled_at = 0.0
        self._slow_calls: deque[tuple[float, float]] = deque(
            maxlen=round(SLOW_CALL_MEMORY_SECONDS / SAMPLE_SECONDS)
        )
        """The end time and the duration of recent calls that were slow but not hung."""

    @property
    def is_stalled(self) -> bool:
        """Whether the node must refuse new connections."""
        return self.blocked_seconds >= self._refuse_seconds

    @property
    def is_hung(self) -> bool:
        """Whether the node must also close its established connections."""
        return self.blocked_seconds >= HUNG_SECONDS

    def record_sample(self, now: float, call: BlockingCall | None) -> None:
        """Record the call that blocks the event loop at time `now`, or None if the loop is responsive."""
        # A longer gap means that the whole process was paused, which says nothing about the call.
        elapsed = min(now - self._sampled_at, 2 * SAMPLE_SECONDS)
        self._sampled_at = now
        if call is not None and call == self.call:
            self.blocked_seconds += elapsed
            return
        if self.call is not None and self.call.cause is not StallCause.OTHER and not self.is_hung:
            self._slow_calls.append((now, self.blocked_seconds + SAMPLE_SECONDS))
        self.call, self.blocked_seconds = call, 0.0
        if call is not None:
            self._refuse_seconds = self._choose_refuse_seconds(now, call)

    def _choose_refuse_seconds(self, now: float, call: BlockingCall) -> float:
        if call.cause is StallCause.OTHER:
            return HUNG_SECONDS  # probably a lack of CPU time, which passes
        since = now - SLOW_CALL_MEMORY_SECONDS
        slowest = max((seconds for at, seconds in self._slow_calls if at >= since), default=0.0)
        return min(HUNG_SECONDS, max(REFUSE_SECONDS, SLOW_CALL_FACTOR * slowest))
