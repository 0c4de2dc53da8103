"""The blocking client's driver, which sends lock and `once` requests on the calling thread, bypassing the event loop.

It has no rules of its own: it calls the same steps of `Acquirer`, `Session` and `ClientHold` as the asynchronous client.
It first tries the thread's own WebSocket. After a refusal, a slow response or a session problem, it defers to the event loop,
which continues under the same request id. Renewals, hedging and admission happen only there, so an acquire defers too if it would
overtake a queued one. The number of streams, or of calls in a SQL store's queue, bounds what the threads send themselves.

The calling thread always takes delivery of a grant itself (`sessions/handover.py`). After any exception, including
`KeyboardInterrupt` between two steps, that thread gives up the lock and lets the event loop clean up.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

from holdfast import tracing
from holdfast.blocking.calling_task import find_calling_task
from holdfast.blocking.thread_streams import ThreadStreams, can_call_directly
from holdfast.connection.hedging import HEDGE_DELAY_SECONDS
from holdfast.connection.requester import ACKNOWLEDGED
from holdfast.connection.stream.stream_frames import (
    complete_entry,
    decode_acquire_outcome,
    decode_outcome,
    is_acknowledgement,
    mark_entry,
    release_entry,
)
from holdfast.connection.transport import UnansweredTry
from holdfast.errors import ClientClosed
from holdfast.locking import snapshots
from holdfast.locking.acquiring import BlockingAcquire, check_replacements
from holdfast.options import DEFAULTS
from holdfast.results.granted import GrantResponse
from holdfast.runtime.background import find_running_task
from holdfast.runtime.contexts import ThreadHolderIdentity, find_pool_job
from holdfast.runtime.threads import is_serving_calls
from holdfast.sessions.hold import MANUAL, ClientHold
from holdfast.sessions.ownership import add_record, newest_record

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from holdfast.connection.requester import FirstTry
    from holdfast.connection.stream.stream_frames import Entry
    from holdfast.locking.core import ClientCore
    from holdfast.options import LockOptions
    from holdfast.sessions.session import Session
    from holdfast.stores.direct_calls import DirectCalls
    from holdfast.wire import AttemptMark


T = TypeVar("T")


class EventLoopThread(Protocol):
    """The part of `LoopThread` that the driver uses."""

    is_stopped: bool

    def run_coroutine(
        self, work: Coroutine[Any, Any, T], undo_result: Callable[[T], object] = ...
    ) -> T:
        """Run a coroutine on the event loop and block until it returns."""

    def call_soon(self, what: Callable[[T], object], value: T) -> None:
        """Schedule `what(value)` on the event loop without waiting."""


class BlockingDriver:
    """Makes the lock calls of one blocking client in one process."""

    def __init__(self, thread: EventLoopThread, core: ClientCore) -> None:
        self._thread = thread
        self._requester = core.requester
        self._sessions = core.sessions
        self._acquirer = core.acquirer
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
            core.requester.transport, "is_locked_by_caller", bool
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
        started_at, holder = self._now(), thread
        job = find_pool_job() if thread.is_pooled else None
        if thread.is_split or self._holds.is_holding(thread):
            holder = self._choose_holder(keys, options, thread, job)
        session = self._sessions.shared_session_if_usable(started_at)
        hold = begun = None
        try:
            if (
                session is None
                or not (options is DEFAULTS or _is_direct(options))
                or tracing.recorder
                or not self._requester.admission.is_clear(keys)
                or self._holds.find_lenders(keys, options, holder)
            ):
                begun = BlockingAcquire(started_at)
            else:
                hold = ClientHold(session, session.lease, self._clock, holder)
                begun = self._request_directly(session, hold, keys, options, user, started_at)
            replaced = 0
            while True:
                if begun is not None:
                    work = self._acquirer.acquire(keys, options, holder, user, blocking=begun)
                    hold = self._thread.run_coroutine(work, undo_result=_undo_acquire)
                if hold is not None:
                    if not hold.is_reentered:
                        hold.caller, hold.job = find_calling_task() or thread, job
                        if user is not MANUAL:
                            hold.record = record = add_record(self._holds.client)
                            record.hold = hold
                    if snapshots.readers and not hold.is_attempt:
                        snapshots.warn_of_old_snapshot(hold)
                    if not self._thread.is_stopped and hold.enter(user):
                        return hold
                    self.give_back(hold, user)
                replaced += 1
                check_replacements(replaced, self._now(), started_at + options.wait_seconds)
                begun = BlockingAcquire(started_at)
        except BaseException:
            if hold is not None:
                self.give_back(hold, user)
            raise

    def _choose_holder(
        self, keys: tuple[str, ...], options: LockOptions, thread: ThreadHolderIdentity, job: object
    ) -> ThreadHolderIdentity:
        """Return the identity under which the caller acquires, on a thread that may hold locks for other callers.

        A wait for a lock of the same identity is refused as a deadlock, here and by the cluster. But a pool lends its threads:

            time 0  a thread acquires k for request 1, and returns to its pool while the request goes on
            time 1  the same thread waits for k for request 2; request 1 releases k on another thread

        So a caller shares the identity only of a lock in its own context, and a waiting one only within one job of the pool.
        """
        may_wait = options.wait_seconds > 0 and not options.reentrant
        found, rest = None, newest_record.get()
        while (record := rest) is not None:
            hold, rest = record.hold, record.previous
            if hold is None or record.is_private or record.client != self._holds.client:
                continue
            holder = cast("ThreadHolderIdentity", hold.holder)
            if holder.thread is thread.thread and (hold.job is job or hold.kept or not may_wait):
                if not options.reentrant or keys[0] in hold.response.keys:
                    return holder
                found = found or holder
        # The tasks of an event loop do wait as one thread.
        if found is None and self._holds.is_holding(thread) and find_running_task() is None:
            thread.is_split, found = True, ThreadHolderIdentity()
        return found or thread

    def _request_directly(
        self,
        session: Session,
        hold: ClientHold,
        keys: tuple[str, ...],
        options: LockOptions,
        user: object,
        now: float,
    ) -> BlockingAcquire | None:
        """Send an acquire on this thread. Return None if granted, or else the state that the event loop needs to take over."""
        context = self._acquirer.check_request(keys, options, hold.holder)
        if not session.begin_request(hold):
            hold.refuse()
            self._thread.call_soon(session.clean_up, hold)
            return BlockingAcquire(now, context)
        wait = 0.0 if options is DEFAULTS else options.wait_seconds
        entry = session.build_acquire_entry(hold.request_id, keys, wait, context, options)
        first = None if entry is None else self._exchange(entry, now, keys)
        if isinstance(first, GrantResponse):
            self._acquirer.create_grant(hold, first, options)
            if session.accept_grant(hold, user) and session.is_healthy():
                return None
        return BlockingAcquire(now, context, session, hold, first)

    def give_back(self, hold: ClientHold, user: object) -> None:
        """Cancel the acquire, or release the lock, in the background when `user` has done no work under it. Safe to repeat."""
        hold.give_back(user)
        self._thread.call_soon(hold.session.clean_up, hold)

    def exit_block(self, hold: ClientHold, user: object, error: BaseException | None) -> None:
        """Release `hold` as its `with` block ends, and report a lost lock. If this method raises, call `finish_release`."""
        loss = hold.find_loss()
        if not self._release(hold, user, error):
            loss = loss or hold.find_loss_at_release()
        if loss is not None:
            hold.report_loss_at_exit(loss, error)

    def release_innermost(self, hold: ClientHold) -> bool:
        """Release one level of a reentrant lock. Return True if the release was acknowledged or an outer block keeps the lock."""
        user = hold.innermost_user()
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
        if self.would_deadlock() or is_serving_calls():
            self._thread.call_soon(session.clean_up, hold)
            return False
        if hold.outcome or hold.time_limit or hold.on_end or not session.is_healthy():
            return self._release_on_loop(session.release(hold))
        if not session.begin_release(hold):
            return False
        first = self._try_directly(release_entry(session.id, hold.token))
        if first is not ACKNOWLEDGED:
            return self._release_on_loop(session.send_release(hold, first))
        session.forget(hold)
        if not session.is_open:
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
        session, first = hold.session, None
        if keys is None and hold.on_end is None:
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
        session, first = hold.session, None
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
        if (borrowed := self._streams.borrow(now)) is None:
            return None
        slot, stream = borrowed
        response = None
        try:
            response = stream.exchange(entry)
        finally:
            if response is None:
                stream.close()
        sent_at, endpoint = stream.sent_at, stream.parent.endpoint
        if response is None:
            return UnansweredTry(endpoint, sent_at)
        slot.stream = stream
        if self._requester.hedger.policy.slow_responses:
            self._requester.hedger.record_fast_path_result(response, sent_at)
        if keys:
            return decode_acquire_outcome(response, keys, sent_at, endpoint)
        if is_acknowledgement(response, entry):
            return ACKNOWLEDGED
        return decode_outcome(response, None, sent_at, endpoint)


def _is_direct(options: LockOptions) -> bool:
    """Return whether a lock uses the shared session and a new grant, so that the calling thread can acquire it."""
    return not options.reentrant and options.ttl is None and not options.is_bounded


def _undo_acquire(hold: ClientHold) -> None:
    """Release a lock that was granted but never delivered, because its caller was interrupted. Runs on the event loop."""
    hold.give_back()
    hold.session.clean_up(hold)
