"""The acquire loop, which chooses a session and turns the cluster's response into a grant.

* A grant reaches the caller only while its session is certainly alive. A lock that is granted too late is released.
* Cancellation never leaks a lock. This module releases the lock if the task is cancelled before the grant is handed over, and
  there is no `await` between the handover and the caller's code. The cancelled caller waits briefly for the withdrawal.
* An acquire is admitted (`waiter.py`) before it opens a session or takes a request id, so a queued one has nothing to withdraw.
* If the session ends during an acquire, the request is retried on a new session.
"""

from __future__ import annotations

import asyncio
import math
import re
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from holdfast import tracing, wire
from holdfast.async_grant import SharedGrant
from holdfast.connection.admission import CONTINUING, NEW
from holdfast.connection.error_responses import error_from_response
from holdfast.connection.requester import SESSION_GONE_CODES
from holdfast.connection.transport import Response
from holdfast.errors import (
    BadRequest,
    ClientClosed,
    ClusterReplaced,
    NotAllowed,
    SessionLost,
    UnknownOutcome,
    Unreachable,
)
from holdfast.grant import hold_of, running_grant, wrap_hold
from holdfast.keys.key_validation import describe_keys, invalid_key_reason
from holdfast.locking import snapshots
from holdfast.locking.waiter import Waiter
from holdfast.options import DEFAULTS, AttemptOptions, SkippableOptions
from holdfast.protocol.decoding import decode_problem
from holdfast.results.granted import GrantResponse
from holdfast.results.refusals import HELD_CODES
from holdfast.runtime.contexts import TaskAndThreadNames
from holdfast.sessions.hold import MANUAL, NO_HOOKS, ClientHold
from holdfast.sessions.lease import HoldTimeLimit

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Mapping

    from holdfast.connection.requester import FirstTry, Requester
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
"""The pause before retrying a waiting acquire that reached the cluster ahead of the same caller's earlier release."""
STARTUP_RETRY_SECONDS: Final = 0.5
"""The delay between tries to reach a cluster that may still be starting."""
NO_WAIT: Final = (-math.inf, -math.inf)

_MISSING_VALUE: Final = re.compile(r"(?<![^\W_])None(?![^\W_])| at 0x[0-9a-fA-F]+>")
"""Matches `None` with no letter or digit beside it, and the end of an object's default `repr`."""
MISSING_VALUE_MESSAGE: Final = (
    "the key %r seems to be built from None or from an object without an id, so workers may lock different keys for the same "
    "work; check the values in it"
)


class BlockingAcquire(NamedTuple):
    """The progress of an acquire that began on the caller's thread. The event loop uses this state to finish the acquire."""

    started_at: float
    context: str | None = None
    session: Session | None = None
    hold: ClientHold | None = None
    first: GrantResponse | FirstTry | None = None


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

    def check_request(self, keys: tuple[str, ...], options: LockOptions, holder: object) -> str:
        """Raise if a key is invalid or `holder` would deadlock with itself. Return the name of the calling task or thread.

        This method is thread-safe.
        """
        for key in keys:
            if (reason := invalid_key_reason(key)) is not None:
                raise BadRequest(f"the key {key!r} {reason}", detail=reason, field="key")
            if ("None" in key or " at 0x" in key) and _MISSING_VALUE.search(key):
                self._holds.warn_once(MISSING_VALUE_MESSAGE, key)
        if is_holding := self._holds.is_holding(holder):
            self._holds.raise_if_self_deadlock(keys, options, holder, self._settings)
        return self._contexts.context_name_of(holder, options.context, is_holding)

    async def wait_while_crowded(self, wait: float) -> None:
        """Queue a call before it prepares its acquire, if that would have to queue anyway.

        `asyncio.gather` starts all its calls in one turn of the event loop. Preparing 100,000 of them would outlast a lease.
        """
        if self._requester.admission.places.has_room():
            return
        self._check_open()
        if self._holds.is_holding(asyncio.current_task()):
            return  # it may re-enter its lock, which needs no place
        places = self._requester.admission.places
        await places.wait_for_room(_rank_acquire(), self._clock.now() + wait)

    def acquire(
        self,
        keys: tuple[str, ...],
        options: LockOptions,
        holder: object,
        user: object,
        stop_body: Callable[[], object] | None = None,
        blocking: BlockingAcquire | None = None,
    ) -> Coroutine[Any, Any, ClientHold]:
        """Acquire `keys` for the task or thread `holder`, and return the held lock, marked as in use by `user`.

        If `blocking` is given, the lock is not marked as in use. The calling thread must then mark or release the lock itself.
        """
        if not (options.reentrant or self._holds.by_key or tracing.recorder):
            return self._request(keys, options, holder, user, stop_body, blocking)
        work = partial(self._reuse_or_request, keys, options, holder, user, stop_body, blocking)
        if tracing.recorder is None:
            return work()
        return tracing.recorder.trace_acquire(work, keys, _may_skip(options, user))

    async def _reuse_or_request(
        self,
        keys: tuple[str, ...],
        options: LockOptions,
        holder: object,
        user: object,
        stop_body: Callable[[], object] | None,
        blocking: BlockingAcquire | None,
    ) -> ClientHold:
        """Re-enter the caller's lock, or borrow the keys that its open transaction holds. Request the keys that remain."""
        lenders = self._holds.find_lenders(keys, options, holder)
        if lenders and (rest := tuple(each for each in keys if each not in lenders)):
            hold = await self._reuse_or_request(rest, options, holder, user, stop_body, blocking)
            hold.lenders = tuple(set(lenders.values()))
            for lender in hold.lenders:
                lender.users[hold] = None
            _show_borrowed_keys(cast("Grant", hold.grant), keys, lenders)
            return hold
        if held := self._find_hold_to_enter(keys, options, holder, lenders):
            held.is_reentered = True
            held.is_unclean_on_error |= options.unclean_on_error
            if blocking is not None or held.enter(user, stop_body):
                return held
            held.give_back(user)
        return await self._request(keys, options, holder, user, stop_body, blocking)

    async def _request(
        self,
        keys: tuple[str, ...],
        options: LockOptions,
        holder: object,
        user: object,
        stop_body: Callable[[], object] | None,
        blocking: BlockingAcquire | None,
    ) -> ClientHold:
        """Wait for admission, and ask the store for `keys` until it grants or finally refuses them."""
        started_at = self._clock.now()
        context, session, begun, first = None, None, None, None
        if blocking is not None:
            started_at, context, session, begun, first = blocking
        context = context or self.check_request(keys, options, holder)
        own_ttl, wait = None, 0.0
        if options is not DEFAULTS:
            own_ttl, wait = options.session_ttl(self._settings.ttl), options.wait_seconds
        admission, wait_until = self._requester.admission, started_at + wait
        if begun is not None and first is None and not admission.is_clear(keys):
            begun.refuse()  # its thread had no connection, and has sent nothing
            begun.session.clean_up(begun)
            session = begun = None
        if first is not None:
            admission.places.enter_now()
        elif not admission.places.try_enter():
            self._check_open()
            rank = CONTINUING if self._holds.is_holding(holder) else _rank_acquire()
            await admission.places.enter(rank, wait_until)
            wait_until = self._clock.now() + wait  # the length of a batch costs no call its lock
        waiter = (
            Waiter(self._requester, self._holds, holder, keys, options, wait_until)
            if wait
            else None
        )
        is_granted = False
        hold = cancelled = None
        try:
            if waiter:
                await waiter.begin(is_sent=first is not None)
            replaced = 0
            while True:
                if session is None and own_ttl is None:
                    session = self._sessions.shared_session_if_usable(self._clock.now())
                if session is None:
                    session = await self._open_session(
                        keys, options, own_ttl, started_at, replaced > 0
                    )
                    _refuse_foreign_attempt(session, options)
                response = None
                hold = begun or ClientHold(session, session.lease, self._clock, holder)
                try:
                    if hold is begun or session.begin_request(hold):
                        until = (
                            (
                                -math.inf if waiter.seated_until is None else waiter.seated_until,
                                waiter.deadline.ends_at,
                            )
                            if waiter
                            else NO_WAIT
                        )
                        request = session.acquire(hold, keys, until, context, options, first)
                        if tracing.recorder is not None and until[0] > self._clock.now():
                            request = tracing.recorder.trace_wait(request, keys)
                        response = await request
                    if isinstance(response, GrantResponse):
                        admission.note_answer(self._clock.now())
                        self.create_grant(hold, response, options)
                        if snapshots.readers and blocking is None and not hold.is_attempt:
                            snapshots.warn_of_old_snapshot(hold)
                        if session.accept_grant(hold, user) and not self._sessions.is_closed:
                            is_granted = (
                                hold.enter(user, stop_body)
                                if blocking is None
                                else hold.remaining() > 0.0
                            )
                        if is_granted:
                            session.start_monitoring(hold)
                            admission.wake_waiters_of(holder)
                            return hold
                finally:
                    if not is_granted:
                        hold.give_back(user)
                        session.end_if_expired()
                        session.clean_up(hold)
                    if own_ttl is not None:
                        session.stop_accepting_acquires()  # a dedicated session ends with its only hold
                session, begun, first = None, None, None
                if isinstance(response, Response) and _is_final_refusal(response):
                    await self._raise_refusal_unless_waiting(response, keys, options, waiter)
                else:
                    replaced += 1
                    await self._back_off_before_new_session(
                        replaced, waiter.deadline.ends_at if waiter else wait_until
                    )
        except asyncio.CancelledError:
            cancelled = hold
            raise
        finally:
            if waiter is None:
                admission.places.leave()
            else:
                waiter.end(is_granted=is_granted)
            if cancelled is not None:  # only now, because the withdrawal needs a place too
                await cancelled.session.wait_for_cleanup(cancelled)

    def _find_hold_to_enter(
        self,
        keys: tuple[str, ...],
        options: LockOptions,
        holder: object,
        lenders: dict[str, ClientHold],
    ) -> ClientHold | None:
        """Return a lock on `keys` that the caller can reuse, because it is reentrant or held by the caller's open transaction."""
        if len(set(lenders.values())) != 1:
            return (
                self._holds.find_reenterable(keys, options, holder) if options.reentrant else None
            )
        grant = self._make_grant() if options.mode == "exclusive" else _new_shared_grant()
        wrap_hold(grant, lenders[keys[0]])
        _show_borrowed_keys(grant, keys, lenders)
        return lenders[keys[0]]

    async def _open_session(
        self,
        keys: tuple[str, ...],
        options: LockOptions,
        ttl: float | None,
        started_at: float,
        is_replacement: bool,
    ) -> Session:
        """Return the shared session, or a dedicated one if `ttl` is given. Errors say whether the lock may have been granted."""
        while True:
            self._check_open()
            try:
                return await self._sessions.get_or_open_session(ttl)
            except Unreachable as error:
                if not is_replacement and await self._back_off_if_cluster_starting(
                    error, options, started_at
                ):
                    continue
                self._fail_queued_calls(error, options)
                if is_replacement:  # the previous session may have been granted the lock
                    raise UnknownOutcome(
                        f"the session ended during the acquire, and a new one cannot be opened: {error}"
                    ) from error
                raise
            except UnknownOutcome as error:
                self._fail_queued_calls(error, options)
                if is_replacement:
                    raise
                # Only the opening of the session is uncertain; the lock was never requested.
                raise Unreachable(
                    f"{describe_keys(keys)} was not requested, because no session could be opened: {error}"
                ) from error
            except NotAllowed as error:  # the node was not told the keys, so it cannot name them
                message = f"{error} (to lock {describe_keys(keys)})"
                raise NotAllowed(
                    message, code=error.code, detail=error.detail, status=error.status
                ) from error

    def _fail_queued_calls(self, error: Exception, options: LockOptions) -> None:
        """Fail the queued calls if even a waiter has given up on opening the client's only session, as each of them would."""
        if options.wait_seconds and not self._sessions:
            message = f"the request was not sent, because no session could be opened: {error}"
            self._requester.admission.fail_all(partial(Unreachable, message))

    async def _raise_refusal_unless_waiting(
        self, response: Response, keys: tuple[str, ...], options: LockOptions, waiter: Waiter | None
    ) -> None:
        now = self._clock.now()
        self._requester.admission.note_answer(now)
        if waiter is not None and response.code in HELD_CODES:
            self._check_open()
            return await waiter.wait_after_refusal(response)
        if waiter and now < waiter.deadline.ends_at and _is_behind_own_release(response, options):
            return await self._clock.sleep_until(
                min(now + OWN_RELEASE_SECONDS, waiter.deadline.ends_at)
            )
        raise error_from_response(response, keys)

    async def _back_off_before_new_session(self, replaced: int, wait_until: float) -> None:
        self._check_open()
        now = self._clock.now()
        check_replacements(replaced, now, wait_until)
        pause = min(REPLACEMENT_PAUSE_SECONDS * 2 ** min(replaced - 1, 8), 1.0)
        await self._clock.sleep_until(now + (pause if replaced > 1 else 0.0))

    async def _back_off_if_cluster_starting(
        self, error: Unreachable, options: LockOptions, started_at: float
    ) -> bool:
        """Sleep and return True if a waiting acquire should retry because the cluster may still be starting."""
        now = self._clock.now()
        is_waiting = options.wait_seconds > 0 and error.may_be_starting
        if not (is_waiting and now < started_at + self._settings.timeout):
            return False
        await self._clock.sleep_until(now + STARTUP_RETRY_SECONDS)
        return True

    def create_grant(self, hold: ClientHold, response: GrantResponse, options: LockOptions) -> None:
        """Store the acquire `response` in `hold`, and create the `Grant` that the application sees. Thread-safe."""
        hold.lease.extend_deadline(response.sent_at, response.remaining)
        hold.response, hold.token, hold.hooks = response, response.token, self._settings.hooks
        make = self._make_grant
        if options is not DEFAULTS:
            hold.hooks = options.hooks.merged_with(hold.hooks)
            hold.is_attempt = type(options) is AttemptOptions
            hold.is_unclean_on_error = options.unclean_on_error
            if options.is_bounded:
                hold.time_limit = _build_time_limit(options, self._clock.now())
            if options.mode != "exclusive":
                make = _new_shared_grant
        if hold.hooks is not NO_HOOKS:
            hold.context = copy_context()
        wrap_hold(make(), hold)


def _rank_acquire() -> float:
    """Return an acquire's rank in the admission. One under a decorated function precedes new work, the newest function first."""
    grant = running_grant.get()
    return NEW if grant is None else -hold_of(grant).response.sent_at


def check_replacements(replaced: int, now: float, wait_until: float) -> None:
    """Raise `SessionLost` if an acquire has had to replace its session too often and its deadline `wait_until` has passed."""
    if replaced > SESSION_REPLACEMENTS_MAX and now >= wait_until:
        raise SessionLost("the session ended repeatedly during the acquire; retry, or raise ttl")


def _refuse_foreign_attempt(session: Session, options: LockOptions) -> None:
    """Raise `ClusterReplaced` for a `once` acquire if `session` is at an unexpected cluster that is too old to refuse it.

    The session then accepts no more acquires, so the next acquire opens a new session and checks the cluster's id again.
    """
    if session.is_foreign and isinstance(options, AttemptOptions):
        session.stop_accepting_acquires()
        code, detail = wire.Code.CLUSTER_REPLACED, wire.CLUSTER_REPLACED_DETAIL
        message = f"{code}: {detail}. Do not restart this worker: the nodes are too old to refuse the next one"
        raise ClusterReplaced(message, code=code, detail=detail, status=wire.HTTP_STATUS[code])


def _may_skip(options: LockOptions, user: object) -> bool:
    """Return whether the caller treats a busy lock as a normal result, as `acquire_lock` and `on_held="skip"` do."""
    return user is MANUAL or type(options) is SkippableOptions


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
    return is_deadlock and len(decode_problem(response.body).cycle or ()) == 1


def _is_final_refusal(response: Response) -> bool:
    """Return whether a refusal ends the acquire, rather than calling for a retry on a new session."""
    code = response.code
    return code not in SESSION_GONE_CODES and code != wire.Code.NOT_HELD


def _show_borrowed_keys(
    grant: Grant, keys: tuple[str, ...], lenders: Mapping[str, ClientHold]
) -> None:
    """Add to `grant` the keys that the caller's open database transaction already holds (`lenders`).

    The grant gets the transaction's highest fencing token, so that fenced resources accept its writes.
    """
    uses = [each.kept for each in lenders.values() if each.kept is not None]
    grant.token = max(grant.token, *(each.newest_token for each in uses))
    for each in uses:
        each.newest_token = grant.token
    grant.keys = keys
    own = {key: fence for key, fence in grant.fences.items() if key in keys}
    grant.fences = own | dict.fromkeys(lenders, grant.token)
    grant.previous_by_key = {key: grant.previous_by_key.get(key) for key in keys}
    grant.checkpoint_by_key = {key: grant.checkpoint_by_key.get(key) for key in keys}
