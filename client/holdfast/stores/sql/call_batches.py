"""Batches: the plain acquires and releases that one client has ready share one transaction, and so one round trip and one sync.

    tasks     the calls of one iteration of the event loop form a batch
    threads   the calls that arrive while a batch runs form the next one, which begins after `gathering_seconds` at the latest

A lone call never waits for company, so batches grow only with the load. A batch of one runs the transaction of a lone call.

Invariants:
* A call that its batch has declined is repeated alone, on another thread, so that it delays none of the others.
* So is every call of a batch that has failed without an effect. Each caller then gets the error of its own transaction, if any.
* If the outcome of a batch is unknown, so is that of each of its calls. The callers repeat them under their ids, as always.
* A blocking caller takes no mutex, because a signal handler may interrupt it, and may then make a call of its own.
"""

from __future__ import annotations

import asyncio
import math
import queue
import threading
from collections import deque
from functools import partial
from itertools import batched
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from holdfast.errors import Unsuitable
from holdfast.runtime.boot_clock import boot_seconds
from holdfast.runtime.threads import deliver_outcomes, wait_for_reply
from holdfast.stores.base import Refusal
from holdfast.stores.connection.transport import NotSent
from holdfast.stores.sql.dialect.fast_path import Freed
from holdfast.stores.waiting import wake_polling_waiters
from holdfast.table.outcomes import Granted

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from sqlalchemy import Connection

    from holdfast.runtime.threads import DaemonThreadPool
    from holdfast.stores.sql.dialect.fast_path import BatchCall, UncontendedLocks
    from holdfast.stores.sql.runner.database import Database

BATCH_CALLS_MAX: Final = 32
"""The most calls in one transaction. More would save the server little, and it could not work while the client does."""


class _Caller(NamedTuple):
    call: BatchCall
    reply: asyncio.Future[Any] | queue.SimpleQueue[Any]


type _AddLate = Callable[[list[_Caller]], None]
"""A function that adds the calls which have become ready since a batch was formed."""


class _Turn(NamedTuple):
    """A batch of blocking calls, which holds the lock `running` until it ends. Only the store's threads wait for it."""

    running: threading.Lock
    overdue_at: float

    def wait(self) -> None:
        """Wait until the batch has ended or is overdue."""
        running = self.running
        if running.locked() and running.acquire(timeout=max(0.0, self.overdue_at - boot_seconds())):
            running.release()


class CallBatcher:
    """Runs the calls of one client in batches on `threads`. Each call must be one for which `fast_path.can_batch` is true.

    `run_alone(connection, call, is_declined)` is the work of the transaction for a single call.
    """

    def __init__(
        self,
        database: Database,
        fast_path: UncontendedLocks,
        threads: DaemonThreadPool,
        run_alone: Callable[[Connection, BatchCall, bool], object],
    ) -> None:
        self._database = database
        self._fast_path = fast_path
        self._threads = threads
        self._run_alone = run_alone
        self._ready_tasks: list[_Caller] = []
        self._ready_threads: deque[_Caller] = deque()
        self._has_asked_for_thread = False
        self._latest_turn = _Turn(threading.Lock(), -math.inf)

    @property
    def has_ready_threads(self) -> bool:
        """Whether a blocking call would join a batch."""
        return self._has_asked_for_thread

    # -- on the event loop

    def submit(self, call: BatchCall) -> asyncio.Future[Any]:
        """Return the future of the outcome of `call`. If that is cancelled before its transaction begins, the call is dropped."""
        self._threads.require_open()
        self._threads.add_thread()
        loop = asyncio.get_running_loop()
        # A caller that has given up in the list shows that a signal handler's exception has stopped the earlier callback.
        if not self._ready_tasks or _is_cancelled(self._ready_tasks[0]):
            loop.call_soon(self._send_ready_tasks)
        reply = loop.create_future()
        self._ready_tasks.append(_Caller(call, reply))
        return reply

    def _send_ready_tasks(self) -> None:
        callers, self._ready_tasks = self._ready_tasks, []
        for batch in batched(callers, BATCH_CALLS_MAX, strict=False):
            self._threads.run_soon(partial(self._serve, batch))

    # -- on a blocking caller's thread

    def run_blocking(self, call: BatchCall, seconds: float) -> object:
        """Return the outcome or the error of `call`, or a `TimeoutError` after `seconds`. The call may then still run."""
        reply: queue.SimpleQueue[object] = queue.SimpleQueue()
        self._ready_threads.append(_Caller(call, reply))
        try:
            if not self._has_asked_for_thread:
                self._has_asked_for_thread = True
                self._threads.run_soon(self._serve_ready_threads)
            return wait_for_reply(reply, seconds)
        except BaseException:
            self._has_asked_for_thread = False  # the interrupt may have come before the request
            raise

    # -- on a thread of the store

    def _serve_ready_threads(self) -> None:
        self._latest_turn.wait()
        running = threading.Lock()
        with running:
            self._latest_turn = _Turn(running, boot_seconds() + self._fast_path.gathering_seconds)
            self._has_asked_for_thread = False  # first, so that a call which is missed asks again
            callers: list[_Caller] = []
            self._add_ready_threads(callers)
            self._serve(callers, self._add_ready_threads)

    def _add_ready_threads(self, callers: list[_Caller]) -> None:
        while self._ready_threads:
            if len(callers) >= BATCH_CALLS_MAX:
                self._threads.run_soon(self._serve_ready_threads)
                return
            try:
                callers.append(self._ready_threads.popleft())
            except IndexError:  # another thread of the store was faster
                return

    def _serve(self, callers: Sequence[_Caller], add_late: _AddLate = lambda _: None) -> None:
        callers = [each for each in callers if not _is_cancelled(each)]
        if len(callers) == 1:
            self._serve_alone(callers[0], is_declined=False)
        elif callers:
            self._serve_together(callers, add_late)

    def _serve_together(self, callers: list[_Caller], add_late: _AddLate) -> None:
        def decide_batch(connection: Connection) -> list[Granted | Freed | None]:
            add_late(callers)  # beginning the transaction has taken a while
            return self._fast_path.decide_batch(connection, [each.call for each in callers])

        try:
            outcomes = self._database.transact(decide_batch, keeps_connection=True)
            self._follow_commit(outcomes)
        except NotSent, Refusal, Unsuitable:
            for each in callers:
                self._threads.run_soon(partial(self._serve, [each]))
            return
        except BaseException as error:  # noqa: BLE001 - handed to the callers, whatever it is
            deliver_outcomes([(each.reply, error) for each in callers])
            return
        decided = []
        for caller, outcome in zip(callers, outcomes, strict=True):
            if outcome is None:
                self._threads.run_soon(partial(self._serve_alone, caller, is_declined=True))
            else:
                decided.append((caller.reply, outcome))
        deliver_outcomes(decided)

    def _follow_commit(self, outcomes: Sequence[Granted | Freed | None]) -> None:
        if grants := [each for each in outcomes if isinstance(each, Granted)]:
            self._database.note_grant(max(grants, key=lambda each: each.token))
        for each in outcomes:
            if isinstance(each, Freed):
                wake_polling_waiters(each.awaited_keys)

    def _serve_alone(self, caller: _Caller, *, is_declined: bool) -> None:
        if _is_cancelled(caller):
            return
        try:
            outcome = self._database.transact(
                self._run_alone, caller.call, is_declined, keeps_connection=True
            )
        except BaseException as error:  # noqa: BLE001 - handed to the caller, whatever it is
            deliver_outcomes([(caller.reply, error)])
        else:
            deliver_outcomes([(caller.reply, outcome)])


def _is_cancelled(caller: _Caller) -> bool:
    return isinstance(caller.reply, asyncio.Future) and caller.reply.cancelled()
