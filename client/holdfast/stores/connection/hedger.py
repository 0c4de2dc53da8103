"""Request hedging: if a node does not respond in time, fail over so that a duplicate request goes to another node.

`hedging.py` decides the timing. The wait methods here return None when a duplicate is due, and `Requester` then sends it.

A renewal's hedge waits at least for a third of the time until its lease is at risk. That is 1.1 s with the default TTL, and never
more than 5 s. Each further hedge comes sooner, because less time is left.

With three or more endpoints, a client opens one stream at a time to each of them. Its lock calls, renewals and their hedges wait
for that handshake, which may take 6 s, or 2 s before the client has had a stream. While several handshakes are overdue, the client
keeps one, and starts the others anew as its hedges return to them. With fewer endpoints, which may be proxies, a hedge takes a new
connection, because only that can get past a frozen node. Plain HTTP needs a connection for each request in flight.

While acquires wait at a node, the client probes that node every 0.6 s, and moves them to another node if it is silent. Without the
stream and with fewer than three endpoints, it resends them at growing intervals instead.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from holdfast.protocol.requests import RenewBody
from holdfast.protocol.stream_entries import ProblemEntry
from holdfast.runtime.background import start_task
from holdfast.stores.connection.hedging import (
    HEDGE_DELAY_SECONDS,
    HEDGE_DELAY_SECONDS_MAX,
    LATENCY_FACTOR,
    HedgePolicy,
)
from holdfast.stores.connection.retry import LAST_TRY_SECONDS_MIN, RepeatBudget
from holdfast.stores.connection.stream.stream_frames import Entry, is_session_request

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from holdfast.protocol.requests import Request
    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.endpoints import Endpoints
    from holdfast.stores.connection.failures import RetryableFailure
    from holdfast.stores.connection.open_tries import OpenTries
    from holdfast.stores.connection.transport import HedgingTransport, Response

RECHECK_SECONDS: Final = HEDGE_DELAY_SECONDS / 2
"""The interval at which an overdue request asks again whether it may be hedged."""
PROBE_INTERVAL_SECONDS: Final = 0.6
"""The pause between probes. The pause plus the hedge delay is shorter than two consecutive leader elections."""


class _Probing(Struct):
    task: asyncio.Task[None]
    waiters: int = 0


class LivenessMonitor:
    """Detects unresponsive nodes by probing each endpoint where this client is waiting for a lock.

    A waiting acquire gets no response until the lock is free, so its silence proves nothing. All acquires at a node share a probe.
    """

    def __init__(self, clock: Clock, policy: HedgePolicy) -> None:
        self._clock = clock
        self._policy = policy
        self._probing: dict[str, _Probing] = {}

    @contextmanager
    def watch(self, transport: HedgingTransport, endpoint: str) -> Iterator[asyncio.Task[None]]:
        """Probe an endpoint during the block, and yield a shared task that ends when a probe gets no response."""
        probing = self._probing.get(endpoint)
        if probing is None or probing.task.done():
            work = self._probe_until_silent(transport, endpoint)
            probing = _Probing(start_task(work, "probe"))
            self._probing[endpoint] = probing
        probing.waiters += 1
        try:
            yield probing.task
        finally:
            probing.waiters -= 1
            if probing.waiters == 0:
                probing.task.cancel()
                if self._probing.get(endpoint) is probing:
                    del self._probing[endpoint]

    async def _probe_until_silent(self, transport: HedgingTransport, endpoint: str) -> None:
        clock, policy = self._clock, self._policy
        while await transport.probe(endpoint, seconds=policy.delay(clock.now())):
            policy.record_response(clock.now())
            await clock.sleep_until(clock.now() + PROBE_INTERVAL_SECONDS)


class Hedger:
    """Decides when a client duplicates a slow request to another node. `get_transport` returns the client's current transport."""

    def __init__(
        self, clock: Clock, endpoints: Endpoints, get_transport: Callable[[], HedgingTransport]
    ) -> None:
        self.policy: Final = HedgePolicy()
        self.budget: Final = RepeatBudget()
        self._clock = clock
        self._endpoints = endpoints
        self._get_transport = get_transport
        self._liveness = LivenessMonitor(clock, self.policy)
        endpoints.on_new_leader = self.policy.forget_slow_responses

    async def wait_for_response(
        self,
        tries: OpenTries,
        request: Request,
        delay_max: float,
        give_up_at: float,
        *interrupts: asyncio.Future[str],
    ) -> Response | RetryableFailure | None:
        """Wait for a request's response or failure. Return None if a duplicate request is due, or one of `interrupts` is done."""
        # A listing or a search of the history may take long on a healthy node.
        delay = self._delay(tries) if is_session_request(request) else HEDGE_DELAY_SECONDS_MAX
        due_at = tries.sent_at + min(delay, delay_max)
        while (outcome := await tries.wait(due_at, *interrupts)) is None:
            now = self._clock.now()
            if any(each.done() for each in interrupts):
                break
            if now + LAST_TRY_SECONDS_MIN >= give_up_at:
                due_at = math.inf  # the tries time out by themselves
            elif self.try_hedge(tries, tries.sent_at):
                break
            else:
                due_at = now + RECHECK_SECONDS
        return outcome

    async def wait_in_queue(
        self, tries: OpenTries, resend_seconds: float, ended: asyncio.Future[str]
    ) -> Response | RetryableFailure | None:
        """Wait for the outcome of a queued acquire. Return None if the request should be sent again, or the session has ended."""
        transport, number = self._get_transport(), tries.state.tries
        has_stream = tries.endpoint in (getattr(transport, "connections", None) or ())
        if not has_stream and self._endpoints.may_hide_nodes:
            # A proxy gives the probe to any node, which says nothing about the one that has the acquire.
            delay = self.policy.blind_resend_delay(number, self._clock.now())
            resend_seconds = min(delay, resend_seconds)
        resend_at = tries.sent_at + resend_seconds
        # Most waits are short and need no probe. After a resend it starts at once, because this node may be silent too.
        probe_at = tries.sent_at + (0.0 if number > 1 else HEDGE_DELAY_SECONDS)
        while probe_at < resend_at:
            if (outcome := await tries.wait(probe_at, ended)) is not None or ended.done():
                return outcome
            with self._liveness.watch(transport, tries.endpoint) as silence:
                outcome = await tries.wait(resend_at, ended, silence)
            if outcome is not None or ended.done() or not silence.done():
                return outcome
            silence.result()
            now = self._clock.now()
            since = max(tries.sent_at, now - self.policy.delay(now))
            if now >= tries.sent_at + self._delay(tries) and self.try_hedge(tries, since):
                return None
            probe_at = now + RECHECK_SECONDS
        return await tries.wait(resend_at, ended)

    def try_hedge(self, tries: OpenTries, silent_since: float) -> bool:
        """Switch away from an unresponsive endpoint if the policy allows a duplicate request now. Return whether it switched."""
        state, endpoint, now = tries.state, tries.endpoint, self._clock.now()
        if not self.policy.try_hedge(state.hedges, tries.sent_at, now):
            return False
        if state.is_budgeted and not self.budget.try_spend(tries.sent_at, now, is_hedge=True):
            return False
        state.hedges += 1
        state.last_error = f"{endpoint} did not respond within {now - silent_since:.3g} s"
        self._endpoints.fail_over_from(endpoint)
        self.distrust_connection(endpoint, silent_since)
        return True

    def distrust_connection(self, endpoint: str, since: float) -> None:
        """Use a new connection for further requests to the endpoint, unless a request has succeeded there after `since`."""
        self._get_transport().distrust_connection(endpoint, since)

    def record_response(self, request: Request, response: Response) -> None:
        """Update the hedging delay from the latency of `response`, and switch nodes if a follower keeps delaying calls."""
        now, endpoint, policy = self._clock.now(), response.endpoint, self.policy
        policy.record_response(now)
        if not is_session_request(request):
            return
        is_renewal = type(request) is RenewBody
        policy.record_latency(response.sent_at, now, is_renewal=is_renewal)
        if is_renewal:
            return  # it delays no caller, and a fleet that left a slow cluster's nodes would slow them further
        if endpoint != self._endpoints.leader and policy.try_leave_slow_node(now):
            self._endpoints.fail_over_from(endpoint)
            self.distrust_connection(endpoint, now)

    def record_fast_path_result(self, result: object, sent_at: float) -> None:
        """End a row of slow responses if a call of the fast path succeeded quickly. `record_response` never sees such a call."""
        is_fast = (self._clock.now() - sent_at) * LATENCY_FACTOR <= HEDGE_DELAY_SECONDS
        if is_fast and isinstance(result, Entry) and type(result) is not ProblemEntry:
            self.policy.forget_slow_responses()

    def _delay(self, tries: OpenTries) -> float:
        state = tries.state
        margin = state.at_risk_at - tries.sent_at
        return self.policy.delay_after(
            state.hedges, len(self._endpoints), self._clock.now(), margin
        )
