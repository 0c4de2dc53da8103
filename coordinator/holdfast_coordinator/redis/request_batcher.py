"""Batching of concurrent Redis requests into shared log entries.

A log entry costs as much as twenty operations. Clients that got their responses from one entry send their next requests at
about the same time, so the first request waits for the others, for at most one response latency. With few clients nothing
waits.

Fast-path candidates are queued as raw bytes and parsed together, which is cheaper than handling each on arrival. A request
that the fast path cannot handle returns to its connection.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, Protocol

from holdfast.table.operations import Acquire
from holdfast.table.outcomes import Closed, Granted
from holdfast_coordinator.node.applied_table import HalfAppliedError
from holdfast_coordinator.node.batch_delay import ExpectedCallers
from holdfast_coordinator.node.types import Submission
from holdfast_coordinator.redis import fast_path

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import Outcome
    from holdfast_coordinator.http.server.metrics import Metrics
    from holdfast_coordinator.node.types import NodePort, Unknown
    from holdfast_coordinator.redis.view import Caller

BATCH_SIZE_MIN: Final = 8
"""Minimum number of expected requests for which delaying a batch pays off."""

BATCH_DELAY_SECONDS_MAX: Final = 0.02
"""Maximum batch delay; a longer response latency indicates a leader election rather than load."""


class FastPathConnection(Protocol):
    """The interface of a connection that queues requests for the fast path."""

    queued_request: tuple[Caller, bytes] | None
    """The caller and raw bytes of the queued request, until the batch is parsed."""

    def use_general_path(self) -> None:
        """Handle the queued request on the general path instead of the fast path."""

    def on_submitted(self, call: FastPathRequest) -> None:
        """Record that the queued request is being submitted to the log."""

    def on_success(self, call: FastPathRequest, answer: bytes) -> None:
        """Send the encoded response to a successful fast-path request."""

    def on_failure(self, call: FastPathRequest, outcome: Outcome | Unknown) -> None:
        """Handle a fast-path request that was refused or has an unknown outcome."""


class FastPathRequest(Submission):
    """A fast-path request in flight, completed by callback to avoid a task or future per request."""

    __slots__ = ("batcher", "caller", "data", "is_answered", "started_at", "stream")

    started_at: float
    caller: Caller
    data: bytes
    """The raw request bytes, kept for a retry on the general path."""
    stream: FastPathConnection
    batcher: RequestBatcher

    def respond(self, outcome: Outcome | Unknown) -> None:
        """Pass the operation's outcome to the connection and record its latency."""
        self.is_answered = True
        batcher = self.batcher
        if type(outcome) is Granted:
            batcher.returning.count += 1
            seconds = batcher.latency_seconds = batcher.metrics.now() - self.started_at
            batcher.metrics.observe_granted(seconds)
            self.stream.on_success(self, b"+OK\r\n")
        elif type(outcome) is Closed and outcome.released:
            batcher.returning.count += 1
            self.stream.on_success(self, b":1\r\n")
        else:
            self.stream.on_failure(self, outcome)

    def abandon(self) -> None:
        """Abandon the request, so that a lock granted to it is released again."""
        if not self.is_answered:
            self.is_answered = True
            if type(self.operation) is Acquire:
                metrics = self.batcher.metrics
                metrics.observe_acquire("cancelled", metrics.now() - self.started_at)
            self.batcher.node.abandon(self)


_new_call: Final = object.__new__


class RequestBatcher:
    """The batcher that submits the concurrent Redis requests of one node together.

    `returning` counts the clients that just got a response and are expected to send again. `latency_seconds` is the latest
    acquire latency. `is_release` recognizes the SHA-1 of a standard release script, and `new_session` generates a session
    id.
    """

    def __init__(
        self,
        node: NodePort,
        metrics: Metrics,
        new_session: Callable[[], str],
        is_release: Callable[[bytes], bool],
    ) -> None:
        self.node: Final = node
        self.metrics: Final = metrics
        self._new_session = new_session
        self._is_release = is_release
        self._candidates: list[FastPathConnection] = []
        """The connections with a queued request whose prefix matches the fast path."""
        self._batches: dict[str, list[Submission]] = {}
        """The submissions of the current batch, by tenant."""
        self._count = 0
        self._timer: asyncio.TimerHandle | None = None
        self._is_flushing = False
        """Whether a flush is in progress; new submissions then join it."""
        self.returning: Final = ExpectedCallers()
        self.latency_seconds = 0.0

    def queue_fast_path(self, stream: FastPathConnection) -> None:
        """Add a connection's unparsed request to the current batch."""
        self._candidates.append(stream)
        self._count += 1
        if self._timer is None or self._count >= self.returning.count:
            self._schedule_or_flush()

    def submit(self, submission: Submission, tenant: str) -> None:
        """Add a submission from the general path to the current batch."""
        batch = self._batches.get(tenant)
        if batch is None:
            batch = self._batches[tenant] = []
        batch.append(submission)
        self._count += 1
        if not self._is_flushing and (self._timer is None or self._count >= self.returning.count):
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
        if self._candidates:
            self._is_flushing = True
            try:
                self._parse_candidates()
            finally:
                self._is_flushing = False
        self.returning.record_arrivals(self._count, has_waited=self._timer is not None)
        tenants, self._batches = self._batches, {}
        self._count, self._timer = 0, None
        for tenant, submissions in tenants.items():
            live = [each for each in submissions if not each.abandoned]
            if live:
                self.node.submit_all(live, tenant)

    def _parse_candidates(self) -> None:
        """Turn the queued raw requests into submissions, returning those that need the general path to their connections."""
        streams = [each for each in self._candidates if each.queued_request is not None]
        requests = [each.queued_request for each in streams if each.queued_request is not None]
        self._count -= len(self._candidates) - len(streams)
        self._candidates = []
        try:
            state = self.node.machine.state
        except HalfAppliedError:
            found: list[Operation | None] = [None] * len(requests)
        else:
            found = fast_path.translate_requests(
                requests, state, self._is_release, self._new_session
            )
        began, batch = self.metrics.now(), self._batches
        for stream, (caller, data), operation in zip(streams, requests, found, strict=True):
            if operation is None or stream.queued_request is None:
                self._count -= 1
                stream.use_general_path()
                continue
            # Equivalent to `Submission(operation)`, without the cost of calling `__init__`.
            call = _new_call(FastPathRequest)
            call.operation = operation
            call.admitted_ns = call.sequence = 0
            call.abandoned = call.is_answered = False
            call.started_at = began
            call.caller = caller
            call.data = data
            call.stream = stream
            call.batcher = self
            stream.on_submitted(call)
            tenant = caller.identity.name or ""
            if tenant in batch:
                batch[tenant].append(call)
            else:
                batch[tenant] = [call]
