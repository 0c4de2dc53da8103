"""Batching of concurrent Redis requests into shared log entries.

A log entry costs as much as twenty operations. Clients that got their responses from one entry send their next requests at
about the same time, so the first request waits for the others, for at most one response latency. With few clients nothing
waits.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.node.batch_delay import UpcomingRequestEstimate

if TYPE_CHECKING:
    from holdfast_coordinator.node.types import NodePort, Submission

BATCH_SIZE_MIN: Final = 8
"""Minimum number of expected requests for which delaying a batch pays off."""

BATCH_DELAY_SECONDS_MAX: Final = 0.02
"""Maximum batch delay; a longer response latency indicates a leader election rather than load."""


class RequestBatcher:
    """The batcher that submits the concurrent Redis requests of one node together.

    `returning` counts the clients that just got a response and are expected to send again. `latency_seconds` is the latest
    acquire latency.
    """

    def __init__(self, node: NodePort) -> None:
        self._node = node
        self._batches: dict[str, list[Submission]] = {}
        """The submissions of the current batch, by tenant."""
        self._count = 0
        self._timer: asyncio.TimerHandle | None = None
        self.returning: Final = UpcomingRequestEstimate()
        self.latency_seconds = 0.0

    def submit(self, submission: Submission, tenant: str) -> None:
        """Add a submission to the current batch."""
        batch = self._batches.get(tenant)
        if batch is None:
            batch = self._batches[tenant] = []
        batch.append(submission)
        self._count += 1
        if self._timer is None or self._count >= self.returning.count:
            self._schedule_or_flush()

    def _schedule_or_flush(self) -> None:
        """Start the batch timer for the first request, or flush if no further requests are worth waiting for."""
        if self._timer is not None:
            self._timer.cancel()
            self._flush()
        elif self.returning.count < BATCH_SIZE_MIN:
            self._flush()
        else:
            seconds = min(self.latency_seconds, BATCH_DELAY_SECONDS_MAX)
            self._timer = asyncio.get_running_loop().call_later(seconds, self._flush)

    def _flush(self) -> None:
        self.returning.subtract_arrived_requests(self._count, has_waited=self._timer is not None)
        tenants, self._batches = self._batches, {}
        self._count, self._timer = 0, None
        for tenant, submissions in tenants.items():
            live = [each for each in submissions if not each.abandoned]
            if live:
                self._node.submit_all(live, tenant)
