"""The share of the event loop that TLS handshakes get, on all client ports of a node.

A handshake takes up to 3 ms of CPU time, and a whole fleet reconnects at once when a node dies. If the loop ran every
handshake as its bytes arrived, it would send no heartbeat and answer no renewal for seconds. So each *step* of a handshake,
which is its start or the processing of bytes that have arrived, waits here. One *slice* of steps runs per loop iteration:

    an idle loop    |steps|.|steps|.|steps|.|        short slices, which take nearly all the time
    a busy loop     |other work|  steps   |other work|  steps   |        a slice is as long as the work before it

The handshakes in progress are not limited, because a few silent or distant clients would then keep out all others. A
connection has at most one waiting step, so the limits on connections also bound the queue.

A handshake that has waited for a second yields to newer ones, whose clients are less likely to give up. After 10 s of waiting, it
is closed. A handshake whose client has closed the connection before it answered the node is skipped, and counts as `tls_failed`.
"""

from __future__ import annotations

import asyncio
import enum
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

SLICE_SECONDS_MIN: Final = 0.002
"""The slice on an idle loop. A request needs about ten iterations, so it waits for about ten slices."""

SLICE_SECONDS_MAX: Final = 0.04
"""The slice on a very busy loop: a tenth of the default election timeout."""

STEP_SECONDS_MIN: Final = 0.0005
"""The least time charged for a step, because it causes about this much work later, such as the setup of a stream."""

Step = Callable[[], None]


class Priority(enum.Enum):
    """The kinds of steps, in the order in which they run. Steps of one kind run in the order of their arrival.

    Clients abandon a handshake after two seconds. In plain order of arrival, an overloaded node would begin each handshake just
    before that, and finish none.
    """

    FINISHING = enum.auto()
    """The client has answered the node, so most of the work is done."""
    STARTED = enum.auto()
    """The handshake has started, and the client's first message is to be processed."""
    NEW = enum.auto()
    """The handshake waits for its start."""
    OVERDUE = enum.auto()
    """The handshake has waited so long that its client may leave before it is finished."""


class HandshakeScheduler:
    """A queue of handshake steps that runs a bounded slice of them per event loop iteration.

    `now` returns seconds, more precisely than uvloop's clock.
    """

    def __init__(self, now: Callable[[], float] = time.perf_counter) -> None:  # noqa: TID251 - only the default
        self._now = now
        self._queues: dict[Priority, OrderedDict[Step, None]] = {
            priority: OrderedDict() for priority in Priority
        }
        self._is_slice_scheduled = False

    def __len__(self) -> int:
        """Return the number of waiting steps."""
        return sum(map(len, self._queues.values()))

    def add(self, step: Step, priority: Priority) -> None:
        """Run `step` in a later slice. A step that already waits with this priority keeps its place."""
        if step not in self._queues[priority]:
            self.discard(step)
            self._queues[priority][step] = None
        self._schedule_slice()

    def discard(self, step: Step) -> None:
        """Remove `step` if it is waiting."""
        for queue in self._queues.values():
            queue.pop(step, None)

    def _schedule_slice(self) -> None:
        if len(self) > 0 and not self._is_slice_scheduled:
            self._is_slice_scheduled = True
            asyncio.get_running_loop().call_soon(self._run_slice, self._now())

    def _run_slice(self, scheduled_at: float) -> None:
        # The loop does not sleep while a callback is scheduled, so it has spent this time on other work.
        other_work_seconds = self._now() - scheduled_at
        remaining = min(max(other_work_seconds, SLICE_SECONDS_MIN), SLICE_SECONDS_MAX)
        try:
            while remaining > 0 and (step := self._take_step()) is not None:
                started = self._now()
                step()
                remaining -= max(self._now() - started, STEP_SECONDS_MIN)
        finally:
            self._is_slice_scheduled = False
            self._schedule_slice()

    def _take_step(self) -> Step | None:
        for queue in self._queues.values():
            if queue:
                return queue.popitem(last=False)[0]
        return None
