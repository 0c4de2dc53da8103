"""A call for a lock, and its steps that keep no state: checking the call, opening a session, and creating a grant.

`acquire_loop.py` runs them on the event loop. `blocking/driver.py` runs the thread-safe ones on the calling thread.
"""

from __future__ import annotations

import math
import re
import weakref
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from holdfast.errors import (
    ClientClosed,
    LimitReached,
    NotAllowed,
    UnknownOutcome,
    Unreachable,
)
from holdfast.locks.async_grant import SharedGrant
from holdfast.locks.grant import wrap_hold
from holdfast.locks.keys.request_checks import check_encodable, check_keys_to_acquire
from holdfast.locks.options import DEFAULTS, AttemptOptions, BorrowingOptions, SkippableOptions
from holdfast.locks.sessions.claims import Claim
from holdfast.locks.sessions.hold import NO_HOOKS
from holdfast.locks.sessions.lease import HoldTimeLimit
from holdfast.locks.sessions.self_waits import can_be_waited_for, raise_if_self_deadlock
from holdfast.protocol.key_validation import describe_keys
from holdfast.runtime.contexts import TaskAndThreadNames
from holdfast.runtime.positions import next_position
from holdfast.stores.connection.retry import find_end_of_step
from holdfast.wire import DISK_LIMIT

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from holdfast.locks.grant import Grant
    from holdfast.locks.options import LockOptions
    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.locks.sessions.holds import HoldRegistry
    from holdfast.locks.sessions.pool import SessionPool
    from holdfast.locks.sessions.session import Session
    from holdfast.locks.settings import Settings
    from holdfast.results.granted import GrantResponse
    from holdfast.stores.connection.requester import Requester

STARTUP_RETRY_SECONDS: Final = 0.5
"""The delay between tries to reach a cluster that may still be starting."""
OPENING_OVERRUN_SECONDS: Final = 0.1
"""How long the opening of a session, which has the client's whole `timeout`, may outlast the deadline of a call."""

_MISSING_VALUE: Final = re.compile(r"(?<![^\W_])None(?![^\W_])")
"""Matches `None` with no letter or digit beside it. That is no proof of a mistake, because a plan or a user may have this name."""
MISSING_VALUE_MESSAGE: Final = (
    "the key %r seems to be built from None, so workers may lock different keys; check its values"
)


class AcquireCall(msgspec.Struct, frozen=True, eq=False):
    """One call for a lock. It is a `Struct` because every lock cycle creates one."""

    keys: tuple[str, ...]
    options: LockOptions
    holder: object
    """The task or thread that cannot go on while the acquire waits."""
    user: object
    """What will use the lock: a `with` block, or the `Claim` of `acquire_lock`. The lock is released when its last user leaves."""
    stop_body: Callable[[], object] | None = None
    """The function that stops the user's code if the lock is lost."""
    started_at: float | None = None
    """The time from which the wait counts, if the call has already run an acquire loop."""
    outer_read: ClientHold | None = None
    """If a temporary task runs the `acquire()` of a reader: a shared lock that the calling task had when it called."""

    @property
    def expects_refusals(self) -> bool:
        """Whether the caller treats a busy lock as a normal result, as `acquire_lock` and `on_held="skip"` do."""
        if isinstance(self.options, BorrowingOptions) and self.options.is_skippable:
            return True
        return type(self.user) is Claim or type(self.options) is SkippableOptions


class AcquireSteps:
    """The parts of one client that an acquire needs, and the steps that need nothing else."""

    def __init__(
        self,
        settings: Settings,
        requester: Requester,
        sessions: SessionPool,
        holds: HoldRegistry,
        make_grant: Callable[[], Grant],
    ) -> None:
        """`make_grant` allocates an exclusive grant of the asynchronous or the blocking API."""
        self.settings: Final = settings
        self.requester: Final = requester
        self.sessions: Final = sessions
        self.holds: Final = holds
        self._clock = requester.clock
        self._names = TaskAndThreadNames()
        self._unnamed_holders: weakref.WeakSet[object] = weakref.WeakSet()
        """The holders that have made a request under another name than their own."""
        self._make_grant = make_grant
        store = settings.store
        self._detects_deadlocks = store is None or store.capabilities.store.startswith("memory")

    # -- checking

    def check_open(self) -> None:
        """Raise `ClientClosed` if the client was closed."""
        if self.sessions.is_closed:
            raise ClientClosed("the client was closed")

    def check_call(self, call: AcquireCall, may_queue: bool = True) -> str:
        """Raise if a key is invalid, or the caller would wait for its own lock. Thread-safe.

        Returns the name under which the store knows the calling task or thread: the `context` of the request.
        """
        check_keys_to_acquire(call.keys)
        if call.options.context is not None:
            check_encodable("context", str(call.options.context))
        for key in call.keys:
            if "None" in key and _MISSING_VALUE.search(key):  # the first test is far cheaper
                self.holds.warn_once(MISSING_VALUE_MESSAGE, key)
        is_holding = self.holds.is_holding(call.holder)
        if is_holding:
            # Two shared locks may fit together, so only an exclusive call can be refused for a shared one.
            is_exclusive = call.options.mode == "exclusive"
            own = self.holds.list_holds_of_holder(call.keys, call.holder, with_shared=is_exclusive)
            if own:
                owner = self.settings.shown_owner
                raise_if_self_deadlock(own, call.keys, call.options, call.holder, owner)
            if may_queue and self._may_wait_for_own_lock(call, own):
                # Under the holder's name, a cluster would refuse this wait as a deadlock.
                self._unnamed_holders.add(call.holder)
                return self._names.build_unused_name(call.holder, call.options.context)
        keeps_name = is_holding and self._detects_deadlocks
        if keeps_name and call.holder in self._unnamed_holders:
            oldest = self.holds.find_oldest_hold(call.holder)
            if oldest is not None:  # it may have such a name, under which deadlocks are detected
                return oldest.caller_name
        return self._names.context_name_of(call.holder, call.options.context, keeps_name)

    def _may_wait_for_own_lock(self, call: AcquireCall, own: Iterable[ClientHold]) -> bool:
        """Return whether `call` can wait for one of the locks `own`, or for a shared lock of its holder."""
        if not 0 < call.options.wait_seconds < math.inf:
            return False
        is_match = partial(can_be_waited_for, options=call.options)
        return any(map(is_match, own)) or self.holds.has_shared_acquire(
            call.keys, call.holder, is_match
        )

    def is_known_to_store(self, hold: ClientHold, holder: object) -> bool:
        """Return whether the store knows `hold` as a lock of `holder`, and refuses a wait of that holder for it."""
        is_named = hold.holder is holder and holder not in self._unnamed_holders
        return self._detects_deadlocks and is_named

    # -- opening a session

    async def open_first_session(
        self, call: AcquireCall, started_at: float, give_up_at: float
    ) -> Session:
        """Return a session for a call that cannot have been granted yet, so no error says that its outcome is unknown."""
        while True:
            try:
                return await self._open_session_until(call, give_up_at)
            except TimeoutError:
                raise Unreachable(
                    f"{describe_keys(call.keys)} was not requested, because no session could be opened: {self._explain_timeout()}"
                ) from None
            except Unreachable as error:
                if error.is_disk_full and type(call.options) is AttemptOptions:
                    # The store refuses an attempt in the same way if the client has a session.
                    raise LimitReached(str(error), detail=str(error), limit=DISK_LIMIT) from error
                if not self._should_wait_for_startup(call, error, started_at):
                    self._fail_queued_calls(call, error)
                    raise
            except UnknownOutcome as error:
                self._fail_queued_calls(call, error)
                # Only the opening of the session is uncertain; the lock was never requested.
                raise Unreachable(
                    f"{describe_keys(call.keys)} was not requested, because no session could be opened: {error}"
                ) from error
            await self._clock.sleep_until(self._clock.now() + STARTUP_RETRY_SECONDS)

    async def open_replacement_session(self, call: AcquireCall, give_up_at: float) -> Session:
        """Return a session for a call whose last one has ended. That one may have been granted the lock, and the errors say so."""
        try:
            return await self._open_session_until(call, give_up_at)
        except TimeoutError:
            raise UnknownOutcome(
                f"the session ended during the acquire, and a new one cannot be opened: {self._explain_timeout()}"
            ) from None
        except Unreachable as error:
            self._fail_queued_calls(call, error)
            raise UnknownOutcome(
                f"the session ended during the acquire, and a new one cannot be opened: {error}"
            ) from error
        except UnknownOutcome as error:
            self._fail_queued_calls(call, error)
            raise

    async def _open_session_until(self, call: AcquireCall, give_up_at: float) -> Session:
        """Return a session, or raise `TimeoutError` at `give_up_at`. The opening goes on if another call has more time."""
        now, timeout = self._clock.now(), self.settings.timeout
        seconds = find_end_of_step(give_up_at, now, timeout) - now
        if seconds >= timeout - OPENING_OVERRUN_SECONDS:
            return await self._open_session(call)  # it ends by itself, with an error that says more
        try:
            async with self._clock.timeout(seconds):
                return await self._open_session(call)
        except TimeoutError:
            self.sessions.cancel_unawaited_openings()
            raise

    def _explain_timeout(self) -> str:
        cause = self.sessions.last_opening_failure or "no response"
        return f"the call's wait and timeout have passed (last: {cause})"

    async def _open_session(self, call: AcquireCall) -> Session:
        """Return the client's shared session, or a dedicated one for a lock with its own TTL or a time limit."""
        self.check_open()
        if self.settings.owner is not None:
            check_encodable("owner", str(self.settings.owner))
        dedicated_ttl = call.options.session_ttl(self.settings.ttl)
        try:
            session = await self.sessions.get_or_open_session(dedicated_ttl)
        except NotAllowed as error:  # the node was not told the keys, so it cannot name them
            message = f"{error} (to lock {describe_keys(call.keys)})"
            raise NotAllowed(
                message, code=error.code, detail=error.detail, status=error.status
            ) from error
        return session

    def _should_wait_for_startup(
        self, call: AcquireCall, error: Unreachable, started_at: float
    ) -> bool:
        """Return whether a call with a wait should try again, because the cluster may still be starting."""
        has_time = self._clock.now() < started_at + self.settings.timeout
        return call.options.wait_seconds > 0 and error.may_be_starting and has_time

    def _fail_queued_calls(self, call: AcquireCall, error: Exception) -> None:
        """Fail the queued calls if even a waiter has given up on opening the client's only session, as each of them would."""
        if call.options.wait_seconds > 0 and len(self.sessions) == 0:
            message = f"the request was not sent, because no session could be opened: {error}"
            self.requester.admission.fail_all(partial(Unreachable, message))

    # -- creating a grant

    def create_grant(self, hold: ClientHold, response: GrantResponse, options: LockOptions) -> None:
        """Store the acquire `response` in `hold`, and create the `Grant` that the application sees.

        This is thread-safe, and may be repeated until the grant is delivered.
        """
        hold.lease.extend_deadline(response.sent_at, response.remaining)
        hold.response, hold.granted_at = response, next_position()
        hold.token = response.token
        hold.hooks = self.settings.hooks
        if options is DEFAULTS:
            grant = self._make_grant()
        else:
            grant = self.allocate_grant(options)
            hold.hooks = options.hooks.merged_with(hold.hooks)
            hold.is_attempt = type(options) is AttemptOptions
            hold.is_unclean_on_error = options.unclean_on_error
            if options.is_bounded:
                hold.time_limit = _build_time_limit(options, self._clock.now())
        if hold.hooks is not NO_HOOKS:
            hold.context = copy_context()
        hold.grant = grant
        wrap_hold(grant, hold)

    def allocate_grant(self, options: LockOptions) -> Grant:
        """Return an empty grant of the class that suits the lock's mode, for `wrap_hold` to fill."""
        if options.mode == "exclusive":
            return self._make_grant()
        return SharedGrant.__new__(SharedGrant)


def _build_time_limit(options: LockOptions, now: float) -> HoldTimeLimit:
    return HoldTimeLimit(
        now,
        math.inf if options.max_hold is None else options.max_hold,
        math.inf if options.progress_within is None else options.progress_within,
    )
