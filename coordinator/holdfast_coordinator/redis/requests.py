"""Linearizable execution of Redis requests against the replicated lock table.

    local view -> run the request -> one operation, if it wrote -> Raft log -> local apply -> response

A write is validated by its operation, which names the hold that it read. A read runs again after a barrier, unless this
node has just applied an operation for it. If an operation is refused because the table changed, it had no effect and the
request is retried.

Requests need no task or future: the node delivers outcomes by callback.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from holdfast.protocol.problems import Problem
from holdfast.table.operations import Acquire, Barrier
from holdfast.table.outcomes import Closed, Granted, Overloaded, Refused
from holdfast.wire import Code
from holdfast_coordinator.http.server.rate_limits import enforce_rate_limits
from holdfast_coordinator.node.applied_table import HalfAppliedError
from holdfast_coordinator.node.types import Submission, Unknown
from holdfast_coordinator.redis.protocol import Reply
from holdfast_coordinator.redis.request_batcher import RequestBatcher
from holdfast_coordinator.redis.scripts import ScriptCache
from holdfast_coordinator.redis.view import Caller, CommandError, KeyspaceView

if TYPE_CHECKING:
    from holdfast.table.outcomes import Outcome
    from holdfast_coordinator.http.server.metrics import Metrics
    from holdfast_coordinator.http.server.rate_limits import RateLimiter
    from holdfast_coordinator.node.types import NodePort

ATTEMPTS_MAX: Final = 10
"""Maximum attempts per request when other clients change the same lock concurrently."""

_CONFLICT_CODES: Final = frozenset(
    {
        Code.HELD,
        Code.NOT_HELD,
        Code.CLOSED,
        Code.IN_DOUBT,
        Code.ALREADY_DONE,
        Code.NO_SUCH_SESSION,
        Code.SESSION_EXPIRED,
    }
)
"""Error codes that mean the lock table changed after the request read it, so the request can be retried."""

_BARRIER: Final = Barrier()

_FAILURE_TYPES: Final = (Refused, Unknown)

Request = Callable[[KeyspaceView], Reply]
"""A Redis request as a function of a keyspace view; it may run several times."""

ReplyCallback = Callable[[Reply], object]
"""A callback that receives the reply of a successful request."""

ErrorCallback = Callable[[Exception], object]
"""A callback that receives the `CommandError` or internal error of a failed request."""


class SharedRequestServices:
    """The services shared by all Redis requests of a node; `new_session` generates an unguessable session id."""

    def __init__(
        self, node: NodePort, metrics: Metrics, rates: RateLimiter, new_session: Callable[[], str]
    ) -> None:
        self.node: Final = node
        self.metrics: Final = metrics
        self.rates: Final = rates
        self.has_rates: Final = bool(rates)
        self.new_session: Final = new_session
        self.scripts: Final = ScriptCache()
        self.batcher: Final = RequestBatcher(node)


class PendingRequest(Submission):
    """One Redis request in flight, including its retries.

    After `begin`, either `on_reply` or `on_error` is called once, possibly synchronously. The same object is resubmitted
    for each attempt, after the previous outcome has arrived.
    """

    __slots__ = (
        "_attempts",
        "_caller",
        "_context",
        "_is_fresh",
        "_on_error",
        "_on_reply",
        "_reply",
        "_request",
        "_started_at",
        "_waiting",
        "is_answered",
    )

    def __init__(
        self,
        context: SharedRequestServices,
        caller: Caller,
        request: Request,
        on_reply: ReplyCallback,
        on_error: ErrorCallback,
    ) -> None:
        # `Submission.__init__` is inlined, because calling it would double the cost of this constructor.
        self.operation = _BARRIER
        self.admitted_ns = self.sequence = 0
        self.abandoned = False
        self.is_answered = True
        self._context = context
        self._caller = caller
        self._request = request
        self._on_reply = on_reply
        self._on_error = on_error
        self._attempts = 0
        self._is_fresh = False
        """Whether the local table has caught up since the request arrived, so that reads are linearizable."""
        self._reply: Reply = None
        self._started_at = 0.0
        self._waiting: asyncio.Task[None] | None = None

    def begin(self) -> None:
        """Start an attempt, first waiting for a partly applied log entry to finish."""
        try:
            is_done = self._run_attempt()
        except HalfAppliedError:
            self._waiting = asyncio.create_task(self._begin_when_table_readable())
        except Exception as error:  # noqa: BLE001 - every error must reach the client
            self._on_error(error)
        else:
            if is_done:
                self._on_reply(self._reply)

    def abandon(self) -> None:
        """Abandon the request, so that a lock granted to it is released again."""
        if self._waiting is not None:
            self._waiting.cancel()
        if not self.is_answered:
            self.is_answered = True
            self._record_acquire_latency("cancelled")
            self._context.node.abandon(self)

    def respond(self, outcome: Outcome | Unknown) -> None:
        """Handle the outcome of an attempt by replying, failing or retrying."""
        self.is_answered = True
        self._context.batcher.returning.count += 1
        if type(outcome) is Granted:
            self._record_acquire_latency("granted")
            self._on_reply(self._reply)
            return
        if type(outcome) is Closed and outcome.released:
            self._on_reply(self._reply)
            return
        wrote = self.operation is not _BARRIER
        refusal = _extract_failure(outcome)
        if refusal is None:
            if wrote:
                self._on_reply(self._reply)
                return
        else:
            code = Code.UNKNOWN_OUTCOME if isinstance(refusal, Unknown) else refusal.code
            self._record_acquire_latency(code)
            if not _is_conflict(refusal):
                self._on_error(_to_command_error(refusal, wrote=wrote))
                return
        self._is_fresh = True
        self._attempts += 1
        if self._attempts < ATTEMPTS_MAX:
            asyncio.get_running_loop().call_soon(self.begin)
        else:
            self._on_error(
                CommandError("TRYAGAIN the lock kept changing concurrently; nothing was done")
            )

    def _run_attempt(self) -> bool:
        """Run the request and submit its write or a read barrier; return True if the reply is ready without either."""
        context = self._context
        view = KeyspaceView(context.node.machine, self._caller, context.new_session)
        operation = None
        try:
            self._reply = self._request(view)
            operation = view.build_operation()
        except CommandError:
            if self._is_fresh or not view.has_read_lock_table:
                raise
        else:
            if operation is None and (self._is_fresh or not view.has_read_lock_table):
                return True
        self.operation = operation or _BARRIER
        self._submit()
        return False

    def _submit(self) -> None:
        """Submit the operation to the batcher, or raise `CommandError` if a rate limit is exceeded."""
        context = self._context
        if type(self.operation) is Acquire:
            self._started_at = context.metrics.now()
            if context.has_rates:
                self._check_rate_limits(self.operation)
        self.is_answered = False
        context.batcher.submit(self, self._caller.identity.name or "")

    def _check_rate_limits(self, operation: Acquire) -> None:
        context = self._context
        try:
            enforce_rate_limits(context.rates, context.node.machine, operation)
        except Problem as problem:
            self._record_acquire_latency(problem.code)
            raise CommandError(f"ERR {problem.detail}") from None

    def _record_acquire_latency(self, outcome: str) -> None:
        if type(self.operation) is Acquire:
            context = self._context
            metrics = context.metrics
            seconds = context.batcher.latency_seconds = metrics.now() - self._started_at
            metrics.observe_acquire(str(outcome), seconds)

    async def _begin_when_table_readable(self) -> None:
        await self._context.node.readable_table()
        self._waiting = None
        self.begin()


def _extract_failure(outcome: Outcome | Unknown) -> Refused | Unknown | None:
    """Return the failure in an outcome, or None; closing a session that held no lock counts as a failure."""
    if type(outcome) is Closed:
        return None if outcome.released else Refused(Code.NOT_HELD, "the lock was already released")
    return outcome if isinstance(outcome, _FAILURE_TYPES) else None


def _is_conflict(refusal: Refused | Unknown) -> bool:
    if isinstance(refusal, Unknown):
        return False
    return refusal.code in _CONFLICT_CODES or refusal.field == "deadline_ms"


def _to_command_error(refusal: Refused | Unknown, *, wrote: bool) -> CommandError:
    """Convert a failed outcome to a Redis error, using the code LOADING where clients may safely retry."""
    if isinstance(refusal, Unknown) and wrote:
        return CommandError(
            f"ERR the outcome is unknown, it may have taken effect: {refusal.detail}"
        )
    if isinstance(refusal, Unknown | Overloaded) or refusal.code == Code.NO_LEADER:
        return CommandError(f"LOADING {refusal.detail}; nothing was done")
    return CommandError(f"ERR {refusal.detail}")
