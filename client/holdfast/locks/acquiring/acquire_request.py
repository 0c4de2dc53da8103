"""`AcquireRequest`, one request for a lock: one request id on one session, and the `ClientHold` that it may turn into a lock.

A request may be sent several times, and each send is a *try*. The store acts on a request id only once, so the tries cannot
bring two locks. The event loop and a blocking caller's thread take a request through the same steps:

    register --> send --> a grant --> accept --> the caller takes delivery (`ClientHold.enter`)
                   |                    |
                   +--------------------+-----> withdraw, after anything else

`send` ends in one of five ways:

    a `GrantResponse`    the store has granted the lock
    a `Response`         the store has refused it, and that covers every try
    `Lapse.LAPSED`       the session has ended first, or the refusal is outdated
    `Unreachable`        no try can have acted
    `UnknownOutcome`     a try may have acted; `withdraw` then cancels the request in the background

`Session.clean_up` undoes a request by the state of its hold, so the steps keep that state up to date:

    `hold.refuse`        the request has certainly had no effect      nothing is sent
    `hold.give_back`     before an outcome: it is *withdrawn*         a cancel is sent
    `hold.give_back`     after a grant                                a release is sent

Only the first change of state counts, so a withdrawn request stays withdrawn. `sessions/session.py` has all states of a hold.
"""

from __future__ import annotations

import math
from enum import Enum, auto
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from holdfast import wire
from holdfast.errors import UnknownOutcome, Unreachable
from holdfast.locks.options import DEFAULTS
from holdfast.locks.sessions.hold import ClientHold
from holdfast.protocol import bodies
from holdfast.protocol.decoding import decode_problem
from holdfast.protocol.key_twins import TwinnedKeys
from holdfast.protocol.key_validation import describe_keys
from holdfast.results.granted import GrantResponse, parse_grant_body
from holdfast.stores.connection.error_responses import error_from_response
from holdfast.stores.connection.requester import (
    NOT_ACQUIRED_CODES,
    SESSION_GONE_CODES,
    capped_wait_ms,
)
from holdfast.stores.connection.retry import find_end_of_step
from holdfast.stores.connection.stream.pending_call import PendingCall
from holdfast.stores.connection.stream.stream_frames import acquire_entry
from holdfast.stores.connection.transport import UnansweredTry

if TYPE_CHECKING:
    from holdfast.locks.acquiring.acquire_steps import AcquireCall, AcquireSteps
    from holdfast.locks.sessions.session import Session
    from holdfast.stores.connection.requester import FinalResponse, FirstTry
    from holdfast.stores.connection.stream.stream_frames import Entry
    from holdfast.stores.connection.transport import Response

RETAINED_OUTCOMES_MAX: Final = 4096
"""The number of outcomes that one long wait may force the cluster to retain before the session is retired.

The cluster keeps the outcome of each request id until the client reports it, and all lower ones, in `settled`. The number is
well below a node's limit for a session.
"""

FINAL_REFUSAL_CODES: Final = (
    NOT_ACQUIRED_CODES | SESSION_GONE_CODES | {wire.Code.NOT_HELD, wire.Code.CLUSTER_REPLACED}
)
"""The error codes with which the lock table itself refuses an acquire; they cover all tries of the request."""

NOT_WAITING: Final = -math.inf
"""The end of a wait that does not exist. It lies before every time."""


class WaitEnds(NamedTuple):
    """The two times that limit the request of an acquire."""

    at_store: float
    """The time until which the store may queue this request. It is `NOT_WAITING` if the acquire has a place, and no seat."""
    of_caller: float
    """The end of the caller's whole wait."""


NO_WAIT: Final = WaitEnds(at_store=NOT_WAITING, of_caller=NOT_WAITING)


class Lapse(Enum):
    """The outcome of a request that says nothing about the keys, so that only a new request can tell.

    Its session or client has ended before the caller had the lock, or its refusal is outdated.
    """

    LAPSED = auto()


class AcquireRequest(msgspec.Struct, eq=False):
    """One request of `call` on `session`. All methods but `send` and `withdraw` are thread-safe."""

    steps: AcquireSteps
    call: AcquireCall
    caller_name: str
    session: Session
    hold: ClientHold
    """The client's record of this request, and of the lock if it is granted. It must be new, and belong to `session`."""
    format_level: int
    """The store's level when the request was made. The session may learn of a higher one, but all tries must be equal."""
    direct_outcome: GrantResponse | FirstTry | None = None
    """The outcome of the try that a blocking caller has made on its own thread, if it has sent one."""

    @property
    def is_sent(self) -> bool:
        """Whether a blocking caller has sent the request, so that it may have acted."""
        return self.direct_outcome is not None

    def register(self) -> bool:
        """Take a request id, unless the request has one. Return False if the session accepts no more acquires."""
        return self.hold.request_id != 0 or self.session.begin_request(self.hold)

    def note_direct_try(self, outcome: GrantResponse | FirstTry | None) -> None:
        """Record the outcome of a blocking caller's own try, from which `send` continues. None says that nothing was sent."""
        self.direct_outcome = outcome

    async def send(self, ends: WaitEnds, give_up_at: float) -> GrantResponse | Response | Lapse:
        """Send the request until its outcome is known or `give_up_at` has come: first on the stream, and then with retries."""
        requester = self.session.requester
        first = self.direct_outcome
        if first is None:
            now = requester.clock.now()
            wait = 0.0 if ends is NO_WAIT else ends.at_store - now
            entry = self.build_entry(wait)
            if entry is not None:
                seconds = requester.admission.first_try_seconds
                if wait > 0.0:
                    seconds = wait + self.session.request_timeout
                if now + seconds > give_up_at:  # an earlier step has used some of the time
                    ends_at = find_end_of_step(give_up_at, now, self.session.request_timeout)
                    seconds = min(seconds, max(ends_at - now, 0.0))
                first = await requester.try_on_stream(
                    entry, seconds, self.call.keys, self.session.waiting_calls
                )
        if isinstance(first, GrantResponse):
            return first
        return await self._send_with_retries(ends, give_up_at, first)

    def accept(self, response: GrantResponse) -> bool:
        """Make the granted lock the session's, ready for delivery. Return False if the request was withdrawn. Safe to repeat."""
        self.hold.caller_name = self.caller_name
        if (
            type(self.call.keys) is TwinnedKeys
        ):  # the store does not know which keys belong together
            response = msgspec.structs.replace(response, keys=self.call.keys)
        self.steps.create_grant(self.hold, response, self.call.options)
        return self.session.accept_grant(self.hold, self.call.user)

    def withdraw(self) -> None:
        """Undo the request in the background: release its grant, or cancel it if it is unanswered. A refusal needs neither."""
        self.hold.give_back(self.call.user)
        self.session.end_if_expired()
        self.session.clean_up(self.hold)

    # -- retries

    async def _send_with_retries(
        self, ends: WaitEnds, give_up_at: float, first: FirstTry | None
    ) -> GrantResponse | Response | Lapse:
        request_id = self.hold.request_id
        if request_id - self.session.ids.finished_before(request_id) >= RETAINED_OUTCOMES_MAX:
            self.session.stop_accepting_acquires()
        try:
            final = await self._send_until_answered(ends, give_up_at, first)
            if final is not None and _may_miss_other_tries(final, first):
                again = UnansweredTry(final.response.endpoint, self.session.requester.clock.now())
                final = await self._send_until_answered(ends, give_up_at, again)
            return Lapse.LAPSED if final is None else self._read_answer(final)
        except Unreachable:
            self.hold.refuse()  # so there is nothing to cancel
            raise
        except UnknownOutcome as error:
            keys = describe_keys(self.call.keys)
            message = (
                f"{keys} may have been acquired, and is being released in the background: {error}"
            )
            raise UnknownOutcome(message) from error

    async def _send_until_answered(
        self, ends: WaitEnds, give_up_at: float, first: FirstTry | None
    ) -> FinalResponse | None:
        """Retry until `give_up_at`. Return None if the session ends while the caller still waits."""
        requester = self.session.requester
        ended = self.session.ended
        now = requester.clock.now()
        give_up_at = find_end_of_step(give_up_at, now, self.session.request_timeout)
        if ends.at_store > now:
            return await requester.send_waiting_acquire(
                self._build_body,
                wait_until=ends.at_store,
                give_up_at=give_up_at,
                ended=ended,
                first=first,
            )
        is_caller_waiting = ends.of_caller > now
        has_place = ends.at_store == NOT_WAITING  # or else a seat, whose wait has just ended
        try:
            return await requester.send_and_retry(
                self._build_body(wait_ms=0),
                give_up_at=give_up_at,
                ended=ended if is_caller_waiting else None,
                first=first,
                has_place=has_place,
            )
        except Unreachable, UnknownOutcome:
            if is_caller_waiting and ended.done():
                return None
            raise

    def _read_answer(self, final: FinalResponse) -> GrantResponse | Response | Lapse:
        response = final.response
        if response.code is None:
            return _decode_grant(response)
        if final.may_have_acted and response.code not in FINAL_REFUSAL_CODES:
            raise UnknownOutcome(
                "an attempt got no response, and its retry was refused before reaching the lock table"
            ) from error_from_response(response, self.call.keys)
        self.hold.refuse()
        is_withdrawn = self.hold.state != "refused"  # the refusal may then be the cancel's effect
        self.session.end_if_cluster_ended_it(response)
        return Lapse.LAPSED if is_withdrawn or _is_outdated(response) else response

    # -- the two forms of the request

    def build_entry(self, wait: float) -> Entry | None:
        """Build the request for a first try on a stream, or return None if it needs the general path."""
        call = self.call
        request_id = self.hold.request_id
        settled = self.session.ids.finished_before(request_id)
        if request_id - settled >= RETAINED_OUTCOMES_MAX:
            return None  # `_send_with_retries` retires the session
        wait_ms = capped_wait_ms(wait) if wait > 0.0 else 0
        terms = None if call.options is DEFAULTS else call.options.body(self.format_level)
        return acquire_entry(
            self.session.id,
            request_id,
            call.keys,
            wait_ms,
            settled,
            self.caller_name,
            terms,
            self.format_level,
        )

    def _build_body(self, wait_ms: int) -> bodies.AcquireBody:
        """Build the request for a try on the general path."""
        keys = self.call.keys
        return bodies.AcquireBody(
            key=keys[0] if len(keys) == 1 else None,
            keys=None if len(keys) == 1 else list(keys),
            session=self.session.id,
            request_id=self.hold.request_id,
            wait_ms=wait_ms,
            settled=self.session.ids.finished_before(self.hold.request_id) or None,
            context=self.caller_name,
            **self.call.options.body(self.format_level),
        )


def _may_miss_other_tries(final: FinalResponse, first: FirstTry | None) -> bool:
    """Return whether `final` may be the late answer to a first try, which a leader gives to a duplicate without remembering it.

    A later try could then still be granted. The lock table remembers the answer to one more try, and that covers them all.
    """
    is_late_and_repeated = isinstance(first, PendingCall) and final.may_have_acted
    return is_late_and_repeated and final.response.code in wire.DONE_CODES


def _is_outdated(refusal: Response) -> bool:
    """Return whether `refusal` is for a result that the key no longer has.

    time 0  the store refuses a request because its key is done, and the response is lost
    time 1  an operator resolves the key, or its result expires
    time 2  the retry must be refused like the first try, but the store has no record to send with it
    """
    return refusal.code in wire.DONE_CODES and decode_problem(refusal.body).closed is None


def _decode_grant(response: Response) -> GrantResponse:
    try:
        return parse_grant_body(response.sent_at, response.body)
    except (KeyError, TypeError, ValueError, msgspec.ValidationError) as error:
        raise UnknownOutcome(f"the grant cannot be read: {error!r}") from error
