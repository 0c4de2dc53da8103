"""Defers storing the result of a `once` function until the application's Django or SQLAlchemy transactions commit.

Invariant: a result reaches the store only after every transaction that was open when it became ready has committed. Until then its
key is in doubt and not held, so a rollback or a crash needs no action. Django and SQLAlchemy are touched only if the program has
imported them.
"""

from __future__ import annotations

import functools
import inspect
import logging
import os
import sys
import weakref
from collections import OrderedDict
from typing import TYPE_CHECKING, Any, Final, Protocol

from holdfast.once.collisions import remember
from holdfast.runtime.functions import function_name, signature_of

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Mapping, Sequence
    from contextlib import AbstractContextManager

    from holdfast.flows import Flow
    from holdfast.results.closed import Closure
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
_RECENT_RESULTS_MAX: Final = 1024


class AwaitingCommit(Exception):
    """The error type recorded for a key in doubt whose result waits for a commit, or was rolled back. It is never raised."""


class Transaction(Protocol):
    """An open database transaction of the application, for whose commit a `once` result can wait."""

    @property
    def owner(self) -> object:
        """The Django connection or SQLAlchemy session that runs the transaction."""

    @property
    def is_awaitable(self) -> bool:
        """Whether the transaction's commit can await a callback, as the result of an `async def` needs."""

    @property
    def obstacle(self) -> str | None:
        """The reason why the transaction's commit cannot be observed, with a remedy, or None if it can."""

    @property
    def sqlite_file(self) -> str | None:
        """The file name of the transaction's database if that is SQLite, or else None."""

    def call_on_commit(self, callback: Callable[[], Any]) -> None:
        """Call `callback` after the commit, or drop it as soon as the transaction or a savepoint that is open now rolls back."""


class CommitClient(Protocol):
    """The members of a Holdfast client that are needed to store a `once` result after a commit."""

    _settings: Settings

    def _run_after_commit(self, flow: Flow, guard: AbstractContextManager[None]) -> Any: ...


class TransactionOption:
    """The validated `transaction=` option of a `once` function, which finds the transactions that its result waits for."""

    def __init__(self, function: Callable[..., object], given: object) -> None:
        """Validate the option `given` for `function`, and raise `TypeError` or `ValueError` if it is unusable."""
        self._name = function_name(function)
        self._given = True if given is None else given
        self._is_async = inspect.iscoroutinefunction(function)
        self._warned: set[str] = set()
        self.parameter: str | None = given if isinstance(given, str) else None
        """The function's parameter that takes the SQLAlchemy session. `once` neither compares nor keeps its argument."""
        if self.parameter is not None:
            if given not in (parameters := signature_of(function).parameters):
                raise ValueError(
                    f"transaction names {given!r}, which is not an argument; choose from: {', '.join(parameters)}"
                )
        elif not (isinstance(self._given, bool) or callable(given)):
            self._resolve(given)
        if not isinstance(self._given, bool) and "sqlalchemy.orm" in sys.modules:
            from holdfast.contrib._sqlalchemy_transactions import track_connections

            track_connections()

    def find_session(self, arguments: Mapping[str, Any]) -> Any:
        """Return the SQLAlchemy session of a call, if it has one. Raise `TypeError` if the option gives something else."""
        if self._given is True or self._given is False:
            return None
        given = self._given if self.parameter is None else arguments[self.parameter]
        return None if given is None else self._resolve(given)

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

    @property
    def may_wait(self) -> bool:
        """Whether a call of the function, in any process of this program, may store its result only after a commit."""
        if self._given is True:
            return "django.db" in sys.modules and not self._is_async
        return self._given is not False

    def list_open(self, session: Any) -> list[Transaction]:
        """Return the open transactions of Django in the calling thread, and that of `session`."""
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
        """Return the transactions for which a result must wait, and warn of those whose commit cannot be awaited."""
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


class UncommittedResult:
    """An encoded `once` result that waits for commits. Only the commit callbacks refer to it, so a rollback frees it."""

    def __init__(self, text: str, digest: str, store: Callable[[], Any]) -> None:
        self.text: Final = text
        self.digest: Final = digest
        self._store = store
        self._awaited: dict[Transaction, weakref.ref[Callable[[], Any]]] = {}

    def wait_for(self, transactions: Sequence[Transaction], name: Hashable, token: int) -> None:
        """Store the result after all `transactions` commit. Until then, `name` and the `token` of its key in doubt find it."""
        _recent.pop((name, token), None)
        remember(_recent, (name, token), weakref.ref(self), _RECENT_RESULTS_MAX)
        callbacks = {each: functools.partial(self._note_commit, each) for each in transactions}
        self._awaited = {each: weakref.ref(callback) for each, callback in callbacks.items()}
        for each, callback in callbacks.items():
            each.call_on_commit(callback)
            _uncommitted[id(each.owner), name] = self

    def is_waiting(self) -> bool:
        """Return whether the result still waits for a commit, and none of its transactions has rolled back."""
        return bool(self._awaited) and all(each() is not None for each in self._awaited.values())

    def _note_commit(self, transaction: Transaction) -> Any:
        is_awaited = self._awaited.pop(transaction, None) is not None
        return self._store() if is_awaited and not self._awaited else None


_uncommitted: Final[weakref.WeakValueDictionary[Hashable, UncommittedResult]] = (
    weakref.WeakValueDictionary()
)
_recent: Final[OrderedDict[Hashable, weakref.ref[UncommittedResult]]] = OrderedDict()
"""This process's latest deferred results, by name and token. A dead reference means that the transaction has ended."""


def find_commit_age(closed: Closure, name: Hashable) -> float | None:
    """Return the seconds for which a key in doubt has waited for a commit, or None if this process knows of no such wait."""
    doubt, own = closed.doubt, _recent.get((name, closed.token))
    if doubt is None or (own is not None and own() is None):
        return None
    if doubt.later_error == AwaitingCommit.__name__:
        return doubt.later_age
    has_run_again = doubt.later_age == doubt.age
    return doubt.age if doubt.error == AwaitingCommit.__name__ and not has_run_again else None


def find_uncommitted(
    option: TransactionOption, session: Any, name: Hashable
) -> UncommittedResult | None:
    """Return the result of an earlier call under `name` that waits for one of the caller's open transactions, or None."""
    for each in option.list_open(session) if _uncommitted else ():
        found = _uncommitted.get((id(each.owner), name))
        if found is not None and found.is_waiting():
            return found
    return None
