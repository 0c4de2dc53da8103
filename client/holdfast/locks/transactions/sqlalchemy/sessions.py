"""Lets `once` and locks wait for a SQLAlchemy transaction to end. This module is imported only after the ORM."""

from __future__ import annotations

import inspect
import sys
import weakref
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import Connection
from sqlalchemy.orm import Session, SessionTransactionOrigin, attributes

from holdfast.fencing.transactions import is_autocommitting, is_in_transaction
from holdfast.locks.transactions.sqlalchemy.changes import (
    ask_sessions,
    describe_changes,
    has_hidden_write,
    list_unflushed,
    may_have_changes,
    watch_replacement,
    watch_writes,
)
from holdfast.locks.transactions.sqlalchemy.connection_commits import ConnectionCommit, find_file
from holdfast.locks.transactions.sqlalchemy.connections import (
    ConnectionWatch,
    committed,
    refuse_commit,
    watch_for_result,
)
from holdfast.locks.transactions.sqlalchemy.joined_savepoints import (
    find_savepoint,
    is_savepoint_empty,
)
from holdfast.locks.transactions.sqlalchemy.listeners import (
    listen_to_object,
)
from holdfast.locks.transactions.sqlalchemy.reloading import reload_sessions
from holdfast.locks.transactions.sqlalchemy.selection import Selection, list_routed, resolve_owner
from holdfast.locks.transactions.sqlalchemy.statements import (
    find_driver_connection,
    find_watch,
    roll_back_driver,
)
from holdfast.locks.transactions.sqlalchemy.tracking import (
    include_session,
    is_tracked,
    list_binds,
    list_ended_connections,
    list_open_connections,
    list_own_sessions,
    list_transactions,
    report_connections,
    start_watching,
)
from holdfast.locks.transactions.statements import FAILED_STATEMENT_MESSAGE, NO_WRITE, is_aborted
from holdfast.runtime.positions import next_position

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from sqlalchemy.orm import SessionTransaction

    from holdfast.errors import LockLost
    from holdfast.locks.transactions.sqlalchemy.listeners import Listener
    from holdfast.locks.transactions.statements import (
        LockObserver,
        ResultObserver,
        WaitingObserver,
    )

__all__ = [
    "ask_sessions",
    "count_commits",
    "end_transactions",
    "list_keeping",
    "list_open",
    "list_own_sessions",
    "list_owners",
    "list_transactions",
    "may_have_changes",
    "reload_sessions",
    "select",
    "start_watching",
    "watch_replacement",
    "watch_writes",
]
"""What `transactions/frameworks.py` expects of this module."""

_INFO_KEY: Final = "holdfast_commit_callbacks"
_INACTIVE_SESSION_MESSAGE: Final = (
    "its session could store nothing more when the call returned, as after a failed flush or commit; "
    "call rollback() before the call, or pass transaction=False if the function does not use the session"
)
_LATE_OBJECTS_MESSAGE: Final = (
    "its session had unflushed objects after its commit, as in an after_commit listener; "
    "make the call before the commit, or give it a session of its own"
)


def end_transactions(sessions: Sequence[Session], *, commits: bool) -> Any:
    """Commit or roll back sessions. If `AsyncSession`s wrap them, return the coroutine that does so."""
    asyncio = sys.modules.get("sqlalchemy.ext.asyncio")
    outers = [(asyncio and asyncio.async_session(each)) or each for each in sessions]
    methods = [each.commit if commits else each.rollback for each in outers]
    if not all(isinstance(each, Session) for each in outers):
        return _await_each(methods)
    for each in methods:
        each()
    return None


async def _await_each(methods: Sequence[Callable[[], Any]]) -> None:
    for each in methods:
        result = each()
        if inspect.isawaitable(result):  # a removed session may have outlived its `AsyncSession`
            await result


def select(given: object, *, is_async: bool) -> Selection | None:
    """Return the selection of the session or the connection that `given` is, wraps or returns, or None if there is none."""
    found = resolve_owner(given, is_async=is_async)
    if isinstance(found, Session):
        include_session(found)
    return None if found is None else Selection(given, found, is_async=is_async)


def list_open(session: Session) -> list[SessionCommit]:
    """Return the session's only `SessionCommit` if the session or one of its connections has a transaction."""
    if not (session.in_transaction() or list_open_connections(session)):
        return []
    return [find_session_commit(session)]


def find_session_commit(session: Session) -> SessionCommit:
    """Return the watcher of the session's commits, and make it at the first call."""
    found: SessionCommit | None = session.info.get(_INFO_KEY)
    if found is None or session not in found.owners:  # `info` may be a copy
        found = session.info[_INFO_KEY] = SessionCommit(session)
    return found


def list_owners(owner: Session | Connection) -> list[object]:
    """Return a session or a connection, and the open connections that it uses or would use."""
    if isinstance(owner, Connection):
        return [owner]
    return [owner, *list_open_connections(owner), *list_routed(owner)]


def count_commits(owner: Session | Connection) -> int:
    """Return a number that rises with each commit of a session. It is 0 for a connection, whose `close` looks like a rollback."""
    return find_session_commit(owner).commit_count if isinstance(owner, Session) else 0


def list_keeping(owner: Session | Connection) -> list[SessionCommit] | list[ConnectionCommit]:
    """Return the open transaction of a session or a connection, if there is one."""
    if isinstance(owner, Session):
        return list_open(owner)
    if not owner.in_transaction() or _has_nothing_to_commit(owner):
        return []
    sessions = [it for it in list_own_sessions() if owner in list_open_connections(it)]
    return [ConnectionCommit(owner, sessions)]


def _has_nothing_to_commit(connection: Connection) -> bool:
    """Return whether the driver shows autocommit and no explicit BEGIN. SQLAlchemy reports a transaction there too."""
    driver_connection = find_driver_connection(connection)
    if not is_autocommitting(driver_connection):
        return False
    return connection.dialect.name == "sqlite" or is_in_transaction(driver_connection) is False


class SessionCommit:
    """Watches a SQLAlchemy session, and notifies waiting `once` calls of commits and rollbacks, including savepoint rollbacks."""

    obstacle: Final = None

    def __init__(self, session: Session) -> None:
        self._session = session
        self.commit_count: int = 0
        self._before_commit: Callable[[], None] | None = None
        self._unchanged_since: int | None = None
        """The position of the last commit, unless the session has changed an object or rolled back since."""
        # The keys are weak, because no event reports the end of a transaction whose last ROLLBACK fails.
        self._watches: weakref.WeakKeyDictionary[SessionTransaction, ConnectionWatch] = (
            weakref.WeakKeyDictionary()
        )
        self._results_by_savepoint: weakref.WeakKeyDictionary[
            SessionTransaction, list[WaitingObserver]
        ] = weakref.WeakKeyDictionary()
        methods: dict[str, Listener] = {
            "after_rollback": self._note_rollback,
            "before_commit": self._prepare_commit,
            "after_transaction_end": self._end_transaction,
            # `close` forgets its unflushed changes before it ends the transaction.
            "pending_to_transient": self._note_change,
            "persistent_to_detached": self._note_detached,
        }
        listen_to_object(session, methods, wider=Session)
        report_connections(session, self)

    @property
    def owners(self) -> tuple[object, ...]:
        """The objects that identify this transaction: the session, and its open connections, which other sessions may share."""
        return self._session, *list_open_connections(self._session), *list_routed(self._session)

    @property
    def is_async(self) -> bool:
        """Whether an `AsyncSession` wraps the session."""
        asyncio = sys.modules.get("sqlalchemy.ext.asyncio")
        return asyncio is not None and asyncio.async_session(self._session) is not None

    @property
    def has_only_read(self) -> bool:
        """Whether the transaction began implicitly with a read, such as the refresh of an attribute, and has written nothing."""
        return (
            self._has_begun_by_itself()
            and not describe_changes(self._session, 0, [])
            and not any(map(has_hidden_write, list_open_connections(self._session)))
        )

    def _has_begun_by_itself(self) -> bool:
        """Return whether the session is in a sound transaction that the application has not begun, and that was watched."""
        outermost = self._session.get_transaction()
        return (
            outermost is not None
            and outermost.is_active  # otherwise a failed flush or commit has undone its writes
            and is_tracked(outermost)
            and outermost.origin is SessionTransactionOrigin.AUTOBEGIN
            and not self._session.in_nested_transaction()
        )

    def _list_written_before(self) -> list[Connection]:
        """Return the connections with uncommitted writes, if all are older than a session's transaction that has only read.

        That is so when the session has committed to a connection of the caller, and has then refreshed an attribute.
        """
        if not self._has_begun_by_itself() or list_unflushed(self._session):
            return []
        connections = list_open_connections(self._session)
        if any(map(self._has_done_more_than_read, connections)):
            return []
        written = list(filter(self._may_have_earlier_writes, connections))
        if not written or any(has_hidden_write(it) for it in connections if it not in written):
            return []
        in_savepoints = [it for it in written if find_savepoint(self._session, it)]
        return written if all(is_savepoint_empty(self._session, it) for it in in_savepoints) else []

    def _is_last_user(self, connection: Connection) -> bool:
        return find_watch(connection).session_transaction_id == id(self._session.get_transaction())

    def _has_done_more_than_read(self, connection: Connection) -> bool:
        """Return whether a statement has failed or may have written since the session's transaction joined `connection`."""
        watch = find_watch(connection)
        return (
            self._is_last_user(connection) and watch.last_activity > watch.activity_before_session
        )

    def _may_have_earlier_writes(self, connection: Connection) -> bool:
        watch = find_watch(connection)
        is_known = watch.last_activity > 0 or watch.last_write != NO_WRITE
        return is_known or connection in list_routed(self._session)

    @property
    def sqlite_file(self) -> str | None:
        """The file path of the session's default database, or None if that database is not SQLite."""
        return find_file(self._session.bind)

    def describe_failure(self) -> str | None:
        """Return why the session seems unable to store anything more, with the remedy, or None."""
        outermost = self._session.get_transaction()
        if outermost is not None and weakref.ref(outermost) in committed:
            return _LATE_OBJECTS_MESSAGE if self._has_late_objects() else None
        connections = list_open_connections(self._session)
        is_lost = any(each.invalidated for each in connections)
        if is_lost or not self._session.is_active:
            return _INACTIVE_SESSION_MESSAGE
        has_failed = any(
            find_watch(each).last_failure or is_aborted(find_driver_connection(each))
            for each in connections
        )
        return FAILED_STATEMENT_MESSAGE if has_failed else None

    def observe(self, observer: ResultObserver) -> Callable[[], bool]:
        """Notify `observer` when the transaction ends. Return a function that polls for the end, in case no event is fired."""
        if connections := self._list_written_before():
            savepoints = {each: find_savepoint(self._session, each) for each in connections}
            return watch_for_result(savepoints, observer).has_ended
        watch = self._watch_open_connections()
        waiting = watch.add_result(observer)
        self._assign_to_savepoint([waiting])
        if self._has_late_objects():
            waiting.discard()
        return watch.has_ended

    def call_before_commit(self, function: Callable[[], None]) -> None:
        """Call `function` before each commit looks for a lost lock. It replaces the previous function."""
        self._before_commit = function

    def observe_own_end(self, observer: LockObserver) -> Callable[[], bool]:
        """Notify `observer` when the session's transaction has ended, even inside one of the caller. Return a poll."""
        watch = self._watch_open_connections()
        watch.add_session_lock(observer)
        return watch.has_session_ended

    def observe_end(self, observer: LockObserver) -> Callable[[], bool]:
        """Notify `observer` when the outermost transactions of the session and its connections have ended. Return a poll."""
        # No event shows that `close` forgets deleted objects.
        if self._unchanged_since is not None and self._session.deleted:
            self._note_change()
        watch = self._watch_open_connections()
        watch.add_lock(observer)
        return watch.has_ended

    def watch_connection(self, connection: Connection) -> None:
        """Let the waiting observers also wait for a connection that the session has just begun to use."""
        if (watch := self._find_watch()) is not None:
            self._attach(watch, connection)

    def _has_late_objects(self) -> bool:
        """Return whether objects have changed after the transaction's last flush, as in an `after_commit` listener."""
        outermost = self._session.get_transaction()
        is_over = outermost is not None and not outermost.is_active
        return is_over and bool(list_unflushed(self._session))

    def _find_watch(self) -> ConnectionWatch | None:
        outermost = self._session.get_transaction()
        return None if outermost is None else self._watches.get(outermost)

    def _watch_open_connections(self) -> ConnectionWatch:
        outermost = self._session.get_transaction()
        watch = self._find_watch() or ConnectionWatch(
            outermost, unchanged_since=self._unchanged_since
        )
        if outermost is not None:
            self._watches[outermost] = watch
            for connection in list_ended_connections(self._session):
                watch.attach_ended(connection)
        for connection in list_open_connections(self._session):
            self._attach(watch, connection)
        return watch

    def _attach(self, watch: ConnectionWatch, connection: Connection) -> None:
        watch.attach(connection, is_callers=connection in list_binds(self._session))

    def _assign_to_savepoint(self, results: list[WaitingObserver]) -> None:
        if (savepoint := self._session.get_nested_transaction()) is not None:
            self._results_by_savepoint.setdefault(savepoint, []).extend(results)

    def _prepare_commit(self, session: Session) -> None:
        self._watch_untracked_connections(session)
        if session.in_nested_transaction():  # releasing a savepoint stores nothing
            return
        if self._before_commit is not None:
            self._before_commit()
        watch = self._find_watch()
        if watch is not None and (error := watch.find_loss_error()) is not None:
            self._undo_writes(error)
            raise error

    def _undo_writes(self, error: LockLost) -> None:
        """Make sure that the writes of a refused commit are never stored. A session cannot roll back inside its own event."""
        callers = self.list_callers_connections()
        for connection in list_open_connections(self._session):
            if connection not in callers:
                if not self._session.twophase:  # only its own rollback can end such a transaction
                    roll_back_driver(connection)
            elif not find_savepoint(self._session, connection):
                refuse_commit(connection, error)  # closing the session would leave its rows there

    def list_callers_connections(self) -> list[Any]:
        """Return the binds and the default connection of the session, which it neither opens nor closes."""
        return [*list_binds(self._session), *list_routed(self._session)]

    def _watch_untracked_connections(self, session: Session) -> None:
        if self._find_watch() and not is_tracked(session.get_transaction()):
            for bind in list_binds(session):
                self.watch_connection(session.connection(bind_arguments={"bind": bind}))

    def _note_change(self, *_: object) -> None:
        self._unchanged_since = None
        if (watch := self._find_watch()) is not None:
            watch.note_change()

    def _note_detached(self, _: Session, instance: object) -> None:
        if instance is not None and attributes.instance_state(instance).modified:
            self._note_change()

    def _note_rollback(self, _: Session) -> None:
        self._note_change()
        if (watch := self._find_watch()) is not None:
            watch.end_discarded_results()

    def _end_transaction(self, _: Session, ended: SessionTransaction) -> None:
        if ended.parent is None:
            self._end_outermost(ended)
        elif results := self._results_by_savepoint.pop(ended, None):
            self._end_savepoint(results, is_released=weakref.ref(ended) in committed)

    def _end_outermost(self, ended: SessionTransaction) -> None:
        is_committed = weakref.ref(ended) in committed
        if is_committed:
            self.commit_count += 1
        self._unchanged_since = next_position() if is_committed else None
        if (watch := self._watches.pop(ended, None)) is not None:
            # The caller may have committed its own connection, and the session has then used the next transaction.
            for connection in filter(watch.knows, list_open_connections(self._session)):
                self._attach(watch, connection)
            watch.note_session_end(is_committed=is_committed)

    def _end_savepoint(self, results: list[WaitingObserver], *, is_released: bool) -> None:
        if is_released:
            self._assign_to_savepoint(results)
            return
        for each in results:
            each.discard()
        if (watch := self._find_watch()) is not None:
            watch.end_results(results)


class SessionOnlyCommit:
    """The transaction of a session as it keeps a plain lock: without the transaction of a caller's connection around it.

    A test fixture binds its sessions to such a connection, and ends that only after the test.
    """

    obstacle: Final = None

    def __init__(self, session: Session) -> None:
        self._commit = find_session_commit(session)
        callers = self._commit.list_callers_connections()
        own = [each for each in list_open_connections(session) if each not in callers]
        self.owners: Final[tuple[object, ...]] = (session, *own)
        self.is_async: Final[bool] = self._commit.is_async

    @property
    def sqlite_file(self) -> str | None:
        """The file path of the session's default database, or None if that database is not SQLite."""
        return self._commit.sqlite_file

    def observe_end(self, observer: LockObserver) -> Callable[[], bool]:
        """Notify `observer` when the session commits, rolls back or closes. Return a poll for that."""
        return self._commit.observe_own_end(observer)
