"""Checks the requests that the client library sends and the outcomes that it reports, even where a mistake did no harm.

A try is one transmission of a request to one node. A hedge is an extra try, sent while an earlier try is unanswered.

* Outcomes: an error may promise that a request had no effect only if every try definitely failed. An unknown outcome is
  reported only after waiting long enough for the unanswered tries. An acquire with an unknown outcome is cancelled before the
  client lets the cluster forget its request id. A try that has reached a node is never reported as not sent. Marking a key
  as done succeeds only after the cluster has acknowledged it.
* Forced releases: the client acknowledges no forced release while the grant is still on its way. Otherwise the holder would
  never learn of the release. A block whose release is refused as forced does not end normally.
* Hedges: a hedge goes to another node, and not before the hedge delay. While responses are fast, it is not late either.
* Leases: a deadline never exceeds what an acknowledged request justifies, counted from its arrival at the node, with a margin for
  clock drift. Renewals begin on time.

The limits are those of docs/reference/client.md, deliberately not the library's constants. Times are seconds on the client's clock.
"""

from __future__ import annotations

import asyncio
import math
import re
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from holdfast.errors import LimitReached, UnknownOutcome, Unreachable
from holdfast.stores.connection.transport import NotSent, Response
from holdfast.table import operations
from holdfast.wire import MS_PER_SECOND, Code
from holdfast_jepsen.sim.net.addresses import host_of
from holdfast_jepsen.workload.recorder import ACQUIRE, CANCEL, COMPLETE, OPEN, RELEASE, RENEW

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.api.asynchronous import AsyncClient
    from holdfast.locks.sessions.lease import Lease
    from holdfast.protocol.requests import Request
    from holdfast_jepsen.workload.recorder import TryOutcome

HEDGE_DELAY: Final = 0.35
SLOW_RESPONSE: Final = 0.17
SLOW_RESPONSE_MEMORY: Final = 5.0
"""How long a response slower than `SLOW_RESPONSE` may lengthen the hedge delay."""
PATIENCE: Final = 3.0
"""How long a client awaits an unanswered request after a node has refused its hedge. A timeout or second refusal ends the wait."""
RENEWAL_TTL_FRACTION: Final = 1 / 3
DRIFT_MARGIN: Final = 0.008
"""The fraction of a lease that is lost if the client's clock is 0.4 % slow, and the cluster's as much too fast."""
TOLERANCE: Final = 0.03
NO_EFFECT_CODES: Final = frozenset({Code.NO_LEADER, Code.OVERLOADED, Code.LIMIT_REACHED})
"""The refusals that say nothing about the other tries of a request."""
HEARTBEAT_SESSION: Final = re.compile("[0-9a-f]{64}")
"""The id of a reconciler's heartbeat, a session that holds no lock and whose lease no client relies on."""
LEASE_REQUESTS: Final[dict[type, type]] = {
    operations.OpenSession: OPEN,
    operations.RenewSession: RENEW,
    operations.Acquire: ACQUIRE,
}


@dataclass(slots=True)
class _Try:
    endpoint: str
    sent_at: float
    is_open: bool = True
    may_have_applied: bool = True
    may_have_arrived: bool = True


@dataclass(slots=True)
class _Call:
    """One request to acquire a lock or to mark its key as done, with every transmission of that request."""

    request: Any
    tries: list[_Try] = field(default_factory=list)
    is_decided: bool = False
    """Whether the lock table has responded to this request or to its cancellation."""
    is_cancelled: bool = False
    """Whether a cancellation was sent. A lock call may wait for that before it raises."""
    has_succeeded: bool = False
    limit_refusals: int = 0
    arrivals: Counter[str] = field(default_factory=Counter)
    """The number of tries of this request that each node has admitted."""

    @property
    def is_in_doubt(self) -> bool:
        return not self.is_decided and any(each.may_have_applied for each in self.tries)

    def __str__(self) -> str:
        if type(self.request) is ACQUIRE:
            return f"acquire {self.request.request_id} of session {self.request.session}"
        return f"the completion of token {self.request.token}"


class ClientRequestChecker:
    """Observes the requests of one client process, and calls `report` with each violation.

    `ran_since(instant)` must return whether that process has run without a pause since `instant`. `timeout` is the request timeout
    with which the process has configured the client library, in seconds.
    """

    hedge_delay_max = HEDGE_DELAY

    def __init__(
        self,
        now: Callable[[], float],
        ran_since: Callable[[float], bool],
        timeout: float,
        report: Callable[[str], None],
    ) -> None:
        self._now = now
        self._ran_since = ran_since
        self._timeout = timeout
        self._report = report
        self._libraries: list[AsyncClient] = []
        self._acquires: dict[Any, dict[Any, _Call]] = {}
        """The acquires that are not settled yet, by session and request id."""
        self._latest_calls: dict[str, _Call] = {}
        """The latest acquire or completion of each running lock call, by its context."""
        self._contexts: dict[int, str] = {}
        """The context of each granted token."""
        self._released_tokens: set[int] = set()
        """The tokens that were released before their grant had arrived."""
        self._is_release_forced: dict[int, bool] = {}
        """For each token whose release was answered, whether every answer has said that an operator ended the hold."""
        self._abandoned_at: dict[tuple[Any, Any], float] = {}
        """When the caller left each acquire in doubt, until its cancellation is due."""
        self._admitted_at: dict[tuple[str, str, type], float] = {}
        self._justified_deadlines: dict[str, float] = {}
        self._renewals: dict[str, tuple[float, float]] = {}
        """By session: when its last renewal was admitted and acknowledged, until the next one is sent."""
        self._slow_response_at = -math.inf

    def add_library(self, library: AsyncClient) -> None:
        """Include the session leases of `library`, a newly created `AsyncClient`, in all later checks."""
        self._libraries = [each for each in self._libraries if not each._core.sessions.is_closed]
        self._libraries.append(library)

    def record_submission(self, node: str, operation: Any) -> None:
        """Record that `node` has accepted an operation from the observed client for processing."""
        if (kind := LEASE_REQUESTS.get(type(operation))) is not None:
            self._admitted_at[node, operation.session, kind] = self._now()
        if kind is ACQUIRE and (call := self._find_acquire(operation)):
            call.arrivals[node] += 1
            self._check_arrivals(call, node)

    def begin_try(self, endpoint: str, request: Request) -> Callable[[TryOutcome], None]:
        """Check a request that the client is about to send to `endpoint`, and the deadlines of the client's leases.

        Return a callback that must be called with the response or the transport error.
        """
        sent = _Try(endpoint, self._now())
        leases = {
            session.id: session.lease
            for library in self._libraries
            for session in library._core.sessions._open
            if not session.ended.done()
        }
        self._check_deadlines(leases)
        self._check_cancellations(request, leases)
        if type(request) is RELEASE and request.token not in self._contexts:
            self._released_tokens.add(request.token)
        if type(request) is RENEW and request.session in leases:
            self._check_renewal(request.session, leases[request.session].ttl)
        if (call := self._find_call(request)) is not None:
            if type(request) is ACQUIRE and call.tries and call.tries[-1].is_open:
                self._check_hedge(call, sent)
            call.tries.append(sent)
        return lambda outcome: self._finish_try(request, call, sent, outcome)

    def begin_lock_call(self, context: str) -> None:
        """Do nothing, because this checker first looks at a lock call when it sends a request."""

    def end_lock_call(self, context: str, error: BaseException | None) -> None:
        """Check that the result of a lock call (`error`, or None for success) agrees with the responses to its requests."""
        call = self._latest_calls.pop(context, None)
        if call and error is None and type(call.request) is COMPLETE and not call.has_succeeded:
            self._report(f"{call} was not acknowledged, but its call returned")
        if call is None or not call.is_in_doubt:
            return
        if isinstance(error, Unreachable | LimitReached):
            self._report(f"{call} may have taken effect, but raised {type(error).__name__}")
        waited = self._now() - call.tries[0].sent_at
        is_early = waited < min(self._timeout, PATIENCE) - TOLERANCE and call.limit_refusals <= 1
        if isinstance(error, UnknownOutcome) and is_early and any(a.is_open for a in call.tries):
            self._report(f"{call} was given up after {waited:.2f} s, with a try still open")
        is_abandoned = isinstance(error, UnknownOutcome | asyncio.CancelledError)
        if is_abandoned and type(call.request) is ACQUIRE:
            self._abandoned_at[call.request.session, call.request.request_id] = self._now()

    def check_normal_exit(self, token: int) -> None:
        """Check that the block of `token`, which has just ended without an exception, had no evidence of a loss."""
        if self._is_release_forced.pop(token, False):
            self._report(f"the block of token {token} ended normally after a forced release")

    def _find_acquire(self, request: Any) -> _Call | None:
        return self._acquires.get(request.session, {}).get(request.request_id)

    def _find_context(self, request: Any) -> str:
        if type(request) is ACQUIRE:
            return (request.context or "").partition(" ")[0]
        return self._contexts.get(getattr(request, "token", 0), "")

    def _find_call(self, request: Any) -> _Call | None:
        context = self._find_context(request)
        if type(request) is ACQUIRE and request.request_id is not None:
            acquires = self._acquires.setdefault(request.session, {})
            for number in [each for each in acquires if each <= (request.settled or 0)]:
                if (settled := acquires.pop(number)).is_in_doubt:
                    self._report(f"{settled} was settled while its outcome was unknown")
            if request.request_id not in acquires:
                acquires[request.request_id] = self._latest_calls[context] = _Call(request)
            return acquires[request.request_id]
        if type(request) is COMPLETE and context:
            call = self._latest_calls.get(context)
            if call is None or type(call.request) is not COMPLETE:
                call = self._latest_calls[context] = _Call(request)
            return call
        return None

    def _finish_try(
        self, request: Any, call: _Call | None, sent: _Try, outcome: TryOutcome
    ) -> None:
        sent.is_open = False
        if not isinstance(outcome, Response):
            sent.may_have_applied = sent.may_have_arrived = not isinstance(outcome, NotSent)
            if call is not None:
                self._check_arrivals(call, host_of(sent.endpoint))
            return
        if self._now() - sent.sent_at > SLOW_RESPONSE and not getattr(request, "wait_ms", 0):
            self._slow_response_at = self._now()
        sent.may_have_applied = outcome.code not in NO_EFFECT_CODES
        if call is not None:
            call.limit_refusals += outcome.code == Code.LIMIT_REACHED
            call.has_succeeded |= outcome.code is None
            if not call.is_decided and outcome.body.get("token") in self._released_tokens:
                self._report(f"the forced release of {call} was acknowledged before its grant came")
        if type(request) is RELEASE and outcome.code not in NO_EFFECT_CODES:
            was_forced = self._is_release_forced.get(request.token, True)
            is_forced = outcome.body.get("ended") == "forced"
            self._is_release_forced[request.token] = was_forced and is_forced
        if type(request) is CANCEL:
            call = self._find_acquire(request)
        if call is not None and sent.may_have_applied and outcome.code != Code.UNKNOWN_OUTCOME:
            call.is_decided = True
        grants_lease = outcome.code is None and type(request) in LEASE_REQUESTS.values()
        if grants_lease and not HEARTBEAT_SESSION.fullmatch(request.session):
            self._record_lease(request, outcome)

    def _record_lease(self, request: Any, response: Response) -> None:
        session = request.session
        admitted_at = self._admitted_at[host_of(response.endpoint), session, type(request)]
        remaining = response.body["remaining_ms"] / MS_PER_SECOND * (1 - DRIFT_MARGIN)
        known = self._justified_deadlines.get(session, -math.inf)
        self._justified_deadlines[session] = max(known, admitted_at + remaining)
        if type(request) is ACQUIRE:
            self._contexts[response.body["token"]] = self._find_context(request)
        else:
            latest = max(admitted_at, self._renewals.get(session, (admitted_at,))[0])
            self._renewals[session] = latest, self._now()

    def _check_arrivals(self, call: _Call, node: str) -> None:
        sent = sum(a.may_have_arrived and host_of(a.endpoint) == node for a in call.tries)
        if call.arrivals[node] > sent:
            self._report(f"a try of {call} has reached {node}, but was reported as not sent")

    def _check_deadlines(self, leases: dict[str, Lease]) -> None:
        for session, lease in leases.items():
            if (excess := lease.deadline - self._justified_deadlines[session]) > 0:
                self._report(
                    f"session {session} is trusted {excess:.3f} s longer than its acknowledged requests justify"
                )

    def _check_renewal(self, session: str, ttl: float) -> None:
        if (renewal := self._renewals.pop(session, None)) is not None:
            admitted_at, acknowledged_at = renewal
            late = self._now() - max(admitted_at + ttl * RENEWAL_TTL_FRACTION, acknowledged_at)
            if late > TOLERANCE and self._ran_since(admitted_at):
                self._report(f"the renewal of session {session} began {late:.2f} s late")

    def _check_cancellations(self, request: Any, leases: dict[str, Lease]) -> None:
        if type(request) is CANCEL and (call := self._find_acquire(request)):
            call.is_cancelled = True
        for (session, number), since in list(self._abandoned_at.items()):
            if self._now() > since + TOLERANCE:
                del self._abandoned_at[session, number]
                call = self._acquires[session].get(number)
                is_open = call and call.is_in_doubt and not call.is_cancelled
                if is_open and session in leases and self._ran_since(since):
                    self._report(f"{call} was abandoned with an unknown outcome, and not cancelled")

    def _check_hedge(self, call: _Call, hedge: _Try) -> None:
        previous = call.tries[-1]
        delay = hedge.sent_at - previous.sent_at
        if hedge.endpoint == previous.endpoint:
            self._report(f"{call} was hedged to the silent node {hedge.endpoint}")
        if delay < HEDGE_DELAY - TOLERANCE:
            self._report(f"{call} was hedged after only {delay:.3f} s")
        is_fast = self._slow_response_at < previous.sent_at - SLOW_RESPONSE_MEMORY
        is_due = len(call.tries) == 1 and not call.request.wait_ms and is_fast
        is_late = is_due and delay > self.hedge_delay_max + TOLERANCE
        if is_late and self._ran_since(previous.sent_at):
            self._report(f"{call} was not hedged for {delay:.2f} s")
