"""Tells the watchers of SQLAlchemy which handler the current code runs under, so that its result can wait for what it writes.

The watch is listed in the handler's `contextvars` context, so child tasks, `to_thread` and SQLAlchemy's greenlets see it too.

The result is stored when each transaction that was open at the handler's return has committed. These cases are less obvious:

* These leave the key in doubt although a commit may succeed: a caught database error that the transaction is not known to have
  survived, such as a deadlock inside a savepoint on MySQL; a failure of the store after the commit; and an earlier `on_commit`
  callback of Django that raises.
* A call that has written keeps its keys until the transaction ends even if it has no result, because the caller may still commit.
* The same call is made again before the commit: in that transaction it returns the first result, and a call that needs a key of its
  option `lock` shares that key. In another transaction of the same thread or task it raises `NotAcquired`.
* A payment's `book` leaves a write in a session that `transaction` does not name: the call raises `TypeError`, because the
  reconciler has no caller that would commit. If a statement that counts as a write has in fact only read, commit after it.
* The client closes before the commit: the result is still stored at the commit.
* `reconcile` commits the named session after each key, or rolls it back if the lookup fails. It does the same with a session in
  which only the lookup of a `once` handler has written, and opens no Django transaction. If `transaction` names a parameter, it
  uses that parameter's default value. Inside the caller's own transaction, results are reported as `uncommitted`.
* DDL on MySQL or MariaDB commits the rows early: the result still waits for the framework's commit.
* A `Session` uses a `Connection` that has its own transaction: the result waits for that transaction too, even if the session
  closes without a commit. It is stored at that commit, or about 0.1 s later if the connection is asynchronous or the program keeps
  its `Transaction` object. The end of a later transaction of the session that has only read, as for `return row.id` after
  `commit()`, changes nothing.
* The call is made in a session's `after_commit` listener: the result is stored before `commit()` returns. If the session then has
  unflushed objects, which this commit cannot store, the key is in doubt, with a warning.
* The call is made after a failed flush or commit and before `rollback()`, in an `after_rollback` listener, or in an `atomic()` that
  must roll back: the key is in doubt, because the transaction can store nothing, and a warning says so. If the handler does not use
  the session, pass `transaction=False`.
* The handler calls `remove()` of its scoped session, and goes on with a new session: the result waits for the new session's
  transaction. Changes from before `remove()` are lost, and the key is done without them.
* In the same transaction, `settle` of a payment runs `find`, and raises `InDoubt` if the outcome has changed.
* A session may have begun a transaction by itself for a read, as for `return row.id` after a commit. If the call has not written in
  it, the result is stored at once.
"""

from __future__ import annotations

import os
import sys
import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from contextlib import AbstractContextManager

    from holdfast.locks.transactions.statements import Transaction

_PLAIN_TYPES: Final = frozenset((str, int, bool, float, type(None), dict, list, tuple))
_OWNER_CLASSES: Final = (
    ("sqlalchemy.engine", "Connection", None),
    ("sqlalchemy.orm", "Session", None),
    ("sqlalchemy.ext.asyncio", "AsyncConnection", "sync_connection"),
    ("sqlalchemy.ext.asyncio", "AsyncSession", "sync_session"),
)
"""The modules and names of the classes that own a transaction, and the attribute that has the blocking form."""


class WrittenTransaction(NamedTuple):
    """An open transaction of SQLAlchemy in which a handler has written, and which `transaction=` does not name."""

    transaction: Transaction
    change: str
    """A description of the write, for an error message."""
    is_joined: bool
    """Whether a session works on a connection of the caller, so that the session's commit stores nothing."""
    is_left_by_session: Callable[[], bool]
    """A thread-safe check of whether that session's transaction is over, and only the connection's is still open."""


class HandlerWatch(Protocol):
    """Finds the SQLAlchemy transactions in which the user's functions of one call write (`sqlalchemy/handler_writes.py`)."""

    def watch(self) -> AbstractContextManager[None]:
        """Return a context in which one of the functions runs."""

    def note_connection(self, connection: Any) -> None:
        """Record that `connection` is about to run a statement."""

    def note_session(self, session: Any) -> None:
        """Record that `session` has begun a transaction or got an object."""

    async def ask_databases(self) -> None:
        """Ask asynchronous connections whether they have written, unless their statements tell."""

    def list_written(self, named: Sequence[Any]) -> list[WrittenTransaction]:
        """Return the open transactions with uncommitted writes, except those of the sessions `named`. This may ask a database."""

    def describe_abandoned_change(self, named: Sequence[Any]) -> str | None:
        """Name a write that no joined session has made, also an earlier one that this method has named in the same transaction."""

    def end_written(self, *, commits: bool) -> Iterator[object]:
        """Commit or roll back the written transactions, except a joined connection's. Yield the results, to be awaited."""

    def list_new_sessions(self) -> list[Any]:
        """Return the caller's sessions whose open transactions have no work from before the call."""


class RunningHandler:
    """One run of a user's handler, kept in a context variable so that database hooks find the watch of its writes.

    A copy of the context may outlive the handler, so the handler's end drops the watch. An interrupt can skip that end, so the
    reference is also weak. Otherwise the watch would keep the connections that it has seen.
    """

    def __init__(self, watch: HandlerWatch) -> None:
        self._watch: weakref.ref[HandlerWatch] | None = weakref.ref(watch)
        self._previous: RunningHandler | None = None
        outer = running_handler.get()
        self._outer: list[RunningHandler] = [] if outer is None else outer._list_running()  # noqa: SLF001 - the same class

    def __enter__(self) -> None:
        self._previous = running_handler.get()
        running_handlers.add(self)
        running_handler.set(self)

    def __exit__(self, *_: object) -> None:
        if running_handler.get() is self:  # the garbage collector closes a flow in any context
            running_handler.set(self._previous)
        self._watch = self._previous = None
        running_handlers.discard(self)

    def find_watch(self) -> HandlerWatch | None:
        """Return the watch of the handler's database writes, or None if the handler has ended."""
        return None if (reference := self._watch) is None else reference()

    def _list_running(self) -> list[RunningHandler]:
        return [each for each in (self, *self._outer) if each.find_watch() is not None]

    def list_watches(self) -> list[HandlerWatch]:
        """Return the watches of this handler and of those around it, as far as they are still running."""
        return [it for each in (self, *self._outer) if (it := each.find_watch()) is not None]


running_handlers: Final[set[RunningHandler]] = set()
"""The handlers that run anywhere in the process. While there is none, a statement is spared the call that reads its context."""

running_handler: Final[ContextVar[RunningHandler | None]] = ContextVar(
    "holdfast running handler", default=None
)
"""The innermost handler under which the current code runs."""


def find_sqlalchemy_owner(value: Any) -> Any:
    """Return the blocking SQLAlchemy session or connection that `value` is or wraps, or None."""
    if type(value) in _PLAIN_TYPES:
        return None
    if _is_instance(value, "sqlalchemy.orm", "scoped_session"):
        return value() if value.registry.has() else None
    for module, name, attribute in _OWNER_CLASSES:
        if _is_instance(value, module, name):
            return value if attribute is None else getattr(value, attribute)
    return None


def _is_instance(value: object, module: str, name: str) -> bool:
    # Not `isinstance`, which would evaluate a lazy object.
    return issubclass(type(value), getattr(sys.modules.get(module), name, ()))


def is_in_test() -> bool:
    """Return whether pytest is running a test, whose fixture may have given the sessions a connection that never commits."""
    return "PYTEST_CURRENT_TEST" in os.environ
