"""The acquire loop, which chooses a session and turns the cluster's response into a grant.

* A grant is returned only while its session is certainly alive. One that arrives too late is released.
* Cancellation never strands a lock. The session withdraws the request until the grant exists, and the caller owns the grant
  afterwards. There is no `await` in between.
* If the session ends during an acquire, the request is retried on a new session.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final, NamedTuple

from holdfast import tracing, wire
from holdfast.async_grant import SharedGrant
from holdfast.connection.error_responses import error_from_response
from holdfast.connection.requester import SESSION_GONE_CODES
from holdfast.connection.transport import Response
from holdfast.errors import BadRequest, ClientClosed, SessionLost, UnknownOutcome, Unreachable
from holdfast.keys import describe_keys, invalid_key_reason
from holdfast.options import DEFAULTS, AttemptOptions
from holdfast.results.granted import GrantResponse
from holdfast.runtime.contexts import TaskAndThreadNames
from holdfast.sessions.lease import HoldTimeLimit

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.connection.requester import FirstAttempt, Requester
    from holdfast.grant import Grant
    from holdfast.options import LockOptions
    from holdfast.sessions.holds import HoldRegistry
    from holdfast.sessions.pool import SessionPool
    from holdfast.sessions.session import Session
    from holdfast.settings import Settings

SESSION_REPLACEMENTS_MAX: Final = 3
"""The number of sessions that an acquire may replace before it raises `SessionLost`, once its wait is over."""
REPLACEMENT_PAUSE_SECONDS: Final = 0.1
"""The base backoff before opening a replacement session; it doubles up to one second."""
OWN_RELEASE_SECONDS: Final = 0.05
"""The pause before a waiting acquire is repeated that has overtaken its caller's own release."""
STARTUP_RETRY_SECONDS: Final = 0.5
"""The delay between attempts to reach a cluster that may still be starting."""


class BegunAcquire(NamedTuple):
    """An acquire that the blocking driver began on the calling thread, for the event loop to continue."""

    session: Session
    request_id: int
    context: str
    started_at: float
    first: GrantResponse | FirstAttempt | None


class Acquirer:
    """Acquires locks for one client."""

    def __init__(
        self,
        settings: Settings,
        requester: Requester,
        sessions: SessionPool,
        holds: HoldRegistry,
        make_grant: Callable[[], Grant],
    ) -> None:
        """Create an acquirer. `make_grant` allocates an exclusive grant of the asynchronous or the blocking API."""
        self._settings = settings
        self._requester = requester
        self._clock = requester.clock
        self._sessions = sessions
        self._holds = holds
        self._contexts = TaskAndThreadNames()
        self._make_grant = make_grant

    def _check_open(self) -> None:
        if self._sessions.is_closed:
            raise ClientClosed("the client was closed")
        self._requester.bind_loop()

    def check_request(self, keys: tuple[str, ...], options: LockOptions, holder: object) -> str:
        """Refuse invalid keys and a holder that would wait for itself, and return its context name. Safe from any thread."""
        for key in keys:
            if (reason := invalid_key_reason(key)) is not None:
                raise BadRequest(f"the key {key!r} {reason}", detail=reason, field="key")
        is_holding = holder in self._holds.by_holder
        if is_holding:
            self._holds.raise_if_self_deadlock(keys, options, holder, self._settings.owner)
        return self._contexts.context_name_of(holder, options.context, is_holding)

    async def acquire(
        self,
        keys: tuple[str, ...],
        options: LockOptions,
        holder: object,
        *,
        in_span: bool = False,
        begun: BegunAcquire | None = None,
    ) -> Grant:
        """Acquire the keys for a task or thread, and return a grant that is currently valid."""
        if (recorder := tracing.recorder) is not None and not in_span:
            return await recorder.trace_acquire(
                self.acquire(keys, options, holder, in_span=True, begun=begun), keys
            )
        if options.reentrant and (held := self._holds.try_reenter(keys, options, holder)):
            held._is_unclean_on_error |= options.unclean_on_error
            return held
        session, request_id, first = None, 0, None
        if begun is None:
            context, now = self.check_request(keys, options, holder), self._clock.now()
        else:
            session, request_id, context, now, first = begun
        started_at = wait_until = now
        own_ttl = None
        if options is not DEFAULTS:
            own_ttl = options.session_ttl(self._settings.ttl)
            wait_until += options.wait_seconds
        replaced = 0
        while True:
            try:
                if session is None and own_ttl is None:
                    session = self._sessions.shared_session_if_usable(now)
                if session is None:
                    self._check_open()
                    session = await self._sessions.get_or_open_session(own_ttl)
            except Unreachable as error:
                if not replaced:
                    if await self._back_off_if_cluster_starting(error, options, started_at):
                        continue
                    raise
                # The previous session may have been granted the lock before it ended.
                raise UnknownOutcome(
                    f"the session ended during the acquire, and a new one cannot be opened: {error}"
                ) from error
            except UnknownOutcome as error:
                if replaced:
                    raise
                # Only the opening of the session is uncertain; the lock was never requested.
                raise Unreachable(
                    f"{describe_keys(keys)} was not requested, because no session could be opened: {error}"
                ) from error
            try:
                request = session.acquire(keys, wait_until, context, options, request_id, first)
                if recorder is not None and wait_until > now:
                    request = recorder.trace_wait(request, keys)
                response = await request
                if isinstance(response, GrantResponse):
                    grant = self._register_grant(session, response, options, holder)
                    if grant is not None:
                        return grant
            finally:
                if own_ttl is not None:
                    session.stop_accepting_acquires()  # a dedicated session ends with its only hold
            session, request_id, first, now = None, 0, None, self._clock.now()
            if isinstance(response, Response) and _is_final_refusal(response):
                if _is_behind_own_release(response, options) and now < wait_until:
                    await self._clock.sleep_until(min(now + OWN_RELEASE_SECONDS, wait_until))
                elif not (response.code == wire.Code.WAIT_TIMEOUT and now < wait_until):
                    raise error_from_response(response, keys)
                self._check_open()
            else:
                self._check_open()
                replaced += 1
                if replaced > SESSION_REPLACEMENTS_MAX and now >= wait_until:
                    raise SessionLost(
                        "the session ended repeatedly during the acquire; retry, or raise ttl"
                    )
                pause = min(REPLACEMENT_PAUSE_SECONDS * 2 ** min(replaced - 1, 8), 1.0)
                await self._clock.sleep_until(now + (pause if replaced > 1 else 0.0))
                now = self._clock.now()

    async def _back_off_if_cluster_starting(
        self, error: Unreachable, options: LockOptions, started_at: float
    ) -> bool:
        """Sleep and return True if a waiting acquire should retry because the cluster may still be starting."""
        now = self._clock.now()
        is_waiting = options.wait_seconds > 0 and error._may_be_starting
        if not (is_waiting and now < started_at + self._settings.timeout):
            return False
        await self._clock.sleep_until(now + STARTUP_RETRY_SECONDS)
        return True

    def _register_grant(
        self, session: Session, granted: GrantResponse, options: LockOptions, holder: object
    ) -> Grant | None:
        """Create and register a grant; if it arrived after the session ended, release it and return None."""
        grant = self.create_grant(session, granted, options, holder)
        if self._clock.now() >= session.lease.deadline or (
            not session.is_open and session.ended.done()
        ):
            session.release_late_grant(granted.token)
            return None
        if (
            self._sessions.is_closed
        ):  # the closing client has already listed the holds that it must keep
            session.release_unused(grant)
            return None
        session.register_hold(grant)
        session.start_monitoring(grant)
        return grant

    def create_grant(
        self, session: Session, granted: GrantResponse, options: LockOptions, holder: object
    ) -> Grant:
        """Create a grant from the cluster's response, without registering it. Safe from any thread."""
        lease, hooks = session.lease, self._settings.hooks
        lease.extend_deadline(granted.sent_at, granted.remaining)
        bound = None
        make = self._make_grant
        if options is not DEFAULTS:
            hooks = options.hooks.merged_with(hooks)
            bound = _build_time_limit(options, self._clock.now()) if options.is_bounded else None
            if options.mode != "exclusive":
                make = _new_shared_grant
        grant = make()
        grant._init_from_response(granted, lease, bound, self._clock, holder, hooks)
        grant._session = session
        grant._is_attempt = type(options) is AttemptOptions
        grant._is_unclean_on_error = options.unclean_on_error
        return grant


def _new_shared_grant() -> Grant:
    return SharedGrant.__new__(SharedGrant)


def _build_time_limit(options: LockOptions, now: float) -> HoldTimeLimit:
    return HoldTimeLimit(
        now,
        math.inf if options.max_hold is None else options.max_hold,
        math.inf if options.progress_within is None else options.progress_within,
    )


def _is_behind_own_release(response: Response, options: LockOptions) -> bool:
    """Return whether the cluster sees the caller waiting for itself.

    `check_request` has ruled that out, except between shared holds. So the hold is one that is being released in the background.
    """
    is_deadlock = response.code == wire.Code.DEADLOCK and options.mode == "exclusive"
    return is_deadlock and len(response.body.get("cycle") or ()) == 1


def _is_final_refusal(response: Response) -> bool:
    """Return whether a refusal ends the acquire, rather than calling for a retry on a new session."""
    code = response.code
    return code not in SESSION_GONE_CODES and code != wire.Code.NOT_HELD
