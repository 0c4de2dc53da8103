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
from holdfast_coordinator.node.applied_table import HalfApplied
from holdfast_coordinator.node.batch_delay import Returning
from holdfast_coordinator.node.types import Submission
from holdfast_coordinator.redis import shortcuts

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import Outcome
    from holdfast_coordinator.http.server.metrics import Metrics
    from holdfast_coordinator.node.types import NodePort, Unknown
    from holdfast_coordinator.redis.view import Caller

GATHERED_MIN: Final = 8
"""Minimum number of expected requests for which delaying a batch pays off."""

GATHERED_SECONDS_MAX: Final = 0.02
"""Maximum batch delay; a longer response latency indicates a leader election rather than load."""


class Asking(Protocol):
    """The interface of a connection that queues requests for the fast path."""

    asked: tuple[Caller, bytes] | None
    """The caller and raw bytes of the queued request, until the batch is parsed."""

    def look(self) -> None:
        """Handle the queued request on the general path instead of the fast path."""

    def on_submitted(self, call: Call) -> None:
        """Record that the queued request is being submitted to the log."""

    def told(self, call: Call, answer: bytes) -> None:
        """Send the encoded response to a successful fast-path request."""

    def refused(self, call: Call, outcome: Outcome | Unknown) -> None:
        """Handle a fast-path request that was refused or has an unknown outcome."""


class Call(Submission):
    """A fast-path request in flight, completed by callback to avoid a task or future per request."""

    __slots__ = ("began", "caller", "data", "is_answered", "stream", "together")

    began: float
    caller: Caller
    data: bytes
    """The raw request bytes, kept for a retry on the general path."""
    stream: Asking
    together: Together

    def answer(self, outcome: Outcome | Unknown) -> None:
        """Pass the operation's outcome to the connection and record its latency."""
        self.is_answered = True
        together = self.together
        if type(outcome) is Granted:
            together.returning.count += 1
            seconds = together.answer_seconds = together.metrics.now() - self.began
            together.metrics.observe_granted(seconds)
            self.stream.told(self, b"+OK\r\n")
        elif type(outcome) is Closed and outcome.released:
            together.returning.count += 1
            self.stream.told(self, b":1\r\n")
        else:
            self.stream.refused(self, outcome)

    def abandon(self) -> None:
        """Abandon the request, so that a lock granted to it is released again."""
        if not self.is_answered:
            self.is_answered = True
            if type(self.operation) is Acquire:
                metrics = self.together.metrics
                metrics.observe_acquire("cancelled", metrics.now() - self.began)
            self.together.node.abandon(self)


_new_call: Final = object.__new__


class Together:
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
        self._asked: list[Asking] = []
        """The connections with a queued request whose prefix matches the fast path."""
        self._gathered: dict[str, list[Submission]] = {}
        """The submissions of the current batch, by tenant."""
        self._count = 0
        self._timer: asyncio.TimerHandle | None = None
        self._is_leaving = False
        """Whether a flush is in progress; new submissions then join it."""
        self.returning: Final = Returning()
        self.answer_seconds = 0.0

    def queue_fast_path(self, stream: Asking) -> None:
        """Add a connection's unparsed request to the current batch."""
        self._asked.append(stream)
        self._count += 1
        if self._timer is None or self._count >= self.returning.count:
            self._begin_or_end()

    def submit(self, submission: Submission, tenant: str) -> None:
        """Add a submission from the general path to the current batch."""
        gathered = self._gathered.get(tenant)
        if gathered is None:
            gathered = self._gathered[tenant] = []
        gathered.append(submission)
        self._count += 1
        if not self._is_leaving and (self._timer is None or self._count >= self.returning.count):
            self._begin_or_end()

    def _begin_or_end(self) -> None:
        """Start the batch timer for the first request, or flush if no further requests are worth waiting for."""
        if self._timer is not None:
            self._timer.cancel()
            self._submit_all()
        elif self.returning.count < GATHERED_MIN:
            self._submit_all()
        else:
            seconds = min(self.answer_seconds, GATHERED_SECONDS_MAX)
            self._timer = asyncio.get_running_loop().call_later(seconds, self._submit_all)

    def _submit_all(self) -> None:
        if self._asked:
            self._is_leaving = True
            try:
                self._look()
            finally:
                self._is_leaving = False
        self.returning.came(self._count, has_waited=self._timer is not None)
        tenants, self._gathered = self._gathered, {}
        self._count, self._timer = 0, None
        for tenant, submissions in tenants.items():
            wanted = [each for each in submissions if not each.abandoned]
            if wanted:
                self.node.submit_all(wanted, tenant)

    def _look(self) -> None:
        """Turn the queued raw requests into submissions, returning those that need the general path to their connections."""
        streams = [each for each in self._asked if each.asked is not None]
        requests = [each.asked for each in streams if each.asked is not None]
        self._count -= len(self._asked) - len(streams)
        self._asked = []
        try:
            state = self.node.machine.state
        except HalfApplied:
            found: list[Operation | None] = [None] * len(requests)
        else:
            found = shortcuts.operations(requests, state, self._is_release, self._new_session)
        began, gathered = self.metrics.now(), self._gathered
        for stream, (caller, data), operation in zip(streams, requests, found, strict=True):
            if operation is None or stream.asked is None:
                self._count -= 1
                stream.look()
                continue
            # Equivalent to `Submission(operation)`, without the cost of calling `__init__`.
            call = _new_call(Call)
            call.operation = operation
            call.admitted_ns = call.sequence = 0
            call.abandoned = call.is_answered = False
            call.began = began
            call.caller = caller
            call.data = data
            call.stream = stream
            call.together = self
            stream.on_submitted(call)
            tenant = caller.identity.name or ""
            if tenant in gathered:
                gathered[tenant].append(call)
            else:
                gathered[tenant] = [call]
