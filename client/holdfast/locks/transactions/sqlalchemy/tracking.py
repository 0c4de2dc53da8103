"""Records the transactions, connections and commits of all SQLAlchemy sessions, because these may begin before a Holdfast call.

The listeners of this module run in every transaction of the process, so they make as few calls as they can.
"""

from __future__ import annotations

import math
import sys
import threading
import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Protocol

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransactionOrigin

from holdfast.locks.acquiring.snapshots import find_caller
from holdfast.locks.transactions.handlers import running_handler, running_handlers
from holdfast.locks.transactions.sqlalchemy.connections import (
    committed,
    note_error,
)
from holdfast.locks.transactions.sqlalchemy.joined_savepoints import note_savepoint
from holdfast.locks.transactions.sqlalchemy.listeners import (
    SharedListeners,
    ensure_listener,
    list_instances,
    listen_at_one_of,
    mutex,
)
from holdfast.locks.transactions.sqlalchemy.statements import (
    find_watch,
    watch_statements,
)
from holdfast.locks.transactions.uses import has_open_uses
from holdfast.runtime.threads import ClientThread

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy.orm import ORMExecuteState, SessionTransaction


type _References[T] = set[weakref.ref[T]]
"""A set whose references remove themselves. Every session of the process adds to these sets, and a `WeakSet` is slower."""


class ConnectionListener(Protocol):
    """The watcher of one session's commits."""

    def watch_connection(self, connection: Connection) -> None:
        """Handle a connection that the session has just begun to use."""


_SAVEPOINT_MODES: Final = ("create_savepoint", "conditional_savepoint")
_OUTERMOST_ORIGINS: Final = (SessionTransactionOrigin.AUTOBEGIN, SessionTransactionOrigin.BEGIN)
_FIRST_SESSION: Final = 1
"""The `hash_key` of the first session of a process."""

_connections: Final[dict[weakref.ref[Session], _References[Connection]]] = {}
"""The connections that each session has used since `start_watching`. A session does not list them. Each key removes itself."""

_commits: Final[weakref.WeakKeyDictionary[Session, _References[ConnectionListener]]] = (
    weakref.WeakKeyDictionary()
)
"""The watchers of each session's commits. There are several only if the application has cleared the session's `info`."""

_tracked: Final[_References[SessionTransaction]] = set()
"""The outermost transactions that have begun since `start_watching`, whose connections are therefore all known."""

_begun: Final[ContextVar[tuple[object, _References[SessionTransaction], _References[Session]]]] = (
    ContextVar("holdfast_begun_transactions")
)
"""A task or thread, the outermost transactions that it has begun in this context, and those of their sessions whose objects
stay loaded after a commit. A pool's thread serves many contexts."""

_unexpiring: Final[weakref.WeakKeyDictionary[Session, _References[Session]]] = (
    weakref.WeakKeyDictionary()
)
"""For each session with `expire_on_commit=False`, the set in `_begun` of the caller that has begun its latest transaction."""

_older: Final[weakref.WeakKeyDictionary[SessionTransaction, weakref.ref[object]]] = (
    weakref.WeakKeyDictionary()
)
"""The transactions that were open at `start_watching`, each with the caller of that function. Nobody knows who began them."""

_locked_session_listeners: Final[set[Callable[[Session], None]]] = set()
"""The functions that are told when a session is used under a lock. Their modules depend on this one."""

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
            _session_listeners.add("after_attach", _note_object)
            next_session = Session().hash_key
            if next_session > _FIRST_SESSION:
                _include_older_sessions()
            # This one reaches an older session only at its next use, because that session may be running a listener of its own.
            _session_listeners.add("after_commit", _note_commit)
            _first_watched_session = next_session


def report_locked_sessions(listener: Callable[[Session], None]) -> None:
    """Call `listener` when a session begins a transaction or gets an object under a lock."""
    _locked_session_listeners.add(listener)


def _include_older_sessions() -> None:
    """Find the sessions that are older than the listeners, as in a program that imports SQLAlchemy after making its client."""
    caller = find_caller()
    is_alone = all(
        each is caller or isinstance(each, ClientThread) for each in threading.enumerate()
    )
    for session in list_instances(Session):
        if not hasattr(session, "hash_key"):  # another thread is still creating it
            continue
        _session_listeners.extend_to(session)
        if (transaction := session.get_transaction()) is None or is_tracked(transaction):
            continue
        _older[transaction] = weakref.ref(caller)
        if is_alone:
            _add_reference(_find_own_transactions(), transaction)


def _add_listeners() -> None:
    """Listen to all engines and sessions. Transactions come last, because everything in a tracked transaction must be seen."""
    watch_statements(note_error)
    _session_listeners.add("after_begin", _note_connection)
    if "after_begin" in _session_listeners.postponed:
        # No other event announces every session before its first connection, so this one cannot be postponed too.
        event.listen(Session, "after_transaction_create", _note_transaction)
        return
    _session_listeners.add("after_transaction_create", _note_transaction)
    if "after_transaction_create" in _session_listeners.postponed:
        listen_at_one_of(_note_use, (Session, "before_attach"), (Session, "after_attach"))


def _note_transaction(session: Session, transaction: SessionTransaction) -> None:
    if transaction.origin in _OUTERMOST_ORIGINS:
        if _session_listeners.postponed:
            _session_listeners.extend_to(session)
        own = _find_own_transactions()
        own.add(weakref.ref(transaction, own.discard))
        _tracked.add(weakref.ref(transaction, _tracked.discard))
        if not session.expire_on_commit:
            _note_unexpiring(session)
        _note_object(session)


def _note_unexpiring(session: Session) -> None:
    """Make `session` the caller's, who has just begun its transaction."""
    own = _begun.get()[2]
    if (earlier := _unexpiring.setdefault(session, own)) is not own:
        earlier.discard(weakref.ref(session))
        _unexpiring[session] = own
    _add_reference(own, session)


def _note_object(session: Session, *_: object) -> None:
    if running_handlers and (handler := running_handler.get()) is not None:
        for watch in handler.list_watches():
            watch.note_session(session)
    if has_open_uses():
        for listener in _locked_session_listeners:
            listener(session)


def _note_use(session: Session, *_: object) -> None:
    """Make up for a postponed `_note_transaction` when a session gets a connection or an object."""
    _session_listeners.extend_to(session)
    transaction = session.get_transaction()
    if transaction is None or weakref.ref(transaction) in _tracked:
        return
    _add_reference(_find_own_transactions(), transaction)
    if not session.expire_on_commit:
        _note_unexpiring(session)
    if session.hash_key >= _first_watched_session:  # an older one may have unseen connections
        _add_reference(_tracked, transaction)


def _add_reference[T](references: _References[T], item: T) -> None:
    references.add(weakref.ref(item, references.discard))


def _add_connection(session: Session, connection: Connection) -> None:
    known = _connections.setdefault(weakref.ref(session, _connections.pop), set())
    known.add(weakref.ref(connection, known.discard))


def _list_alive[T](references: _References[T]) -> list[T]:
    return [found for each in references.copy() if (found := each()) is not None]


def _find_own_transactions() -> _References[SessionTransaction]:
    caller = weakref.ref(find_caller())
    if (found := _begun.get(None)) is None or found[0] != caller:
        _begun.set(found := (caller, set(), set()))
    return found[1]


def list_own_sessions() -> list[Session]:
    """Return the SQLAlchemy sessions with an open transaction that this task or thread began while tracking was enabled."""
    begun = _list_alive(_find_own_transactions())
    return [each.session for each in begun if each.session.get_transaction() is each]


def list_possibly_own_transactions() -> list[SessionTransaction]:
    """Return the transactions that this task or thread has begun, or has found open when it started the watching."""
    found = _list_alive(_find_own_transactions())
    if _older:
        caller = find_caller()
        found += [
            each for each, finder in _older.items() if finder() is caller and each not in found
        ]
    return [each for each in found if _is_open(each)]


def _is_open(transaction: SessionTransaction) -> bool:
    return transaction.session.get_transaction() is transaction


def find_session_transaction(connection: Connection) -> SessionTransaction | None:
    """Return the open transaction of the session that has last used `connection` in its present transaction, or None."""
    users = _list_users(connection)
    if users or not _older:
        return users[-1] if users else None
    for each in _older:
        # `connections` is new in SQLAlchemy 2.1.
        if _is_open(each) and connection in getattr(each, "connections", ()):
            _add_connection(each.session, connection)
            _add_user(connection, each)
            return each
    return None


def _list_users(connection: Connection) -> list[SessionTransaction]:
    users = (each() for each in find_watch(connection, unread_max=sys.maxsize).session_transactions)
    return [each for each in users if each is not None and _is_open(each)]


def _add_user(connection: Connection, transaction: SessionTransaction) -> None:
    """Make `transaction` the latest user of `connection`. Sessions that share it must tell when they take their turn."""
    others = [each for each in _list_users(connection) if each is not transaction]
    users = [*others, transaction]
    find_watch(connection).session_transactions = [*map(weakref.ref, users)]
    for each in users if others else ():
        ensure_listener(each.session, "before_flush", _take_turn, wider=Session)
        ensure_listener(each.session, "do_orm_execute", _take_turn_to_execute, wider=Session)


def _take_turn(session: Session, *_: object) -> None:
    if (transaction := session.get_transaction()) is not None:
        for connection in list_open_connections(session):
            if transaction in _list_users(connection)[:-1]:
                _add_user(connection, transaction)


def _take_turn_to_execute(state: ORMExecuteState) -> None:
    _take_turn(state.session)


def list_all_sessions() -> list[Session]:
    """Return the sessions of all callers that may have loaded objects: in a transaction, or because a commit expires nothing."""
    sessions = [each.session for each in (*_list_alive(_tracked), *_older)]
    return [*sessions, *_unexpiring]


def list_own_idle_sessions() -> list[Session]:
    """Return the sessions without a transaction whose objects stay loaded, and whose latest one this task or thread began."""
    _find_own_transactions()
    return [each for each in _list_alive(_begun.get()[2]) if not each.in_transaction()]


def include_session(session: Session) -> None:
    """Give the postponed listeners to a session that the program has named, whose transaction may be older than they are."""
    _session_listeners.extend_to(session)


def is_tracked(transaction: SessionTransaction | None) -> bool:
    """Return whether an outermost transaction has begun since `start_watching`, so that all its connections are known."""
    return transaction is not None and weakref.ref(transaction) in _tracked


def report_connections(session: Session, listener: ConnectionListener) -> None:
    """Tell `listener` of each connection that the session begins to use, for as long as something else keeps `listener` alive."""
    _add_reference(_commits.setdefault(session, set()), listener)


def _note_connection(
    session: Session, transaction: SessionTransaction, connection: Connection
) -> None:
    if "after_transaction_create" in _session_listeners.postponed:
        _note_use(session)
    _add_connection(session, connection)
    watch = find_watch(connection, may_have_written=connection in list_binds(session))
    if not transaction.nested:
        if watch.session_transactions:
            _add_user(connection, transaction)
        else:
            watch.session_transactions = [weakref.ref(transaction)]
        watch.session_transaction_id = id(transaction)
        watch.activity_before_session = watch.last_activity
        has_savepoint = (
            connection.in_nested_transaction() and session.join_transaction_mode in _SAVEPOINT_MODES
        )
        watch.savepoint_of_session = watch.last_savepoint if has_savepoint else 0
        if has_savepoint:
            note_savepoint(connection)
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
    if not session.expire_on_commit and session not in _unexpiring:  # set during the transaction
        _find_own_transactions()
        _note_unexpiring(session)


def list_binds(session: Session) -> list[Any]:
    """Return the engines and connections to which a session is bound. `Session.binds` is public from SQLAlchemy 2.1 on."""
    return [*filter(None, (session.bind, *getattr(session, "binds", {}).values()))]


def list_open_connections(session: Session) -> list[Connection]:
    """Return the connections that the session has used or is bound to, and that are in a transaction."""
    known = {*_list_alive(_connections.get(weakref.ref(session), set())), *list_binds(session)}
    return [each for each in known if isinstance(each, Connection) and each.in_transaction()]


def list_ended_connections(session: Session) -> list[Connection]:
    """Return the connections that the session has taken and still keeps, although their transactions have ended."""
    own = {*_list_alive(_connections.get(weakref.ref(session), set()))} - {*list_binds(session)}
    return [each for each in own if not (each.closed or each.in_transaction())]


def list_transactions(session: Session) -> list[Any]:
    """Return the open transactions of the session's connections."""
    return [each.get_transaction() for each in list_open_connections(session)]
