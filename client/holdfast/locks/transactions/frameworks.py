"""Finds the application's open Django and SQLAlchemy transactions, which must commit before a `once` result is stored.

A framework is watched only if the program has imported it. `once/commits.py` and `keeping.py` have the steps that wait for a
transaction, and `handlers.py` finds those of SQLAlchemy that a call does not name.

Watching must not disturb a transaction whose locks are held: its rows, its exceptions, and what its pool gets back. Every watcher
therefore follows two rules.

1. An event that precedes COMMIT or ROLLBACK neither awaits the store nor queries behind the framework's back. An exception from
   such an event, such as a cancellation, makes SQLAlchemy forget a transaction that the database still has:

       time 0  the event awaits something, and the request is cancelled
       time 1  SQLAlchemy sends neither COMMIT nor ROLLBACK, and returns the connection to the pool
       time 2  an unrelated request commits the abandoned rows

   A blocking `Connection` has no later event, so its `rollback` event does wait for the release. If that wait is interrupted,
   the connection is discarded. The same holds when either event waits for a query that another task of the session has sent for
   Holdfast. A query at any other point must leave a lost connection for the application to find, or else raise its error; it never
   hides that it has ended the transaction.

2. The end of a transaction is read from its state. Events only make the release prompt, because one that is due may never come,
   as when the ROLLBACK of a closing session fails. So each `observe` returns a poll, which depends on no such event.

`tests/transactions/generated/` holds the watchers against these rules with generated transactions, and lists the exceptions.

If a program imports SQLAlchemy only after it has made its client, watching begins at the next lock or handler. In a transaction
that is older than the listeners, a call in an `after_commit` listener can treat the transaction as rolled back.

Keys are free within about a second after the block and the transaction have ended, with three exceptions. The keys of a call
without a result wait for a `Connection` that stays open after its commit. If Django's commit meets a lost connection, the keys can
wait for the end of the request, or for two lease renewals. If a handler returns while another task closes its session, its keys
wait for a lease renewal.

A cancellation during a release replaces an exception that is already being raised. With several databases, the message of Django's
`LockLost` names the one that has committed.
"""

from __future__ import annotations

import functools
import inspect
import os
import sys
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn, Protocol

from holdfast.errors import Unsuitable
from holdfast.locks.transactions.handlers import find_sqlalchemy_owner
from holdfast.runtime.functions import function_name, signature_of
from holdfast.runtime.logs import log
from holdfast.stores.sqlite_paths import read_sqlite_path

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from contextlib import AbstractContextManager

    from holdfast.locks.acquiring.snapshots import DatabaseTransaction
    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.locks.settings import Settings
    from holdfast.locks.transactions.handlers import HandlerWatch
    from holdfast.locks.transactions.sqlalchemy.selection import Selection
    from holdfast.locks.transactions.statements import CommitClient, KeepingTransaction, Transaction


_ASYNC_IN_DJANGO: Final = "it is an `async def` inside Django's atomic(); use a blocking function and holdfast.connect_sync"


class _Django(Protocol):
    """The module `django.py`."""

    def list_open(self) -> Sequence[Transaction]: ...
    def watch_writes(self) -> Sequence[AbstractContextManager[Callable[[], object]]]: ...
    def is_configured(self) -> bool: ...
    def is_in_atomic_block(self) -> bool: ...
    def find_obstacle(self) -> str | None: ...
    async def is_awaited_in_transaction(self) -> bool: ...


class _SQLAlchemy(Protocol):
    """The module `sqlalchemy/sessions.py`."""

    def start_watching(self) -> None: ...
    def select(self, given: object, *, is_async: bool) -> Selection | None: ...
    def list_open(self, session: Any) -> Sequence[Transaction]: ...
    def watch_writes(self, session: Any) -> Callable[[], object]: ...
    def watch_replacement(self, session: Any, position: int) -> Callable[[], object]: ...
    def list_keeping(self, owner: Any) -> Sequence[KeepingTransaction]: ...
    def may_have_changes(self, session: Any) -> bool: ...
    def count_commits(self, owner: Any) -> int: ...
    def list_transactions(self, session: Any) -> Sequence[DatabaseTransaction]: ...
    def reload_sessions(
        self, hold: ClientHold, named: Sequence[Any]
    ) -> Callable[[], Any] | None: ...
    async def ask_sessions(self, named: Selection, position: int) -> None: ...
    def list_owners(self, owner: Any) -> Sequence[object]: ...
    def list_own_sessions(self) -> Sequence[Any]: ...
    def end_transactions(self, sessions: Sequence[Any], *, commits: bool) -> Any: ...


class Frameworks(NamedTuple):
    """The watchers of Django and of SQLAlchemy, or None for one that is not to be watched."""

    django: _Django | None = None
    sqlalchemy: _SQLAlchemy | None = None


def load_frameworks() -> Frameworks:
    """Return the supported frameworks that the program has imported so far."""
    has_orm = "sqlalchemy.orm" in sys.modules and sys.modules["sqlalchemy"].__version__[:2] == "2."
    return _import_frameworks("django.db" in sys.modules, has_orm)


@functools.cache
def _import_frameworks(has_django: bool, has_orm: bool) -> Frameworks:
    django: _Django | None = None
    sqlalchemy: _SQLAlchemy | None = None
    if has_django:
        from holdfast.locks.transactions import django
    if has_orm:
        from holdfast.locks.transactions.sqlalchemy import sessions as sqlalchemy
    return Frameworks(django, sqlalchemy)


@functools.cache
def _import_handler_watch() -> Callable[[Iterable[object]], HandlerWatch]:
    from holdfast.locks.transactions.sqlalchemy.handler_writes import HandlerWrites
    from holdfast.locks.transactions.sqlalchemy.uses import start_watching

    start_watching()
    return HandlerWrites


class TransactionOption:
    """The `transaction=` option of a `once` function. Finds the transactions that must commit before a result is stored."""

    _has_warned = False

    def __init__(self, function: Callable[..., object], given: object) -> None:
        """Validate the option `given` for `function`, and raise `TypeError` or `ValueError` if it is unusable."""
        self._name = function_name(function)
        self._given = True if given is None else given
        self.is_async: Final = inspect.iscoroutinefunction(function)
        self._default: object = None
        self.parameter: str | None = given if isinstance(given, str) else None
        """The function's parameter that takes the SQLAlchemy session. `once` neither compares nor keeps its argument."""
        self._start_watching()
        if self.parameter is not None:
            if given not in (parameters := signature_of(function).parameters):
                raise ValueError(
                    f"transaction names {given!r}, which is not an argument; choose from: {', '.join(parameters)}"
                )
            if (default := parameters[self.parameter].default) is not inspect.Parameter.empty:
                self._default = default
        elif not (isinstance(self._given, bool) or callable(given)):
            self._resolve(given)

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._start_watching()  # unpickling declares the function in this process

    @property
    def frameworks(self) -> Frameworks:
        """The frameworks that are watched for this function."""
        return Frameworks() if self._given is False else load_frameworks()

    @property
    def is_waiting(self) -> bool:
        """Whether results wait for transactions at all."""
        return self._given is not False

    def _start_watching(self) -> None:
        needs_orm = not isinstance(self._given, bool) and "sqlalchemy.orm" in sys.modules
        if needs_orm and self.frameworks.sqlalchemy is None:
            raise TypeError(
                f"the transaction of {self._name} needs SQLAlchemy 2, not {sys.modules['sqlalchemy'].__version__}; "
                "install SQLAlchemy 2, or remove transaction= and commit inside the function"
            )
        if (orm := self.frameworks.sqlalchemy) is not None:
            orm.start_watching()

    def find_session(self, arguments: Mapping[str, Any]) -> Selection | None:
        """Return the SQLAlchemy session that `transaction=` selects for a call, or None. Raise `TypeError` if it is no session."""
        self._start_watching()  # SQLAlchemy may have been imported since the declaration
        if self._given is True or self._given is False:
            return None
        given = self._given if self.parameter is None else arguments[self.parameter]
        return None if given is None else self._resolve(given)

    def find_default_session(self) -> Selection | None:
        """Return the SQLAlchemy session that is the default of the `transaction=` parameter, if any, for use by `reconcile`."""
        self._start_watching()
        return self._select(self._default)

    def _select(self, given: object) -> Selection | None:
        orm = self.frameworks.sqlalchemy
        selection = orm.select(given, is_async=self.is_async) if orm else None
        return selection if selection is not None and selection.is_session else None

    def _resolve(self, given: object) -> Selection:
        if (selection := self._select(given)) is not None:
            return selection
        wanted = "AsyncSession" if self.is_async else "Session"
        raise TypeError(
            f"the transaction of {self._name} is a {type(given).__name__}, which gives no current SQLAlchemy {wanted}; "
            f"pass the {wanted}, a scoped session, a function that returns it, the name of an argument, or False"
        )

    def list_open(self, selection: Selection | None) -> list[Transaction]:
        """Return the calling thread's open Django transactions, and the open transactions of the selected SQLAlchemy sessions."""
        django, orm = self.frameworks
        found = list(django.list_open()) if django else []
        if orm and selection:
            found += [it for each in selection.owners for it in orm.list_open(each)]
        return found

    def create_watch(self, arguments: Mapping[str, Any]) -> HandlerWatch | None:
        """Return a watch for a call's writes through SQLAlchemy, or None if that is not imported or not awaited."""
        if self._given is False or "sqlalchemy" not in sys.modules:
            return None
        if not getattr(sys.modules["sqlalchemy"], "__version__", "").startswith("2."):
            return None
        return _import_handler_watch()(arguments.values())

    def warn_if_on_store_file(self, awaited: Sequence[Transaction], client: CommitClient) -> None:
        """Warn once if a transaction that keeps a call's keys blocks the lock store."""
        settings = client._settings  # noqa: SLF001 - see `CommitClient`
        if not self._has_warned and any(is_store_file(it.sqlite_file, settings) for it in awaited):
            self._has_warned = True
            log.warning(
                "%s runs in a transaction on the SQLite file of its own lock store, which has one writer at a time, "
                "so its requests may time out; give the store a file of its own",
                self._name,
            )

    def find_obstacle(self) -> str | None:
        """Return why the commit of the calling thread's Django transactions cannot be awaited, with a remedy, or None."""
        django = self.frameworks.django
        if django is None or not django.is_configured():
            return None
        if (obstacle := django.find_obstacle()) is not None:
            return obstacle
        return _ASYNC_IN_DJANGO if self.is_async and django.list_open() else None

    def check_caller(self) -> None:
        """Raise `Unsuitable` if the calling thread is in a transaction whose commit cannot be awaited."""
        if (obstacle := self.find_obstacle()) is not None:
            self._refuse(obstacle)

    async def check_blocking_caller(self) -> None:
        """Raise `Unsuitable` if an `async def` runs under `async_to_sync` in a Django transaction of another thread."""
        if (django := self.frameworks.django) and await django.is_awaited_in_transaction():
            self._refuse(_ASYNC_IN_DJANGO)

    def _refuse(self, obstacle: str) -> NoReturn:
        raise Unsuitable(
            f"{self._name} has not run, because its result could not wait for the caller's commit: {obstacle}, "
            "or pass transaction=False if it writes nothing in that transaction"
        )


def is_in_transaction(value: Any) -> bool:
    """Return whether `value` is a SQLAlchemy session or connection with an open transaction."""
    owner = find_sqlalchemy_owner(value)
    return owner is not None and bool(owner.in_transaction())


def is_store_file(name: str | None, settings: Settings) -> bool:
    """Return whether the SQLite file `name` is the client's lock store."""
    if not name or settings.store is None or not settings.store.url.startswith("sqlite"):
        return False
    return os.path.realpath(read_sqlite_path(settings.store.url)) == os.path.realpath(name)
