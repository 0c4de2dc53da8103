"""Retries and failover: sends a request until it has a definite response or times out.

A retry always repeats the same request, so callers must pass only idempotent ones: reads, and calls with a request id, a
token or a client-chosen id. `no_leader` and `overloaded` are retried; other refusals are returned. A timeout raises
`Unreachable` if no attempt can have taken effect, and `UnknownOutcome` otherwise.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NoReturn

from holdfast import wire
from holdfast.connection import retry
from holdfast.connection.error_responses import http_status_of_error
from holdfast.connection.retry import FailureKind
from holdfast.connection.transport import (
    FailedAttempt,
    NoResponse,
    NotSent,
    Response,
    ResponseTimeout,
    Transport,
)
from holdfast.errors import (
    UnknownOutcome,
    Unreachable,
)
from holdfast.protocol.requests import Request
from holdfast.results.locks import MS_PER_SECOND
from holdfast.results.refusals import CLOSED_CODES, HELD_CODES
from holdfast.runtime.values import hashable_dataclass

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast.connection.endpoints import Endpoints
    from holdfast.connection.pending_call import PendingCall
    from holdfast.connection.stream_connection import StreamConnection
    from holdfast.connection.stream_frames import Entry
    from holdfast.runtime.clock import Clock

ATTEMPT_SECONDS: Final = 3.0
"""The timeout of one attempt that does not wait for a lock. A healthy node responds in milliseconds."""
RESEND_INTERVAL_SECONDS: Final = 10.0
"""The interval at which a waiting acquire is resent through the next endpoint.

It bounds how long a frozen node can hide a grant. It also extends the wait at the cluster (at most 30 s a call) early
enough to keep the place in the queue.
"""
OPEN_ATTEMPTS_MAX: Final = 4
"""The maximum number of concurrent attempts of one waiting acquire."""

BUSY_CODES: Final = frozenset({wire.Code.NO_LEADER, wire.Code.OVERLOADED})
SESSION_GONE_CODES: Final = frozenset({wire.Code.SESSION_EXPIRED, wire.Code.NO_SUCH_SESSION})
NOT_ACQUIRED_CODES: Final = (
    CLOSED_CODES | HELD_CODES | {wire.Code.DEADLOCK, wire.Code.PAYLOAD_MISMATCH}
)


@dataclass(slots=True)
class RetryState:
    """The state of one request across its retries."""

    attempts: int = 0
    may_have_acted: bool = False
    last_error: str = "nothing was tried"
    refused: str = ""
    """The last `no_leader` or `overloaded` message, which explains more than a later timeout."""
    lasting_failures: int = 0
    """The number of consecutive failures that an immediate retry would not fix."""
    unsent: NotSent | None = None
    """The connection error of the last attempt, if it had one."""
    others: int = 0
    """The number of other endpoints that were unreachable too."""


@hashable_dataclass
class FinalResponse:
    """The definite response to a request, and whether an earlier attempt may have taken effect."""

    response: Response
    may_have_acted: bool


@dataclass(slots=True)
class Requester:
    """Sends the requests of one client, with retries, failover and backoff."""

    transport: Transport
    endpoints: Endpoints
    clock: Clock
    draw: Callable[[], float]
    policy: retry.RetryPolicy = field(default_factory=retry.RetryPolicy)
    has_responded: bool = False
    """Whether any node has ever responded, which tells a restarting cluster from a wrong address."""

    bind_loop: Callable[[], None] = lambda: None
    """A hook that binds the client to the running event loop before a user's request."""

    def send_on_fast_path(self, entry: Entry, seconds: float) -> PendingCall | None:
        """Send a first attempt on the fast path: directly on an open stream, without a coroutine.

        Returns None if no stream can take it now. In that case, or if the attempt fails, call `request` or
        `send_waiting_acquire`, and pass the failed outcome as `first`.
        """
        streams: Mapping[str, StreamConnection] | None = getattr(
            self.transport, "connections", None
        )
        connection = None if streams is None else streams.get(self.endpoints.current)
        return None if connection is None else connection.try_queue_request(entry, seconds)

    async def send_and_retry(
        self,
        request: Request,
        *,
        give_up_at: float,
        attempt_seconds: float = ATTEMPT_SECONDS,
        on_failure: Callable[[str], object] = lambda _: None,
        ended: asyncio.Future[str] | None = None,
        first: Response | FailedAttempt | None = None,
    ) -> FinalResponse:
        """Retry a request until it has a definite response.

        Args:
            request: An idempotent request.
            give_up_at: The deadline for all attempts.
            attempt_seconds: The timeout of each attempt.
            on_failure: Called with the message of each failed attempt.
            ended: A future whose completion stops further retries.
            first: The outcome of an attempt already made on the fast path.

        Raises:
            Unreachable: No attempt took effect.
            UnknownOutcome: An attempt may have taken effect.
        """
        state: RetryState | None = None
        while True:
            endpoint = self.endpoints.current
            seconds = min(attempt_seconds, max(give_up_at - self.clock.now(), 0.0))
            try:
                if first is None:
                    response = await self.transport.send_once(endpoint, request, seconds=seconds)
                else:
                    endpoint, tried, first = first.endpoint, first, None
                    if isinstance(tried, FailedAttempt):
                        raise tried.error
                    response = tried
            except (NotSent, NoResponse) as error:
                outcome = _classify_transport_error(error)
            else:
                self.has_responded = True
                failed = _classify_response(endpoint, response)
                if isinstance(failed, Response):
                    return FinalResponse(response, state is not None and state.may_have_acted)
                outcome = failed
            state = state or RetryState()
            state.attempts += 1
            on_failure(outcome.message)
            if ended is not None and ended.done():
                give_up_at = -math.inf
            await self._fail_over(state, outcome, endpoint, give_up_at)

    async def send_waiting_acquire(
        self,
        request_for: Callable[[int], Request],
        *,
        wait_until: float,
        request_timeout: float,
        ended: asyncio.Future[str],
        first: Response | FailedAttempt | None = None,
    ) -> FinalResponse | None:
        """Send an acquire that waits in the queue, and resend it before each attempt's wait expires.

        `request_for(wait_ms)` builds the request. A resend attaches to the same waiter, and the superseded attempt's error
        is ignored. The first definite response of any attempt counts. Returns None if the session has `ended`, and gives up
        `request_timeout` seconds after `wait_until`.
        """
        give_up_at = wait_until + request_timeout
        state = RetryState()
        pending: list[asyncio.Task[Response | _RetryableFailure]] = []
        endpoint = self.endpoints.current
        try:
            while True:
                state.attempts += 1
                if first is None:
                    while len(pending) >= OPEN_ATTEMPTS_MAX:
                        pending.pop(0).cancel()
                    left = max(wait_until - self.clock.now(), 0.0)
                    wait_ms = capped_wait_ms(left)
                    newest = asyncio.create_task(
                        self._send_once_and_classify(
                            endpoint, request_for(wait_ms), left + request_timeout
                        )
                    )
                    pending.append(newest)
                    resend_at = self.clock.now() + (
                        RESEND_INTERVAL_SECONDS if wait_ms else ATTEMPT_SECONDS
                    )
                    outcome = await self._wait_for_outcome(pending, newest, resend_at, ended)
                else:
                    endpoint, outcome, first = first.endpoint, _classify_first_attempt(first), None
                if ended.done():
                    return None
                if isinstance(outcome, Response):
                    return FinalResponse(outcome, state.may_have_acted)
                if outcome is None:  # no response yet, which is normal while waiting
                    state.may_have_acted = True
                    state.last_error = f"{endpoint} did not respond"
                    endpoint = self.endpoints.next_after(endpoint)
                    if self.clock.now() >= give_up_at:
                        _raise_retries_exhausted(state)
                else:
                    await self._fail_over(state, outcome, endpoint, give_up_at, wait_until)
                    endpoint = self.endpoints.current
        finally:
            for task in pending:
                task.cancel()

    async def _wait_for_outcome(
        self,
        pending: list[asyncio.Task[Response | _RetryableFailure]],
        newest: asyncio.Task[Response | _RetryableFailure],
        resend_at: float,
        ended: asyncio.Future[str],
    ) -> Response | _RetryableFailure | None:
        """Return the first definite response of any attempt, the failure of the newest attempt, or None at `resend_at`."""
        timer = asyncio.create_task(self.clock.sleep_until(resend_at))
        try:
            while True:
                awaited: list[asyncio.Future[Any]] = [*pending, timer, ended]
                await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
                for task in [each for each in pending if each.done()]:
                    outcome = task.result()
                    pending.remove(task)
                    if isinstance(outcome, Response) or task is newest:
                        return outcome
                if timer.done() or ended.done():
                    return None
        finally:
            timer.cancel()

    async def _send_once_and_classify(
        self, endpoint: str, request: Request, seconds: float
    ) -> Response | _RetryableFailure:
        try:
            response = await self.transport.send_once(endpoint, request, seconds=seconds)
        except (NotSent, NoResponse) as error:
            return _classify_transport_error(error)
        return _classify_response(endpoint, response)

    async def _fail_over(
        self,
        state: RetryState,
        failed: _RetryableFailure,
        endpoint: str,
        give_up_at: float,
        wait_until: float = math.inf,
    ) -> None:
        """Record a failed attempt, fail over and sleep before the retry; raise if no retry is left.

        A node's `retry_after` never extends the caller's own wait, which ends at `wait_until`.
        """
        state.last_error = failed.message
        if failed.failure is FailureKind.REFUSED:
            state.refused = failed.message
        state.may_have_acted |= failed.failure is FailureKind.UNKNOWN
        state.lasting_failures = state.lasting_failures + 1 if failed.is_lasting else 0
        state.unsent = failed.unsent
        if failed.is_overloaded:
            self.endpoints.mark_overloaded(endpoint)
        else:
            self.endpoints.fail_over_from(endpoint)
        if give_up_at < math.inf and self._should_fail_fast(state, failed):
            state.others = len(self.endpoints) - 1
            _raise_retries_exhausted(state)
        now = self.clock.now()
        delay = retry.next_retry_delay(
            self.policy,
            failure=failed.failure,
            attempts=state.attempts,
            endpoints=len(self.endpoints),
            now=now,
            give_up_at=give_up_at,
            draw=self.draw(),
            retry_after=failed.retry_after,
        )
        if delay is None:
            _raise_retries_exhausted(state)
        if delay > 0:
            end_of_wait = max(wait_until, now + self.policy.backoff_first)
            await self.clock.sleep_until(min(now + delay, end_of_wait))

    def _should_fail_fast(self, state: RetryState, failed: _RetryableFailure) -> bool:
        """Return whether to stop retrying: the store reports a lasting fault, or no endpoint was ever reachable."""
        if failed.failure is FailureKind.REFUSED:
            return failed.is_lasting
        return state.lasting_failures >= len(self.endpoints) and not self.has_responded


@dataclass(frozen=True, slots=True)
class _RetryableFailure:
    failure: FailureKind
    message: str
    retry_after: float = 0.0
    is_overloaded: bool = False
    is_lasting: bool = False
    unsent: NotSent | None = None


def _classify_first_attempt(first: Response | FailedAttempt) -> Response | _RetryableFailure | None:
    """Classify the fast-path attempt of a waiting acquire; return None if it merely timed out."""
    if not isinstance(first, FailedAttempt):
        return _classify_response(first.endpoint, first)
    error = first.error
    return None if isinstance(error, ResponseTimeout) else _classify_transport_error(error)


def _classify_transport_error(error: NotSent | NoResponse) -> _RetryableFailure:
    if isinstance(error, NoResponse):
        return _RetryableFailure(FailureKind.UNKNOWN, str(error))
    return _RetryableFailure(
        FailureKind.NOT_SENT, str(error), is_lasting=error.is_lasting, unsent=error
    )


def _classify_response(endpoint: str, response: Response) -> Response | _RetryableFailure:
    """Return the response if it is definite, or else the failure to retry."""
    code = response.code
    if code is None:
        return response
    message = f"{endpoint}: {code}: {response.body.get('detail', '')}"
    if code in BUSY_CODES:
        after = float(response.body.get("retry_after_ms") or 0) / MS_PER_SECOND
        # A full or read-only store also changes nothing, but reports that a retry will not help.
        is_lasting = response.body.get("lasting") is True
        return _RetryableFailure(
            FailureKind.REFUSED, message, after, code == wire.Code.OVERLOADED, is_lasting
        )
    if code == wire.Code.UNKNOWN_OUTCOME or http_status_of_error(response) >= 500:
        return _RetryableFailure(FailureKind.UNKNOWN, message)
    return response


def capped_wait_ms(seconds: float) -> int:
    """Convert the remaining wait to milliseconds, rounded up and capped at the limit for one request."""
    return wire.WAIT_MS_MAX if seconds * 1000 >= wire.WAIT_MS_MAX else math.ceil(seconds * 1000)


def waiting_acquire_timeout(seconds: float) -> float:
    """Return the timeout for one attempt of an acquire that may wait for `seconds`."""
    return min(RESEND_INTERVAL_SECONDS, seconds)


def _raise_retries_exhausted(state: RetryState) -> NoReturn:
    before = f"; before: {state.refused}" if state.refused not in ("", state.last_error) else ""
    message = f"last: {state.last_error}{before}"
    if state.may_have_acted:
        raise UnknownOutcome(f"timed out with an unknown outcome ({message})")
    if state.lasting_failures and state.unsent is not None:
        raise unreachable_error(state.unsent, state.others)
    if state.lasting_failures:
        raise Unreachable(state.last_error)
    raise Unreachable(f"no node accepted the request before the timeout ({message})")


def unreachable_error(error: NotSent, others: int = 0) -> Unreachable:
    """Build the `Unreachable` error, with its remedy, for a failed connection. `others` counts further failed endpoints."""
    where = f" (nor can the other {others})" if others else ""
    message = Unreachable(f"{error}{where}" + (f". {error.remedy}" if error.remedy else ""))
    message._may_be_starting = error.may_be_starting
    return message
