"""Finds the application's open Django and SQLAlchemy transactions, which must commit before a `once` result is stored.

Django and SQLAlchemy are touched only if the program has imported them. `commits.py` has the steps that wait for a transaction.
"""

from __future__ import annotations

import contextlib
import inspect
import logging
import os
import sys
from typing import TYPE_CHECKING, Any, Final, Protocol

from holdfast.locking import snapshots
from holdfast.locking.core import watch_snapshots
from holdfast.locking.flows import Call
from holdfast.runtime.functions import function_name, signature_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from contextlib import AbstractContextManager

    from holdfast.contrib._statement_watch import TransactionObserver
    from holdfast.locking.flows import Flow
    from holdfast.sessions.hold import ClientHold
    from holdfast.settings import Settings

log: Final = logging.getLogger("holdfast")

_TRANSACTION_CLASSES: Final = (
    ("sqlalchemy.engine", "Connection"),
    ("sqlalchemy.orm", "Session"),
    ("sqlalchemy.ext.asyncio", "AsyncConnection"),
    ("sqlalchemy.ext.asyncio", "AsyncSession"),
)
_ASYNC_IN_DJANGO: Final = "it is an `async def` inside Django's atomic(); use a blocking function and holdfast.connect_sync"
_PLAIN_TYPES: Final = frozenset((str, int, bool, float, type(None), dict, list, tuple))


class Transaction(Protocol):
    """An open database transaction of the application. `once` can delay storing a result until the transaction commits."""

    @property
    def owners(self) -> tuple[object, ...]:
        """The Django connection, or the SQLAlchemy session and connections. Later calls use them to recognize this transaction."""

    @property
    def has_only_read(self) -> bool:
        """Whether the transaction was begun by a read and has written nothing, so that the application need not commit it."""

    @property
    def is_awaitable(self) -> bool:
        """Whether the commit can await a callback. Storing the result of an async function at the commit requires that."""

    @property
    def obstacle(self) -> str | None:
        """The reason why the transaction's commit cannot be observed, with a remedy, or None if it can."""

    @property
    def sqlite_file(self) -> str | None:
        """The file name of the transaction's database if that is SQLite, or else None."""

    def observe(self, observer: TransactionObserver) -> Callable[[], bool]:
        """Tell `observer` when the transaction commits, or when the transaction or a currently open savepoint rolls back.

        A transaction can end without any callback, so also return a thread-safe function that polls whether it has ended.
        """


class CommitClient(Protocol):
    """The members of a Holdfast client that are needed to store a `once` result after a commit."""

    _settings: Settings

    def _run_after_commit(self, flow: Flow, guard: AbstractContextManager[None]) -> Any: ...


class TransactionOption:
    """The `transaction=` option of a `once` function. Finds the transactions that must commit before a result is stored."""

    def __init__(self, function: Callable[..., object], given: object) -> None:
        """Validate the option `given` for `function`, and raise `TypeError` or `ValueError` if it is unusable."""
        self._name = function_name(function)
        self._given = True if given is None else given
        self._is_async = inspect.iscoroutinefunction(function)
        self._warned: set[str] = set()
        self._default: object = None
        self.parameter: str | None = given if isinstance(given, str) else None
        """The function's parameter that takes the SQLAlchemy session. `once` neither compares nor keeps its argument."""
        if self.parameter is not None:
            if given not in (parameters := signature_of(function).parameters):
                raise ValueError(
                    f"transaction names {given!r}, which is not an argument; choose from: {', '.join(parameters)}"
                )
            if (default := parameters[self.parameter].default) is not inspect.Parameter.empty:
                self._default = default
        elif not (isinstance(self._given, bool) or callable(given)):
            self._resolve(given)
        if not isinstance(self._given, bool) and "sqlalchemy.orm" in sys.modules:
            from holdfast.contrib._sqlalchemy_transactions import track_connections

            track_connections()
        watch_snapshots()

    def find_session(self, arguments: Mapping[str, Any]) -> Any:
        """Return the SQLAlchemy session that `transaction=` selects for a call, or None. Raise `TypeError` if it is no session."""
        if self._given is True or self._given is False:
            return None
        given = self._given if self.parameter is None else arguments[self.parameter]
        return None if given is None else self._resolve(given)

    def find_default_session(self) -> Any:
        """Return the SQLAlchemy session that is the default of the `transaction=` parameter, if any, for use by `reconcile`."""
        if self._default is None or "sqlalchemy.orm" not in sys.modules:
            return None
        from holdfast.contrib._sqlalchemy_transactions import resolve_session

        return resolve_session(self._default, is_async=self._is_async)

    def _resolve(self, given: object) -> Any:
        if "sqlalchemy.orm" in sys.modules:
            from holdfast.contrib._sqlalchemy_transactions import resolve_session

            if (session := resolve_session(given, is_async=self._is_async)) is not None:
                return session
        wanted = "AsyncSession" if self._is_async else "Session"
        raise TypeError(
            f"the transaction of {self._name} is a {type(given).__name__}, which gives no current SQLAlchemy {wanted}; "
            f"pass the {wanted}, a scoped session, a function that returns it, the name of an argument, or False"
        )

    def is_possible(self, session: Any) -> bool:
        """Return whether a call could be in a database transaction: it has a SQLAlchemy `session`, or Django support is active."""
        return session is not None or ("django.db" in sys.modules and self._given is not False)

    @contextlib.contextmanager
    def watch_writes(self, session: Any) -> Iterator[Callable[[], bool]]:
        """Yield a function that tells whether the `with` block has written in a database transaction that is still open."""
        checks: list[Callable[[], object]] = []
        with contextlib.ExitStack() as stack:
            if "django.db" in sys.modules and self._given is not False:
                from holdfast.contrib._django_transactions import find_transactions

                checks += [stack.enter_context(each.watch_writes()) for each in find_transactions()]
            if session is not None:
                from holdfast.contrib._sqlalchemy_transactions import watch_writes

                checks.append(watch_writes(session))
            yield lambda: any(each() for each in checks)

    def watch_unnamed_sessions(self, session: Any) -> Callable[[], str | None]:
        """Return a function that names a new uncommitted change in a SQLAlchemy session other than `session`, or returns None."""
        if self._given is False or "sqlalchemy.orm" not in sys.modules:
            return lambda: None
        from holdfast.contrib._sqlalchemy_transactions import watch_other_sessions

        return watch_other_sessions(session)

    def ask_database_after(self, step: Call, session: Any) -> Call:
        """Wrap an asynchronous `step` to ask the database afterwards whether it has written. The later checks cannot await that."""
        if not (
            self._is_async and self._given is not False and "sqlalchemy.ext.asyncio" in sys.modules
        ):
            return step
        from holdfast.contrib._sqlalchemy_transactions import call_and_ask_sessions

        return Call(call_and_ask_sessions, (step, session), {})

    def warn_of_old_snapshot(self, hold: ClientHold, session: Any) -> None:
        """Warn if the caller or its SQLAlchemy `session` has a snapshot. Call this before any code runs under `hold`."""
        given = []
        if session is not None:
            from holdfast.contrib._sqlalchemy_transactions import list_transactions

            given = list_transactions(session)
        snapshots.warn_of_old_snapshot(hold, given)

    def list_open(self, session: Any) -> list[Transaction]:
        """Return the calling thread's open Django transactions, and the open transaction of the SQLAlchemy `session`."""
        found: list[Transaction] = []
        if "django.db" in sys.modules and self._given is not False:
            from holdfast.contrib._django_transactions import find_transactions

            found += find_transactions()
        if session is not None:
            from holdfast.contrib._sqlalchemy_transactions import SessionCommit, is_in_transaction

            if is_in_transaction(session):
                found.append(SessionCommit.of(session))
        return found

    def list_awaited(
        self, session: Any, arguments: Mapping[str, Any], client: CommitClient
    ) -> list[Transaction]:
        """Return the open transactions that must commit before the result is stored. Warn if a commit cannot be observed."""
        if self._given is True:
            for name, value in arguments.items():
                if type(value) not in _PLAIN_TYPES and _is_in_transaction(value):
                    self._warn_of_early_result(
                        f"its argument {name!r} is in a transaction; pass a Session, and name its argument in transaction="
                    )
        awaited = []
        for each in self.list_open(session):
            is_unawaitable = self._is_async and not each.is_awaitable
            if (obstacle := _ASYNC_IN_DJANGO if is_unawaitable else each.obstacle) is not None:
                self._warn_of_early_result(obstacle)
                continue
            if each.has_only_read:
                continue
            awaited.append(each)
            if _is_store_file(each.sqlite_file, client._settings):  # noqa: SLF001 - see `CommitClient`
                self._warn(
                    "runs in a transaction on the SQLite file of its own lock store, which has one writer at a time, "
                    "so its requests may time out; give the store a file of its own"
                )
        return awaited

    async def warn_of_blocking_caller(self) -> None:
        """Warn if an `async def` runs under `async_to_sync` in a Django transaction, which belongs to another thread."""
        if "django.db" in sys.modules and self._given is not False:
            from holdfast.contrib._django_transactions import is_awaited_in_transaction

            if await is_awaited_in_transaction():
                self._warn_of_early_result(_ASYNC_IN_DJANGO)

    def _warn_of_early_result(self, reason: str) -> None:
        self._warn(
            "stores its result before the caller's transaction commits, so a rollback would leave the key done "
            f"without its rows: {reason}, or accept this with transaction=False"
        )

    def _warn(self, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            log.warning("%s %s", self._name, message)


def _is_in_transaction(value: Any) -> bool:
    scoped = getattr(sys.modules.get("sqlalchemy.orm"), "scoped_session", None)
    if scoped is not None and issubclass(type(value), scoped):
        return bool(value.registry.has() and value().in_transaction())
    for module, name in _TRANSACTION_CLASSES:
        # Not `isinstance`, which would evaluate a lazy object.
        if issubclass(type(value), getattr(sys.modules.get(module), name, ())):
            return bool(value.in_transaction())
    return False


def _is_store_file(name: str | None, settings: Settings) -> bool:
    if not name or settings.store is None or not settings.store.url.startswith("sqlite"):
        return False
    own = settings.store.url.partition(":///")[2].partition("?")[0]
    return os.path.realpath(own) == os.path.realpath(name)
