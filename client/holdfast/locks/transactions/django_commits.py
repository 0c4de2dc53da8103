"""Follows a Django transaction that keeps locks: it releases them at the end, and stops the transaction once one of them is lost.

All locks of a transaction share one entry in the connection's `run_on_commit`. It is the first, so that a task which another
callback queues finds the keys free. It names no savepoint, so only the end of the whole transaction removes it.

Django has no hook for a rollback, and none before COMMIT. What it does with its list of callbacks stands in for them:

    the transaction commits                                Django takes the list, and calls its entries until none is left
    a savepoint rolls back                                 Django replaces the list with one that still has our entry
    the transaction rolls back, or its connection closes   Django replaces the list with an empty one

So the list is made a `_CallbackList`, which differs only in allowing a weak reference. That reference reports each replacement,
and lets the first callback add a last one:

    time 0  a lock is lost after the transaction's last statement, and Django commits
    time 1  the first callback finds the loss. An error at this point would discard the application's callbacks
    time 2  those callbacks run
    time 3  the last callback raises `LockLost`, with `is_committed`

An asynchronous block can end while its transaction goes on, because nothing stops the thread of `sync_to_async`:

    time 0  the transaction reads a balance under the lock
    time 1  the block is cancelled, as when its client hangs up or its lock is lost; nothing was written, so the key is free
    time 2  the transaction writes the new balance, which is refused

Mistakes to avoid:
* Keeping a strong reference to the list. Its drop is the only sign of a rollback, so the locks would stay held.
* Asking every lock for its loss before every statement. An import that locks each of its rows would take quadratic time.
"""

from __future__ import annotations

import functools
import threading
import weakref
from typing import TYPE_CHECKING, Any, Final, NoReturn

from holdfast.errors import LockLost, LossCode
from holdfast.locks.sessions.hold import ClientHold
from holdfast.locks.transactions.statements import is_control_statement, judge_write, read_text
from holdfast.locks.transactions.uses import UsesOfTransaction
from holdfast.protocol.key_validation import describe_keys
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.locks.transactions.statements import LockObserver
    from holdfast.locks.transactions.uses import WatchedUse

NEWEST_LOCKS_CHECKED: Final = 8
"""How many locks have their deadlines read before each statement. Older ones are checked when a session has declared a loss."""
INTERRUPTED_REASON: Final = (
    "its asynchronous block was cancelled or has failed, while the transaction went on in a thread; to let that thread finish, "
    "take a blocking lock inside its function"
)


class _CallbackList(list[Any]):
    """Django's list of commit callbacks, in a form that allows a weak reference."""


class CommitWatch:
    """The first commit callback of one transaction, and the execute wrapper that refuses its statements after a loss."""

    def __init__(self, connection: Any) -> None:
        """Start to follow the open transaction of `connection`. Call this on the connection's thread."""
        self.uses: Final = UsesOfTransaction()
        """The plain locks under which the transaction has written."""
        self._connection = connection
        self._thread = threading.get_ident()
        self._observers: list[LockObserver] = []
        self._is_over = False
        self._checked_observers = 0
        self._checked_losses = ClientHold.declared_losses
        self._loser: LockObserver | None = None
        self._awaiting: list[WatchedUse] = []
        """The asynchronous uses under which the transaction has run statements, but has not written."""
        self._interrupted: WatchedUse | None = None
        """One of those that was interrupted before the transaction's write."""
        self._has_refused = False
        self._entry: tuple[set[str], Callable[[], None], bool] = (set(), self._end_commit, False)
        self._follow_list([self._entry, *connection.run_on_commit])
        # `execute_wrapper()` removes the last of the list, and a block of the caller may end before the transaction.
        connection.execute_wrappers.insert(0, self)

    @classmethod
    def find(cls, connection: Any) -> CommitWatch | None:
        """Return the watch of the open transaction of `connection`, if it has one."""
        for wrapper in connection.execute_wrappers:
            if isinstance(wrapper, cls) and wrapper.is_open:
                return wrapper
        return None

    @property
    def is_open(self) -> bool:
        """Whether the watched transaction is still that of the connection."""
        return not self._is_over and self._entry in self._connection.run_on_commit

    @property
    def _is_on_own_thread(self) -> bool:
        return threading.get_ident() == self._thread

    def observe(self, observer: LockObserver) -> Callable[[], bool]:
        """Tell `observer` when the transaction ends. Return a thread-safe poll for that end."""
        self._observers.append(observer)
        return functools.partial(self._has_ended, observer)

    def _has_ended(self, observer: LockObserver) -> bool:
        if self._is_over:
            return True
        connection = self._connection
        if has_lost_transaction(connection):
            observer.discard()  # Django may drop its list only much later
            return True
        if connection.in_atomic_block and self._is_on_own_thread:
            return not self.is_open  # the block may be that of a later transaction
        return bool(connection.autocommit and not connection.in_atomic_block)

    def note_statement(self) -> None:
        """Record that the transaction runs a statement under the open uses."""
        self._awaiting += [each for each in self.uses.note_statement() if each.is_async]

    def check_interruptions(self) -> None:
        """Before a write, count as lost any lock under which the transaction has only read, and whose use was interrupted."""
        awaiting, self._awaiting = self._awaiting, []
        for use in awaiting:
            if use.is_interrupted:
                self._interrupted = use

    # -- the end of the transaction

    def _follow_list(self, entries: list[Any]) -> None:
        callbacks = _CallbackList(entries)
        self._callbacks = weakref.ref(callbacks, self._handle_drop)
        self._connection.run_on_commit = callbacks

    def _handle_drop(self, _reference: object) -> None:
        if self._is_over or not self._is_on_own_thread:
            return  # on another thread this is the garbage collector, which must not wait
        if self.is_open:  # only a savepoint has rolled back
            self._follow_list(self._connection.run_on_commit)
            return
        if not self._connection.autocommit:  # Django turns it on before the callbacks of a commit
            for observer in self._observers:
                observer.discard()
        self._end()

    def _end_commit(self) -> None:
        errors = [
            self._record_commit(observer, loss)
            for observer in self._observers
            if (loss := observer.find_loss_error()) is not None
        ]
        if errors:
            self._raise_after_callbacks(errors[0])
        self._end()

    def _record_commit(self, observer: LockObserver, loss: LockLost) -> LockLost:
        """Return the error for a commit after `loss`, and let the lock's later errors repeat it."""
        message = (
            f"{loss}. The transaction on the database {self._connection.alias!r} has committed nevertheless, so its rows "
            "were stored, possibly while another holder had the lock; check them, and do not repeat the work"
        )
        error = LockLost(
            message,
            keys=loss.keys,
            token=loss.token,
            reason=loss.reason,
            code=loss.code,
            is_committed=True,
        )
        observer.note_commit_after_loss(message)
        return error

    def _raise_after_callbacks(self, error: LockLost) -> None:
        log.error("%s", error)  # a callback of the application may raise first
        callbacks = self._callbacks()
        if callbacks is not None:
            callbacks.append((set(), functools.partial(_raise, error), False))

    def _end(self) -> None:
        self._is_over = True
        self._remove_wrapper()
        observers, self._observers = self._observers, []
        self._loser = None
        for observer in observers:
            observer.end()

    def _remove_wrapper(self) -> None:
        if self in self._connection.execute_wrappers:
            self._connection.execute_wrappers.remove(self)

    # -- statements after a loss

    def __call__(self, execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        """Run a statement, unless the transaction has lost a lock. Savepoints and rollbacks always run."""
        connection = self._connection
        if not self.is_open:
            self._remove_wrapper()
            return execute(sql, *arguments)
        if self._awaiting:
            self._awaiting = [it for it in self._awaiting if it.is_open or it.is_interrupted]
            is_interrupted = any(each.is_interrupted for each in self._awaiting)
            if is_interrupted and judge_write(
                read_text(sql, connection.connection), connection.vendor
            ):
                self.check_interruptions()
        if self._find_loss_error() is not None:
            if not is_control_statement(read_text(sql, connection.connection)):
                self.raise_if_lost()
            if self._has_refused and connection.in_atomic_block:
                return self._run_in_doomed_transaction(execute, sql, arguments)
        return execute(sql, *arguments)

    def raise_if_lost(self) -> None:
        """Raise `LockLost` if a lock of the transaction is lost. It then rolls back, even if the application catches the error."""
        if (error := self._find_loss_error()) is not None:
            if self._connection.in_atomic_block:
                self._has_refused = True
                self._connection.set_rollback(True)
            raise error

    def _run_in_doomed_transaction(
        self, execute: Callable[..., Any], sql: Any, arguments: tuple[Any, ...]
    ) -> Any:
        """Run a statement on a savepoint, and then demand a rollback again. Django would be content with that of the savepoint."""
        self._connection.set_rollback(False)
        try:
            return execute(sql, *arguments)
        finally:
            self._connection.set_rollback(True)

    def _find_loss_error(self) -> LockLost | None:
        if self._interrupted is not None:
            return _build_interruption_error(self._interrupted.hold)
        if self._loser is not None and (error := self._loser.find_loss_error()) is not None:
            return error
        losses, count = ClientHold.declared_losses, len(self._observers)
        first = min(self._checked_observers, max(0, count - NEWEST_LOCKS_CHECKED))
        if losses != self._checked_losses:
            first = 0
        for observer in self._observers[first:]:
            if (error := observer.find_loss_error()) is not None:
                self._loser = observer
                return error
        self._checked_losses, self._checked_observers = losses, count
        return None


def _build_interruption_error(hold: ClientHold) -> LockLost:
    code, reason = hold.find_loss() or (LossCode.CLOSED, INTERRUPTED_REASON)
    keys = hold.response.keys
    message = f"{describe_keys(keys)} was lost before its transaction wrote: {reason}"
    return LockLost(message, keys=keys, token=hold.token, reason=reason, code=code)


def _raise(error: LockLost) -> NoReturn:
    raise error


def has_lost_transaction(connection: Any) -> bool:
    """Return whether the connection has closed before Django finished its transaction. Safe from any thread.

    If COMMIT meets a connection that PyMySQL or psycopg2 knows to be lost, Django neither rolls back nor closes it.
    """
    driver_connection = connection.connection
    is_closed = (
        driver_connection is None
        or connection.closed_in_transaction
        or getattr(driver_connection, "closed", False)  # psycopg
        or not getattr(driver_connection, "open", True)  # MySQL
    )
    return bool(is_closed and not connection.autocommit)
