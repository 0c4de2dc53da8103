"""Checks a client that gets far more calls than its admission lets through: more work may make it slower, but never wrong.

* Capacity: the requests in flight fit the places, and the waiting acquires fit the seats.
* Order: few new acquires overtake a release. `ClientRequestChecker` sees to it that no renewal is late.
* While all nodes are healthy, calls never stall, none fails, no lock is lost, and a key that nobody else wants is granted.
* A crowded key may make a call time out, but only one that was itself refused for that key.
* While no node runs, a queued call ends about one timeout after its lease expires. A call that is queued for a place ends about
  one timeout after its `wait`, even if its lease is still valid.
* A call that has ended sends no acquire.
* An idle client has all its places, seats, permits and lines back.

Times are seconds on the client's clock.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Final

from holdfast import errors
from holdfast.stores.connection.admission import CROWDED_KEY_PERMITS, Admission, Capacity
from holdfast.stores.connection.gate import OLDEST_EVERY
from holdfast.table import cleanup
from holdfast_jepsen.sim.checker.client_requests import ClientRequestChecker
from holdfast_jepsen.workload.recorder import ACQUIRE, RELEASE

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.protocol.requests import Request
    from holdfast_jepsen.workload.recorder import TryOutcome

CAPACITY: Final = Capacity(places=4, seats=2, holders=1)
WAITERS_PER_KEY: Final = 2
OWN_PREFIX: Final = "own/"
"""The prefix of the keys that only one call wants."""
CROWDED_DETAIL: Final = cleanup._TRY_AGAIN.detail
POLL_SECONDS: Final = 0.02
"""The interval between two calls of `poll`. It is below the tolerance for a cancel."""
RECOVERY_SECONDS: Final = 2.0
"""The time after a fault in which the nodes elect a leader, and a client finds it."""
QUEUED_TIMEOUTS_MAX: Final = 2.0
"""The longest time in a queue during an outage, in timeouts. Some request must first begin, and then remain unanswered."""
FAILURES: Final = (errors.Unreachable, errors.UnknownOutcome, errors.SessionLost, errors.LockLost)


class OverloadChecker(ClientRequestChecker):
    """Observes a client process that has one library client with the capacity `CAPACITY`. Call `poll` every `POLL_SECONDS`."""

    hedge_delay_max = math.inf  # a hedge may have to wait for the budget

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._calls: dict[str, float] = {}
        """When each running lock call began, by context."""
        self._unsent: dict[str, float] = {}
        """The same, for the calls that have sent no acquire."""
        self._open_tries: dict[object, Any] = {}
        self._overtakers: dict[int, set[int]] = {}
        """For the token of each release that is due and not sent: the request ids of the acquires that went first."""
        self._progressed_at = self._disturbed_at = self._now()
        self._running_at = self._now()
        """The last time at which at least one node was running."""
        self._leased_at = self._running_at
        """The last time at which a node was running or the client still had a session. Waiters may stay queued until then."""

    def begin_lock_call(self, context: str) -> None:
        """Record that a lock call has begun."""
        if not self._calls:
            self._progressed_at = self._now()
        self._calls[context] = self._unsent[context] = self._now()

    def expect_release(self, token: int) -> None:
        """Record that the body of the lock `token` has ended."""
        self._overtakers[token] = set()

    def begin_try(self, endpoint: str, request: Request) -> Callable[[TryOutcome], None]:
        """Also check that the request is in turn, and count it as in flight until its outcome."""
        if type(request) is RELEASE:
            self._overtakers.pop(request.token, None)
        elif type(request) is ACQUIRE:
            self._check_turn(request)
        finish = super().begin_try(endpoint, request)
        self._open_tries[finish] = request

        def finish_try(outcome: TryOutcome) -> None:
            del self._open_tries[finish]
            finish(outcome)

        return finish_try

    def end_lock_call(self, context: str, error: BaseException | None) -> None:
        """Also check that the call has not failed on a healthy cluster."""
        super().end_lock_call(context, error)
        self._progressed_at = self._now()
        was_sent = self._unsent.pop(context, None) is None
        for token in [each for each in self._overtakers if self._contexts[each] == context]:
            del self._overtakers[token]
        is_healthy = self._calls.pop(context) > self._disturbed_at + RECOVERY_SECONDS
        is_forced = isinstance(error, errors.LockLost) and error.code is errors.LossCode.FORCED
        is_crowded = isinstance(error, errors.HoldfastError) and CROWDED_DETAIL in str(error)
        if is_crowded and not was_sent:
            self._report(f"call {context} failed because of another call's crowded key: {error!r}")
        is_denied = isinstance(error, errors.NotAcquired) and error.keys[0].startswith(OWN_PREFIX)
        has_failed = is_denied or isinstance(error, FAILURES)
        if is_healthy and has_failed and not (is_forced or is_crowded):
            self._report(f"call {context} failed on a healthy cluster: {error!r}")

    def poll(self, *, is_healthy: bool, is_down: bool) -> None:
        """Check the requests in flight and the running calls. `is_healthy` and `is_down` are true if they apply to all nodes."""
        now = self._now()
        self._disturbed_at = self._disturbed_at if is_healthy else now
        self._running_at = self._running_at if is_down else now
        if not is_down or self._libraries[0]._core.sessions:  # a waiter lasts as long as its lease
            self._leased_at = now
        if self._admission.places.free <= 0:
            self._abandoned_at = dict.fromkeys(self._abandoned_at, now)  # a cancel needs a place
        if requests := self._list_in_flight():
            self._progressed_at = now
            self._check_capacity(requests)
        idle = now - max(self._progressed_at, self._disturbed_at + RECOVERY_SECONDS)
        if self._calls and idle > self._timeout:
            self._report(
                f"none of {len(self._calls)} calls has ended or had a request in flight for {idle:.1f} s"
            )
        overdue_before = now - QUEUED_TIMEOUTS_MAX * self._timeout
        first_wait_end = min(self._admission.places.queued.values(), default=math.inf)
        if max(first_wait_end, self._running_at) < overdue_before:
            self._report(
                f"a call still waits for a place after {now - self._running_at:.1f} s of an outage"
            )
        unsent = sum(each < overdue_before for each in self._unsent.values())
        # A call with a place or a seat has left the queue, and has its own timeout to open a session.
        if self._leased_at < overdue_before and unsent > CAPACITY.places + self._admission.seated:
            self._report(
                f"{unsent} calls are still unsent after {now - self._running_at:.1f} s of an outage"
            )

    def check_idle(self) -> None:
        """Check that nothing is taken, except for the places of background releases and cancels. All calls must have ended."""
        admission, library = self._admission, self._libraries[0]
        cleanups = sum(len(each._cleaning) for each in library._core.sessions._open)
        if not 0 <= admission.capacity.places - admission.places.free <= cleanups:
            self._report(f"an idle client has {admission.places.free} free places")
        if admission.crowded_key_permits.free != CROWDED_KEY_PERMITS or admission.long_turns:
            self._report("an idle client has kept a permit for a crowded key, or a long turn")
        if admission.lines or admission.held_back or admission.seated:
            self._report(
                f"an idle client has {admission.seated} seats taken, and lines {[*admission.lines]}"
            )

    @property
    def _admission(self) -> Admission:
        # Not `_requester`: the checker also runs on the loops of other processes, and the client would serve those too.
        return self._libraries[0]._core.requester.admission

    def _check_turn(self, request: Any) -> None:
        if (context := self._find_context(request)) not in self._calls:
            self._report(f"acquire {request.request_id} was sent after its call had ended")
        self._unsent.pop(context, None)
        if request.wait_ms or self._find_acquire(request):
            return
        for token, overtakers in self._overtakers.items():
            overtakers.add(request.request_id)
            # Some had their places already, and the oldest get a share of the places that finishing requests want.
            if len(overtakers) > CAPACITY.places + 1 + len(self._calls) // OLDEST_EVERY:
                self._report(f"{len(overtakers)} acquires overtook the release of token {token}")

    def _list_in_flight(self) -> list[Any]:
        """Return one open request for each running call that has any. The last requests of an ended session need no place."""
        sessions = {each.id for each in self._libraries[0]._core.sessions._open}
        by_call = {self._find_context(each): each for each in self._open_tries.values()}
        return [
            each
            for context, each in by_call.items()
            if context in self._calls and each.session in sessions
        ]

    def _check_capacity(self, requests: list[Any]) -> None:
        waiting: list[Any] = [each for each in requests if type(each) is ACQUIRE and each.wait_ms]
        seats_max = sum(CAPACITY[:3]) + 1  # with the turns, and one next seat
        seated = min(self._admission.seated, seats_max)
        if len(requests) > CAPACITY.places + seated or len(waiting) > seated:
            self._report(
                f"{len(requests)} requests are in flight, and {len(waiting)} wait in {seated} seats"
            )
