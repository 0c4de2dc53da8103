"""Retries, hedging and failover: sends a request until it has a definite response or times out.

    a first try on the stream --> a success, which ends nearly all requests
        |
        v
    the general path:  a try --+--> a definite response, which is returned
                               +--> it is slow: it stays open, and the next try is its *hedge*, on another node
                               +--> it has failed: switch the node and back off; the next try is a *retry*

The general path is `send_waiting_acquire` for an acquire that waits at the store, and `send_and_retry` for all *prompt* requests.
A *try* is one send of a request.

A retry or a hedge always repeats the same request, so callers must pass only idempotent ones: reads, and calls with a request
id, a token or a client-chosen id. `no_leader` and `overloaded` are retried; other refusals are returned. A timeout raises
`Unreachable` if no try can have taken effect, and `UnknownOutcome` otherwise.

Hedges and retries share a budget (`retry.RepeatBudget`). Requests for a lease are exempt. So is a waiting acquire, unless it is
refused as `overloaded`: it is repeated only after its node has failed, and no answer would show when it may go on.
The retries for a crowded key have their own bound (`crowded_keys.py`).
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, cast, overload

from msgspec import Struct

from holdfast import wire
from holdfast.protocol.bodies import OpenSessionBody
from holdfast.protocol.requests import RenewBody, Request
from holdfast.results.refusals import CLOSED_CODES, HELD_CODES
from holdfast.runtime.warning_summary import WarningSummary
from holdfast.stores.connection import retry
from holdfast.stores.connection.admission import Admission
from holdfast.stores.connection.crowded_keys import CrowdedKeyBackoff
from holdfast.stores.connection.failures import RetryableFailure, RetryState, classify_outcome
from holdfast.stores.connection.hedger import RECHECK_SECONDS, Hedger
from holdfast.stores.connection.hedging import HEDGE_DELAY_SECONDS, HEDGED_TRY_SECONDS
from holdfast.stores.connection.open_tries import OpenTries
from holdfast.stores.connection.retry import FailureKind, find_end_of_step
from holdfast.stores.connection.stream.pending_call import PendingCall
from holdfast.stores.connection.stream.stream_frames import (
    Entry,
    decode_acquire_outcome,
    decode_outcome,
    is_acknowledgement,
)
from holdfast.stores.connection.transport import (
    FailedTry,
    HedgingTransport,
    NoResponse,
    NotSent,
    Response,
    Transport,
    UnansweredTry,
)

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Awaitable, Callable, Mapping

    from holdfast.results.granted import GrantResponse
    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.endpoints import Endpoints
    from holdfast.stores.connection.stream.stream_connection import StreamConnection

TRY_SECONDS: Final = 3.0
"""The longest wait for a response before the next try, except for queued acquires. A healthy node responds in milliseconds."""
RESEND_INTERVAL_SECONDS: Final = 10.0
"""The interval at which a waiting acquire is resent through the next endpoint.

It bounds how long a node that responds to probes can hide a grant. It also extends the wait at the cluster (at most 30 s a
call) early enough to keep the place in the queue.
"""
OPEN_TRIES_MAX: Final = 8
"""The maximum number of concurrent tries of one request."""

SESSION_GONE_CODES: Final = frozenset({wire.Code.SESSION_EXPIRED, wire.Code.NO_SUCH_SESSION})
NOT_ACQUIRED_CODES: Final = (
    CLOSED_CODES | HELD_CODES | {wire.Code.DEADLOCK, wire.Code.PAYLOAD_MISMATCH}
)
NODE_LOCAL_CODES: Final = frozenset(
    {wire.Code.LIMIT_REACHED, wire.Code.UNAUTHENTICATED, wire.Code.FORBIDDEN}
)
"""The refusals that one node may give to a hedge while another node has accepted the earlier try."""

LEASE_REQUESTS: Final = (RenewBody, OpenSessionBody)

ACKNOWLEDGED: Final = Response({}, -math.inf, "")
"""Stands for the successful response to a release, a completion or a mark on a fast path, whose fields nobody reads."""

type FirstTry = Response | FailedTry | PendingCall | UnansweredTry
"""The first try of a request, made on a fast path. The general path gets it as `first`, or None if nothing was sent.

    ACKNOWLEDGED     a release, completion or mark has succeeded          nothing more is sent
    a Response       the store has refused the request                    returned, or retried like any response
    a FailedTry      the connection has failed                            retried
    a PendingCall    it is slow, and still open on the loop's stream      awaited further, and hedged when that is due
    an UnansweredTry a calling thread has stopped waiting for it          sent again; it may have acted
"""

type EntryRunner = Callable[[str, Entry, float], Awaitable[GrantResponse | FirstTry | None]]


class FinalResponse(Struct, frozen=True):
    """The response that ended a request's retries, and whether an earlier send of that request may have taken effect."""

    response: Response
    may_have_acted: bool


_ACKNOWLEDGED_AT_ONCE: Final = FinalResponse(ACKNOWLEDGED, may_have_acted=False)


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
    is_hedging: bool = False
    """Whether the transport is a `HedgingTransport`. Otherwise a try ends before the next one begins."""

    find_local: Callable[[], Requester | None] = lambda: None
    """A hook that returns the client's requester for the running event loop, or None if that is this one."""

    admission: Admission = field(default_factory=Admission)
    hedger: Hedger = field(init=False)
    warnings: WarningSummary = field(init=False)

    def __post_init__(self) -> None:
        self.warnings = WarningSummary(self.clock.now)
        self.hedger = Hedger(
            self.clock, self.endpoints, lambda: cast("HedgingTransport", self.transport)
        )

    async def send_with_place(
        self,
        request: Request,
        rank: float,
        *,
        entry: Entry | None = None,
        ended: asyncio.Future[str] | None = None,
        first: FirstTry | None = None,
    ) -> FinalResponse:
        """Wait for a place, send a request, and retry it for the client's `timeout`. Raise like `send_and_retry`.

        `entry` is the same request for the fast path. A request with a `first` try does not queue, because it may have acted.
        """
        admission = self.admission
        places = admission.places
        if first is not None:
            places.enter_now()
        elif not places.try_enter():
            await places.enter(rank, self.clock.now())
        try:
            give_up_at = self.clock.now() + admission.timeout
            if first is None and entry is not None:
                first = await self.try_on_stream(entry, admission.first_try_seconds)
            final = _ACKNOWLEDGED_AT_ONCE
            if first is not ACKNOWLEDGED:
                give_up_at = find_end_of_step(give_up_at, self.clock.now(), admission.timeout)
                final = await self.send_and_retry(
                    request, give_up_at=give_up_at, ended=ended, first=first
                )
            admission.note_answer(self.clock.now())
            return final
        finally:
            places.leave()

    # -- the fast path: a first try on an open stream, without a task or a timer

    @overload
    async def try_on_stream(self, entry: Entry, seconds: float) -> FirstTry | None: ...

    @overload
    async def try_on_stream(
        self, entry: Entry, seconds: float, keys: tuple[str, ...], waits: set[PendingCall]
    ) -> GrantResponse | FirstTry | None: ...

    async def try_on_stream(
        self,
        entry: Entry,
        seconds: float,
        keys: tuple[str, ...] = (),
        waits: set[PendingCall] | None = None,
    ) -> GrantResponse | FirstTry | None:
        """Make the first try of a request on the open WebSocket. Return None if nothing was sent, as no connection is ready.

        A SQL or Redis store has no WebSocket, and runs the request itself (`StoreTransport.try_entry`).

        Any outcome but a grant or `ACKNOWLEDGED` must go on to the general path as its `first`. That includes a slow call, which
        is returned still open. An acquire passes its `keys`, and the set that lists its call while it waits at the store.
        """
        if (try_on_store := getattr(self.transport, "try_entry", None)) is not None:
            return await self._try_on_store(try_on_store, entry, seconds)
        sent = self.send_on_fast_path(entry, seconds)
        if sent is None:
            return None
        if sent.is_wait and waits is not None:
            waits.add(sent)
        try:
            result = await sent.future
        except BaseException:
            sent.abandon()
            raise
        finally:
            if sent.is_wait and waits is not None:
                waits.discard(sent)
        if result is None or isinstance(result, Exception):  # the call is slow, or has failed
            return sent.decode_outcome(result)
        return self.decode_first_response(
            entry, result, keys, sent.sent_at, sent.connection.endpoint
        )

    async def _try_on_store(
        self, try_entry: EntryRunner, entry: Entry, seconds: float
    ) -> GrantResponse | FirstTry | None:
        sent_at = self.clock.now()
        first = await try_entry(self.endpoints.current, entry, min(seconds, TRY_SECONDS))
        if first is not None and not isinstance(first, FailedTry):
            self.hedger.budget.record_answer(sent_at, is_prompt=False)
        return first

    def decode_first_response(
        self, entry: Entry, response: Entry, keys: tuple[str, ...], sent_at: float, endpoint: str
    ) -> GrantResponse | Response | FailedTry:
        """Decode the `response` to the first try of `entry`, on any stream. Only an acquire has `keys`. Thread-safe."""
        self.endpoints.activity.record_call(sent_at)
        if self.hedger.policy.slow_responses:
            self.hedger.record_fast_path_result(response, sent_at)
        if keys:
            return decode_acquire_outcome(response, keys, sent_at, endpoint)
        if is_acknowledgement(response, entry):
            return ACKNOWLEDGED
        return decode_outcome(response, None, sent_at, endpoint)

    def send_on_fast_path(self, entry: Entry, seconds: float) -> PendingCall | None:
        """Queue the request `entry` on the open WebSocket. Return None if no connection is ready."""
        streams: Mapping[str, StreamConnection] | None = getattr(
            self.transport, "connections", None
        )
        connection = None if streams is None else streams.get(self.endpoints.current)
        return None if connection is None else connection.try_queue_request(entry, seconds)

    # -- the general path

    async def send_and_retry(
        self,
        request: Request,
        *,
        give_up_at: float,
        try_seconds: float = TRY_SECONDS,
        on_failure: Callable[[str], object] = lambda _: None,
        ended: asyncio.Future[str] | None = None,
        first: FirstTry | None = None,
        has_place: bool = True,
        at_risk_at: float = -math.inf,
    ) -> FinalResponse:
        """Retry a request until it has a definite response.

        Args:
            request: An idempotent request.
            give_up_at: The deadline for all tries.
            try_seconds: The longest wait for one try before the next.
            on_failure: Called with the message of each try that failed or was hedged.
            ended: A future whose completion stops further retries.
            first: A try already made on the fast path.
            has_place: Whether the caller has a place to leave while a key of the request is crowded. Only a request that
                names a key needs to say so.
            at_risk_at: For a renewal, the time at which its lease is at risk. Its hedges wait longer while that is far off.

        Raises:
            Unreachable: No try took effect.
            UnknownOutcome: A try may have taken effect.
        """
        state = RetryState(
            is_budgeted=not isinstance(request, LEASE_REQUESTS), at_risk_at=at_risk_at
        )
        tries = OpenTries(self.clock, state)
        crowded = CrowdedKeyBackoff(
            self.admission, self.clock, self.draw, tries, has_place=has_place
        )
        sent_at = getattr(first, "sent_at", None)
        began_at = self.clock.now() if sent_at is None else sent_at
        if state.is_budgeted:
            self._count_call(first)
        tries.sent_at = began_at
        if isinstance(first, UnansweredTry):
            self._count_unanswered_try(tries, first)
            first = None
        try:
            while True:
                outcome = await self._make_prompt_try(
                    tries, request, first, try_seconds, give_up_at
                )
                first = None
                if isinstance(outcome, Response):
                    return await self._conclude_prompt_request(tries, request, outcome)
                if outcome is not None and outcome.is_key_crowded:
                    give_up_at = await crowded.wait_for_retry(outcome, give_up_at)
                    if _has_ended(ended):
                        raise state.build_error()
                    continue
                if _has_ended(ended):
                    give_up_at = -math.inf
                cause = state.last_error if outcome is None else outcome.message
                on_failure(cause)
                self.admission.note_silence(began_at, tries.sent_at, self.clock.now(), cause)
                late_response = await self._prepare_retry(
                    tries, outcome, give_up_at, ended, is_budgeted=state.is_budgeted
                )
                if late_response is not None:
                    return await self._conclude_prompt_request(tries, request, late_response)
        finally:
            crowded.end()
            tries.cancel_all()

    def _count_call(self, first: FirstTry | None) -> None:
        """Count a call towards the client's activity, unless the fast path has done so when it decoded the `first` response."""
        if not isinstance(first, Response):
            self.endpoints.activity.record_call(self.clock.now())

    def _count_unanswered_try(self, tries: OpenTries, first: UnansweredTry) -> None:
        """Count a blocking caller's try, whose response nobody will read. If it is overdue, the next try is its hedge."""
        tries.state.tries = 1
        tries.state.may_have_acted = True
        hedge_at = first.sent_at + self.hedger.policy.delay(first.sent_at)
        if self.is_hedging and self.clock.now() >= hedge_at:
            tries.endpoint = first.endpoint
            self.hedger.try_hedge(tries, first.sent_at)

    async def _make_prompt_try(
        self,
        tries: OpenTries,
        request: Request,
        first: Response | FailedTry | PendingCall | None,
        try_seconds: float,
        give_up_at: float,
    ) -> Response | RetryableFailure | None:
        """Make one try of a request that does not wait, or finish its `first`. Return None if the try is slow, and stays open."""
        tries.state.tries += 1
        if first is not None and not isinstance(first, PendingCall):
            return classify_outcome(first)
        endpoint = self.endpoints.current
        left = max(give_up_at - self.clock.now(), 0.0)
        if self.is_hedging:
            self._open_try(tries, first, endpoint, request, min(HEDGED_TRY_SECONDS, left))
            return await self.hedger.wait_for_response(tries, request, try_seconds, give_up_at)
        tries.sent_at = self.clock.now()
        return classify_outcome(await self._send_once(endpoint, request, min(try_seconds, left)))

    async def _conclude_prompt_request(
        self, tries: OpenTries, request: Request, response: Response
    ) -> FinalResponse:
        """Return the final response, and let the budget and the hedge delay learn from its latency."""
        final = await self._conclude(tries, response)
        if tries.state.is_budgeted:
            is_prompt = self.clock.now() - response.sent_at < HEDGE_DELAY_SECONDS
            self.hedger.budget.record_answer(response.sent_at, is_prompt=is_prompt)
        if self.is_hedging:
            self.hedger.record_response(request, response)
        return final

    async def send_waiting_acquire(
        self,
        request_for: Callable[[int], Request],
        *,
        wait_until: float,
        give_up_at: float,
        ended: asyncio.Future[str],
        first: FirstTry | None = None,
    ) -> FinalResponse | None:
        """Send an acquire that queues for the lock. Resend it before its server-side wait expires, or if the node stops responding.

        `request_for(wait_ms)` builds the request. A resend keeps its place in the queue, and the superseded try's error
        is ignored. The first definite response of any try counts. Returns None if the session has `ended`.
        """
        state = RetryState()
        tries = OpenTries(self.clock, state)
        crowded = CrowdedKeyBackoff(self.admission, self.clock, self.draw, tries, has_place=False)
        tries.sent_at = self.clock.now()
        endpoint = self.endpoints.current
        self._count_call(first)
        if isinstance(first, UnansweredTry):
            state.tries = 1
            state.may_have_acted = True
            first = None
        outcome: Response | RetryableFailure | None
        try:
            while True:
                state.tries += 1
                hedges_before = state.hedges
                if first is None or isinstance(first, PendingCall):
                    now = self.clock.now()
                    wait_ms = capped_wait_ms(max(wait_until - now, 0.0))
                    request = request_for(wait_ms)
                    self._open_try(tries, first, endpoint, request, max(give_up_at - now, 0.0))
                    outcome = await self._watch_waiting_try(
                        tries, request, wait_ms, give_up_at, ended
                    )
                else:
                    outcome = classify_outcome(first)
                first = None
                if ended.done():
                    return None
                if isinstance(outcome, Response):
                    return await self._conclude(tries, outcome)

                late_response = None
                if outcome is not None and outcome.is_key_crowded:
                    give_up_at = await crowded.wait_for_retry(outcome, give_up_at)
                else:
                    is_overloaded = outcome is not None and outcome.is_overloaded
                    late_response = await self._prepare_retry(
                        tries, outcome, give_up_at, ended, wait_until, is_budgeted=is_overloaded
                    )
                if ended.done():
                    return None
                if late_response is not None:
                    return await self._conclude(tries, late_response)

                # A failure or a hedge has already switched the client's endpoint. A regular resend only visits the next one.
                endpoint = self.endpoints.current
                is_regular_resend = outcome is None and state.hedges == hedges_before
                if is_regular_resend:
                    endpoint = self.endpoints.next_after(tries.endpoint)
        finally:
            crowded.end()
            tries.cancel_all()

    async def _watch_waiting_try(
        self,
        tries: OpenTries,
        request: Request,
        wait_ms: int,
        give_up_at: float,
        ended: asyncio.Future[str],
    ) -> Response | RetryableFailure | None:
        """Wait for the outcome of a waiting acquire. Return None if the next try is due, or the session has ended."""
        tries.state.last_error = f"{tries.endpoint} did not respond"
        resend_seconds = RESEND_INTERVAL_SECONDS if wait_ms > 0 else TRY_SECONDS
        if not self.is_hedging:
            return await tries.wait(tries.sent_at + resend_seconds, ended)
        if wait_ms > 0:
            return await self.hedger.wait_in_queue(tries, resend_seconds, ended)
        return await self.hedger.wait_for_response(
            tries, request, resend_seconds, give_up_at, ended
        )

    # -- tries

    def _open_try(
        self,
        tries: OpenTries,
        first: PendingCall | None,
        endpoint: str,
        request: Request,
        seconds: float,
    ) -> None:
        """Add a try to `tries`: the open call `first` of the fast path, or else a new one to `endpoint`."""
        if len(tries) >= OPEN_TRIES_MAX:
            tries.cancel_oldest()
        if first is None:
            tries.add(endpoint, self.clock.now(), self._send_once(endpoint, request, seconds))
        else:
            tries.add(first.endpoint, first.sent_at, first.wait_for_outcome(request))

    async def _send_once(
        self, endpoint: str, request: Request, seconds: float
    ) -> Response | FailedTry:
        try:
            response = await self.transport.send_once(endpoint, request, seconds=seconds)
        except (NotSent, NoResponse) as error:
            return FailedTry(endpoint, error)
        self.has_responded = True
        return response

    async def _conclude(self, tries: OpenTries, response: Response) -> FinalResponse:
        """Return the final response, and keep using the endpoint that gave it if the request was hedged."""
        state = tries.state
        if response.code in NODE_LOCAL_CODES and tries:
            earlier = await tries.drain(self.clock.now() + TRY_SECONDS)
            response = earlier or response
        if state.hedges:
            self.endpoints.switch_to(response.endpoint)
        self.endpoints.record_success()
        return FinalResponse(response, state.may_have_acted or len(tries) > 0)

    # -- retrying

    async def _prepare_retry(
        self,
        tries: OpenTries,
        failed: RetryableFailure | None,
        give_up_at: float,
        ended: asyncio.Future[str] | None,
        wait_until: float = math.inf,
        *,
        is_budgeted: bool,
    ) -> Response | None:
        """Return None when the next try may be sent, or an earlier try's response if one arrives first. Raise if no try is left.

        `failed` is None if the last try is only slow. A node's `retry_after` never extends the caller's own wait, which ends at
        `wait_until`. `is_budgeted` says whether this retry needs the budget; `RetryState.is_budgeted` decides that for hedges.
        """
        now = self.clock.now()
        if failed is None:
            return None if now < give_up_at else await self._give_up(tries, give_up_at)
        delay = self._fail_over(tries.state, failed, give_up_at)
        if delay is None:
            return await self._give_up(tries, give_up_at)
        if delay > 0.0:
            latest = max(wait_until, now + self.policy.backoff_first)
            response = await self._back_off(tries, min(now + delay, latest))
            if response is not None:
                return response
        if is_budgeted:
            return await self._wait_for_budget(tries, give_up_at, ended)
        return None

    async def _wait_for_budget(
        self, tries: OpenTries, give_up_at: float, ended: asyncio.Future[str] | None
    ) -> Response | None:
        """Wait until the client's budget allows a retry. Return and raise like `_prepare_retry`."""
        while not _has_ended(ended):
            now = self.clock.now()
            if self.hedger.budget.try_spend(tries.sent_at, now, is_hedge=False):
                return None
            if now + RECHECK_SECONDS + retry.LAST_TRY_SECONDS_MIN >= give_up_at:
                return await self._give_up(tries, give_up_at)
            response = await self._back_off(tries, now + RECHECK_SECONDS)
            if response is not None:
                return response
        return None

    async def _give_up(self, tries: OpenTries, give_up_at: float) -> Response:
        """Return the response of a try that is still open, if one comes. Otherwise raise `Unreachable` or `UnknownOutcome`."""
        # The tries end at `give_up_at` by themselves, and then say whether they were sent at all.
        until = min(give_up_at + RECHECK_SECONDS, self.clock.now() + HEDGED_TRY_SECONDS)
        response = await tries.drain(until)
        if response is not None:
            return response
        if len(tries) > 0:
            tries.state.may_have_acted = True
        raise tries.state.build_error()

    async def _back_off(self, tries: OpenTries, retry_at: float) -> Response | None:
        """Sleep until `retry_at`, or return the response of an earlier try that arrives before."""
        if not tries:
            await self.clock.sleep_until(retry_at)
            return None
        outcome = await tries.wait(retry_at)
        return outcome if isinstance(outcome, Response) else None

    def _fail_over(
        self, state: RetryState, failed: RetryableFailure, give_up_at: float
    ) -> float | None:
        """Record the failure and switch to another endpoint. Return the seconds to wait before retrying, or None to give up."""
        now, endpoints = self.clock.now(), self.endpoints
        state.record_failure(failed)
        if failed.is_overloaded:
            endpoints.mark_overloaded(failed.endpoint)
        else:
            endpoints.fail_over_from(failed.endpoint)
            if self.is_hedging and state.tries >= len(endpoints):
                # The endpoint may be a proxy, which gives a new connection to another node.
                self.hedger.distrust_connection(failed.endpoint, now - HEDGE_DELAY_SECONDS)
        if give_up_at < math.inf and self._should_fail_fast(state, failed):
            state.others = len(endpoints) - 1
            return None
        return retry.next_retry_delay(
            self.policy,
            failure=failed.failure,
            tries=state.tries,
            endpoints=len(endpoints),
            now=now,
            give_up_at=give_up_at,
            draw=self.draw(),
            retry_after=failed.retry_after,
        )

    def _should_fail_fast(self, state: RetryState, failed: RetryableFailure) -> bool:
        """Return whether to stop retrying: the store reports a lasting fault, or no endpoint was ever reachable."""
        if failed.failure is FailureKind.REFUSED:
            return failed.is_lasting
        return state.lasting_failures >= len(self.endpoints) and not self.has_responded


def _has_ended(ended: asyncio.Future[str] | None) -> bool:
    return ended is not None and ended.done()


def capped_wait_ms(seconds: float) -> int:
    """Convert the remaining wait to milliseconds, rounded up and capped at the limit for one request."""
    return wire.WAIT_MS_MAX if seconds * 1000 >= wire.WAIT_MS_MAX else math.ceil(seconds * 1000)
