"""A client session: one lease, and the acquires and held locks (holds) that depend on it. Ending the session ends them all.

A *hold* (`ClientHold`) is one request id and the lock that it may bring. The session tracks it from its request until nothing is
left of it at the cluster. This is its usual life, with the states of `handover.py`:

    begin_request    requested    the hold gets its request id
    (the caller)                  `AcquireRequest.send`: the request is sent until it has an outcome
    accept_grant     granted      the lock is the session's, which may still give it back
    (the caller)     delivered    `ClientHold.enter`: the lock is the caller's
    begin_release    released     in the client only; `prepare_release` checks the lease first
    send_release                  the release is sent, and its caller waits for the answer (`release.py`)
    forget                        the release is acknowledged

A hold that ends in any other way goes to `clean_up`, which sends in the background what its state calls for (`cleanup.py`):

    refused          nothing      the store has granted nothing
    withdrawn        a cancel     the caller has left before the outcome was known
    given back       a release    the grant was never delivered, so the release says `unused`
    released         a release    the caller could not wait for the acknowledgement
    lost             nothing      its work may still run, so it is left to expire; but a release if the work never began

* An ended session is never reused. If the application still held a lock, the session is left to expire: a close would free it under
  running work, and tell the next holder that the work was finished.
* A hold with a time limit has a dedicated session. At the limit renewals stop, and the cluster expires it within one TTL.
* Acquire, mark, complete and release first try the fast path, which `test_fast_path.py` compares with the general path.
* An acquire is admitted before it gets here (`acquiring/acquire_loop.py`), and the others by `Requester.send_with_place`.
* The steps marked as safe from any thread do no I/O. The blocking driver calls them too.
* Another event loop of the client sends its requests about a hold through its own requester, so it never waits for this session's
  loop, which may be blocked or closed. It passes the steps that are not thread-safe to that loop (`_pass_to_own_loop`).
"""

from __future__ import annotations

import asyncio
import math
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn

from holdfast import wire
from holdfast.errors import ClientClosed, LossCode
from holdfast.locks.sessions import cleanup
from holdfast.locks.sessions.hold import ClientHold, KeptState
from holdfast.locks.sessions.holds import log_lost_locks
from holdfast.locks.sessions.lease import PACE_TTL_SECONDS_MAX, Lease
from holdfast.locks.sessions.lease_keeper import (
    LeaseKeeper,
    poll_transaction_end,
    report_unreleased_holds,
)
from holdfast.locks.sessions.release import ENDED_BY_OPERATOR, send_release
from holdfast.locks.sessions.request_ids import RequestIdAllocator
from holdfast.locks.sessions.revivals import RevivalSearch
from holdfast.protocol import bodies
from holdfast.protocol.decoding import decode_problem
from holdfast.protocol.requests import CloseSessionBody, Request
from holdfast.runtime.background import BackgroundTasks, find_running_loop
from holdfast.runtime.logs import log
from holdfast.stores.connection.admission import FINISHING
from holdfast.stores.connection.error_responses import error_from_response
from holdfast.stores.connection.requester import (
    SESSION_GONE_CODES,
)
from holdfast.stores.connection.stream.stream_frames import (
    complete_entry,
    mark_entry,
)
from holdfast.stores.connection.transport import PushTransport, Response

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from holdfast.locks.sessions.hold import Hooks
    from holdfast.locks.sessions.holds import HoldRegistry
    from holdfast.stores.connection.requester import FirstTry, Requester
    from holdfast.stores.connection.stream.pending_call import PendingCall
    from holdfast.stores.connection.stream.stream_frames import Entry


IDLE_CHECK_SECONDS: Final = 3.0
"""The interval at which `retire_when_idle` checks. It ends a session of the default TTL before its first renewal."""

LATE_RESPONSE_SECONDS: Final = 0.1
"""The time that an event loop gets after a stall to read the responses that have arrived meanwhile."""

TOO_MANY_FORCED_MESSAGE: Final = (
    "an operator has ended more holds of the session than the store can list"
)
LOST_BY_STORE_MESSAGE: Final = (
    "the store has lost the lock, as in a failover, and another caller may have had its key since"
)
LEFT_TO_EXPIRE_MESSAGE: Final = "a hold is left to expire: the client's event loop has closed"


class Session:
    """An open session and the locks that it holds."""

    def __init__(
        self,
        requester: Requester,
        *,
        session_id: str,
        lease: Lease,
        request_timeout: float,
        callbacks: BackgroundTasks,
        registry: HoldRegistry,
        on_renewed: Callable[[float], object] | None = None,
        has_private_loop: bool = False,
    ) -> None:
        """Wrap a session that the cluster has opened, and start renewing it.

        `request_timeout` limits the retries of one call, in seconds. `callbacks` outlives the session. `registry` has the
        holds of all sessions of the client. `LeaseKeeper` describes `on_renewed` and `has_private_loop`.
        """
        self.id: Final = session_id
        self.lease: Final = lease
        self.ids: Final = RequestIdAllocator()
        self.ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self.warn: Final = requester.warnings.warn
        self.warn_once: Final = registry.warn_once
        self.note_user: Final = registry.note_user
        self.note_only_kept: Final = registry.note_only_kept
        self.requester: Requester = requester
        self._now = requester.clock.now
        self.request_timeout: float = request_timeout
        self._callbacks = callbacks
        self._registry = registry
        self._background = BackgroundTasks()
        self._holds: dict[ClientHold, None] = {}
        self._cleaning: dict[ClientHold, asyncio.Task[None]] = {}
        """The ended holds whose release or cancel is not acknowledged yet, each with the task that sends it."""
        self._counted_forces: dict[int, float] = {}
        """The forced tokens that count towards the store's next list although it may lack them, and when each was last seen."""
        self._acknowledged_cleanups = 0
        self._is_store_silent = False
        """Whether no such task has succeeded during the last wait for one on this event loop, or since."""
        self.is_ended_by_client: bool = False
        """Whether the client, rather than the cluster, has ended the session. It then sends releases of its own."""
        self._keeper = LeaseKeeper(
            self, requester, lease, on_renewed, has_private_loop=has_private_loop
        )
        self._revivals: RevivalSearch | None = None
        if getattr(requester.transport, "can_go_back", False):
            lease.pace_max = PACE_TTL_SECONDS_MAX
            self._revivals = RevivalSearch(requester, session_id, lease.ttl, self._holds, self.ids)
        self.is_open: bool = True
        """Whether the session accepts new acquires while its lease lasts."""
        self.format_level: int = wire.UNSTATED_FORMAT_LEVEL
        """The format level that the store has last stated, which decides the fields that a request may have."""
        self.on_cluster_id: Callable[[str | None, float], None] = lambda *_: None
        """A callback for the cluster's id in each renewal, which shows when the cluster was last heard."""
        self.waiting_calls: set[PendingCall] = set()
        """The fast-path acquires that wait at the cluster, to be woken when the session ends."""
        self._start_tasks()

    def _start_tasks(self) -> None:
        transport = self.requester.transport
        if isinstance(transport, PushTransport):
            transport.subscribe_session(self.id, self._on_push)
            self.ended.add_done_callback(self._unsubscribe)
        self._keeper.start_tasks(self._background, self._callbacks)

    def resume_on_new_loop(self, callbacks: BackgroundTasks) -> None:
        """Restart renewals and unfinished releases on a new event loop.

        If the old loop closed inside a `with` block, the holds are lost, and left to expire.
        """
        self.ended = asyncio.get_running_loop().create_future()
        self._callbacks, self._background = callbacks, BackgroundTasks()
        self._cleaning, self._is_store_silent = {}, False
        if any(each.users and not each.is_manual for each in self.active_holds()):
            self.end("the event loop was closed while the lock was held")
            return
        self._start_tasks()
        for hold in list(self._holds):
            if not hold.is_active:  # another loop may be about to release an active one
                self.clean_up(hold)
        self.end_if_retired_and_idle()

    def _pass_to_own_loop(self, step: Callable[..., object], *arguments: object) -> bool:
        """On another event loop, pass `step` to the session's and return True. `resume_on_new_loop` makes up for a closed loop."""
        if find_running_loop() in (self.ended.get_loop(), None):
            return False
        self._call_soon(
            step, *arguments, if_closed="a step is left to the session's next event loop"
        )
        return True

    def _call_soon(self, step: Callable[..., object], *arguments: object, if_closed: str) -> None:
        """Schedule `step` on the session's event loop, or log `if_closed` if that loop has closed. Thread-safe."""
        try:
            self.ended.get_loop().call_soon_threadsafe(step, *arguments)
        except RuntimeError:
            log.debug(if_closed)

    @property
    def background(self) -> BackgroundTasks:
        """The tasks that end with the session or its event loop."""
        return self._background

    @property
    def is_idle(self) -> bool:
        """Whether the session has neither a hold nor an open request. Safe from any thread."""
        return not self._holds

    def retire_when_idle(self) -> None:
        """End the session as soon as a regular check finds it idle."""

        async def check() -> None:
            while self.is_open:
                await self.requester.clock.sleep_until(self._now() + IDLE_CHECK_SECONDS)
                if self.is_idle:
                    self.stop_accepting_acquires()

        self._background.spawn(check(), "idle")

    def start_extra_renewals(self, interval: float) -> None:
        """Also renew the lease every `interval` seconds while the store responds (`lease_keeper.py`)."""
        self._keeper.start_extra_renewals(interval)

    def look_for_revivals(self, returns: int) -> None:
        """If the store can go back, start a search for the holds and waits that it has revived (`revivals.py`)."""
        if self._revivals is not None and not self.ended.done():
            self._revivals.look_if_needed(self._background, returns)

    def active_holds(self) -> list[ClientHold]:
        """Return the holds that are granted and have not ended."""
        return [each for each in list(self._holds) if each.is_active]

    @property
    def is_usable(self) -> bool:
        """Whether the session can take a new acquire. Reading this ends a session whose lease has just expired."""
        self.end_if_expired()
        return self.is_open

    def is_healthy(self) -> bool:
        """Return whether the session is open, certainly alive and not at risk. Safe from any thread."""
        return self.is_open and not self._keeper.is_at_risk and self._now() < self.lease.deadline

    # -- acquiring

    def begin_request(self, hold: ClientHold) -> bool:
        """Register `hold` and allocate its request id. Return False if the session accepts no more acquires. Thread-safe.

        `is_open` is read after registering. `end` clears `is_open` before listing the holds, so a race cannot miss a hold.
        """
        self._holds[hold] = None
        self.ids.allocate_for(hold)
        return self.is_open

    def accept_grant(self, hold: ClientHold, user: object) -> bool:
        """Record the grant of `hold`. Return False if the acquire was withdrawn first. Thread-safe, and safe to repeat."""
        if not hold.accept():
            return False
        self.ids.mark_finished(hold.request_id)
        self._registry.add(hold, user)
        return True

    def forget_if_refused(self, hold: ClientHold) -> bool:
        """Do what `clean_up` does for a refused acquire. Return False if `clean_up` must run all the same. Thread-safe."""
        if hold.state != "refused" or not self.is_open:
            return False
        self.ids.mark_finished(hold.request_id)
        self.forget(hold)
        return self.is_open  # a retired session may end with this hold

    def start_monitoring(self, hold: ClientHold) -> None:
        """Start enforcing the time limit of a newly granted lock, and warn its holder if the lease is already close to expiring."""
        keeper = self._keeper
        if hold.time_limit is not None:
            keeper.monitor_time_limit(hold)
        if keeper.is_at_risk:
            keeper.notify_at_risk(hold)

    # -- releasing

    async def release(self, hold: ClientHold) -> bool:
        """Release a hold that is no longer in use, and return whether the cluster acknowledged the release.

        An unacknowledged or cancelled release is retried in the background.
        """
        return self.prepare_release(hold) and await self.send_release(hold)

    def prepare_release(self, hold: ClientHold) -> bool:
        """Mark a lock that is no longer in use as released in the client. Return whether `send_release` must be called next."""
        if hold.time_limit is not None or self._now() >= self.lease.deadline:
            self._end_if_overdue(hold)
        if self.begin_release(hold):
            return True
        if hold.state == "lost":
            self.clean_up(hold)
        return False

    def begin_release(self, hold: ClientHold) -> bool:
        """Mark a hold as released locally. Return False if the hold had already ended. Safe from any thread."""
        return hold.release() and self._registry.unregister(hold)

    def _end_if_overdue(self, hold: ClientHold) -> None:
        """End the session if the lease or the time limit of `hold` has run out unnoticed, as happens when the process stalls."""
        if hold.is_active:
            self.end_if_expired()
            if (loss := hold.find_exceeded_limit(self._now())) is not None:
                self.end(loss[1], code=loss[0])

    send_release = send_release
    """Send the release that follows `prepare_release`, and return whether it was acknowledged. `release.py` has the cases."""

    def forget(self, hold: ClientHold) -> None:
        """Stop tracking `hold` after its release is acknowledged. Thread-safe. If `is_open` is false, call `mark_ended` next."""
        self._holds.pop(hold, None)
        hold.drop_references()
        if hold.timing is not None:
            hold.timing.report(hold)

    # -- releasing and cancelling in the background

    def prepare_keeping(self, hold: ClientHold) -> KeptState:
        """Let database transactions keep `hold`, and later calls find it. Return `hold.kept`. Thread-safe."""
        if hold.kept is None:
            hold.kept = KeptState(hold.token)
            self._registry.index_by_key(hold)
        return hold.kept

    def leave_in_background(self, hold: ClientHold, user: object) -> None:
        """Remove `user` from the lock's users, and release the lock if none is left. Never blocks, so it is safe in a finalizer."""
        if user in hold.users and hold.leave(user):
            hold.abandon()
            self._call_soon(self.clean_up, hold, if_closed=LEFT_TO_EXPIRE_MESSAGE)

    def end_overdue_in_background(self, hold: ClientHold) -> None:
        """End a hold that is no longer in use, and whose lease or time limit seems to have run out. Thread-safe.

        A stalled event loop may not have read the latest renewal yet, so the decision follows a short pause. If the hold is still
        overdue then, the session ends, and its locks are left to expire. Otherwise the hold is released, or it would be renewed for
        as long as the client runs.
        """

        def end_hold(_pause: object) -> None:
            self._end_if_overdue(hold)
            self.clean_up(hold)

        def start_pause() -> None:
            if not self.ended.done():
                pause = self.requester.clock.sleep_until(self._now() + LATE_RESPONSE_SECONDS)
                # The callback also runs if the event loop ends and cancels the pause.
                self._background.spawn(pause, "end an overdue hold").add_done_callback(end_hold)

        self._call_soon(start_pause, if_closed=LEFT_TO_EXPIRE_MESSAGE)

    def leave_when(self, has_ended: Callable[[], bool], hold: ClientHold, user: object) -> None:
        """Poll for the end of a transaction that is ending, and then call `leave_in_background`. Thread-safe."""

        def start_polling() -> None:
            if user in hold.users and not self.ended.done():
                polling = poll_transaction_end(has_ended, hold, user, self.requester.clock)
                self._background.spawn(polling, "poll the end of a transaction")

        message = "a transaction is not polled: the client's event loop has closed"
        self._call_soon(start_polling, if_closed=message)

    def clean_up(self, hold: ClientHold) -> None:
        """Release the lock of `hold`, or cancel its acquire, in the background. Do nothing if the lock is in use. Idempotent."""
        if hold.users:
            return
        hold.abandon()  # requested becomes withdrawn, granted given back, and delivered released
        if self._pass_to_own_loop(self.clean_up, hold):
            return
        was_granted = hold.token != 0
        if was_granted:
            self._registry.unregister(hold)
        self._start_cleanup(hold)
        if hold.timing is not None:  # last, so that an interrupted exporter cannot skip the release
            hold.timing.report(hold)

    def _start_cleanup(self, hold: ClientHold) -> None:
        """Begin to send the release or the cancel of an unused `hold`, or stop tracking it if none is needed."""
        request = cleanup.build_cleanup_request(hold)
        if request is not None and hold.state == "lost":
            self._release_lost_unused_hold(hold, request)
            return
        if request is None or hold not in self._holds:  # nothing is left to send
            self._finish_and_untrack(hold)
            hold.drop_references()
        elif not self._is_being_cleaned_up(hold) and not self.ended.done():
            retrying = self._retry_cleanup(hold, request)
            self._cleaning[hold] = self._background.spawn(retrying, "clean up")

    def _release_lost_unused_hold(self, hold: ClientHold, request: Request) -> None:
        """Try to send `request` for one TTL, after which the lock has expired anyway. The task outlives the session."""
        give_up_at = self._now() + self.lease.ttl
        work = cleanup.send_best_effort(self.requester, [request], give_up_at)
        self._callbacks.spawn(work, "give back")
        hold.drop_references()

    def _is_being_cleaned_up(self, hold: ClientHold) -> bool:
        return hold in self._cleaning and not self._cleaning[hold].done()

    async def wait_for_cleanup(self, hold: ClientHold) -> None:
        """Wait briefly until the store has acknowledged the background release or cancel of `hold`.

        A cancelled caller does so, because its event loop may end with it:

            time 0  a wait times out; its cancel request is left to a background task
            time 1  the program's main task returns, and the loop is closed before that task has run
            time 2  the store grants the key to nobody, and a `once` key is in doubt when the lease ends
        """
        if self._is_being_cleaned_up(hold) and self.ended.get_loop() is find_running_loop():
            await self._wait_briefly(self._cleaning[hold])

    async def finish_background_work(self) -> None:
        """Give the background requests a last chance, because the event loop ends. `asyncio.run` has cancelled their tasks."""
        await self._finish_cleanups()
        if self._revivals is not None and not (self._is_store_silent or self.ended.done()):
            await self._revivals.finish_look(self._background)

    async def _finish_cleanups(self) -> None:
        """Wait for the remaining releases and cancels while the store keeps acknowledging them. The next loop sends the rest."""
        if self._is_store_silent or self.ended.done() or not self._cleaning:
            return
        for hold in list(self._cleaning):
            self.clean_up(hold)
        sending = self._background.spawn(asyncio.wait(list(self._cleaning.values())), "clean up")
        while not (sending.done() or self._is_store_silent):
            await self._wait_briefly(sending)

    async def _wait_briefly(self, sending: asyncio.Task[Any]) -> None:
        acknowledged_before = self._acknowledged_cleanups
        await cleanup.wait_briefly(sending, self.requester.clock)
        if not sending.done() and self._acknowledged_cleanups == acknowledged_before:
            self._is_store_silent = True

    async def _retry_cleanup(self, hold: ClientHold, request: Request) -> None:
        try:
            sending = cleanup.send_until_acknowledged(self.requester, request, self.lease.ttl)
            response = await sending
        except ClientClosed:
            return  # the closing session sends the request
        self._acknowledged_cleanups += 1
        self._is_store_silent = False
        self.follow_end_response(hold, response)
        self._finish_and_untrack(hold)
        hold.drop_references()

    def _finish_and_untrack(self, hold: ClientHold) -> None:
        """Stop tracking `hold`, and finish its request id: the next acquire lets the cluster forget the outcome."""
        # An ended session may still be sending the cancel. A late acquire must not make the cluster forget that request first.
        if not self.ended.done():
            self.ids.mark_finished(hold.request_id)
        self._holds.pop(hold, None)
        self._cleaning.pop(hold, None)
        if not self.is_open:
            self.end_if_retired_and_idle()

    # -- checkpoints, marks and results

    async def checkpoint(self, hold: ClientHold, value: str) -> None:
        """Store `value` as a progress checkpoint for the lock's next holder. The call is safe to repeat after `UnknownOutcome`."""
        hold.checkpoint_number += 1
        request = bodies.CheckpointBody(self.id, hold.token, value, hold.checkpoint_number)
        await self._request_for_hold(hold, request)

    async def mark(
        self,
        hold: ClientHold,
        mark: wire.AttemptMark,
        check_after_ms: int | None,
        note: str | None,
        first: FirstTry | None = None,
    ) -> None:
        """Store the stage (`mark`) that a `once` attempt has reached. Idempotent. `first` is an earlier try of this request."""
        fields = (self.id, hold.token, mark, check_after_ms)
        entry = None if note is None else mark_entry(*fields, note)
        await self._request_for_hold(hold, bodies.MarkBody(*fields, note), entry, first)

    async def complete(
        self,
        hold: ClientHold,
        result: str,
        retain_ms: int,
        keys: list[str] | None = None,
        first: FirstTry | None = None,
    ) -> None:
        """Store the `result` of the work and release the lock. `first` is set if a blocking client already tried this request."""
        fields = (self.id, hold.token, result, retain_ms)
        entry = None if keys else complete_entry(*fields)
        await self._request_for_hold(hold, bodies.CompleteBody(*fields, keys), entry, first)
        self.mark_ended(hold)

    def mark_ended(self, hold: ClientHold) -> None:
        """Mark `hold` as released and stop tracking it, after the cluster has acknowledged the release or stored the result."""
        if self.begin_release(hold):
            self.forget(hold)
        self._finish_and_untrack(hold)

    async def _request_for_hold(
        self,
        hold: ClientHold,
        request: Request,
        entry: Entry | None = None,
        first: FirstTry | None = None,
    ) -> None:
        """Send an idempotent request about a held lock, and raise if it is refused."""
        hold.require_held()
        requester = self.requester.find_local() or self.requester
        final = await requester.send_with_place(request, FINISHING, entry=entry, first=first)
        if final.response.code is not None:
            await self._raise_refusal(hold, final.response)

    async def _raise_refusal(self, hold: ClientHold, response: Response) -> NoReturn:
        """Raise the exception for a refused request about a hold. A `not_held` refusal also marks the hold as lost locally."""
        error = error_from_response(response, hold.response.keys)
        if not self._pass_to_own_loop(self._follow_refusal, hold, response):
            self._follow_refusal(hold, response)
        elif response.code in cleanup.HOLD_ENDED_CODES:
            is_forced = decode_problem(response.body).ended == "forced"
            code = LossCode.FORCED if is_forced else LossCode.SESSION_ENDED
            raise hold.build_loss_error((code, str(error)))
        # This delivers the cancellation of the body, whose block then raises LockLost.
        await asyncio.sleep(0)
        hold.raise_if_lost()
        raise error

    def _follow_refusal(self, hold: ClientHold, response: Response) -> None:
        self.follow_end_response(hold, response)
        if response.code == wire.Code.NOT_HELD:
            ended = decode_problem(response.body).ended or "over"
            if ended == "forced":
                self.handle_forced_releases((hold.token,))
            else:
                self._lose(hold, LossCode.SESSION_ENDED, f"the cluster reports the hold as {ended}")

    # -- losses

    def follow_end_response(self, hold: ClientHold, response: Response) -> None:
        """Act on what the response to a request about `hold`, such as its release, says about the session."""
        self.end_if_cluster_ended_it(response)
        if response.code == wire.Code.NOT_HELD and decode_problem(response.body).ended == "forced":
            self._counted_forces[hold.token] = self._now()

    def handle_forced_list(
        self, tokens: Collection[int], asked_at: float, *, is_pushed: bool = False
    ) -> None:
        """Handle the store's list of forced tokens, which is no older than `asked_at`.

        A full list may have dropped any token, so every lock is then lost. They are left to expire, because their holders may
        still work. A release takes its token off the list, and so counts too:

            0.0 s   an operator ends 1,100 holds; the list keeps the last 1,000
            0.1 s   one of those holders releases its lock
            1.0 s   a renewal lists 999 tokens

        So may a release that has no response yet. If those could fill the list, the count continues at the next renewal.
        """
        earlier = self._counted_forces.copy()
        if not (tokens or earlier):
            return
        self.handle_forced_releases(tokens, is_pushed=is_pushed)
        # In this order, because a release is counted before it leaves the transit.
        in_transit = self._list_releases_in_transit()
        forced, count_max = {*tokens, *self._counted_forces.copy()}, wire.REPORTED_FORCED_TOKENS_MAX
        finds_all = getattr(self.requester.transport, "finds_missing_holds", False)
        if finds_all or len(forced | in_transit) < count_max:
            for token, counted_at in earlier.items():
                if counted_at < asked_at:
                    del self._counted_forces[token]
        elif len(forced) < count_max:
            self._counted_forces.update(dict.fromkeys(tokens, self._now()))
        else:
            self.end(TOO_MANY_FORCED_MESSAGE)

    def _list_releases_in_transit(self) -> set[int]:
        return {each.token for each in list(self._holds) if each.state == "released"}

    def handle_forced_releases(self, tokens: Iterable[int], *, is_pushed: bool = False) -> None:
        """Mark locks that an operator has force-released as lost, and acknowledge their `tokens` so renewals stop listing them.

        An unknown token may belong to a grant that has not arrived yet:

            0.0 s   the cluster grants the lock; the response is slow
            0.5 s   an operator ends the hold
            1.0 s   a renewal reports the token; if it were acknowledged now, it would not be reported again
            1.5 s   the response arrives, and the client would believe that it holds the lock

        So an unknown token is not acknowledged while a request is open: the next renewal reports it again.
        Nor is a token whose release is on its way: the store would forget the force, which that release must learn of.
        """
        self._follow_reported_ends(tokens, LossCode.FORCED, ENDED_BY_OPERATOR, is_pushed=is_pushed)

    def handle_lost_holds(self, tokens: Collection[int]) -> None:
        """Treat the locks that the store could not put back like forced ones, but with their own cause."""
        if tokens:
            self._follow_reported_ends(tokens, LossCode.SESSION_ENDED, LOST_BY_STORE_MESSAGE)

    def _follow_reported_ends(
        self, tokens: Iterable[int], code: LossCode, reason: str, *, is_pushed: bool = False
    ) -> None:
        # In this order, because a blocking caller accepts its grant before it finishes the request id.
        may_be_in_transit = is_pushed or bool(self.ids.unfinished)
        by_token = {each.token: each for each in self.active_holds()}
        being_released = self._list_releases_in_transit()
        for token in tokens:
            if token in being_released:
                continue
            if (hold := by_token.get(token)) is not None:
                self._lose(hold, code, reason)
            if (hold is not None or not may_be_in_transit) and not self.ended.done():
                self._background.spawn(self._acknowledge_loss(token), "acknowledge")

    async def _acknowledge_loss(self, token: int) -> None:
        # The expected response is `not_held`. The end of the session cancels the retries.
        request = bodies.ReleaseBody(token, self.id)
        final = await self.requester.send_and_retry(request, give_up_at=math.inf)
        self.end_if_cluster_ended_it(final.response)

    def _lose(self, hold: ClientHold, code: LossCode, reason: str) -> None:
        """Mark a lock as lost, notify its holder and stop tracking it, after the cluster has reported that the lock ended."""
        if self._revoke(hold, code, reason):
            log_lost_locks([hold], reason)
        self._finish_and_untrack(hold)

    def _revoke(self, hold: ClientHold, code: LossCode, reason: str) -> bool:
        """Mark a lock as lost. If the application held it, stop the `with` block, run the `on_lost` callbacks and return True."""
        if not hold.lose(code, reason):
            return False
        self._registry.unregister(hold)
        for stop_body in list(hold.users.values()):
            if stop_body is not None:
                stop_body()
        self.call_on_lost(hold)
        hold.context = None
        return True

    def call_on_lost(self, hold: ClientHold) -> None:
        """Start the `on_lost` callbacks of a lock, on the session's event loop."""
        self._start_on_lost(hold.hooks, hold.grant, hold.context)

    def _start_on_lost(self, hooks: Hooks, grant: object, context: Context | None) -> None:
        if grant is None:
            return  # a background release of the same hold has just finished
        if not self._pass_to_own_loop(self._start_on_lost, hooks, grant, context):
            self._callbacks.spawn_callbacks(hooks.on_lost, grant, context=context)

    # -- ending

    def end(self, reason: str, *, code: LossCode = LossCode.SESSION_ENDED) -> None:
        """End the session and mark all its locks as lost. Send any remaining release and cancel requests in the background."""
        if not (self.ended.done() or self._pass_to_own_loop(partial(self.end, reason, code=code))):
            self.is_ended_by_client = True
            lost, requests = self._end_locally(reason, code)
            work = self._clean_up_at_cluster(requests, self.lease.ttl, may_close=not lost)
            self._callbacks.spawn(work, "close")

    async def close(
        self, seconds: float, select_kept: Callable[[list[ClientHold]], list[ClientHold]]
    ) -> None:
        """End the session within `seconds`, because its client closes.

        `select_kept` is called with the locks that are still held, and returns the locks to leave to expire. The rest are released.
        """
        if self.ended.done():
            return
        self.is_ended_by_client = True
        lost, requests = self._end_locally("the client was closed", LossCode.CLOSED)
        kept = set(select_kept(lost))
        for hold in lost:
            if hold not in kept:
                requests.append(cleanup.build_release(hold))
        await self._clean_up_at_cluster(requests, seconds, may_close=not kept)

    def _end_locally(self, reason: str, code: LossCode) -> tuple[list[ClientHold], list[Request]]:
        """End the session in the client only. Return the locks that were in use, and the release and cancel requests to send."""
        self.is_open = False
        self.ended.set_result(reason)
        for sent in self.waiting_calls:
            sent.fail_with_no_response("the session ended while waiting for the lock")
        self._background.cancel_all()
        lost, requests = [], []
        for hold in list(self._holds):
            if self._revoke(hold, code, reason):
                lost.append(hold)
            elif (request := cleanup.build_cleanup_request(hold)) is not None:
                requests.append(request)
            if hold.timing is not None:  # its release may never be answered
                hold.timing.report(hold)
        self._holds.clear()
        if code is not LossCode.CLOSED:
            Context().run(log_lost_locks, lost, reason)  # any caller may notice the end
        elif self._now() >= self.lease.deadline:
            log_lost_locks(lost, self._keeper.explain_expiry())
        else:
            report_unreleased_holds(lost, math.inf)
        return lost, requests

    async def _clean_up_at_cluster(
        self, requests: list[Request], seconds: float, *, may_close: bool
    ) -> None:
        """Send `requests`, then close the session if `may_close`. Closing first would record failed work as cleanly released."""
        give_up_at = self._now() + seconds
        if may_close:
            requests = [each for each in requests if not cleanup.is_clean_release(each)]
        if await cleanup.send_best_effort(self.requester, requests, give_up_at) and may_close:
            await cleanup.send_best_effort(self.requester, [CloseSessionBody(self.id)], give_up_at)

    def stop_accepting_acquires(self) -> None:
        """Stop accepting acquires, and end the session once it has no holds."""
        self.is_open = False
        self.end_if_retired_and_idle()

    def end_if_retired_and_idle(self) -> None:
        """End the session if it no longer accepts acquires and has no holds."""
        if not self.is_open and not self._holds:
            self.end("the session was replaced")

    def end_if_expired(self) -> None:
        """End the session if its lease has expired, without waiting for the background task that watches the lease."""
        if self._now() >= self.lease.deadline:
            self.expire_locally()

    def expire_locally(self) -> None:
        """End the session because its lease has expired on the client's clock."""
        self.end(self._keeper.explain_expiry(), code=LossCode.NOT_RENEWED)

    def end_if_cluster_ended_it(self, response: Response) -> None:
        """End the session locally if the response says that the cluster has ended it."""
        if response.code in SESSION_GONE_CODES:
            self._follow_cluster_end(response.code)

    def _follow_cluster_end(self, evidence: object) -> None:
        if not (self.ended.done() or self._pass_to_own_loop(self._follow_cluster_end, evidence)):
            self._end_locally(f"the cluster ended the session ({evidence})", LossCode.SESSION_ENDED)

    def _on_push(self, forced: tuple[int, ...] | None) -> None:
        """Handle a pushed notification: None for an ended session, forced tokens, or an empty tuple after an endpoint switch."""
        if forced is None:
            self._follow_cluster_end("pushed")
        elif forced:
            self.handle_forced_list(forced, -math.inf, is_pushed=True)
        else:
            self._keeper.renew_now()

    def _unsubscribe(self, _: asyncio.Future[str]) -> None:
        if isinstance(self.requester.transport, PushTransport):
            self.requester.transport.unsubscribe_session(self.id)
