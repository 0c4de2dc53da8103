"""Detects the end of a SQLAlchemy transaction, and tells the locks and `once` results that wait for it.

`transactions/frameworks.py` has the rules. `ConnectionWatch.has_ended` reads the state, and the lease renewals poll it. The events
only make the release prompt. A session reports its end, unless it fails to give up a connection. A connection reports a commit or a
rollback only beforehand, so one that the caller owns needs other signs:

    after               the observers are told
    a commit            when SQLAlchemy drops the transaction's object, when the connection begins again or returns to its pool,
                        or else by a poll. A result is stored only if no error has come in between
    a rollback          in the event if the connection is blocking; otherwise at the two points above, or by a poll
    a failure of either by a poll, as after the loss of a connection

A commit is refused if one of its locks is known to be lost. SQLAlchemy then forgets the transaction without a ROLLBACK, and the
pool's next user would commit its rows. So the driver's connection is rolled back first. The application must still roll its
session back or close it, as after any failed commit.

A poll releases the keys about 0.2 s after the end, and stores a result about 0.1 s after the commit. The second phase of a
two-phase commit is not refused for a lost lock.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import threading
import weakref
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from sqlalchemy import Pool, exc

from holdfast.locks.acquiring.snapshots import DatabaseTransaction, is_active
from holdfast.locks.transactions.sqlalchemy.listeners import ensure_listener, listen_to_object
from holdfast.locks.transactions.sqlalchemy.statements import (
    await_answer,
    await_in_greenlet,
    find_driver_connection,
    find_watch,
    finish_question,
    needs_question,
    note_failed_statement,
    note_failure_before_commit,
    restore_disconnect,
    roll_back_driver,
)
from holdfast.locks.transactions.statements import (
    WaitingObserver,
    has_open_transaction,
    is_uncommitted,
)
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from sqlalchemy import Connection, RootTransaction
    from sqlalchemy.engine import ExceptionContext
    from sqlalchemy.orm import SessionTransaction
    from sqlalchemy.pool import ConnectionPoolEntry, PoolResetState

    from holdfast.errors import LockLost
    from holdfast.locks.transactions.sqlalchemy.listeners import Listener
    from holdfast.locks.transactions.statements import LockObserver, ResultObserver, StatementWatch


_INFO_KEY: Final = "holdfast_listeners"

_listeners: Final[weakref.WeakKeyDictionary[Connection, weakref.ref[_Listeners]]] = (
    weakref.WeakKeyDictionary()
)
"""The listeners of each connection. The values are weak too, or their observers would keep an abandoned connection alive."""

committed: Final[set[weakref.ref[SessionTransaction]]] = set()
"""The transactions and savepoints whose session has reported a commit. Each reference removes itself."""


class _Awaited(NamedTuple):
    """The transaction of one connection."""

    transaction: weakref.ref[RootTransaction]
    is_callers: bool
    """Whether the caller owns the connection, which can then commit after the session has ended."""

    @property
    def can_commit(self) -> bool:
        transaction = self.transaction()
        return transaction is not None and transaction.is_valid

    @property
    def is_lost(self) -> bool:
        transaction = self.transaction()
        return transaction is not None and transaction.is_active and not transaction.is_valid


class ConnectionWatch:
    """The observers of one transaction of a session and its connections, or of a connection alone."""

    def __init__(
        self, outermost: SessionTransaction | None = None, *, unchanged_since: int | None = None
    ) -> None:
        """Start watching. `outermost` is the session's transaction, if there is one."""
        self._outermost = None if outermost is None else weakref.ref(outermost)
        self.is_session_end_reported: bool = outermost is None
        self._unchanged_since = unchanged_since
        """The position of the session's previous commit, unless the session has changed an object or rolled back since."""
        self._has_failed = False
        """Whether the session can store nothing more, although it has not left. Later observers wait until it has."""
        self._has_missed_end = False
        """Whether a key was taken after a connection's COMMIT or ROLLBACK. Only the session then knows which it was."""
        self._awaited: list[_Awaited] = []
        self._statements: weakref.WeakKeyDictionary[Connection, StatementWatch] = (
            weakref.WeakKeyDictionary()
        )
        self._results: dict[WaitingObserver, None] = {}
        self._locks: list[LockObserver] = []
        self._session_locks: list[LockObserver] = []
        """The locks that end with the session's transaction, even if a connection of the caller can still commit."""
        self._has_caller_ended = False
        """Whether the caller has begun to end the transaction of its connection, while the session had nothing to flush."""
        self._loss_error: LockLost | None = None
        self._commits: list[weakref.ref[Connection]] = []
        """The connections whose COMMIT has begun after the session's end."""
        self._drop_reports: list[weakref.ref[RootTransaction]] = []

    # -- the state

    def has_ended(self) -> bool:
        """Return whether nothing of the transaction can commit any more. Safe from any thread."""
        is_session_over = self._has_failed or self._has_session_left()
        return is_session_over and not any(each.can_commit for each in self._awaited)

    def has_session_ended(self) -> bool:
        """Return whether the session can commit nothing more of the transaction. Safe from any thread."""
        if self.is_session_end_reported or self.has_ended():
            return True
        return self._has_caller_ended and not any(each.can_commit for each in self._awaited)

    def find_loss_error(self) -> LockLost | None:
        """Return the error that must keep the transaction from committing, or None. Once found, an error stays."""
        if self._loss_error is None:
            results = [each.observer for each in self._results if not each.is_discarded]
            observers = *self._locks, *self._session_locks, *results
            finders = [getattr(each, "find_loss_error", None) for each in observers]
            self._loss_error = next(filter(None, (find() for find in finders if find)), None)
        return self._loss_error

    def _has_session_left(self) -> bool:
        outermost = self._find_outermost()
        return outermost is None or outermost.session.get_transaction() is not outermost

    def _find_outermost(self) -> SessionTransaction | None:
        return None if self._outermost is None else self._outermost()

    def _has_session_committed(self) -> bool:
        outermost = self._find_outermost()
        return outermost is not None and weakref.ref(outermost) in committed

    def _has_unflushed_objects(self) -> bool:
        outermost = self._find_outermost()
        if outermost is None:
            return False
        session = outermost.session
        return bool(session.new or session.dirty or session.deleted)

    def _is_session_closing(self) -> bool:
        """Return whether the session is inside `close`. Unlike `rollback`, that leaves the transaction before it sends ROLLBACK."""
        return self._has_session_left() and not self.is_session_end_reported

    def _is_unchanged(self) -> bool:
        """Return whether the session has certainly only read since its previous commit."""
        since = self._unchanged_since
        return since is not None and all(
            it.last_activity < since for it in self._statements.values()
        )

    @property
    def has_observers(self) -> bool:
        """Whether a lock or a `once` call has not been told of the end yet."""
        return bool(self._locks or self._session_locks or self._results)

    @property
    def has_results(self) -> bool:
        """Whether a `once` result waits. Unlike a lock, it must know if COMMIT is going to roll back."""
        return any(not each.is_discarded for each in self._results)

    def knows(self, connection: Connection) -> bool:
        """Return whether a transaction of `connection` has been attached."""
        return connection in self._statements

    # -- what is awaited, and by whom

    def attach(self, connection: Connection, *, is_callers: bool) -> None:
        """Wait for the open transaction of `connection` too."""
        listeners = _find_listeners(connection) or _Listeners(connection)
        transaction = connection.get_transaction()
        if transaction is None or self in listeners.open:
            return
        listeners.open[self] = None
        listeners.join_pool_events(connection)
        self._awaited = [*self._awaited, _Awaited(weakref.ref(transaction), is_callers)]
        self._statements[connection] = statements = find_watch(connection)
        for waiting in self._results:
            statements.add(waiting)

    def attach_ended(self, connection: Connection) -> None:
        """Listen for the loss of a `connection` that the session keeps after its transaction, as it does after a failed flush."""
        listeners = _find_listeners(connection) or _Listeners(connection)
        listeners.add_ending([self], connection)
        self._has_missed_end = True

    def add_result(
        self, observer: ResultObserver, outlasted: Mapping[Connection, int] | None = None
    ) -> WaitingObserver:
        """Let the `observer` of a `once` call wait for the session and all connections, also those attached later.

        `outlasted` has the positions of savepoints whose rollback does not concern the result.
        """
        waiting = WaitingObserver(observer, _await_if_needed, began_at=observer.began_at)
        self._results[waiting] = None
        self._has_failed = False
        for connection, statements in self._statements.items():
            statements.add(waiting, outlasts=outlasted[connection] if outlasted else 0)
            if statements.last_failure:
                statements.note_failure()
        return waiting

    def add_lock(self, lock: LockObserver) -> None:
        """Let `lock` wait for the session and all connections. No statement or savepoint affects it."""
        self._locks.append(lock)
        self._has_failed = False

    def add_session_lock(self, lock: LockObserver) -> None:
        """Let `lock` wait for the session's own transaction."""
        self._session_locks.append(lock)
        self._has_failed = self._has_caller_ended = False

    # -- the events

    def note_ending(self, connection: Connection) -> None:
        """Record that `connection` is about to commit or roll back. If it is the caller's, the session may never be closed."""
        transaction = connection.get_transaction()
        if self._session_locks and any(
            each.is_callers and each.transaction() is transaction for each in self._awaited
        ):
            self._has_caller_ended = not self._has_unflushed_objects()

    def note_change(self) -> None:
        """Record that the session has rolled back, or has a change that was never flushed."""
        self._unchanged_since = None

    def note_session_end(self, *, is_committed: bool) -> None:
        """Record the end of the session's transaction. A connection of the caller may still commit what the session has flushed."""
        # A session that has joined the caller's transaction can commit although the connection is lost.
        if any(each.is_lost for each in self._awaited):
            self._discard()
        elif not is_committed:
            self._discard(spares_committed_locks=self._is_unchanged())
        self.is_session_end_reported = True
        self._loss_error = (
            None  # a lock that still waits for the caller's connection finds it again
        )
        self.report_if_ended()

    def note_commit(self, connection: Connection) -> None:
        """Prepare to tell the observers, because `connection` is about to commit and no event may follow."""
        if not (self.is_session_end_reported and (self._locks or self._results)):
            return
        transaction = connection.get_transaction()
        self._commits.append(weakref.ref(connection))
        for waiting in self._results:
            cast("ResultObserver", waiting.observer).expect_commit(
                functools.partial(self._has_committed, waiting)
            )
        if transaction is not None and not connection.dialect.is_async:
            on_drop = functools.partial(self._follow_drop, threading.get_ident())
            self._drop_reports.append(weakref.ref(transaction, on_drop))
        for lock in self._locks:
            lock.expect_end(self._is_end_unreported)

    def note_rollback(self, connection: Connection) -> None:
        """Discard the observers, because `connection` is about to roll back."""
        if not self._is_session_closing():
            self.note_change()
        self._discard(spares_committed_locks=self._is_unchanged())
        if not self.is_session_end_reported:
            return
        if _must_not_wait(connection):
            self.start_polling()
        else:
            doomed = connection.get_transaction()
            self._awaited = [each for each in self._awaited if each.transaction() is not doomed]

    def note_failure(self) -> None:
        """Discard the observers, because a connection is lost, or its COMMIT or ROLLBACK has failed. No event may follow."""
        self._discard()
        self._has_failed = not self._has_unflushed_objects()  # which another database may still get
        self.note_discarded_connection()

    def note_discarded_connection(self) -> None:
        """Poll for the end, because a session that fails to give up a connection neither reports it nor closes its others."""
        if self._is_session_closing():
            self._awaited = [each for each in self._awaited if each.is_callers]
            if self._has_missed_end and not self._has_session_committed():
                self._discard()
        self.start_polling()

    # -- telling the observers

    def report_if_ended(self) -> None:
        """Tell the observers if the transaction has ended. Until the session has reported its end, the outcome is unknown."""
        if self.is_session_end_reported and self.has_ended():
            self.end_results(list(self._results))
            self._end_locks()
        is_outcome_known = self.is_session_end_reported or self._has_caller_ended
        if self._session_locks and is_outcome_known and self.has_session_ended():
            self._end_session_locks()

    def end_discarded_results(self) -> None:
        """Tell the `once` calls whose writes have been rolled back, before the session's own transaction ends."""
        undone = [it for it in self._results if it.is_discarded and not it.has_remaining_rows]
        self.end_results(undone)

    def end_results(self, results: Sequence[WaitingObserver]) -> None:
        """Tell `results` that their writes are committed, or rolled back if they are discarded."""
        with _poll_if_interrupted([self]):
            for each in results:
                each.end()
                self._results.pop(each, None)

    def _end_locks(self) -> None:
        locks, self._locks = self._locks, []  # so that no poll overtakes these releases
        self._tell_locks(locks, untold=self._locks)

    def _end_session_locks(self) -> None:
        locks, self._session_locks = self._session_locks, []
        self._tell_locks(locks, untold=self._session_locks)

    def _tell_locks(self, locks: list[LockObserver], *, untold: list[LockObserver]) -> None:
        with _poll_if_interrupted([self]):
            try:
                for each in locks:
                    _await_if_needed(each.end())
            except BaseException:
                untold += locks
                raise

    def _discard(self, *, spares_committed_locks: bool = False) -> None:
        for waiting in self._results:
            waiting.discard()
        for lock in (*self._locks, *self._session_locks):
            if not (spares_committed_locks and lock.is_work_committed()):
                lock.discard()

    def start_polling(self) -> None:
        """Let the observers poll for the end, and release their keys in the background."""
        for each in (*self._locks, *(it.observer for it in self._results)):
            each.expect_end(self._is_end_unreported)
        for each in self._session_locks:
            each.expect_end(self._is_session_end_unreported)

    def _is_session_end_unreported(self) -> bool:
        return bool(self._session_locks) and self.has_session_ended()

    def _is_end_unreported(self) -> bool:
        return self.has_observers and self.has_ended()

    def _follow_drop(self, committing_thread: int, _: object) -> None:
        # On another thread this is the garbage collector, which must not wait.
        if threading.get_ident() == committing_thread and self.has_ended():
            if all(map(_has_succeeded, self._commits)):
                self.end_results(list(self._results))
            self._end_locks()

    def _has_committed(self, waiting: WaitingObserver) -> bool:
        """Return whether the rows of a result are stored, although no event has confirmed that. Safe from any thread."""
        if not (self.has_ended() and all(map(_has_succeeded, self._commits))):
            return False
        return not (waiting.is_discarded or waiting.has_failed)  # a failure is noted before the end


def _has_succeeded(reference: weakref.ref[Connection]) -> bool:
    """Return whether a COMMIT was sent. If a listener has prevented it, the connection or its driver is still in a transaction."""
    connection = reference()
    if connection is None or connection.get_transaction() is not None:
        return False
    try:
        driver_connection = find_driver_connection(connection)
        return driver_connection is not None and not has_open_transaction(driver_connection)
    except exc.SQLAlchemyError, ValueError, connection.dialect.loaded_dbapi.Error:
        return False  # another thread is closing the connection, and its events will tell


def watch_for_lock(connection: Connection, lock: LockObserver) -> ConnectionWatch:
    """Let `lock` wait for the transaction of a connection without a session. All such locks share the returned watch."""
    listeners = _find_listeners(connection) or _Listeners(connection)
    if listeners.lock_watch not in listeners.open:
        listeners.lock_watch = ConnectionWatch()
    watch = listeners.lock_watch
    watch.attach(connection, is_callers=True)
    watch.add_lock(lock)
    return watch


def watch_for_result(
    savepoints: Mapping[Connection, int], observer: ResultObserver
) -> ConnectionWatch:
    """Let a result wait only for connections of the caller, and outlast the savepoint of a reading session on each, if any."""
    watch = ConnectionWatch()
    for each in savepoints:
        watch.attach(each, is_callers=True)
    watch.add_result(observer, savepoints)
    return watch


@contextlib.contextmanager
def _poll_if_interrupted(watches: Sequence[ConnectionWatch]) -> Iterator[None]:
    """Leave the remaining keys of `watches` to the background if a release is cancelled, so that the caller need not wait."""
    try:
        yield
    except BaseException:
        for each in watches:
            each.start_polling()
        raise


def _report_ends(watches: Sequence[ConnectionWatch]) -> None:
    with _poll_if_interrupted(watches):
        for each in watches:
            each.report_if_ended()


def _await_if_needed(result: object) -> None:
    if inspect.isawaitable(result):
        try:
            await_in_greenlet(result)  # asyncio's sessions and connections work in a greenlet
        except exc.MissingGreenlet:
            log.warning("a key stays in doubt: end the transaction through its AsyncSession")


def _must_not_wait(connection: Connection) -> bool:
    """Return whether the cancellation of a wait in the `rollback` event would keep SQLAlchemy from sending ROLLBACK."""
    return connection.dialect.is_async and find_driver_connection(connection) is not None


class _Listeners:
    """The SQLAlchemy event listeners of one connection. They are never removed, because SQLAlchemy forbids that during an event.

    Any listener makes SQLAlchemy dispatch all events of a connection, so only one with an observer or a question gets them.
    """

    def __init__(self, connection: Connection) -> None:
        self.open: dict[ConnectionWatch, None] = {}
        """The watches of the open transaction."""
        self.lock_watch = ConnectionWatch()
        self._ending: list[ConnectionWatch] = []
        """The watches of a transaction whose COMMIT or ROLLBACK has begun, until it fails or the next transaction begins."""
        self._ending_transaction: weakref.ref[DatabaseTransaction] | None = None
        self.refusal: LockLost | None = None
        """The error of a session's refused commit, whose rows the open transaction still has."""
        _listeners[connection] = weakref.ref(self)
        methods: dict[str, Listener] = {}
        for suffix in ("_twophase", ""):
            methods[f"rollback{suffix}"] = self._note_rollback
            methods[f"commit{suffix}"] = self._note_commit
            methods[f"begin{suffix}"] = self._note_begin
        methods["prepare_twophase"] = self._check_preparation
        methods["after_cursor_execute"] = self._read_statements
        listen_to_object(connection, methods, wider=connection.engine)
        ensure_listener(connection.engine.pool, "reset", _note_return_to_pool, wider=Pool)
        ensure_listener(connection.engine.pool, "invalidate", _note_invalidation, wider=Pool)

    @property
    def has_observers(self) -> bool:
        """Whether any watch of the connection has observers."""
        return any(each.has_observers for each in (*self._ending, *self.open))

    def join_pool_events(self, connection: Connection) -> None:
        """Let the events of the pool, which name no `Connection`, find these listeners."""
        if find_driver_connection(connection) is not None:
            connection.info[_INFO_KEY] = weakref.ref(self)

    def add_ending(self, watches: Sequence[ConnectionWatch], connection: Connection) -> None:
        """Tell `watches`, whose transaction is ending or has ended, if the connection is lost or returns to its pool."""
        self._ending += [each for each in watches if each not in self._ending]
        if watches:
            self.join_pool_events(connection)  # some pools give one connection to several callers

    def note_error(self) -> None:
        """Tell the watches if an error is that of their COMMIT or ROLLBACK, and not one that comes after it."""
        if is_active(self._ending_transaction):
            self._fail_ending()

    def note_loss(self) -> None:
        """Tell all watches that the connection is discarded. On its way back to the pool, that undoes no commit."""
        self.note_error()
        for watch in self._ending:
            watch.note_discarded_connection()
        for watch in list(self.open):
            watch.note_failure()

    def confirm_end(self, *, is_still_open: bool) -> None:
        """Tell the watches of a COMMIT or ROLLBACK after which no error has come, unless their session will do so."""
        watches = [each for each in self._ending if each.is_session_end_reported]
        if is_still_open:  # another listener has prevented it
            for each in watches:
                each.note_failure()
        _report_ends(list(self._ending))

    def _fail_ending(self) -> None:
        watches, self._ending = self._ending, []
        for watch in watches:
            watch.note_failure()

    def _begin_ending(self, connection: Connection) -> list[ConnectionWatch]:
        """Return the watches of the open transaction, which is about to end, and await the confirmation for them."""
        watches, self.open, self.refusal = list(self.open), {}, None
        for watch in watches:
            watch.note_ending(connection)
        self.add_ending(watches, connection)
        transaction = connection.get_transaction()
        self._ending_transaction = None if transaction is None else weakref.ref(transaction)
        return watches

    def _read_statements(self, connection: Connection, *_: object) -> None:
        find_watch(connection)

    def _note_begin(self, connection: Connection, *_: object) -> None:
        try:
            # On SQLite, an earlier listener of this event often sends BEGIN.
            self.confirm_end(is_still_open=is_uncommitted(find_driver_connection(connection)))
        except BaseException:
            # After an exception from this event, SQLAlchemy begins no transaction by itself until it has seen a whole `begin`.
            # Meanwhile `commit` would do nothing.
            self._ending = []
            connection.begin().close()
            raise
        self._ending = []

    def _finish_question(self, connection: Connection) -> None:
        try:
            finish_question(connection)
        except BaseException:  # the connection is discarded, and no further event will follow
            self._begin_ending(connection)
            self._fail_ending()
            raise

    def _note_rollback(self, connection: Connection, *_: object) -> None:
        self._finish_question(connection)
        watches = self._begin_ending(connection)
        for watch in watches:
            watch.note_rollback(connection)
        if _must_not_wait(connection):
            return
        try:
            _report_ends(watches)
        except BaseException as interruption:
            connection.invalidate(interruption)  # SQLAlchemy will not send its ROLLBACK
            raise

    def _find_loss_error(self) -> LockLost | None:
        return self.refusal or next(filter(None, (it.find_loss_error() for it in self.open)), None)

    def _check_preparation(self, *_: object) -> None:
        """Refuse the first of two phases. The transaction stays open, so SQLAlchemy's own rollback ends it."""
        if (error := self._find_loss_error()) is not None:
            raise error

    def _refuse_if_lost(self, connection: Connection, *, is_twophase: bool) -> None:
        if (error := self._find_loss_error()) is None:
            return
        try:
            if is_twophase:
                connection.invalidate(error)
            else:
                roll_back_driver(connection)
        finally:
            self._begin_ending(connection)
            self._fail_ending()
        raise error

    def _note_commit(self, connection: Connection, *details: object) -> None:
        self._finish_question(connection)
        # After the first of two phases, other databases may have committed already.
        is_prepared = bool(details and details[-1])
        if not is_prepared:
            self._refuse_if_lost(connection, is_twophase=bool(details))
        # A transaction in two phases, whose event has details, has been prepared and admits no statement.
        needs_check = not details and any(each.has_results for each in self.open)
        try:
            if needs_check and find_driver_connection(connection) is not None:
                note_failure_before_commit(connection)
        finally:
            watches = self._begin_ending(connection)
            if find_driver_connection(connection) is None:  # no `rollback` event will follow
                self._fail_ending()
        for watch in watches:
            watch.note_commit(connection)


def _find_listeners(connection: Connection) -> _Listeners | None:
    reference = _listeners.get(connection)
    return None if reference is None else reference()


def refuse_commit(connection: Connection, error: LockLost) -> None:
    """Make a commit of the connection's open transaction roll back, and raise `error`."""
    (_find_listeners(connection) or _Listeners(connection)).refusal = error


def ask_if_needed(connection: Connection) -> None:
    """Ask an asynchronous connection whether it has written, unless its statements tell. Its transaction's end waits for that."""
    if needs_question(connection):
        if _find_listeners(connection) is None:
            _Listeners(connection)
        await_answer(connection)


@contextlib.contextmanager
def take_turn_to_ask(connection: Connection) -> Iterator[bool]:
    """Let the end of an asynchronous connection's transaction wait for a query in the block. Yield False if it has begun to end."""
    if _find_listeners(connection) is None:
        _Listeners(connection)
    watch = find_watch(connection)
    while watch.answered is not None:
        await_in_greenlet(watch.answered.wait())
    answered = watch.answered = asyncio.Event()
    try:
        yield not watch.is_ending
    finally:
        watch.answered = None
        answered.set()


@contextlib.contextmanager
def delay_end(connection: Connection) -> Iterator[None]:
    """Make another task's COMMIT or ROLLBACK on an asynchronous connection wait for the queries of the block, as for a question."""
    if _find_listeners(connection) is None:
        _Listeners(connection)
    watch = find_watch(connection)
    while watch.answered is not None:
        await_in_greenlet(watch.answered.wait())
    answered = watch.answered = asyncio.Event()
    try:
        yield
    finally:
        watch.answered = None
        answered.set()


def note_error(context: ExceptionContext) -> BaseException | None:
    """Handle an error of any engine. Return the exception that the application should get instead, or None."""
    if (connection := context.connection) is None:
        return None
    listeners = _find_listeners(connection)
    note_failed_statement(context, connection, is_observed=bool(listeners and listeners.open))
    if listeners is not None:
        listeners.note_error()
    return restore_disconnect(context, connection)


def _find_pool_listeners(entry: ConnectionPoolEntry | None) -> _Listeners | None:
    """Return the listeners of the pooled connection if observers depend on them. Otherwise spare its next users the search."""
    if entry is None or _INFO_KEY not in entry.info:
        return None
    listeners: _Listeners | None = entry.info[_INFO_KEY]()
    if listeners is not None and listeners.has_observers:
        return listeners
    entry.info.pop(_INFO_KEY, None)
    return None


def _note_return_to_pool(
    _: object, entry: ConnectionPoolEntry | None, state: PoolResetState
) -> None:
    listeners = _find_pool_listeners(entry)
    if entry is not None and listeners is not None and state.asyncio_safe:
        listeners.confirm_end(is_still_open=has_open_transaction(entry.driver_connection))


def _note_invalidation(_: object, entry: ConnectionPoolEntry, *__: object) -> None:
    if (listeners := _find_pool_listeners(entry)) is not None:
        listeners.note_loss()
