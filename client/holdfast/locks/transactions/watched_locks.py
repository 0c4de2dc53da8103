"""The steps of a plain lock in a program with Django or SQLAlchemy: the refusals before its acquire, and the watches after it."""

from __future__ import annotations

import functools
import inspect
import sys
from typing import TYPE_CHECKING, Protocol

from holdfast.locks.options import add_transaction
from holdfast.locks.transactions.keeping import refuse_django_transaction
from holdfast.locks.transactions.uses import WatchedUse

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.locks.options import LockOptions
    from holdfast.locks.sessions.hold import ClientHold


class _Watcher(Protocol):
    """The module `sqlalchemy/uses.py`."""

    def watch_use(self, use: WatchedUse) -> None: ...


class _DjangoWatcher(Protocol):
    """The module `django_uses.py`."""

    def check_acquire(self) -> None: ...

    def list_keeping_connections(self) -> list[object]: ...

    def watch_connections(self) -> None: ...


class WatchedLock(WatchedUse):
    """The use of a lock that the transactions which write under it will keep."""

    def prepare_acquire(self) -> LockOptions:
        """Return the options of a blocking acquire, or raise `Unsuitable` in a transaction whose end cannot be observed.

        One transaction of Django can span several callers, as the calls of `sync_to_async`, so its connections identify it.
        """
        if "django.db" not in sys.modules:
            return self.options
        django = _import_django()
        django.check_acquire()
        owners = [] if self.options.has_transaction else django.list_keeping_connections()
        return add_transaction(self.options, map(id, owners)) if owners else self.options

    async def check_asynchronous_acquire(self) -> None:
        """Raise `Unsuitable` if an asynchronous caller is in a transaction of Django, which belongs to another thread."""
        if "django.db" in sys.modules:
            await refuse_django_transaction()

    def begin(self, hold: ClientHold, user: object, caller: object) -> None:
        """Start watching for a blocking caller, and reload its objects."""
        self.open(hold, user, caller, is_async=False)
        if "django.db" in sys.modules:
            _import_django().watch_connections()  # they may be older than the client
        self._reload_objects()
        self._watch_sqlalchemy()

    async def begin_asynchronously(self, hold: ClientHold, user: object, caller: object) -> None:
        """Start watching for an asynchronous caller, and reload its objects."""
        self.open(hold, user, caller, is_async=True)
        if "django.db" in sys.modules:
            _import_django()  # which watches new connections, if the client is older than Django
        if inspect.isawaitable(reloading := self._reload_objects()):
            await reloading
        self._watch_sqlalchemy()

    def _reload_objects(self) -> object:
        """Reload the caller's objects. This precedes the watch, which would take a reloaded attribute for a change."""
        has_orm = "sqlalchemy.orm" in sys.modules and load_sqlalchemy() is not None
        return _import_reloading()(self) if has_orm else None

    def _watch_sqlalchemy(self) -> None:
        if (watcher := load_sqlalchemy()) is not None:
            watcher.watch_use(self)


def load_sqlalchemy() -> _Watcher | None:
    """Start listening to SQLAlchemy 2 if the program has imported it, and return its watcher."""
    version = getattr(sys.modules.get("sqlalchemy"), "__version__", "")
    if not version.startswith("2."):
        return None
    start_watching, watcher = _import_sqlalchemy()
    start_watching()  # the ORM may have been imported since the last call
    return watcher


@functools.cache
def _import_django() -> _DjangoWatcher:
    from holdfast.locks.transactions import django_uses

    return django_uses


@functools.cache
def _import_sqlalchemy() -> tuple[Callable[[], None], _Watcher]:
    from holdfast.locks.transactions.sqlalchemy import uses

    return uses.start_watching, uses


@functools.cache
def _import_reloading() -> Callable[[WatchedUse], object]:
    from holdfast.locks.transactions.sqlalchemy.reloading import reload_objects

    return reload_objects
