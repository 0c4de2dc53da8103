"""The SQL lock store: runs the transaction of each call on a worker thread.

Invariants:
* Every call is one short transaction on a thread of a small pool, or on a blocking caller's own thread (`first_tries.py`).
* A waiter has neither a connection nor a transaction.
* Each renewal looks for all holds of its session, so that those which the database has lost are put back (`recovery.py`).
* No session-level advisory locks: a pooler in front of the database would give them to other clients.
* Renewals have threads of their own, so that neither an acquire nor a renewal that hangs delays them. The row cleanup
  (`sweeping.py`) has its own thread too, unless the connections are limited (`runner/budget.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from functools import partial
from typing import TYPE_CHECKING, Final, get_args

from holdfast.protocol import bodies, views
from holdfast.protocol.operations import parse_closed_keys_request
from holdfast.protocol.record_calls import parse_records_request
from holdfast.protocol.requests import ReadMoveBody, Request, SessionAgesBody
from holdfast.runtime.logs import log
from holdfast.runtime.threads import DaemonThreadPool
from holdfast.stores.base import DoneResult, Refusal, StoreAcquireRequest
from holdfast.stores.connection.transport import NoResponse, NotSent
from holdfast.stores.direct_calls import DirectCalls
from holdfast.stores.pauses import Paused, RunningPause
from holdfast.stores.reclaiming import Reclaim, StoreRenewal
from holdfast.stores.sql import sweeping
from holdfast.stores.sql.calls import (
    acquires,
    claims,
    endings,
    export_import,
    forcing,
    listings,
    loss_checks,
    moves,
    obsolete_rows,
    polls,
    reads,
    session_calls,
)
from holdfast.stores.sql.first_tries import FirstTries
from holdfast.stores.sql.recovery import Recovery
from holdfast.stores.sql.rows import forces, move_rows, periods
from holdfast.stores.sql.runner.database import Database, DiskFull
from holdfast.stores.sql.runner.renewal_threads import create_renewal_threads
from holdfast.stores.sql.schema import seal_triggers
from holdfast.stores.transport import Store, convert_acquire
from holdfast.stores.waiting import PollResult, QueuedAcquireState, wait_for_grant
from holdfast.table import outcomes
from holdfast.table.operations import (
    Acquire,
    ChangeMove,
    Complete,
    CompleteKeys,
    ForceRelease,
    ImportRecords,
    MarkAttempt,
    Release,
    ReleaseWithError,
    ReleaseWithOutcome,
    Resolve,
    ResolveDone,
    ResolveIfUnchanged,
    ResolveWithNewIdempotencyKey,
    SetVerification,
)
from holdfast.wire import DISK_LIMIT, LIST_LIMIT_MAX, Code, Due, to_error_label

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from sqlalchemy import Connection

    from holdfast.protocol.claims import Claims, ListClaimsBody
    from holdfast.protocol.views import LockState
    from holdfast.runtime.clock import Clock
    from holdfast.stores.store_address import StoreAddress
    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import Granted
    from holdfast.table.portable import MoveState


MARKING_WAIT_SECONDS: Final = 0.5
"""How long a listing waits for its update of due marks. A slower update goes on alone, so that it cannot fail the listing."""
CLOSE_SECONDS: Final = 2.0
"""How long closing the store waits for running transactions. Hung threads are left to die with the process."""


class SqlStore(Store):
    """The store of one client in a SQL database."""

    def __init__(self, address: StoreAddress, clock: Clock, draw: Callable[[], float]) -> None:
        """Create the store without connecting to the database."""
        super().__init__(address, clock, draw)
        self._database = Database(address, self.granted.find_longest_lease_ms)
        self._engine = self._database.engine
        self._transact = self._database.transact
        budget = self._database.budget
        self._work = DaemonThreadPool("store", budget.calls, self._on_pool_closed)
        self._renewals = create_renewal_threads(
            budget, self._database.deadline_enforcer, self._on_pool_closed
        )
        sweep_thread = self._work
        if not budget.is_limited:
            sweep_thread = DaemonThreadPool("sweep", 1, self._on_pool_closed)
        self._sweeper = sweeping.Sweeper(self._database, sweep_thread, clock, address.shown)
        pools = {self._work, self._renewals, sweep_thread}
        self._pools_left = itertools.count(len(pools) - 1, -1)  # counts down as each one ends
        self._notify_closed: Callable[[], object] = lambda: None
        self._marking: asyncio.Future[None] | None = None
        self._has_met_pause = False
        """Whether the store was last seen to pause its grants after a loss. Acquires then check the pause before they lock rows."""
        self._first_tries = FirstTries(self._database, self._work)
        self._fast_attempts = self._database.dialect.create_fast_attempts(self.granted)
        self._recovery = Recovery(self._database, self._renewals, self.granted, clock)
        self.direct_calls = DirectCalls(self._run_directly, self.granted, clock)
        self._wakeup_receiver = self._database.dialect.create_wakeup_receiver(self._wakes.wake)
        listen = self._database.dialect.prepare_listener(address, self._engine)
        self._listener = (
            listen(self._database.deadline_enforcer, self._wakes, clock) if listen else None
        )

    async def open_session(self, session: str, ttl_ms: int, owner: str | None) -> int:
        """Open a session and return the milliseconds left of its lease. Also start the cleanup of obsolete rows, if it is due."""
        work = partial(self._transact, session_calls.open_session, session, ttl_ms, owner)
        left_ms = await self._renewals.submit(work)
        await self._work.submit(self._sweeper.read_schedule)
        self._sweeper.start_if_due()
        return left_ms

    async def renew_session(self, session: str) -> StoreRenewal:
        try:
            renewed = await self._renewals.submit(partial(self._renew_on_thread, session))
        except asyncio.CancelledError:  # it has timed out, so the next try needs a new connection
            self._database.deadline_enforcer.close_idle_connections()
            raise
        self._sweeper.start_if_due()
        return renewed

    def _renew_on_thread(self, session: str) -> StoreRenewal:
        def work(connection: Connection) -> tuple[session_calls.Renewal, set[int], set[int]]:
            self._database.dialect.require_writable(connection)
            granted = self.granted.keys_by_token(session)
            missing = session_calls.find_lost_holds(connection, session, granted)
            forced = forces.find_forced_tokens(connection, session, missing)
            missing.update(self._recovery.list_stale_holds(connection, session))
            return session_calls.renew_session(connection, session), forced, missing - forced

        renewal, forced, missing = self._transact(work)
        return StoreRenewal(renewal.confirm(), sorted(forced), sorted(missing))

    async def reclaim(self, request: Reclaim) -> set[int]:
        return await self._recovery.reclaim(request)

    async def close_session(self, session: str) -> list[int]:
        return await self._work.submit(
            partial(self._transact, session_calls.close_session, session)
        )

    async def acquire(self, request: StoreAcquireRequest) -> Granted:
        def poll(first: bool) -> Awaitable[PollResult]:
            if first and self._is_first_try(request):
                return self._await_poll(request, self._first_tries.submit(request))
            return self._run_poll(request, partial(self._poll, request, first))

        def poll_unless_blocked(number: int) -> Awaitable[PollResult]:
            return self._run_poll(request, partial(self._poll_unless_blocked, request, number))

        async def listen() -> bool:
            if self._wakeup_receiver is not None:
                self._wakeup_receiver.listen(request.session)
            return self._listener is not None and await self._listener.ensure_listening()

        granted = await wait_for_grant(
            request, poll, self._wakes, listen, self._clock, self._draw, poll_unless_blocked
        )
        self._sweeper.start_if_due()
        return granted

    def _is_first_try(self, request: StoreAcquireRequest) -> bool:
        """Return whether the first poll of `request` is left to `FirstTries`."""
        is_queued = self._wakes.find_event(request) is not None
        return not (is_queued or self._has_met_pause or request.mode == "shared")

    def _run_poll(
        self, request: StoreAcquireRequest, work: Callable[[], PollResult | Refusal]
    ) -> Awaitable[PollResult]:
        return self._await_poll(request, self._work.submit(work))

    async def _await_poll(
        self, request: StoreAcquireRequest, running: Awaitable[PollResult | Refusal]
    ) -> PollResult:
        try:
            outcome = await running
        except Paused:
            self._has_met_pause = True
            raise
        except DiskFull as full:
            if request.attempt is None:
                raise
            raise Refusal(Code.LIMIT_REACHED, full.detail, limit=DISK_LIMIT) from full
        if isinstance(outcome, Refusal):
            raise outcome
        return outcome

    def _poll(self, request: StoreAcquireRequest, first: bool) -> PollResult | Refusal:
        if self._has_met_pause and request.attempt is None:  # an attempt may find its key done
            self._transact(acquires.require_no_pause, request.keys, read_only=True)
            self._has_met_pause = False
        return self._transact(acquires.acquire, request, first, keeps_connection=True)

    def _poll_unless_blocked(
        self, request: StoreAcquireRequest, number: int
    ) -> PollResult | Refusal:
        state = self._transact(
            polls.read_state_if_blocked, request, number, read_only=True, keeps_connection=True
        )
        return state or self._poll(request, first=False)

    async def release(self, operation: Release) -> None:
        if type(operation) is Release and not self._is_attempt(operation.session, operation.token):
            await self._first_tries.submit(operation)
            return
        outcome = operation.outcome if isinstance(operation, ReleaseWithOutcome) else None
        error = operation.error if isinstance(operation, ReleaseWithError) else None
        ending = operation.session, operation.token, outcome, error and to_error_label(error)
        await self._write_txn(
            self._recovery.require_current_attempt(operation, endings.release_hold), *ending
        )

    async def run_record_call(self, call: Operation | Request) -> object:
        match call:
            case MarkAttempt(token=token):
                await self._write_txn(
                    self._recovery.require_current_attempt(call, endings.mark_attempt), call
                )
                return outcomes.Marked(token)
            case Complete(session, token):
                keys = call.keys if isinstance(call, CompleteKeys) else None
                ending = session, token, self.granted.build_result(call), keys
                complete = self._recovery.require_current_attempt(call, endings.complete_hold)
                return outcomes.Completed(token, await self._write_txn(complete, *ending))
            case Resolve():
                return outcomes.Resolved(await self._resolve_closed_key(call, None))
            case ResolveIfUnchanged(request):
                return outcomes.Resolved(await self._resolve_closed_key(request, call))
            case SetVerification():
                await self._write_txn(periods.set_verification, call)
                return outcomes.VerificationChanged()
            case ImportRecords():
                imported = [each.key for each in call.records]
                return await self._write_txn(
                    self._check_first(imported, export_import.import_records), call
                )
            case ChangeMove():
                return outcomes.MoveInForce(await self._change_move(call))
            case ReadMoveBody():
                return views.MoveView(await self._read_txn(move_rows.read_move))
            case bodies.ReadRecordsBody():
                read = parse_records_request(call)
                export = self._check_first([read.prefix], export_import.export_records)
                return await self._read_txn(export, read)
            case bodies.ListClosedKeysBody():
                listing = await self._list_closed_keys(call)
                closed = list(map(views.build_closed_key_view, listing.closed))
                return views.ClosedPage(closed, listing.following)
            case SessionAgesBody(owner_prefix):
                return views.SessionAgesView(
                    await self._read_txn(reads.read_session_ages, owner_prefix)
                )
        return await self._read_txn(loss_checks.list_periods)

    async def _change_move(self, call: ChangeMove) -> MoveState | None:
        """Run both steps of a change (`calls/moves.py`). A failure of the second is no refusal, because the first has committed."""
        move = await self._write_txn(moves.change_move, call)
        if move != call.new:
            return move
        try:
            if call.new.is_sealed:
                while await self._write_txn(moves.refuse_waiters):  # no new ones can queue
                    pass
                while await self._write_txn(moves.end_overdue_sessions):
                    pass
            else:
                await self._write_txn(moves.remove_triggers)
        except sweeping.FAILURES as error:
            if call.new.is_sealed:
                raise NoResponse(f"the store is sealed, but waiters remain: {error}") from error
            log.warning(
                "the store grants again, but the triggers %s remain, and slow each grant until they are dropped: %s",
                " and ".join(sorted(seal_triggers.NAMES)),
                error,
            )
        return move

    async def _resolve_closed_key(
        self, call: Resolve, condition: ResolveIfUnchanged | None
    ) -> bool:
        done = DoneResult(call.result, call.retain_ms) if isinstance(call, ResolveDone) else None
        is_renewed = isinstance(call, ResolveWithNewIdempotencyKey)
        resolve = self._check_first([call.key], endings.resolve_closed_key)
        change = await self._write_txn(resolve, call.key, call.token, done, is_renewed, condition)
        if change is not None:  # a store has no history that could keep this
            reopened = "not done, with a new idempotency key" if is_renewed else "not done"
            log.info(
                "%s resolved the hold with token %d as %s: %s (key %r, result before %r, after %r)",
                *(call.operator, call.token, "done" if done else reopened, call.reason),
                *(call.key, change.result_before, done and done.result),
            )
        return change is not None

    async def _list_closed_keys(self, call: bodies.ListClosedKeysBody) -> listings.Listing:
        """List a page of closed keys. A reconciler's listing of due keys also adds missing times and marks."""
        read = parse_closed_keys_request(call, LIST_LIMIT_MAX)
        if call.due is not None:
            move = await self._read_txn(move_rows.read_move)
            if (refusal := move_rows.build_refusal_if_sealed(move)) is not None:
                raise refusal
        page = read.prefix, read.by, read.after, read.limit
        listing = await self._read_txn(
            self._check_first([read.prefix], listings.list_closed_keys), *page
        )
        if read.by not in get_args(Due):
            return listing
        ageless = [each for each in listing.closed if each.doubt and not each.doubt.age_ms]
        if undated := [each.key for each in ageless if not each.ended_wall_ms]:
            try:
                await self._write_txn(obsolete_rows.date_doubts, undated)
            except sweeping.FAILURES as error:
                log.info("could not date the doubts that were stored without a time: %s", error)
        if listing.unmarked or len(listing.ripe) >= listings.RIPE_ROWS_MIN:
            if self._marking is None or self._marking.done():
                self._marking = self._work.submit(partial(self._update_marks, listing))
            await asyncio.wait([self._marking], timeout=MARKING_WAIT_SECONDS)
        if listing.lacks_index:
            self._sweeper.start_index_build(self._database.add_due_index)
        return listing

    def _update_marks(self, listing: listings.Listing) -> None:
        try:
            self._transact(listings.update_marks, listing)
        except sweeping.FAILURES as error:
            log.info("could not update the due marks of open keys: %s", error)

    async def cancel_acquire(self, session: str, request_id: int) -> int | None:
        return await self._write_txn(acquires.cancel_acquire, session, request_id)

    async def list_claims(self, request: ListClaimsBody) -> Claims:
        in_use = self.granted.keys_by_token(request.session)
        return await self._read_txn(claims.list_claims, request, in_use)

    async def drop_wait(self, session: str, number: int) -> None:
        await self._write_txn(claims.drop_wait, session, number)

    async def force_release(self, operation: ForceRelease) -> outcomes.ForceReleased:
        force = self._check_first([operation.key], forcing.force_release)
        return await self._write_txn(force, operation)

    async def read_lock(self, key: str, holders_after: int | None = None) -> LockState:
        if holders_after is not None:
            read = self._check_first([key], reads.read_lock_with_holders_after)
            return await self._read_txn(read, key, holders_after)
        return (await self._read_txn(self._check_first([key], reads.read_lock_views), [key]))[0]

    async def list_locks(self, prefix: str, after: str | None, limit: int) -> list[LockState]:
        def read_page(connection: Connection) -> list[LockState]:
            keys = reads.keys_in_use(connection, prefix, after, limit)
            return reads.read_lock_views(connection, keys) if keys else []

        return await self._read_txn(self._check_first([prefix], read_page))

    async def read_status(self) -> tuple[int, RunningPause | None]:
        return await self._read_txn(loss_checks.read_status)

    async def aclose(self) -> None:
        """Stop the listener and the worker threads, and close all connections."""
        self.reclaimer.cancel()
        self._sweeper.close()
        if self._wakeup_receiver is not None:
            self._wakeup_receiver.close()
        if self._listener is not None:
            await self._listener.aclose()
        self._wakes.wake_all()
        # The last thread closes the connections: one that is still in use could not be closed from here.
        loop, ended = asyncio.get_running_loop(), asyncio.Event()
        self._notify_closed = lambda: loop.call_soon_threadsafe(ended.set)
        self._work.close()
        self._renewals.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_SECONDS):
                await ended.wait()

    def _run_directly(self, operation: Operation, seconds: float) -> object:
        """Run a call for `DirectCalls`, and return its result or its error."""
        if self._work.is_ready:
            if (step := self._fast_attempts.find_step(operation)) is not None:
                run = self._database.run_on_calling_thread
                outcome = run(step, seconds=seconds, pool=self._work)
                if outcome is not None and not isinstance(outcome, NotSent):
                    return outcome
            match operation:
                case Acquire() if request := convert_acquire(operation):
                    return self._acquire_directly(request, seconds)
                case Release() if not self._is_attempt(operation.session, operation.token):
                    return self._first_tries.release_blocking(seconds, operation)
                case Release(session, token):
                    release = self._recovery.require_current_attempt(
                        operation, endings.release_hold
                    )
                    return self._first_tries.transact_blocking(
                        seconds, release, session, token, None, None
                    )
                case Complete(session, token):
                    complete = self._recovery.require_current_attempt(
                        operation, endings.complete_hold
                    )
                    done = self.granted.build_result(operation)
                    return self._first_tries.transact_blocking(
                        seconds, complete, session, token, done, None
                    )
                case MarkAttempt():
                    mark = self._recovery.require_current_attempt(operation, endings.mark_attempt)
                    return self._first_tries.transact_blocking(seconds, mark, operation)
        return NotSent("the event loop must run this call")

    def _is_attempt(self, session: str, token: int) -> bool:
        hold = self.granted.find_hold(session, token)
        return hold is not None and hold.acquire.terms.attempt is not None

    def _acquire_directly(self, request: StoreAcquireRequest, seconds: float) -> object:
        received = self._wakes.received
        outcome = self._first_tries.acquire_blocking(seconds, request)
        if type(outcome) is QueuedAcquireState:
            self._wakes.note_queued(request, outcome, received)
        return outcome

    def _on_pool_closed(self) -> None:
        if next(self._pools_left) == 0:
            self._database.close()
            with contextlib.suppress(RuntimeError):  # the event loop has already closed
                self._notify_closed()

    def _check_first[*Arguments, T](
        self, keys: list[str], work: Callable[[Connection, *Arguments], T]
    ) -> Callable[[Connection, *Arguments], T]:
        """Return `work`, preceded by the check that the database keeps the spelling of `keys`."""

        def checked(connection: Connection, *args: *Arguments) -> T:
            self._database.dialect.require_exact_keys(connection, keys)
            return work(connection, *args)

        return checked

    async def _write_txn[*Arguments, T](
        self, work: Callable[[Connection, *Arguments], T], *args: *Arguments
    ) -> T:
        return await self._work.submit(partial(self._transact, work, *args, keeps_connection=True))

    async def _read_txn[*Arguments, T](
        self, work: Callable[[Connection, *Arguments], T], *args: *Arguments
    ) -> T:
        return await self._work.submit(partial(self._transact, work, *args, read_only=True))
