"""Reloads the objects that the caller's sessions have loaded before a grant. This module is imported only after the ORM.

A session answers even a new query from the objects that it has:

    time 0  a request loads an account
    time 1  the holder of the account's lock commits a deposit, and releases the lock
    time 2  the request gets the lock, queries the account, still gets the old balance, and overwrites the deposit

A grant reloads the session that `transaction=` names, and those whose latest transaction the caller began. Any other session may be
in use elsewhere, so its first ORM query under the lock reloads it. If it has changed an outdated value by then, it is refused.

A reload neither flushes nor discards a change. `expiry.py` serves blocking sessions, and `refreshing.py` the attributes that cannot
load on access.

A re-entry and a key that the transaction keeps already reload nothing. Further limits:

* An object with a version counter and an unflushed change is not reloaded, because its flush finds the conflict. The flush also
  checks the old version of one that you assign to without reading it.
* On MySQL and MariaDB, a query would end a `yield_per` result early. So a session in the middle of one is reloaded only by its next
  query.
* In an `AsyncSession`, an object whose row is deleted leaves the session. No other task may begin to use an idle `AsyncSession`
  during the grant.
* Each grant reads all loaded `lazy="raise"` attributes of a blocking session.
"""

from __future__ import annotations

import contextlib
import functools
import math
import sys
import threading
import weakref
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from sqlalchemy import SingletonThreadPool, StaticPool, exc
from sqlalchemy.orm import Session, attributes

from holdfast.errors import Unsuitable
from holdfast.locks.transactions.sqlalchemy.connections import delay_end
from holdfast.locks.transactions.sqlalchemy.expiry import (
    expire_attributes,
    forget_values,
    has_expired_objects,
    note_flush,
    prepare_flush,
    undo_expiry,
)
from holdfast.locks.transactions.sqlalchemy.listeners import ensure_listener, mutex
from holdfast.locks.transactions.sqlalchemy.loaded_objects import (
    list_candidates,
    note_expired,
    note_load,
)
from holdfast.locks.transactions.sqlalchemy.mysql_streams import is_streaming
from holdfast.locks.transactions.sqlalchemy.object_states import AttributeNames, select_unchanged
from holdfast.locks.transactions.sqlalchemy.refreshing import (
    find_overwritten_column,
    refresh_attributes,
)
from holdfast.locks.transactions.sqlalchemy.selection import resolve_owner
from holdfast.locks.transactions.sqlalchemy.statements import find_driver_connection, find_watch
from holdfast.locks.transactions.sqlalchemy.tracking import (
    list_all_sessions,
    list_open_connections,
    list_own_idle_sessions,
    list_own_sessions,
)
from holdfast.locks.transactions.statements import has_open_transaction
from holdfast.locks.transactions.uses import find_latest_grant
from holdfast.runtime.background import find_running_task
from holdfast.runtime.positions import next_position

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Sequence

    from sqlalchemy import Result
    from sqlalchemy.orm import ORMExecuteState

    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.locks.transactions.sqlalchemy.object_states import State
    from holdfast.locks.transactions.uses import WatchedUse

UNDONE_OBJECTS_MAX: Final = 32
"""The most objects whose expiry is undone after a block. The next grant expires them again, so a batch must not get all back."""

_reloaded_at: Final[weakref.WeakKeyDictionary[Session, int]] = weakref.WeakKeyDictionary()
"""The position at which each session's latest reload began."""

_first_grants: Final[weakref.WeakKeyDictionary[Session, int]] = weakref.WeakKeyDictionary()
"""The position of the earliest grant, to any caller, at which each session had objects."""


class _Expiry(NamedTuple):
    """What one grant has expired in a blocking session."""

    session: weakref.ref[Session]
    attributes: list[tuple[State, list[str]]]
    previous_reload: int
    reload: int


def reload_objects(use: WatchedUse) -> object:
    """Reload the unchanged objects. For an asynchronous client, the result may be an awaitable that does so."""
    given = use.options.transaction
    named = None if isinstance(given, bool | None) else resolve_owner(given, is_async=use.is_async)
    expiries: list[_Expiry] = []
    remainder = reload_sessions(use.hold, [named] if isinstance(named, Session) else [], expiries)
    if expiries and named is None:
        use.call_after_end(functools.partial(_undo_expiries, expiries, threading.get_ident()))
    # A blocking client cannot await a query, so an `AsyncSession` is left to its first one.
    return remainder() if remainder is not None and use.is_async else None


def _undo_expiries(expiries: Sequence[_Expiry], thread: int, use: WatchedUse) -> None:
    """Give back the values that a block has not used, if its lock ends with it, and no later grant relies on their expiry.

    Otherwise code that reads `vars(obj)`, as FastAPI does for a response, would miss them.
    """
    hold = use.hold
    is_kept = any(not each.has_ended() for each in hold.list_transaction_uses())
    if is_kept or len(hold.list_running_users()) > 1 or thread != threading.get_ident():
        return
    for each in expiries:
        if (session := each.session()) is not None and _reloaded_at.get(session) == each.reload:
            _reloaded_at[session] = each.previous_reload
            for state, names in each.attributes:
                undo_expiry(session, state, names)


def reload_sessions(
    hold: ClientHold, named: Sequence[Session], expiries: list[_Expiry] | None = None
) -> Callable[[], Awaitable[None]] | None:
    """Reload the blocking sessions for `hold`. If there are asynchronous ones, return the function that reloads those.

    The expiries that can be undone are added to `expiries`.
    """
    own = [*list_own_sessions(), *list_own_idle_sessions()]
    if hold.is_reentered:
        sessions = [each for each in named if each not in own]
    else:
        _watch_loaded_sessions([*own, *list_all_sessions()], hold.granted_at)
        sessions = [*named, *(it for it in own if it not in named and not _serves_other_task(it))]
    _watch_loaded_sessions(sessions, hold.granted_at)
    wrappers = []
    for each in sessions:
        if any(map(is_streaming, list_open_connections(each))):
            continue  # its next query reloads it, and ends the stream in any case
        if each.identity_map and (wrapper := _find_async_session(each)) is not None:
            wrappers.append(wrapper)
        elif (expiry := _reload_session(each, hold.granted_at)) and expiries is not None:
            expiries.append(expiry)
    return functools.partial(_reload_async_sessions, wrappers, hold) if wrappers else None


async def _reload_async_sessions(wrappers: Sequence[Any], hold: ClientHold) -> None:
    for each in wrappers:
        await each.run_sync(_reload_session, hold.granted_at)


def _find_async_session(session: Session) -> Any:
    asyncio = sys.modules.get("sqlalchemy.ext.asyncio")  # importing it would require greenlet
    return asyncio and asyncio.async_session(session)


def _serves_other_task(session: Session) -> bool:
    """Return whether the session's latest statement came from another task that is still running."""
    tasks = [find_watch(each).last_task for each in list_open_connections(session)]
    others = [each() for each in tasks if each is not None and each() is not find_running_task()]
    return any(each is not None and not each.done() for each in others)


def _reload_session(session: Session, granted_at: int) -> _Expiry | None:
    """Reload a session, unless that was done after `granted_at`. An asynchronous one must be in its greenlet, or empty.

    Return the expiry if it is small enough to be undone.
    """
    if (previous := _reloaded_at.get(session, 0)) > granted_at:
        return None
    if session.identity_map and not _can_query(session):
        return None
    # First, because the reload's own queries ask too.
    position = _reloaded_at[session] = next_position()
    if not session.identity_map:
        return None
    try:
        if _find_async_session(session) is not None:
            _refresh_shared_session(session)
        elif len(expired := _expire_objects(session)) <= UNDONE_OBJECTS_MAX:
            return _Expiry(weakref.ref(session), expired, previous, position)
    except BaseException as error:
        _reloaded_at[session] = previous
        is_ending = isinstance(error, exc.InvalidRequestError) and not session.is_active
        if not is_ending:  # otherwise another task has begun to commit, and the next query reloads
            raise
    return None


def _refresh_shared_session(session: Session) -> None:
    """Reload an asynchronous session, which another task may begin to use meanwhile."""
    if not (instances := _list_loaded(session, list(session.identity_map.values()))[0]):
        return
    with _preserve_idleness(session), contextlib.ExitStack() as delays:
        # In one order, so that two reloads cannot wait for each other.
        for each in sorted(list_open_connections(session), key=id):
            delays.enter_context(delay_end(each))
        refresh_attributes(session, instances, only_raising=False)


def _can_query(session: Session) -> bool:
    """Return False if the session is connecting or ending its transaction, or if that can only be rolled back."""
    return session.is_active and not any(
        each.invalidated or (each.dialect.name == "postgresql" and find_watch(each).last_failure)
        for each in list_open_connections(session)
    )


def _list_loaded(
    session: Session, instances: Sequence[object]
) -> tuple[list[object], dict[type, AttributeNames]]:
    """Return those of `instances` that have something to reload, and the names of their classes' attributes."""
    deleted = session.deleted
    classes = set(map(type, instances))
    names = {it: AttributeNames(attributes.manager_of_class(it).mapper) for it in classes}
    read = attributes.instance_dict
    loaded = [it for it in instances if not names[type(it)].reloadable.isdisjoint(read(it))]
    return [each for each in loaded if each not in deleted] if deleted else loaded, names


def _expire_objects(session: Session) -> list[tuple[State, list[str]]]:
    """Expire what can load itself on access, and load the other attributes. Return what was expired."""
    ensure_listener(session, "after_flush", note_flush, wider=Session)
    instances, names_by_class = _list_loaded(session, list_candidates(session))
    is_flushed = not (session.identity_map.check_modified() or session.new or session.deleted)
    expired, remaining = [], []
    for each in instances:
        state, names = attributes.instance_state(each), names_by_class[type(each)]
        if expiring := select_unchanged(state, names.expirable):
            expire_attributes(session, state, expiring, names, is_flushed=is_flushed)
            expired.append((state, expiring))
        if names.raising and not names.raising.isdisjoint(state.dict):
            remaining.append(each)
    note_expired(session, remaining)
    if remaining:
        with _preserve_idleness(session):
            refresh_attributes(session, remaining, only_raising=True)
    return expired


@contextlib.contextmanager
def _preserve_idleness(session: Session) -> Iterator[None]:
    """Leave a session without a transaction as it is, so that the application can still call `begin`."""
    if session.in_transaction():
        yield
        return
    transaction = session.begin()
    try:
        yield
    finally:
        has_changes = session.new or session.dirty or session.deleted
        is_unshared = not (has_changes or _serves_other_task(session) or _shares_writes(session))
        if is_unshared and session.get_transaction() is transaction:
            transaction.close()  # unlike a rollback, this expires nothing


def _shares_writes(session: Session) -> bool:
    """Return whether a rollback would undo another session's writes, because the pool gives both one connection."""
    return any(
        isinstance(each.engine.pool, StaticPool | SingletonThreadPool)
        and has_open_transaction(find_driver_connection(each))
        for each in list_open_connections(session)
    )


def _watch_loaded_sessions(sessions: Sequence[Session], granted_at: int) -> None:
    """Listen to the queries and flushes of those sessions that have objects at a grant. Any other session pays nothing."""
    for each in sessions:
        if each.identity_map and granted_at < _first_grants.get(each, math.inf):
            ensure_listener(each, "do_orm_execute", _note_query, wider=Session)
            ensure_listener(each, "before_flush", _check_flush, wider=Session)
            with mutex.get():
                _first_grants[each] = min(granted_at, _first_grants.get(each, granted_at))


def _find_missed_grant(session: Session) -> int:
    """Return the position of the current code's latest grant if `session` may still have objects from before it, or else 0."""
    granted_at = find_latest_grant()
    has_older_objects = _first_grants.get(session, math.inf) <= granted_at
    return granted_at if has_older_objects and _reloaded_at.get(session, 0) < granted_at else 0


def _check_flush(session: Session, *_: object) -> None:
    _refuse_outdated_change(session)
    prepare_flush(session)


def _refuse_outdated_change(session: Session) -> None:
    """Raise `Unsuitable` if a session that the grant has not reloaded is about to overwrite what was committed meanwhile."""
    if not (_find_missed_grant(session) and _can_query(session)):
        return
    previous = _reloaded_at.get(session, 0)
    _reloaded_at[session] = next_position()  # for the check's own query
    try:
        column = find_overwritten_column(session)
    finally:
        _reloaded_at[session] = previous
    if column is not None:
        raise Unsuitable(
            f"{column} was changed under a lock, but had been loaded before it, and the database has another value now; "
            "nothing was written, so roll back. Pass the session to the lock as transaction=, which reloads its objects "
            "even if another thread or task has loaded them"
        )


def _note_query(query: ORMExecuteState) -> Result[Any] | None:
    """Reload a session before its first query under a lock. The load of an attribute is none: it must see no further expiry."""
    if not query.is_select:
        forget_values(query)
    elif query.is_relationship_load:
        # With any listener, SQLAlchemy 2.0 passes `yield_per` on to the query of a `selectinload`, which then fails.
        if query.execution_options.get("yield_per"):
            query.update_execution_options(yield_per=None)
        if (parent := query.lazy_loaded_from) is not None:
            note_load(parent)
            return _load_attribute(query)
    elif query.is_column_load:
        # Reading an attribute has flushed nothing without the lock, and a new object may be only half built.
        if has_expired_objects(query.session):
            query.update_execution_options(autoflush=False)
        return _load_attribute(query)
    elif granted_at := _find_missed_grant(query.session):
        _refuse_outdated_change(query.session)
        _reload_session(query.session, granted_at)
    return None


def _load_attribute(query: ORMExecuteState) -> Result[Any] | None:
    """Load what a grant has expired in a session without a transaction, and begin none. Leave any other load to SQLAlchemy."""
    session = query.session
    if session.in_transaction() or not has_expired_objects(session):
        return None
    if query.is_column_load and " FOR UPDATE" in str(query.statement):
        return None  # the row lock of a `refresh` needs its transaction
    with _preserve_idleness(session):
        return query.invoke_statement().unique().freeze()()
