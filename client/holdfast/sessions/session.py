"""One client session: its acquires, its holds and its end, which ends all its holds.

* An ended session is never reused. If it held nothing, it is closed at the cluster. Otherwise it is left to expire, because
  a close would record its holds as `released`, and the next holder would assume that the work was finished.
* A hold with a time limit has a dedicated session. At the limit renewals stop, and the cluster expires it within one TTL.
* An acquire with an unknown outcome is cancelled by its request id. Cancels and releases are retried until acknowledged.
* Acquire, release and complete first try the fast path (`Requester.send_on_fast_path`). `test_fast_path.py` holds it equal to the
  general path.
* The steps marked as safe from any thread do no I/O. The blocking driver calls them too; `blocking/driver.py` has the rules.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from holdfast import wire
from holdfast.connection.error_responses import error_from_response
from holdfast.connection.hedging import HEDGED_ATTEMPT_SECONDS
from holdfast.connection.requester import (
    NOT_ACQUIRED_CODES,
    SESSION_GONE_CODES,
    FinalResponse,
    capped_wait_ms,
)
from holdfast.connection.stream_frames import (
    acquire_entry,
    complete_entry,
    is_acknowledgement,
    release_entry,
)
from holdfast.connection.transport import PushTransport, Response
from holdfast.errors import HoldfastError, LossCode, UnknownOutcome, Unreachable
from holdfast.grant import LEASE_EXPIRED_MESSAGE, exceeded_time_limit
from holdfast.keys import describe_keys
from holdfast.options import DEFAULTS
from holdfast.protocol import bodies
from holdfast.protocol.requests import CloseSessionBody, Request
from holdfast.results.granted import GrantResponse, parse_grant_body
from holdfast.runtime.background import BackgroundTasks
from holdfast.runtime.forks import count_forks
from holdfast.sessions import session_requests
from holdfast.sessions.lease import Lease
from holdfast.sessions.lease_keeper import LeaseKeeper
from holdfast.sessions.request_ids import RequestIdAllocator
from holdfast.sessions.unacknowledged import HOLD_ENDED_CODES, CleanupRetrier

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Coroutine

    from holdfast.connection.pending_call import PendingCall
    from holdfast.connection.requester import FirstAttempt, Requester
    from holdfast.connection.stream_frames import Entry
    from holdfast.grant import Grant
    from holdfast.options import LockOptions
    from holdfast.sessions.holds import HoldRegistry

log: logging.Logger = logging.getLogger("holdfast")

RETAINED_OUTCOMES_MAX: Final = 4096
"""The number of outcomes that one long wait may force the cluster to retain before the session is retired.

It is well below a node's limit for a session.
"""

ENDED_BY_OPERATOR: Final = "ended by an operator"

FINAL_REFUSAL_CODES: Final = NOT_ACQUIRED_CODES | SESSION_GONE_CODES | {wire.Code.NOT_HELD}
"""The error codes with which the lock table itself refuses an acquire; they cover all attempts of the request."""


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
    ) -> None:
        """Wrap a session that the cluster has opened, and start renewing it.

        `request_timeout` limits the retries of one call, in seconds. `callbacks` outlives the session. `registry` has the
        holds of all sessions of the client. `on_renewed` gets the seconds that remained at each renewal.
        """
        self.id: Final = session_id
        self.lease: Final = lease
        self.ids: Final = RequestIdAllocator()
        self.ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._requester = requester
        self._now = requester.clock.now
        self._request_timeout = request_timeout
        self._callbacks = callbacks
        self._registry = registry
        self._background = BackgroundTasks()
        self._holds: dict[int, Grant] = {}
        self._keeper = LeaseKeeper(self, requester, lease, self._holds, on_renewed)
        self._unacknowledged = CleanupRetrier(self, requester, lease, self.ids)
        self._attempt_seconds = min(HEDGED_ATTEMPT_SECONDS, request_timeout)
        self.is_open: bool = True
        """Whether the session accepts new acquires while its lease lasts."""
        self._waits: set[PendingCall] = set()
        """The fast-path acquires that wait at the cluster, to be woken when the session ends."""
        self._start_tasks()

    def _start_tasks(self) -> None:
        transport = self._requester.transport
        if isinstance(transport, PushTransport):
            transport.subscribe_session(self.id, self._on_push)
            self.ended.add_done_callback(self._unsubscribe)
        self._keeper.start_tasks(self._background, self._callbacks)
        self._unacknowledged.start_retries(self._background)

    def resume_on_new_loop(self, callbacks: BackgroundTasks) -> None:
        """Restart renewals and unfinished releases on a new event loop.

        If the old loop closed inside a `with` block, the holds are lost, and left to expire.
        """
        self.ended = asyncio.get_running_loop().create_future()
        self._callbacks, self._background = callbacks, BackgroundTasks()
        if not all(each._is_manual for each in self._holds.values()):
            self.end("the event loop was closed while the lock was held", close=False)
            return
        self._start_tasks()

    def held_tokens(self) -> list[int]:
        """Return the tokens of the held locks."""
        return list(self._holds)

    @property
    def is_usable(self) -> bool:
        """Whether the session can take a new acquire. Reading this ends a session whose lease has just expired."""
        if self.ended.done():
            return False
        if self._now() >= self.lease.deadline:
            self.expire_locally()
            return False
        return self.is_open

    def is_healthy(self) -> bool:
        """Return whether the session is open, certainly alive and not at risk. Safe from any thread."""
        return self.is_open and not self._keeper.is_at_risk and self._now() < self.lease.deadline

    # -- acquire and release

    def build_acquire_entry(
        self,
        request_id: int,
        keys: tuple[str, ...],
        wait: float,
        context: str | None,
        options: LockOptions,
    ) -> Entry | None:
        """Build the stream entry for the first attempt of an acquire, or return None if it needs the general path.

        Safe from any thread.
        """
        settled = self.ids.settled_before(request_id)
        if request_id - settled >= RETAINED_OUTCOMES_MAX:
            return None
        wait_ms = capped_wait_ms(wait) if wait > 0.0 else 0
        terms = None if options is DEFAULTS else options.body()
        return acquire_entry(self.id, request_id, keys, wait_ms, settled, context, terms)

    async def acquire(
        self,
        keys: tuple[str, ...],
        wait_until: float,
        context: str | None,
        options: LockOptions = DEFAULTS,
        request_id: int = 0,
        first: GrantResponse | FirstAttempt | None = None,
    ) -> GrantResponse | Response | None:
        """Request a lock and return the grant or the refusal, or None if the session ended first.

        `request_id` and `first` continue an acquire that the blocking driver began. May raise `Unreachable` or
        `UnknownOutcome`. An unknown outcome or a cancellation withdraws the request.
        """
        request_id = request_id or self.ids.allocate()
        sent = None
        try:
            if first is None:
                wait = 0.0 if options is DEFAULTS else wait_until - self._now()
                entry = self.build_acquire_entry(request_id, keys, wait, context, options)
                if entry is not None:
                    seconds = wait + self._request_timeout if wait > 0.0 else self._attempt_seconds
                    sent = self._requester.send_on_fast_path(entry, seconds)
                    if sent is not None:
                        if wait > 0.0:
                            self._waits.add(sent)
                        first = sent.decode_grant(await sent.future, keys, self.id)
        except BaseException:
            if sent is not None:
                sent.abandon()
            self._unacknowledged.retry_cancel_acquire(request_id)
            raise
        finally:
            if self._waits and sent is not None:
                self._waits.discard(sent)
        if isinstance(first, GrantResponse):
            self.ids.mark_settled(request_id)
            return first
        return await self._acquire_with_retries(
            keys, request_id, wait_until, context, options, first
        )

    async def _acquire_with_retries(
        self,
        keys: tuple[str, ...],
        request_id: int,
        wait_until: float,
        context: str | None,
        options: LockOptions,
        first: FirstAttempt | None,
    ) -> GrantResponse | Response | None:
        """Retry an acquire on the general path until its outcome is known. `first` is the fast path's outcome, if any."""
        if request_id - self.ids.settled_before(request_id) >= RETAINED_OUTCOMES_MAX:
            self.stop_accepting_acquires()
        is_known = is_granted = False
        try:
            final = await self._send_acquire(keys, request_id, wait_until, context, options, first)
            if final is None:
                return None
            response = final.response
            if (
                final.may_have_acted
                and response.code is not None
                and response.code not in FINAL_REFUSAL_CODES
            ):
                raise UnknownOutcome(
                    "an attempt got no response, and its retry was refused before reaching the lock table"
                ) from error_from_response(response, keys)
            is_known, is_granted = True, response.code is None
            if is_granted:
                return self._decode_grant(response)
            self.end_if_cluster_ended_it(response)
        except Unreachable:
            is_known = True
            raise
        except UnknownOutcome as error:
            message = f"{describe_keys(keys)} may have been acquired, and is being released in the background: {error}"
            raise UnknownOutcome(message) from error
        else:
            return response
        finally:
            if is_known:
                self.ids.mark_settled(request_id)
                if not is_granted:  # the caller is about to call `register_hold`
                    self.end_if_retired_and_idle()
            else:
                self._unacknowledged.retry_cancel_acquire(request_id)

    def _decode_grant(self, response: Response) -> GrantResponse:
        """Decode a grant; if it is malformed, end the session so that the lock does not stay held."""
        try:
            return parse_grant_body(response.sent_at, response.body)
        except (KeyError, TypeError, ValueError) as error:
            self.end("the coordinator sent a grant that cannot be read")
            raise UnknownOutcome(f"the grant cannot be read: {error!r}") from error

    def register_hold(self, grant: Grant) -> None:
        """Register a grant with this session and its client. Safe from any thread."""
        self._holds[grant.token] = grant
        self._registry.add(grant)

    def start_monitoring(self, grant: Grant) -> None:
        """Watch the time limit of a new grant, and warn its holder if the lease is already at risk."""
        keeper = self._keeper
        if grant._bound is not None:
            keeper.monitor_time_limit(grant)
        if keeper.is_at_risk:
            keeper.notify_at_risk(grant)

    async def confirm_grant(self, grant: Grant) -> bool:
        """Return whether a grant that another thread has just registered may be used, and release it otherwise."""
        if self.ended.done() or self._now() >= self.lease.deadline:
            self.begin_release(grant)
            self.release_late_grant(grant.token)
            return False
        self.start_monitoring(grant)
        return True

    def undo_acquire(self, request_id: int, grant: Grant | None) -> None:
        """Withdraw an acquire whose thread was interrupted, however far it had come."""
        if grant is not None:
            self.ids.mark_settled(request_id)
            self.release_unused(grant)
        elif request_id in self.ids.unsettled:
            self._unacknowledged.retry_cancel_acquire(request_id)

    def release_unused(self, grant: Grant) -> None:
        """Leave, in the background, a grant that never reached its caller."""
        grant._outcome = "unused"
        self.release_in_background(grant)

    def release_in_background(self, grant: Grant, level: int = 1) -> None:
        """Finish an interrupted release at reentrancy depth `level`. Only depth 1 releases the lock."""
        if level > 1:
            grant._entries = min(grant._entries, level - 1)
            return
        self.begin_release(grant)
        if grant._state == "released":
            request = bodies.ReleaseBody(grant.token, self.id, grant._outcome)
            if grant._outcome is not None:
                self._unacknowledged.outcomes[grant.token] = request
            self._unacknowledged.retry_release(request)

    def begin_release(self, grant: Grant) -> bool:
        """End a hold locally, and return whether it was registered. Safe from any thread, and to repeat."""
        if grant._state == "held":
            grant._state = "released"
        self._holds.pop(grant.token, None)
        return self._registry.unregister(grant)

    async def release(self, grant: Grant) -> bool:
        """Leave one level of a grant, and release the lock at the outermost level.

        Returns True if the cluster acknowledged the release or an outer block still holds the lock. An unacknowledged or
        cancelled release is retried in the background.
        """
        if grant._forks != count_forks():
            return False  # the hold belongs to the parent process
        grant._entries -= 1
        if grant._entries > 0 and not grant.is_lost:
            return True
        now = self._now()
        if now >= self.lease.deadline:  # the process stalled, and the monitor has not run yet
            self.expire_locally()
        elif (
            grant._bound is not None
            and (loss := exceeded_time_limit(grant._bound, now)) is not None
        ):
            self.end(loss[1], code=loss[0], close=False)
        return self.begin_release(grant) and await self.send_release(grant)

    async def send_release(self, grant: Grant, first: FirstAttempt | None = None) -> bool:
        """Send the release of a hold that has ended locally. `first` is an attempt that the blocking driver made."""
        if first is None and grant._outcome is None:
            entry = release_entry(self.id, grant.token)
            sent = self._requester.send_on_fast_path(entry, self._attempt_seconds)
            if sent is not None:
                try:
                    result = await sent.future
                except BaseException:
                    sent.abandon()
                    self._unacknowledged.retry_release(bodies.ReleaseBody(grant.token, self.id))
                    raise
                if is_acknowledgement(result, entry):
                    if not self.is_open:
                        self.end_if_retired_and_idle()
                    return True
                first = sent.decode_outcome(result)
        return await self._release_with_retries(grant, first)

    async def _release_with_retries(self, grant: Grant, first: FirstAttempt | None) -> bool:
        """Retry a release on the general path. `first` is the fast path's outcome, if any."""
        request = bodies.ReleaseBody(grant.token, self.id, grant._outcome)
        if grant._outcome is not None:
            self._unacknowledged.outcomes[grant.token] = request
        give_up_at = self._now() + self._request_timeout
        try:
            response = await session_requests.send_with_fallback(
                self._requester, request, give_up_at, self.ended, first
            )
        except BaseException as error:
            # A release by token is idempotent, so a retry is always safe.
            self._unacknowledged.retry_release(request)
            if isinstance(error, HoldfastError):
                log.warning(
                    "release of token %d is not acknowledged, retrying in the background: %s",
                    grant.token,
                    error,
                )
                return False
            raise
        is_released = response.code is None
        if not is_released:
            log.warning(
                "release of token %d was refused: %s", grant.token, error_from_response(response)
            )
            self.end_if_cluster_ended_it(response)
            if response.code not in HOLD_ENDED_CODES:
                self._unacknowledged.retry_release(request)
                return False
        self._unacknowledged.outcomes.pop(grant.token, None)
        if not self.is_open:
            self.end_if_retired_and_idle()
        return is_released

    async def complete(
        self,
        grant: Grant,
        result: str,
        retain_ms: int,
        keys: list[str] | None,
        first: FirstAttempt | None = None,
    ) -> Response | None:
        """Complete a hold and return None, or the refusal; may raise `Unreachable` or `UnknownOutcome`."""
        self._requester.bind_loop()
        entry = complete_entry(self.id, grant.token, result, retain_ms)
        sent = None
        if first is None and not keys:
            sent = self._requester.send_on_fast_path(entry, self._attempt_seconds)
        if sent is not None:
            try:
                reply = await sent.future
            except BaseException:
                sent.abandon()
                raise
            if is_acknowledgement(reply, entry):
                return None
            first = sent.decode_outcome(reply)
        response = await self.request(
            bodies.CompleteBody(self.id, grant.token, result, retain_ms, keys), first
        )
        return None if response.code is None else response

    async def request(self, request: Request, first: FirstAttempt | None = None) -> Response:
        """Send an idempotent request about one of the session's holds; may raise `Unreachable` or `UnknownOutcome`."""
        self._requester.bind_loop()
        give_up_at = self._now() + self._request_timeout
        response = (
            await self._requester.send_and_retry(request, give_up_at=give_up_at, first=first)
        ).response
        self.end_if_cluster_ended_it(response)
        return response

    def mark_completed(self, grant: Grant) -> None:
        """Unregister a hold whose completion the cluster has acknowledged."""
        self.begin_release(grant)
        self.end_if_retired_and_idle()

    def handle_forced_release(self, token: int) -> None:
        """Mark a force-released hold as lost, and acknowledge it so that renewals stop reporting it.

        An unknown token may belong to a grant that has not arrived yet:

            0.0 s   the cluster grants the lock; the response is slow
            0.5 s   an operator ends the hold
            1.0 s   a renewal reports the token; if it were acknowledged now, it would not be reported again
            1.5 s   the response arrives, and the client would believe that it holds the lock

        So an unknown token is not acknowledged while a request is open: the next renewal reports it again.
        """
        # In this order, because a blocking caller registers its grant before it settles the request.
        has_open_request = bool(self.ids.unsettled)
        grant = self._holds.get(token)
        if grant is not None:
            self.mark_lost(grant, LossCode.FORCED, ENDED_BY_OPERATOR)
        elif has_open_request:
            return
        self._unacknowledged.acknowledge_forced_release(token)

    def release_late_grant(self, token: int) -> None:
        """Release a grant that arrived after the session ended locally. It was never used, so it need not expire."""
        request = bodies.ReleaseBody(token, self.id, "unused")
        self._unacknowledged.outcomes[token] = request
        self.expire_locally()
        self._callbacks.spawn(self._send_best_effort(request, self.lease.ttl), "give back")

    def _send_acquire(
        self,
        keys: tuple[str, ...],
        request_id: int,
        wait_until: float,
        context: str | None,
        options: LockOptions,
        first: FirstAttempt | None,
    ) -> Coroutine[Any, Any, FinalResponse | None]:
        now = self._now()
        request_for = partial(
            session_requests.build_acquire, self.id, self.ids, request_id, keys, context, options
        )
        if wait_until <= now:
            return self._requester.send_and_retry(
                request_for(0), give_up_at=now + self._request_timeout, first=first
            )
        return self._requester.send_waiting_acquire(
            request_for,
            wait_until=wait_until,
            request_timeout=self._request_timeout,
            ended=self.ended,
            first=first,
        )

    # -- ending

    def end(
        self, reason: str, *, code: LossCode = LossCode.SESSION_ENDED, close: bool = True
    ) -> None:
        """End the session locally, losing all its holds; with `close`, also close it at the cluster if it had none."""
        if self.ended.done():
            return
        self.ended.set_result(reason)
        self.is_open = False
        for sent in self._waits:
            sent.fail_with_no_response("the session ended while waiting for the lock")
        self._background.cancel_all()
        holds = list(self._holds.values())
        for grant in holds:
            self.mark_lost(grant, code, reason)
        if close and not holds:  # a close would free their keys under running work
            self._callbacks.spawn(self._close(self.lease.ttl), "close")

    def mark_lost(self, grant: Grant, code: LossCode, reason: str) -> None:
        """Mark one hold as lost, cancel its block and call its callbacks.

        The grant is unregistered at once, because its holder may reacquire the key and then release the new hold by key.
        """
        self._holds.pop(grant.token, None)
        is_newly_lost = grant._mark_lost(code, reason)
        self._registry.unregister(grant)
        if is_newly_lost:
            for cancel in list(grant._cancel_bodies):
                cancel()
            self._callbacks.spawn_callbacks(grant._hooks.on_lost, grant)
        self.end_if_retired_and_idle()

    async def close(self, seconds: float, held_by_running_threads: Collection[int] = ()) -> bool:
        """Close the session within `seconds`, and return whether the cluster acknowledged it.

        The holds of threads that are still running are left to expire; the others are then released individually.
        """
        holds = self._holds.copy()
        is_at_work = not holds.keys().isdisjoint(held_by_running_threads)
        releases: list[Request] = []
        for token, grant in holds.items():
            if token not in held_by_running_threads and grant._outcome is not None:
                request = bodies.ReleaseBody(token, self.id, grant._outcome)
                self._unacknowledged.outcomes[token] = request
            elif token not in held_by_running_threads and is_at_work:
                releases.append(bodies.ReleaseBody(token, self.id))
        self.end("the client was closed", code=LossCode.CLOSED, close=False)
        if is_at_work:
            return await self._try_send_all(releases + self._unacknowledged.pending(), seconds)
        return await self._close(seconds)

    def stop_accepting_acquires(self) -> None:
        """Stop accepting acquires, and end the session once it has no holds or open requests."""
        self.is_open = False
        self.end_if_retired_and_idle()

    def end_if_retired_and_idle(self) -> None:
        """End a retired session that has no holds or open requests."""
        if not self.is_open and not self.ids.unsettled and not self._holds:
            self.end("the session was replaced")

    def _on_push(self, forced: tuple[int, ...] | None) -> None:
        """Handle a pushed notification: None for an ended session, forced tokens, or an empty tuple after an endpoint switch."""
        if forced is None:
            self.end("the cluster ended the session (pushed)", close=False)
        elif not forced:
            self._keeper.renew_now()
        for token in forced or ():
            if token in self._holds:  # otherwise a response has already reported it
                self.handle_forced_release(token)

    def _unsubscribe(self, _: asyncio.Future[str]) -> None:
        if isinstance(self._requester.transport, PushTransport):
            self._requester.transport.unsubscribe_session(self.id)

    def end_if_cluster_ended_it(self, response: Response) -> None:
        """End the session locally if the response says that the cluster has ended it."""
        code = response.code
        if code in SESSION_GONE_CODES:
            self.end(f"the cluster ended the session ({code})", close=False)

    async def _close(self, seconds: float) -> bool:
        """Close the session at the cluster, or leave it to expire if unfinished holds cannot be reported first."""
        give_up_at = self._now() + seconds
        if not await self._try_send_all(self._unacknowledged.requests_due_before_close(), seconds):
            return False
        return await self._send_best_effort(CloseSessionBody(self.id), give_up_at - self._now())

    async def _try_send_all(self, requests: list[Request], seconds: float) -> bool:
        """Send requests concurrently, the first one alone, so that an unreachable cluster is tried and reported once."""
        give_up_at = self._now() + seconds
        if requests and not await self._send_best_effort(requests[0], seconds):
            return False
        seconds = give_up_at - self._now()
        return all(
            await asyncio.gather(*(self._send_best_effort(each, seconds) for each in requests[1:]))
        )

    async def _send_best_effort(self, request: Request, seconds: float) -> bool:
        """Send a cleanup request and return whether it succeeded. If it fails, the session's expiry frees the locks."""
        give_up_at = self._now() + seconds
        try:
            response = await session_requests.send_with_fallback(
                self._requester, request, give_up_at
            )
        except (Unreachable, UnknownOutcome) as error:
            log.warning("cannot close the session, so it will expire after its TTL: %s", error)
            return False
        return response.code is None or response.code in HOLD_ENDED_CODES

    def expire_locally(self) -> None:
        """End the session because its lease has expired on the client's clock."""
        failed = self.lease.renewals_failed
        message = (
            f" ({failed} attempts failed, last: {self._keeper.last_failure})" if failed else ""
        )
        self.end(LEASE_EXPIRED_MESSAGE + message, code=LossCode.NOT_RENEWED)
