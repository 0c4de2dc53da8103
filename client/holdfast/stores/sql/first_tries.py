"""The choice of the cheapest transaction, and of its thread, for the first try of a call to a SQL store.

    a lock on one key that may be uncontended    the database's fast path (`dialect/fast_path.py`)
    the same, while other calls are ready        one transaction of that path for all of them (`call_batches.py`)
    any other call, or if that path declines     the general transaction (`calls/`)

Invariant: a blocking caller's own thread sends only transactions that the server finishes without it, because a signal handler may
stop that thread at any time. For the same reason, this module has no mutex.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from holdfast.stores.connection.transport import NoResponse, NotSent
from holdfast.stores.sql.call_batches import CallBatcher
from holdfast.stores.sql.calls import acquires, endings
from holdfast.stores.sql.runner.batches import run_batch
from holdfast.stores.sql.runner.database import Database, DiskFull
from holdfast.table.operations import Release
from holdfast.table.outcomes import Granted

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    from sqlalchemy import Connection

    from holdfast.runtime.threads import DaemonThreadPool
    from holdfast.stores.base import Refusal, StoreAcquireRequest
    from holdfast.stores.sql.dialect.fast_path import BatchCall
    from holdfast.stores.waiting import QueuedAcquireState


class FirstTries:
    """Makes the first tries of one client. `threads` is the store's pool for calls."""

    def __init__(self, database: Database, threads: DaemonThreadPool) -> None:
        self._database = database
        self._threads = threads
        self._contended_keys: tuple[str, ...] = ()
        """The keys that were last found in use. The next acquire of them skips the statements that only help free keys."""
        self._fast_path = database.dialect.create_fast_path()
        self._batcher = CallBatcher(database, self._fast_path, threads, self._run_alone)

    def _suits_fast_path(self, request: StoreAcquireRequest) -> bool:
        return request.keys != self._contended_keys and self._fast_path.can_acquire(request)

    # -- as the work of a transaction

    def acquire(
        self, connection: Connection, request: StoreAcquireRequest
    ) -> Granted | QueuedAcquireState | Refusal:
        """Grant, queue or refuse an acquire that is not known to be queued already."""
        if not self._suits_fast_path(request):
            is_contended = request.keys == self._contended_keys
            return self._acquire_in_general(connection, request, is_contended=is_contended)
        granted = self._fast_path.acquire(connection, run_batch, request)
        return granted or self._acquire_in_general(connection, request, is_contended=True)

    def _acquire_in_general(
        self, connection: Connection, request: StoreAcquireRequest, *, is_contended: bool
    ) -> Granted | QueuedAcquireState | Refusal:
        outcome = acquires.acquire(connection, request, True, is_contended=is_contended)
        if not isinstance(outcome, Granted):
            self._contended_keys = request.keys
        elif is_contended:
            self._contended_keys = ()
        return outcome

    def release_hold(self, connection: Connection, session: str, token: int) -> None:
        """Release a hold without an outcome."""
        if not self._fast_path.release(connection, run_batch, session, token):
            endings.release_hold(connection, session, token)

    def _run_alone(self, connection: Connection, call: BatchCall, is_declined: bool) -> object:
        if isinstance(call, Release):
            self.release_hold(connection, call.session, call.token)
            return None
        if is_declined:
            return self._acquire_in_general(connection, call, is_contended=True)
        return self.acquire(connection, call)

    def _suits_batch(self, call: BatchCall) -> bool:
        is_fast = isinstance(call, Release) or self._suits_fast_path(call)
        return is_fast and self._fast_path.can_batch(call)

    # -- on the event loop

    def submit(self, call: BatchCall) -> asyncio.Future[Any]:
        """Do what `acquire` or `release_hold` does, on a thread of the store."""
        if self._suits_batch(call):
            return self._batcher.submit(call)
        transact = partial(self._database.transact, keeps_connection=True)
        return self._threads.submit(partial(transact, self._run_alone, call, False))

    # -- on a blocking caller's thread; each step takes at most `seconds`, and an error is returned like a result

    def acquire_blocking(self, seconds: float, request: StoreAcquireRequest) -> object:
        """Do what `acquire` does."""
        if self._may_use_calling_thread() and self._suits_fast_path(request):
            outcome = self._database.run_on_calling_thread(
                self._fast_path.acquire, request, seconds=seconds, pool=self._threads
            )
            if isinstance(outcome, Granted | NoResponse):
                return outcome
            if outcome is None:
                self._contended_keys = request.keys
        return self._run_on_store_thread(seconds, request)

    def release_blocking(self, seconds: float, release: Release) -> object:
        """Do what `release_hold` does."""
        session, token = release.session, release.token
        if self._may_use_calling_thread() and self._fast_path.can_release(token):
            outcome = self._database.run_on_calling_thread(
                self._fast_path.release, session, token, seconds=seconds, pool=self._threads
            )
            if outcome is True or isinstance(outcome, NoResponse):
                return outcome
        return self._run_on_store_thread(seconds, release)

    def _may_use_calling_thread(self) -> bool:
        return self._fast_path.is_decided_by_server and not self._batcher.has_ready_threads

    def _run_on_store_thread(self, seconds: float, call: BatchCall) -> object:
        if not self._suits_batch(call):
            return self.transact_blocking(seconds, self._run_alone, call, False)
        return _leave_full_disk_to_loop(self._batcher.run_blocking(call, seconds))

    def transact_blocking[*Arguments](
        self, seconds: float, work: Callable[[Connection, *Arguments], object], *args: *Arguments
    ) -> object:
        """Run any transaction on a thread of the store, and wait for it."""
        transaction = partial(self._database.transact, work, *args, keeps_connection=True)
        return _leave_full_disk_to_loop(self._threads.run_blocking(transaction, seconds))


def _leave_full_disk_to_loop(outcome: object) -> object:
    return NotSent(outcome.detail) if isinstance(outcome, DiskFull) else outcome
