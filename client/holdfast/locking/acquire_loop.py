"""The acquire loop, which asks the store for a lock until it is granted or finally refused.

    1. admission  ---->  2. one try  ---->  3. the decision to try again  ---->  an exception
                           |     ^                    |
                           v     +--------------------+
                        the lock

A *try* is one request id on one session, and has one `ClientHold`. `Session.acquire` may send it several times, but the store acts
on it once. A try that brings no lock is withdrawn, and then step 3 decides:

    the try has ended with                           a call without a wait      a call with a wait
    "a key is held"                                  raises `NotAcquired`       goes on as its `Waiter` says
    "the caller waits for its own lock"              (does not happen)          pauses; that lock is being released
    any other refusal                                raises it                  raises it
    the end of its session, or too late a grant      tries on a new session     tries on a new session

* An acquire is admitted before it opens a session or takes a request id, so a queued one has nothing to withdraw.
* A grant reaches the caller only while its session is certainly alive. A lock that is granted too late is released.
* Cancellation never leaks a lock. The try is withdrawn if the task is cancelled before the grant is delivered, and the task is
  not suspended between the delivery and the caller's code. The cancelled caller waits briefly for the withdrawal.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from holdfast import tracing, wire
from holdfast.connection.admission import CONTINUING, NEW
from holdfast.connection.error_responses import error_from_response
from holdfast.connection.requester import SESSION_GONE_CODES
from holdfast.errors import SessionLost
from holdfast.grant import hold_of, running_grant
from holdfast.locking import snapshots
from holdfast.locking.waiter import Waiter
from holdfast.options import DEFAULTS
from holdfast.protocol.decoding import decode_problem
from holdfast.results.granted import GrantResponse
from holdfast.results.refusals import HELD_CODES
from holdfast.sessions.hold import ClientHold
from holdfast.sessions.session import NO_WAIT, WaitEnds

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from holdfast.connection.requester import FirstTry
    from holdfast.connection.transport import Response
    from holdfast.locking.acquire_call import AcquireCall, DirectTry, Takeover
    from holdfast.locking.acquire_steps import AcquireSteps
    from holdfast.options import LockOptions
    from holdfast.sessions.session import Session

SESSION_REPLACEMENTS_MAX: Final = 3
"""The number of sessions that an acquire may replace before it raises `SessionLost`, once its wait is over."""
REPLACEMENT_PAUSES_SECONDS: Final = (0.0, 0.2, 0.4, 0.8, 1.0)
"""The pause before each replacement of a session. The last one is repeated."""
OWN_RELEASE_SECONDS: Final = 0.05
"""The pause before retrying a waiting acquire that reached the cluster ahead of the same caller's earlier release."""

NEW_SESSION_CODES: Final = SESSION_GONE_CODES | {wire.Code.NOT_HELD}
"""The refusals which say that the session, or a grant whose response was lost, has ended. They say nothing about the keys."""


class AcquireLoop:
    """The state of one acquire on the event loop. `takeover` is given if the caller is a blocking one."""

    def __init__(self, steps: AcquireSteps, call: AcquireCall, takeover: Takeover | None) -> None:
        self._steps = steps
        self._admission = steps.requester.admission
        self._clock = steps.requester.clock
        self._call = call
        self._wait_seconds = 0.0
        self._has_dedicated_session = False
        if call.options is not DEFAULTS:
            self._wait_seconds = call.options.wait_seconds
            self._has_dedicated_session = call.options.session_ttl(steps.settings.ttl) is not None
        self._is_blocking = takeover is not None
        self._caller_name: str | None = None
        self._direct_try: DirectTry | None = None
        """The try that a blocking caller has begun, until the loop continues it."""
        if takeover is None:
            self._started_at = self._clock.now()
        else:
            self._started_at = takeover.started_at
            self._caller_name = takeover.caller_name
            self._direct_try = takeover.direct_try
        self._wait_from = self._started_at
        self._waiter: Waiter | None = None
        """The owner of the permit of a call with a wait. A call without one keeps its place until it ends."""
        self._last_hold: ClientHold | None = None
        self._replaced_sessions = 0

    async def run(self) -> ClientHold:
        """Return the lock, or raise the reason why the caller does not get it."""
        if not self._caller_name:
            self._caller_name = self._steps.check_call(self._call)
        if not self._try_take_place():
            await self._queue_for_place()
        try:
            if self._wait_seconds > 0:
                await self._begin_wait()
            outcome = await self._try_once()
            while not isinstance(outcome, ClientHold):
                await self._prepare_next_try(outcome)
                outcome = await self._try_once()
        except BaseException as error:
            self._leave_admission(is_granted=False)  # first, because the withdrawal needs a place
            if isinstance(error, asyncio.CancelledError) and self._last_hold is not None:
                await self._last_hold.session.wait_for_cleanup(self._last_hold)
            raise
        self._leave_admission(is_granted=True)
        return outcome

    # -- 1. admission

    def _try_take_place(self) -> bool:
        """Take a place if the call need not queue for one. `Takeover` explains the cases of a direct try."""
        direct = self._direct_try
        if direct is not None:
            if direct.is_sent:
                self._admission.places.enter_now()
                return True
            if not self._admission.is_clear(self._call.keys):
                direct.hold.refuse()
                direct.session.clean_up(direct.hold)
                self._direct_try = None
        return self._admission.places.try_enter()

    async def _queue_for_place(self) -> None:
        """Wait for a place, without a time limit. The caller's wait begins afterwards, so a long batch costs no call its lock."""
        self._steps.check_open()
        is_holding = self._steps.holds.is_holding(self._call.holder)
        rank = CONTINUING if is_holding else rank_new_acquire()
        await self._admission.places.enter(rank, self._started_at + self._wait_seconds)
        self._wait_from = self._clock.now()

    async def _begin_wait(self) -> None:
        """Pass the place to a `Waiter`, and wait until it admits the first try."""
        wait_until = self._wait_from + self._wait_seconds
        self._waiter = Waiter(self._steps.requester, self._steps.holds, self._call, wait_until)
        is_sent = self._direct_try is not None and self._direct_try.is_sent
        await self._waiter.begin(is_sent=is_sent)

    def _leave_admission(self, *, is_granted: bool) -> None:
        if self._waiter is None:
            self._admission.places.leave()
        else:
            self._waiter.end(is_granted=is_granted)

    # -- 2. one try

    async def _try_once(self) -> ClientHold | Response | None:
        """Make one try. Return the lock, the store's refusal, or None if the session ended before the caller had the lock."""
        direct = self._direct_try
        self._direct_try = None
        if direct is None:
            session = self._find_open_session() or await self._open_session()
            hold = ClientHold(session, session.lease, self._clock, self._call.holder)
        else:
            session = direct.session
            hold = direct.hold
        self._last_hold = hold
        has_lock = False
        try:
            if direct is not None:
                response = await self._send(session, hold, direct.outcome)
            elif session.begin_request(hold):
                response = await self._send(session, hold, None)
            else:
                return None
            if not isinstance(response, GrantResponse):
                return response
            has_lock = self._take_grant(session, hold, response)
            return hold if has_lock else None
        finally:
            if not has_lock:
                self._withdraw(session, hold)
            if self._has_dedicated_session:
                session.stop_accepting_acquires()  # so that it ends with its only hold

    def _find_open_session(self) -> Session | None:
        if self._has_dedicated_session:
            return None
        return self._steps.sessions.shared_session_if_usable(self._clock.now())

    async def _open_session(self) -> Session:
        if self._replaced_sessions > 0:
            return await self._steps.open_replacement_session(self._call)
        return await self._steps.open_first_session(self._call, self._started_at)

    def _send(
        self, session: Session, hold: ClientHold, first: GrantResponse | FirstTry | None
    ) -> Awaitable[GrantResponse | Response | None]:
        """Send the request with the wait that the admission allows. `first` is the outcome of a direct try."""
        call = self._call
        ends = NO_WAIT
        if self._waiter is not None:
            ends = WaitEnds(self._waiter.seated_until, self._waiter.deadline.ends_at)
        sending = session.acquire(hold, call.keys, ends, self._caller_name, call.options, first)
        if tracing.recorder is not None and ends.at_store > self._clock.now():
            return tracing.recorder.trace_wait(sending, call.keys)
        return sending

    def _take_grant(self, session: Session, hold: ClientHold, response: GrantResponse) -> bool:
        """Turn the store's grant into the caller's lock. Return False if it comes too late for the session or the client."""
        call = self._call
        self._admission.note_answer(self._clock.now())
        self._steps.create_grant(hold, response, call.options)
        if snapshots.readers and not self._is_blocking and not hold.is_attempt:
            snapshots.warn_of_old_snapshot(hold)
        if not session.accept_grant(hold, call.user) or self._steps.sessions.is_closed:
            return False
        if self._is_blocking:  # the calling thread takes delivery itself
            if hold.remaining() <= 0.0:
                return False
        elif not hold.enter(call.user, call.stop_body):
            return False
        session.start_monitoring(hold)
        self._admission.wake_waiters_of(call.holder)
        return True

    def _withdraw(self, session: Session, hold: ClientHold) -> None:
        """Undo a try in the background: release its grant as unused, or cancel it if it is unanswered. A refusal needs neither."""
        hold.give_back(self._call.user)
        session.end_if_expired()
        session.clean_up(hold)

    # -- 3. the decision to try again

    async def _prepare_next_try(self, refusal: Response | None) -> None:
        """Return when the next try may begin, or raise if there is none. The table at the top of this module has the cases."""
        if refusal is None or refusal.code in NEW_SESSION_CODES:
            await self._pause_before_new_session()
            return
        now = self._clock.now()
        self._admission.note_answer(now)
        wait_until = self._find_end_of_wait()
        if self._waiter is not None and refusal.code in HELD_CODES:
            self._steps.check_open()
            await self._waiter.wait_after_refusal(refusal)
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
        await self._clock.sleep_until(now + REPLACEMENT_PAUSES_SECONDS[index])

    def _find_end_of_wait(self) -> float:
        """Return the time at which the caller's wait ends. For a call without a wait, that time has passed."""
        return self._wait_from if self._waiter is None else self._waiter.deadline.ends_at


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


def _is_behind_own_release(response: Response, options: LockOptions) -> bool:
    """Return whether the cluster sees the caller waiting for itself.

    `check_call` has ruled that out, except between shared holds. So the hold is one that is being released in the background.
    """
    is_deadlock = response.code == wire.Code.DEADLOCK and options.mode == "exclusive"
    return is_deadlock and len(decode_problem(response.body).cycle or ()) == 1
