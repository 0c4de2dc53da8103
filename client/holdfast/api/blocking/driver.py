"""The blocking client's driver, which sends lock and `once` requests on the calling thread, bypassing the event loop.

A *direct try* saves two thread switches. It uses the thread's own WebSocket, or calls a store (`stores/direct_calls.py`). The
thread finishes only a prompt success by itself, or the refusal of a done key. Admission, longer waits, retries and renewals happen
on the event loop:

    calling thread    choose the holder --> a direct try, if allowed -- granted -----------> take delivery
                                                 |                                             ^      |
                                                 | anything else: a `Takeover`                 |      | the lock has just ended
                                                 v                                             |      v
    event loop                              `Acquirer.acquire` -------- granted ---------------+    acquire again, on the loop

A direct try runs the thread-safe steps of the same `AcquireRequest` as the event loop. It needs no permit, because the number
of streams, or of calls in a SQL store's queue, bounds what the threads send; but it may not overtake a queued call. It starts no
monitoring, so a lock with a time limit, or on a session that is not healthy, goes through the loop.

A release, a mark and a completion also begin with a direct try. Unless it is acknowledged, the loop continues it as `first`.

The calling thread always takes delivery of a grant itself (`sessions/handover.py`). After any exception, including
`KeyboardInterrupt` between two steps, that thread gives up the lock and lets the event loop clean up.

A lock has three parties:

    holder   who is blocked by a wait, for the detection of deadlocks: usually the thread (`holders.py`)
    caller   who works under the lock: the task for which the thread calls, or else the thread
    user     what keeps the lock held: a `with` block, or the `Claim` of `acquire_lock`; a re-entered lock has several
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from holdfast.api.blocking.calling_task import find_calling_task
from holdfast.api.blocking.holders import choose_holder
from holdfast.api.blocking.thread_streams import ThreadStreams, can_call_directly
from holdfast.errors import ClientClosed
from holdfast.locks import tracing
from holdfast.locks.acquiring.acquire_loop import Takeover, check_replacements
from holdfast.locks.acquiring.acquire_request import AcquireRequest
from holdfast.locks.acquiring.acquire_steps import AcquireCall
from holdfast.locks.acquiring.transaction_waits import must_limit_wait
from holdfast.locks.options import DEFAULTS
from holdfast.locks.sessions.claims import claim_of
from holdfast.locks.sessions.context_holds import list_in_context
from holdfast.locks.sessions.hold import ClientHold
from holdfast.locks.sessions.pool_jobs import ContextMark
from holdfast.results.granted import GrantResponse
from holdfast.runtime.background import find_running_task
from holdfast.runtime.contexts import ThreadHolderIdentity, find_pool_job
from holdfast.runtime.threads import is_serving_calls
from holdfast.stores.connection.error_responses import error_from_response
from holdfast.stores.connection.hedging import HEDGE_DELAY_SECONDS
from holdfast.stores.connection.requester import ACKNOWLEDGED
from holdfast.stores.connection.stream.stream_frames import (
    complete_entry,
    mark_entry,
    release_entry,
)
from holdfast.stores.connection.transport import Response, UnansweredTry
from holdfast.wire import DONE_CODES

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from holdfast.api.blocking.write_guard import WriteGuard
    from holdfast.locks.acquiring.core import ClientCore
    from holdfast.locks.options import LockOptions
    from holdfast.locks.sessions.holds import UseWatch
    from holdfast.locks.timings import Timing
    from holdfast.stores.connection.requester import FirstTry
    from holdfast.stores.connection.stream.stream_frames import Entry
    from holdfast.stores.direct_calls import DirectCalls
    from holdfast.wire import AttemptMark


class EventLoopThread(Protocol):
    """The part of `LoopThread` that the driver uses."""

    guard: WriteGuard
    is_stopped: bool

    def run_coroutine[T](
        self, work: Coroutine[Any, Any, T], undo_result: Callable[[T], object] = ...
    ) -> T:
        """Run a coroutine on the event loop and block until it returns."""

    def call_soon[T](self, what: Callable[[T], object], value: T) -> None:
        """Schedule `what(value)` on the event loop without waiting."""


class BlockingDriver:
    """Makes the lock calls of one blocking client in one process."""

    def __init__(self, thread: EventLoopThread, core: ClientCore) -> None:
        self._thread = thread
        self._requester = core.requester
        self._sessions = core.sessions
        self._acquirer = core.acquirer
        self._steps = core.acquirer.steps
        self._holds = core.holds
        self._clock = core.requester.clock
        self._now = core.requester.clock.now
        self._streams = ThreadStreams(core.requester, core.settings)
        self._endpoint = core.requester.endpoints.current
        self._direct_seconds = min(HEDGE_DELAY_SECONDS, core.settings.timeout)
        self._store_calls: DirectCalls | None = None
        if can_call_directly():
            self._store_calls = getattr(core.requester.transport, "direct_calls", None)
        self.would_deadlock: Callable[[], bool] = getattr(
            core.requester.transport, "is_locked_by_caller", lambda: False
        )
        """Whether the caller is a finalizer or a signal handler whose own thread has locked the table of `memory://`."""

    def acquire(
        self,
        keys: tuple[str, ...],
        options: LockOptions,
        thread: ThreadHolderIdentity,
        user: object,
    ) -> ClientHold:
        """Acquire `keys` for `user`, and return the held lock. Save the result at once: a signal may interrupt any later call."""
        self._thread.guard.check_acquire(keys, options)
        asked = options
        if (watch := self._holds.prepare_use(keys, asked)) is not None:
            options = watch.prepare_acquire()
        started_at = self._now()
        job = find_pool_job() if thread.is_pooled else None
        holder = choose_holder(self._holds, keys, options, thread, job)
        call = AcquireCall(keys, options, holder, user)
        session = self._sessions.shared_session_if_usable(started_at)
        hold = None  # always the hold that an exception must give back
        timing = None
        try:
            if (recorder := tracing.recorder) is not None:
                timing = recorder.begin_acquire(keys, may_skip=call.expects_refusals)
                if timing.is_traced:
                    session = None  # no direct try, so that a request has one wait span
            if session is not None and self._may_acquire_directly(call):
                caller_name = self._steps.check_call(call)
                hold = ClientHold(session, session.lease, self._clock, holder)
                request = AcquireRequest(
                    self._steps, call, caller_name, session, hold, session.format_level
                )
                hold = self._acquire_directly(call, request, started_at)
            else:
                hold = self._acquire_on_loop(call, Takeover(started_at))
            missed_grants = 0
            while not (
                self._take_delivery(hold, user, thread, job)
                and (watch is None or _begin_watch(watch, hold, user, thread, timing))
            ):
                self.give_back(hold, user)
                if timing is not None:
                    timing.resume()
                watch = self._holds.prepare_use(keys, asked)
                missed_grants += 1
                check_replacements(missed_grants, self._now(), started_at + options.wait_seconds)
                hold = self._acquire_on_loop(call, Takeover(started_at))
            if timing is not None:
                timing.end_with_grant(hold)
        except BaseException as error:
            if hold is not None:
                self.give_back(hold, user)
            if timing is not None:
                timing.end_with_error(error)
            raise
        return hold

    def _may_acquire_directly(self, call: AcquireCall) -> bool:
        """Return whether the call needs nothing that only the event loop does."""
        if call.options is not DEFAULTS:
            if _needs_reuse_or_own_session(call.options) or must_limit_wait(self._holds, call):
                return False
            is_shared = call.options.mode == "shared"
            if is_shared and self._holds.is_nested_reader(call.keys, call.options, call.holder):
                return False  # a nested reader must not queue
        if (claim := claim_of(call.user)) is not None and claim.may_have_to_wait():
            return False
        if not self._requester.admission.is_clear(call.keys):
            return False  # it would overtake a queued call
        return not self._holds.find_lenders(call.keys, call.options, call.holder)

    def _acquire_directly(
        self, call: AcquireCall, request: AcquireRequest, started_at: float
    ) -> ClientHold:
        """Make a direct try of `request`, and let the event loop take over unless it is granted or done. Return the hold."""
        if not request.register():  # the session has just ended
            request.hold.refuse()
            self._thread.call_soon(request.session.clean_up, request.hold)
            return self._acquire_on_loop(call, Takeover(started_at))
        entry = request.build_entry(call.options.wait_seconds)
        outcome = None if entry is None else self._exchange(entry, started_at, call.keys)
        is_granted = isinstance(outcome, GrantResponse) and request.accept(outcome)
        if is_granted and request.session.is_healthy():
            return request.hold
        if isinstance(outcome, Response) and outcome.code in DONE_CODES and request.hold.refuse():
            # Not only in the handler of `acquire`, where an interrupt would leave the request id unfinished for ever.
            self.give_back(request.hold, call.user)
            raise error_from_response(outcome, call.keys)
        request.note_direct_try(outcome)
        return self._acquire_on_loop(call, Takeover(started_at, request))

    def _acquire_on_loop(self, call: AcquireCall, takeover: Takeover) -> ClientHold:
        """Block until the event loop has a grant. If this thread is interrupted meanwhile, the loop gives the grant back."""
        work = self._acquirer.acquire(
            call.keys, call.options, call.holder, call.user, takeover=takeover
        )
        return self._thread.run_coroutine(work, undo_result=_undo_acquire)

    def _take_delivery(
        self, hold: ClientHold, user: object, thread: ThreadHolderIdentity, job: object
    ) -> bool:
        """Make a granted lock the caller's. Return False if it has ended, the client has closed, or a claim is in the way."""
        if hold.reentries is None:
            task = find_calling_task()
            hold.caller = task or thread
            hold.is_on_loop_thread = task is not None and task is find_running_task()
            if job is not None:
                hold.job, hold.context_mark = job, ContextMark()
            if not thread.is_private:
                list_in_context(hold, self._holds.client)
        if self._thread.is_stopped:
            return False
        is_entered = hold.enter(user) if hold.reentries is None else hold.enter_again(user)
        claim = claim_of(user)
        return is_entered and (claim is None or claim.take(hold))

    def give_back(self, hold: ClientHold, user: object) -> None:
        """Cancel the acquire, or release the lock, in the background when `user` has done no work under it. Safe to repeat."""
        hold.give_back(user)
        if not hold.session.forget_if_refused(hold):
            self._thread.call_soon(hold.session.clean_up, hold)

    def exit_block(self, hold: ClientHold, user: object, error: BaseException | None) -> None:
        """Release `hold` as its `with` block ends, and report a lost lock. If this method raises, call `finish_release`."""
        loss = hold.find_loss()
        if not self._release(hold, user, error):
            loss = loss or hold.find_loss_at_release()
        if loss is not None:
            hold.report_loss_at_exit(loss, error)

    def release_use(self, hold: ClientHold, user: object) -> bool:
        """End the use of `user`. Return True if the release was acknowledged or another user keeps the lock."""
        try:
            return self._release(hold, user, None)
        except BaseException:
            self.finish_release(hold, user, None)
            raise

    def _release(self, hold: ClientHold, user: object, error: BaseException | None) -> bool:
        """Remove `user` from the users of a reentrant lock, and release the lock if no user remains.

        Returns True if the cluster acknowledged the release, or an outer block still holds the lock.
        """
        if not hold.leave(user, error):
            return hold.remaining() > 0.0
        if hold.state == "released":  # by a completion, or by another caller
            return False
        session = hold.session
        if self.would_deadlock() or is_serving_calls():  # the loop may be waiting for this thread
            self._thread.call_soon(session.clean_up, hold)
            return False
        if _needs_loop_for_release(hold):
            return self._release_on_loop(session.release(hold))
        return self._release_directly(hold)

    def _release_directly(self, hold: ClientHold) -> bool:
        """Send the release from this thread, and let the event loop continue it unless it is acknowledged."""
        session = hold.session
        if not session.begin_release(hold):
            return False
        first = self._try_directly(release_entry(session.id, hold.token))
        if first is not ACKNOWLEDGED:
            return self._release_on_loop(session.send_release(hold, first))
        session.forget(hold)
        if not session.is_open:  # it may end with this hold, which only the loop can do
            self._thread.call_soon(session.mark_ended, hold)
        return True

    def finish_release(self, hold: ClientHold, user: object, error: BaseException | None) -> None:
        """Finish an interrupted release in the background. This is safe to repeat."""
        if hold.leave(user, error):
            self._thread.call_soon(hold.session.clean_up, hold)

    def complete(
        self, hold: ClientHold, result: str, retain_ms: int, keys: list[str] | None
    ) -> None:
        """Store `result`, which the caller has validated, for the locked keys, and release the lock."""
        hold.require_held()
        session = hold.session
        first = None
        if keys is None:
            first = self._try_directly(complete_entry(session.id, hold.token, result, retain_ms))
        if first is not ACKNOWLEDGED:
            self._thread.run_coroutine(session.complete(hold, result, retain_ms, keys, first))
            return
        try:
            if session.begin_release(hold):
                session.forget(hold)
            if not session.is_open:
                self._thread.call_soon(session.mark_ended, hold)
        except BaseException:
            self._thread.call_soon(session.mark_ended, hold)
            raise

    def mark(
        self, hold: ClientHold, mark: AttemptMark, check_after_ms: int | None, note: str | None
    ) -> None:
        """Record the progress of the running `once` attempt in the store."""
        hold.require_held()
        session = hold.session
        first = None
        if note is not None:
            entry = mark_entry(session.id, hold.token, mark, check_after_ms, note)
            first = self._try_directly(entry)
        if first is not ACKNOWLEDGED:
            self._thread.run_coroutine(session.mark(hold, mark, check_after_ms, note, first))

    def close(self) -> None:
        """Close the direct streams."""
        self._streams.close()

    def _release_on_loop(self, release: Coroutine[Any, Any, bool]) -> bool:
        try:
            return self._thread.run_coroutine(release)
        except ClientClosed:  # the closing session sends the release
            return False

    def _try_directly(self, entry: Entry) -> FirstTry | None:
        """Make the first try of a mark, a completion or a release on this thread."""
        return self._exchange(entry, self._now())  # type: ignore[return-value]  # only an acquire gets a grant

    def _exchange(
        self, entry: Entry, now: float, keys: tuple[str, ...] = ()
    ) -> GrantResponse | FirstTry | None:
        """Send `entry` from the calling thread, over its WebSocket or to a store. Return None if nothing could be sent."""
        if self._store_calls is not None:
            return self._store_calls.exchange(self._endpoint, entry, self._direct_seconds)
        borrowed = self._streams.borrow(now)
        if borrowed is None:
            return None
        slot, stream = borrowed
        response = None
        try:
            response = stream.exchange(entry)
        finally:
            if response is None:
                stream.close()
        sent_at = stream.sent_at
        endpoint = stream.parent.endpoint
        if response is None:
            return UnansweredTry(endpoint, sent_at)
        slot.stream = stream  # the thread may use it again
        return self._requester.decode_first_response(entry, response, keys, sent_at, endpoint)


def _begin_watch(
    watch: UseWatch,
    hold: ClientHold,
    user: object,
    thread: ThreadHolderIdentity,
    timing: Timing | None,
) -> bool:
    """Start watching the caller's transactions. Return False if the lock was lost meanwhile, as during a slow reload of objects."""
    if timing is not None:
        timing.stop()  # the reload is part of the hold
    watch.begin(hold, user, find_calling_task() or thread.thread)
    return hold.find_loss() is None


def _needs_reuse_or_own_session(options: LockOptions) -> bool:
    """Return whether a lock may enter an earlier one, or needs a dedicated session for its TTL or its time limit."""
    return options.reentrant or options.ttl is not None or options.is_bounded


def _needs_loop_for_release(hold: ClientHold) -> bool:
    """Return whether a release must report a failure, check a time limit or the lease, or wait for lenders."""
    has_extra_step = hold.outcome is not None or hold.time_limit is not None
    return has_extra_step or bool(hold.lenders) or not hold.session.is_healthy()


def _undo_acquire(hold: ClientHold) -> None:
    """Release a lock that was granted but never delivered, because its caller was interrupted. Runs on the event loop."""
    hold.give_back()
    hold.session.clean_up(hold)
