"""The acquire loop, which asks the store for a lock until it is granted or finally refused.

    1. admission  ---->  2. one request  ---->  3. the decision to try again  ---->  an exception
         ^                     |                          |
         |                     +--> the lock              |
         +------------------------------------------------+

Step 1 takes a place. A call with a wait passes it to a `Waiter`, which admits each of its requests. Step 2 makes an
`AcquireRequest`, and withdraws it unless it brings the lock. Step 3 decides by its outcome:

    the outcome                                 a call without a wait        a call with a wait
    "a key is held"                             raises `NotAcquired`         goes on as its `Waiter` says
    "the caller waits for its own lock"         (does not happen)            pauses, if that lock is being released
    lapsed, or "the session has ended"          asks again, up to 3 times    asks again, also while its wait lasts
    any other refusal                           raises it                    raises it

* A request after the end of a session opens a new one. If that happens too often, the call raises `SessionLost`.
  A session that ends before its opening is answered counts like any other.
* All steps share one deadline: the client's `timeout` after the end of the wait. Only the queue for places postpones it.
* An acquire is admitted before it opens a session or takes a request id, so a queued one has nothing to withdraw.
* A grant reaches the caller only while its session is certainly alive. A lock that is granted too late is released.
* Cancellation never leaks a lock. The request is withdrawn if the task is cancelled before the grant is delivered, and the task
  is not suspended between the delivery and the caller's code. The cancelled caller waits briefly for the withdrawal.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from holdfast import wire
from holdfast.errors import Refused, SessionLost
from holdfast.locks import tracing
from holdfast.locks.acquiring.acquire_request import (
    NO_WAIT,
    NOT_WAITING,
    AcquireRequest,
    Lapse,
    WaitEnds,
)
from holdfast.locks.acquiring.waiter import Waiter
from holdfast.locks.grant import hold_of, running_grant
from holdfast.locks.options import DEFAULTS
from holdfast.locks.sessions.hold import ClientHold
from holdfast.protocol.decoding import decode_problem
from holdfast.results.granted import GrantResponse
from holdfast.results.refusals import HELD_CODES
from holdfast.stores.connection.admission import CONTINUING, NEW
from holdfast.stores.connection.error_responses import error_from_response
from holdfast.stores.connection.requester import SESSION_GONE_CODES

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from holdfast.locks.acquiring.acquire_steps import AcquireCall, AcquireSteps
    from holdfast.locks.options import LockOptions
    from holdfast.locks.sessions.session import Session
    from holdfast.stores.connection.transport import Response

SESSION_REPLACEMENTS_MAX: Final = 3
"""The number of sessions that an acquire may replace before it raises `SessionLost`, once its wait is over."""
REPLACEMENT_PAUSES_SECONDS: Final = (0.0, 0.2, 0.4, 0.8, 1.0)
"""The pause before each replacement of a session. The last one is repeated."""
OWN_RELEASE_SECONDS: Final = 0.05
"""The pause before retrying a waiting acquire that reached the cluster ahead of the same caller's earlier release."""

NEW_SESSION_CODES: Final = SESSION_GONE_CODES | {wire.Code.NOT_HELD}
"""The refusals which say that the session, or a grant whose response was lost, has ended. They say nothing about the keys."""


class Takeover(NamedTuple):
    """A blocking caller's acquire, at the point where the event loop takes it over.

        the calling thread has                        the event loop
        made no request                               runs the whole acquire
        registered a request, but could not send it   sends it, or starts afresh if it would overtake a queued call by now
        sent it, and has a refusal or no response     continues it under the same request id, without queueing for a place
        a grant, on a session that is not healthy     checks the grant like one of its own

    The loop returns a hold that the caller has not entered. The calling thread must then take delivery (`ClientHold.enter`) or
    give the hold back. After an exception, that thread also gives back the hold of its own request, which is safe to repeat.
    """

    started_at: float
    """The time of the call, from which its wait counts."""
    request: AcquireRequest | None = None


class AcquireLoop:
    """The state of one acquire on the event loop. `takeover` is given if the caller is a blocking one.

    Without `may_queue`, a call with a wait is refused like one without. Its wait then only lets it outlast an outage.
    """

    def __init__(
        self,
        steps: AcquireSteps,
        call: AcquireCall,
        takeover: Takeover | None,
        may_queue: bool = True,
    ) -> None:
        self._steps = steps
        self._admission = steps.requester.admission
        self._clock = steps.requester.clock
        self._call = call
        self._may_queue = may_queue
        self._wait_seconds = 0.0
        self._has_dedicated_session = False
        if call.options is not DEFAULTS:
            self._wait_seconds = call.options.wait_seconds
            self._has_dedicated_session = call.options.session_ttl(steps.settings.ttl) is not None
        self._is_blocking = takeover is not None
        self._begun_request: AcquireRequest | None = None
        """The request that a blocking caller has begun, until the loop continues it."""
        if takeover is None:
            self._started_at = self._clock.now() if call.started_at is None else call.started_at
        else:
            self._started_at = takeover.started_at
            self._begun_request = takeover.request
        self._wait_from = self._started_at
        """The time from which the caller's wait counts: its call, or the end of its queueing for a place."""
        self._waiter: Waiter | None = None
        """The owner of the permit of a call with a wait. A call without one keeps its place until it ends."""
        self._last_hold: ClientHold | None = None
        self._replaced_sessions = 0

    async def run(self) -> ClientHold:
        """Return the lock, or raise the reason why the caller does not get it."""
        if self._begun_request is None:
            caller_name = self._steps.check_call(self._call, self._may_queue)
            has_place = self._admission.places.try_enter()
        else:
            caller_name = self._begun_request.caller_name  # its thread has checked the call
            has_place = self._adopt_or_discard(self._begun_request)
        if not has_place:
            await self._queue_for_place()
            self._wait_from = self._clock.now()  # so that a long batch costs no call its lock
        try:
            if self._wait_seconds > 0 and self._may_queue:
                self._pass_place_to_waiter()
            while True:
                if self._waiter is not None:
                    await self._waiter.wait_for_permit()
                outcome = await self._request_once(caller_name)
                if isinstance(outcome, ClientHold):
                    break
                await self._prepare_next_request(outcome)
        except BaseException as error:
            self._leave_admission(is_granted=False)  # first, because the withdrawal needs a place
            if isinstance(error, asyncio.CancelledError) and self._last_hold is not None:
                await self._last_hold.session.wait_for_cleanup(self._last_hold)
            raise
        try:
            self._leave_admission(is_granted=True)
        except BaseException:  # from a signal handler
            outcome.give_back(self._call.user)
            outcome.session.clean_up(outcome)
            raise
        return outcome

    # -- 1. admission

    def _adopt_or_discard(self, begun: AcquireRequest) -> bool:
        """Admit a blocking caller's request as `Takeover` says. Return whether the call has a place."""
        if begun.is_sent:
            self._admission.places.enter_now()
            return True
        if not self._admission.is_clear(self._call.keys):
            begun.hold.refuse()  # nothing was sent, so there is nothing to cancel
            begun.session.clean_up(begun.hold)
            self._begun_request = None
        return self._admission.places.try_enter()

    def _queue_for_place(self) -> Awaitable[None]:
        """Wait for a place, without a time limit. The caller's wait begins afterwards."""
        self._steps.check_open()
        is_holding = self._steps.holds.is_holding(self._call.holder)
        rank = CONTINUING if is_holding else rank_new_acquire()
        return self._admission.places.enter(rank, self._started_at + self._wait_seconds)

    def _pass_place_to_waiter(self) -> None:
        wait_until = self._wait_from + self._wait_seconds
        self._waiter = Waiter(self._steps.requester, self._steps.holds, self._call, wait_until)
        is_sent = self._begun_request is not None and self._begun_request.is_sent
        self._waiter.begin(is_sent=is_sent)

    def _leave_admission(self, *, is_granted: bool) -> None:
        if self._waiter is None:
            self._admission.places.leave()
        else:
            self._waiter.end(is_granted=is_granted)

    # -- 2. one request

    async def _request_once(self, caller_name: str) -> ClientHold | Response | Lapse:
        """Make one request, or continue the begun one. Return the lock, the store's refusal, or `LAPSED`."""
        request = self._begun_request
        self._begun_request = None
        if request is None:
            session = self._find_open_session() or await self._open_session()
            if session is None:
                return Lapse.LAPSED
            hold = ClientHold(session, session.lease, self._clock, self._call.holder)
            request = AcquireRequest(
                self._steps, self._call, caller_name, session, hold, session.format_level
            )
        self._last_hold = request.hold
        has_lock = False
        try:
            if not request.register():
                return Lapse.LAPSED
            ends = self._find_wait_ends() if self._wait_seconds > 0 else NO_WAIT
            sending = request.send(ends, self._find_deadline())
            if tracing.recorder is not None and ends.at_store > self._clock.now():
                sending = tracing.recorder.trace_wait(sending, self._call.keys, _name_answer)
            outcome = await sending
            if not isinstance(outcome, GrantResponse):
                return outcome
            has_lock = self._take_grant(request, outcome)
            return request.hold if has_lock else Lapse.LAPSED
        finally:
            if not has_lock:
                request.withdraw()
            if self._has_dedicated_session:
                request.session.stop_accepting_acquires()  # so that it ends with its only hold

    def _find_wait_ends(self) -> WaitEnds:
        if self._waiter is None:
            return WaitEnds(at_store=NOT_WAITING, of_caller=self._find_end_of_wait())
        return self._waiter.find_wait_ends()

    def _find_open_session(self) -> Session | None:
        if self._has_dedicated_session:
            return None
        return self._steps.sessions.shared_session_if_usable(self._clock.now())

    async def _open_session(self) -> Session | None:
        """Return a session, or None if it has ended before its opening was answered, as after a lost response or a pause."""
        give_up_at = self._find_deadline()
        try:
            if self._last_hold is None:  # the lock has not been requested yet
                return await self._steps.open_first_session(
                    self._call, self._started_at, give_up_at
                )
            return await self._steps.open_replacement_session(self._call, give_up_at)
        except Refused as refusal:
            if refusal.code not in SESSION_GONE_CODES:
                raise
            return None

    def _take_grant(self, request: AcquireRequest, response: GrantResponse) -> bool:
        """Turn the store's grant into the caller's lock. Return False if it comes too late for the session or the client."""
        hold = request.hold
        self._admission.note_answer(self._clock.now())
        if not request.accept(response) or self._steps.sessions.is_closed:
            return False
        if self._is_blocking:
            if hold.remaining() <= 0.0:  # the calling thread takes delivery itself
                return False
        elif not hold.enter(self._call.user, self._call.stop_body):
            return False
        request.session.start_monitoring(hold)
        if self._admission.held_back:
            self._admission.wake_waiters_of(self._call.holder)
        return True

    # -- 3. the decision to try again

    async def _prepare_next_request(self, refusal: Response | Lapse) -> None:
        """Raise unless the acquire should go on, and pause if it must. The table at the top has the cases."""
        if refusal is Lapse.LAPSED or refusal.code in NEW_SESSION_CODES:
            await self._pause_before_new_session()
            return
        now = self._clock.now()
        self._admission.note_answer(now)
        wait_until = self._find_end_of_wait()
        if self._waiter is not None and refusal.code in HELD_CODES:
            self._steps.check_open()
            self._waiter.note_refusal(refusal)
        elif now < wait_until and _is_behind_own_release(refusal, self._call.options):
            await self._clock.sleep_until(min(now + OWN_RELEASE_SECONDS, wait_until))
        else:
            raise error_from_response(refusal, self._call.keys)

    async def _pause_before_new_session(self) -> None:
        self._steps.check_open()
        index = min(self._replaced_sessions, len(REPLACEMENT_PAUSES_SECONDS) - 1)
        self._replaced_sessions += 1
        now = self._clock.now()
        check_replacements(self._replaced_sessions, now, self._find_end_of_wait())
        resume_at = min(now + REPLACEMENT_PAUSES_SECONDS[index], self._find_deadline())
        await self._clock.sleep_until(resume_at)

    def _find_end_of_wait(self) -> float:
        """Return the time at which the caller's wait ends. For a call without a wait, that time has passed."""
        if self._waiter is None:
            return self._wait_from + self._wait_seconds
        return self._waiter.deadline.ends_at

    def _find_deadline(self) -> float:
        """Return the time at which the call gives up on a store that does not answer."""
        counted_from = self._find_end_of_wait()
        if self._waiter is not None:
            counted_from = max(counted_from, self._waiter.placed_at)
        return counted_from + self._admission.timeout


def rank_new_acquire() -> float:
    """Return the rank, in the queue for places, of an acquire whose own task or thread holds no lock.

    It is `NEW`, unless the call comes from a child task of a decorated function, such as a `once`. It then continues that
    function's work, and ranks between `CONTINUING` and `NEW`. The function that began last goes first.
    """
    grant = running_grant.get()
    if grant is None:
        return NEW
    return -hold_of(grant).response.sent_at


def check_replacements(replaced: int, now: float, wait_until: float) -> None:
    """Raise `SessionLost` if an acquire has had to replace its session too often and its deadline `wait_until` has passed."""
    if replaced > SESSION_REPLACEMENTS_MAX and now >= wait_until:
        raise SessionLost("the session ended repeatedly during the acquire; retry, or raise ttl")


def _name_answer(answer: GrantResponse | Response | Lapse) -> str:
    """Return the outcome of a wait span."""
    if isinstance(answer, GrantResponse):
        return "granted"
    if answer is Lapse.LAPSED:
        return "lapsed"
    return "timeout" if answer.code == wire.Code.WAIT_TIMEOUT else "refused"


def _is_behind_own_release(response: Response, options: LockOptions) -> bool:
    """Return whether the cluster sees the caller waiting for itself.

    `check_call` has ruled that out, except between shared holds. So the hold is one that is being released in the background.
    """
    is_deadlock = response.code == wire.Code.DEADLOCK and options.mode == "exclusive"
    return is_deadlock and len(decode_problem(response.body).cycle or ()) == 1
