"""Lets `once` and locks wait for a SQLAlchemy transaction to end. This module is imported only after the ORM."""

from __future__ import annotations

import functools
import inspect
import math
import operator
import sys
import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

from sqlalchemy import Connection, Engine, event
from sqlalchemy.orm import Session, SessionTransactionOrigin, attributes

from holdfast.fencing.transactions import is_autocommitting, is_in_transaction
from holdfast.locking.flows import Call
from holdfast.locking.snapshots import find_caller
from holdfast.runtime.positions import next_position
from holdfast.stores.sqlite_paths import find_sqlite_file
from holdfast.transactions.sqlalchemy.connections import (
    ConnectionWatch,
    ask_if_needed,
    committed,
    note_error,
    watch_for_lock,
    watch_for_result,
)
from holdfast.transactions.sqlalchemy.listeners import (
    SharedListeners,
    listen_at_one_of,
    listen_to_object,
    mutex,
)
from holdfast.transactions.sqlalchemy.selection import Selection, list_routed, resolve_owner
from holdfast.transactions.sqlalchemy.statements import (
    ask_postgresql,
    find_driver_connection,
    find_last_write,
    find_watch,
    watch_statements,
)
from holdfast.transactions.statements import FAILED_STATEMENT_MESSAGE, NO_WRITE, is_aborted

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from sqlalchemy.orm import SessionTransaction

    from holdfast.transactions.sqlalchemy.listeners import Listener
    from holdfast.transactions.statements import (
        LockObserver,
        ResultObserver,
        WaitingObserver,
        Write,
    )

T = TypeVar("T")

_References: TypeAlias = set[weakref.ref[T]]
"""A set whose references remove themselves. Every session of the process adds to these sets, and a `WeakSet` is slower."""

_INFO_KEY: Final = "holdfast_commit_callbacks"
_QUOTED_CHARACTERS_MAX: Final = 300
_INACTIVE_SESSION_MESSAGE: Final = (
    "its session could store nothing more when the call returned, as after a failed flush or commit; "
    "call rollback() before the call, or pass transaction=False if the function does not use the session"
)
_LATE_OBJECTS_MESSAGE: Final = (
    "its session had unflushed objects after its commit, as in an after_commit listener; "
    "make the call before the commit, or give it a session of its own"
)
_FIRST_SESSION: Final = 1
"""The `hash_key` of the first session of a process."""

_connections: Final[weakref.WeakKeyDictionary[Session, _References[Connection]]] = (
    weakref.WeakKeyDictionary()
)
"""The connections that each session has used since `start_watching`. A session does not list them."""

_commits: Final[weakref.WeakKeyDictionary[Session, _References[SessionCommit]]] = (
    weakref.WeakKeyDictionary()
)
"""The watchers of each session's commits. There are several only if the application has cleared the session's `info`."""

_tracked: Final[_References[SessionTransaction]] = set()
"""The outermost transactions that have begun since `start_watching`, whose connections are therefore all known."""

_begun: Final[ContextVar[tuple[object, _References[SessionTransaction]]]] = ContextVar(
    "holdfast_begun_transactions"
)
"""A task or thread, and the outermost transactions that it has begun in this context. A pool's thread serves many contexts."""

_reported: Final[weakref.WeakKeyDictionary[SessionTransaction, str]] = weakref.WeakKeyDictionary()
"""The transactions in which `watch_other_sessions` has found changes, and the descriptions of these changes.

They are remembered because a repeated `book` finds its own uncommitted rows, and makes no new change that could be detected.
"""

_session_listeners: Final = SharedListeners(Session)

_first_watched_session: float = math.inf
"""The `hash_key` from which on sessions are younger than the listeners. SQLAlchemy numbers its sessions in order."""


def start_watching() -> None:
    """Start recording the connections and writes of all SQLAlchemy sessions, as a transaction may begin before a `once` call."""
    global _first_watched_session  # noqa: PLW0603 - the listeners belong to the process
    if _first_watched_session < math.inf:
        return
    with mutex.get():
        if _first_watched_session == math.inf:
            _add_listeners()
            next_session = Session().hash_key
            if next_session > _FIRST_SESSION:
                _session_listeners.extend_to_existing()
            # This one reaches an older session only at its next use, because that session may be running a listener of its own.
            _session_listeners.add("after_commit", _note_commit)
            _first_watched_session = next_session


def _add_listeners() -> None:
    """Listen to all engines and sessions. Transactions come last, because everything in a tracked transaction must be seen."""
    watch_statements(note_error)
    _session_listeners.add("after_begin", _note_connection)
    if _session_listeners.is_postponed("after_begin"):
        # No other event announces every session before its first connection, so this one cannot be postponed too.
        event.listen(Session, "after_transaction_create", _note_transaction)
        return
    _session_listeners.add("after_transaction_create", _note_transaction)
    if _session_listeners.is_postponed("after_transaction_create"):
        listen_at_one_of(_note_use, (Session, "before_attach"), (Session, "after_attach"))


def _note_transaction(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        _session_listeners.extend_to(session)
        _add_reference(_tracked, transaction)
        _add_reference(_find_own_transactions(), transaction)


def _note_use(session: Session, *_: object) -> None:
    """Make up for a postponed `_note_transaction` when a session gets a connection or an object."""
    _session_listeners.extend_to(session)
    transaction = session.get_transaction()
    if transaction is None or weakref.ref(transaction) in _tracked:
        return
    _add_reference(_find_own_transactions(), transaction)
    if session.hash_key >= _first_watched_session:  # an older one may have unseen connections
        _add_reference(_tracked, transaction)


def _add_reference(references: _References[T], item: T) -> None:
    references.add(weakref.ref(item, references.discard))


def _list_alive(references: _References[T]) -> list[T]:
    return [found for each in references.copy() if (found := each()) is not None]


def _find_own_transactions() -> _References[SessionTransaction]:
    caller = weakref.ref(find_caller())
    if (found := _begun.get(None)) is None or found[0] != caller:
        _begun.set(found := (caller, set()))
    return found[1]


def list_own_sessions() -> list[Session]:
    """Return the SQLAlchemy sessions with an open transaction that this task or thread began while tracking was enabled."""
    begun = _list_alive(_find_own_transactions())
    return [each.session for each in begun if each.session.get_transaction() is each]


def _note_connection(
    session: Session, transaction: SessionTransaction, connection: Connection
) -> None:
    if _session_listeners.is_postponed("after_transaction_create"):
        _note_use(session)
    _add_reference(_connections.setdefault(session, set()), connection)
    watch = find_watch(connection, may_have_written=connection in _list_binds(session))
    if not transaction.nested:
        watch.joined_by = id(transaction), watch.last_activity
    if commits := _commits.get(session):
        for each in _list_alive(commits):
            each.watch_connection(connection)


def _note_commit(session: Session) -> None:
    """Record that a session has committed its transaction, or released a savepoint.

    This listens to every session, because a listener that is added for a key taken in `after_commit` would miss that commit.
    It runs in unrelated transactions too, so it saves the call of `_add_reference`.
    """
    if (transaction := session.get_nested_transaction() or session.get_transaction()) is not None:
        committed.add(weakref.ref(transaction, committed.discard))


def _list_binds(session: Session) -> list[Any]:
    """Return the engines and connections to which a session is bound. `Session.binds` is public from SQLAlchemy 2.1 on."""
    return [*filter(None, (session.bind, *getattr(session, "binds", {}).values()))]


def _list_open_connections(session: Session) -> list[Connection]:
    known = {*_list_alive(_connections.get(session, set())), *_list_binds(session)}
    return [each for each in known if isinstance(each, Connection) and each.in_transaction()]


def _list_ended_connections(session: Session) -> list[Connection]:
    """Return the connections that the session has taken and still keeps, although their transactions have ended."""
    own = {*_list_alive(_connections.get(session, set()))} - {*_list_binds(session)}
    return [each for each in own if not (each.closed or each.in_transaction())]


def list_transactions(session: Session) -> list[Any]:
    """Return the open transactions of the session's connections."""
    return [each.get_transaction() for each in _list_open_connections(session)]


def _list_uncommitted(session: Session) -> list[Connection]:
    """Return the open connections of a session, without those whose driver has committed each statement."""
    connections = _list_open_connections(session)
    return [each for each in connections if not is_autocommitting(find_driver_connection(each))]


def _find_write_since(session: Session, position: int, *, may_await: bool = False) -> Write | None:
    """Return an uncommitted write that the session has made since `position`, or None.

    The database is asked only if no statement's text decides that, and through an asynchronous connection only with `may_await`.
    """
    connections = _list_uncommitted(session)
    writes = [find_watch(each).last_write for each in connections]
    if max(writes, default=NO_WRITE).position <= position:
        if may_await:
            for each in connections:
                ask_if_needed(each)
        writes = [find_last_write(each, may_ask=not each.dialect.is_async) for each in connections]
    return next((each for each in writes if each.position > position), None)


def _has_hidden_write(connection: Connection) -> bool:
    """Return whether PostgreSQL reports a write that no statement has shown, such as a `COPY`. Only a blocking driver is asked."""
    dialect = connection.dialect
    return dialect.name == "postgresql" and not dialect.is_async and ask_postgresql(connection)


def ask_database_after(step: Call, named: Selection | None) -> Call:
    """Wrap an asynchronous `step` to ask the database afterwards whether it has written. The later checks cannot await that."""
    return (
        Call(_call_and_ask, (step, named), {}) if "sqlalchemy.ext.asyncio" in sys.modules else step
    )


async def _call_and_ask(step: Call, named: Selection | None) -> object:
    position = next_position()
    try:
        result = step.function(*step.args, **step.kwargs)
        if inspect.isawaitable(result):
            result = await result
    except Exception:  # a cancellation must not wait for the database
        await _ask_sessions(named, position)
        raise
    await _ask_sessions(named, position)
    return result


async def _ask_sessions(named: Selection | None, position: int) -> None:
    for each in {*(named.owners if named else ()), *list_own_sessions()}:
        if outer := sys.modules["sqlalchemy.ext.asyncio"].async_session(each):
            await outer.run_sync(_find_write_since, position, may_await=True)


def _list_unflushed(session: Session) -> list[object]:
    """Return the objects that the next flush would write, and the values of their attributes."""
    changed = (*session.new, *session.dirty, *session.deleted)
    return [value for each in changed for value in (each, *vars(each).values())]


def _describe_changes(session: Session, position: int, unflushed: list[object]) -> str | None:
    """Name a change that the session has made since it was at `position` and had `unflushed`. Return None if there is none."""
    if (write := _find_write_since(session, position)) is not None:
        return (
            f"the statement {write.sql[:_QUOTED_CHARACTERS_MAX]!r}"
            if write.sql
            else "an earlier statement"
        )
    after = _list_unflushed(session)
    is_same = len(after) == len(unflushed) and all(map(operator.is_, after, unflushed))
    return "an object that is not flushed" if after and not is_same else None


def watch_writes(session: Session) -> Callable[[], str | None]:
    """Return a function that names an uncommitted change that the session has made since this call, or returns None."""
    # Statements get their positions when they are read, so the earlier ones must be read first.
    for each in _list_uncommitted(session):
        find_last_write(each, may_ask=False)
    return functools.partial(_describe_changes, session, next_position(), _list_unflushed(session))


def watch_replacement(session: Session, position: int) -> Callable[[], str | None]:
    """Return the function of `watch_writes` for a session that was made after `position`."""
    return functools.partial(_describe_changes, session, position, [])


def may_have_changes(session: Session) -> bool:
    """Return whether a session has an unflushed object, or an uncommitted statement that may have written. This runs no query."""
    writes = (find_last_write(each, may_ask=False) for each in _list_uncommitted(session))
    return bool(_list_unflushed(session)) or any(each != NO_WRITE for each in writes)


def watch_other_sessions(named: Selection | None) -> Callable[[], str | None]:
    """Return a function that names a new uncommitted change in any of the caller's sessions except `named`, or returns None."""
    checks = {each: watch_writes(each) for each in list_own_sessions()}

    def describe_changes() -> str | None:
        found, known = None, named.owners if named else []
        for each in list_own_sessions():
            transaction = each.get_transaction()
            if transaction is None or each in known:
                continue
            if isinstance(each.bind, Connection) or list_routed(each):
                continue  # the connection of a test fixture keeps its writes after the session's commit
            check = checks.get(each) or functools.partial(_describe_changes, each, 0, [])
            if change := _reported.get(transaction) or check():
                found = _reported[transaction] = change
        return found

    return describe_changes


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
        await each()


def select(given: object, *, is_async: bool) -> Selection | None:
    """Return the selection of the session or the connection that `given` is, wraps or returns, or None if there is none."""
    found = resolve_owner(given, is_async=is_async)
    if isinstance(found, Session):
        _session_listeners.extend_to(found)  # its transaction may be older than the listeners
    return None if found is None else Selection(given, found, is_async=is_async)


def list_open(session: Session) -> list[SessionCommit]:
    """Return the session's only `SessionCommit` if the session or one of its connections has a transaction."""
    if not (session.in_transaction() or _list_open_connections(session)):
        return []
    return [_find_session_commit(session)]


def _find_session_commit(session: Session) -> SessionCommit:
    found: SessionCommit | None = session.info.get(_INFO_KEY)
    if found is None or session not in found.owners:  # `info` may be a copy
        found = session.info[_INFO_KEY] = SessionCommit(session)
    return found


def count_commits(owner: Session | Connection) -> int:
    """Return a number that rises with each commit of a session. It is 0 for a connection, whose `close` looks like a rollback."""
    return _find_session_commit(owner).commit_count if isinstance(owner, Session) else 0


def list_keeping(owner: Session | Connection) -> list[SessionCommit] | list[ConnectionCommit]:
    """Return the open transaction of a session or a connection, if there is one."""
    if isinstance(owner, Session):
        return list_open(owner)
    if not owner.in_transaction() or _has_nothing_to_commit(owner):
        return []
    return [ConnectionCommit(owner)]


def _has_nothing_to_commit(connection: Connection) -> bool:
    """Return whether the driver shows autocommit and no explicit BEGIN. SQLAlchemy reports a transaction there too."""
    driver_connection = find_driver_connection(connection)
    if not is_autocommitting(driver_connection):
        return False
    return connection.dialect.name == "sqlite" or is_in_transaction(driver_connection) is False


def _find_file(bind: Engine | Connection | None) -> str | None:
    if bind is None or bind.dialect.name != "sqlite":
        return None
    return find_sqlite_file(bind.engine.url.database or "")


class ConnectionCommit:
    """The open transaction of a connection that a lock names instead of a session."""

    obstacle: Final = None

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        # A session may have taken keys before it had this connection.
        sessions = [it for it in list_own_sessions() if connection in _list_open_connections(it)]
        self.owners: Final = (connection, *sessions)
        self.sqlite_file: Final = _find_file(connection)

    def observe_end(self, observer: LockObserver) -> Callable[[], bool]:
        """Notify `observer` when the transaction has ended. Return a poll for the end, because no event follows a commit."""
        return watch_for_lock(self._connection, observer).has_ended


class SessionCommit:
    """Watches a SQLAlchemy session, and notifies waiting `once` calls of commits and rollbacks, including savepoint rollbacks."""

    obstacle: Final = None

    def __init__(self, session: Session) -> None:
        self._session = session
        self.commit_count = 0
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
            "before_commit": self._watch_untracked_connections,
            "after_transaction_end": self._end_transaction,
            # `close` forgets its unflushed changes before it ends the transaction.
            "pending_to_transient": self._note_change,
            "persistent_to_detached": self._note_detached,
        }
        listen_to_object(session, methods, wider=Session)
        _add_reference(_commits.setdefault(session, set()), self)

    @property
    def owners(self) -> tuple[object, ...]:
        """The objects that identify this transaction: the session, and its open connections, which other sessions may share."""
        return self._session, *_list_open_connections(self._session), *list_routed(self._session)

    @property
    def has_only_read(self) -> bool:
        """Whether the transaction began implicitly with a read, such as the refresh of an attribute, and has written nothing."""
        return (
            self._has_begun_by_itself()
            and not _describe_changes(self._session, 0, [])
            and not any(map(_has_hidden_write, _list_open_connections(self._session)))
        )

    def _has_begun_by_itself(self) -> bool:
        """Return whether the session is in a sound transaction that the application has not begun, and that was watched."""
        outermost = self._session.get_transaction()
        return (
            outermost is not None
            and outermost.is_active  # otherwise a failed flush or commit has undone its writes
            and weakref.ref(outermost) in _tracked
            and outermost.origin is SessionTransactionOrigin.AUTOBEGIN
            and not self._session.in_nested_transaction()
        )

    def _list_written_before(self) -> list[Connection]:
        """Return the connections with uncommitted writes, if all are older than a session's transaction that has only read.

        That is so when the session has committed to a connection of the caller, and has then refreshed an attribute.
        """
        if not self._has_begun_by_itself() or _list_unflushed(self._session):
            return []
        written: list[Connection] = []
        unwritten: list[Connection] = []
        for each in _list_open_connections(self._session):
            watch = find_watch(each)
            user, earlier_activity = watch.joined_by
            if (
                user == id(self._session.get_transaction())
                and watch.last_activity > earlier_activity
            ):
                return []
            (written if watch.last_activity or watch.last_write != NO_WRITE else unwritten).append(
                each
            )
        return [] if not written or any(map(_has_hidden_write, unwritten)) else written

    @property
    def sqlite_file(self) -> str | None:
        """The file path of the session's default database, or None if that database is not SQLite."""
        return _find_file(self._session.bind)

    def describe_failure(self) -> str | None:
        """Return why the session seems unable to store anything more, with the remedy, or None."""
        outermost = self._session.get_transaction()
        if outermost is not None and weakref.ref(outermost) in committed:
            return _LATE_OBJECTS_MESSAGE if self._has_late_objects() else None
        connections = _list_open_connections(self._session)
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
            return watch_for_result(connections, observer).has_ended
        watch = self._watch_open_connections()
        waiting = watch.add_result(observer)
        self._assign_to_savepoint([waiting])
        if self._has_late_objects():
            waiting.discard()
        return watch.has_ended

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
        return is_over and bool(_list_unflushed(self._session))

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
            for connection in _list_ended_connections(self._session):
                watch.attach_ended(connection)
        for connection in _list_open_connections(self._session):
            self._attach(watch, connection)
        return watch

    def _attach(self, watch: ConnectionWatch, connection: Connection) -> None:
        watch.attach(connection, is_callers=connection in _list_binds(self._session))

    def _assign_to_savepoint(self, results: list[WaitingObserver]) -> None:
        if (savepoint := self._session.get_nested_transaction()) is not None:
            self._results_by_savepoint.setdefault(savepoint, []).extend(results)

    def _watch_untracked_connections(self, session: Session) -> None:
        if self._find_watch() and weakref.ref(session.get_transaction()) not in _tracked:
            for bind in _list_binds(session):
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
            for connection in filter(watch.knows, _list_open_connections(self._session)):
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
