"""Interception of a handler's SQL statements, so that `check_handler` can fail each one and roll back uncommitted work.

The methods of a C driver such as `sqlite3` cannot be patched. Instead, a `sys.setprofile` hook sees each call, and raises an
exception before the call runs. Django and SQLAlchemy treat that exception as a driver error.
"""

from __future__ import annotations

import contextlib
import inspect
import sys
from typing import TYPE_CHECKING, Any, Final

from holdfast.locks.transactions.frameworks import load_frameworks
from holdfast.runtime.functions import package_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType

_METHODS: Final = frozenset(("execute", "executemany", "executescript", "commit"))
_PYTHON_DRIVERS: Final = ("psycopg", "pymysql", "MySQLdb")
_FRAMEWORKS: Final = ("django", "sqlalchemy", "holdfast", "holdfast_ledger")
"""The packages that end the transactions of their connections themselves."""


class Databases:
    """Finds the DB-API connections and SQLAlchemy sessions that the calling thread uses."""

    def __init__(self) -> None:
        self._connections: set[Any] = set()
        self._has_direct_use = self._has_been_reset = False

    def watch_reset(self) -> contextlib.AbstractContextManager[None]:
        """Return a context that finds the connections used by the user's `reset`. After a run that finds none, it is a no-op."""
        is_needed, self._has_been_reset = self._has_direct_use or not self._has_been_reset, True
        return self.watch(lambda *_: None) if is_needed else contextlib.nullcontext()

    @contextlib.contextmanager
    def watch(self, before_statement: Callable[[str, type[Exception]], object]) -> Iterator[None]:
        """Call `before_statement(method name, driver's error class)` before each SQL statement, until the callback raises."""

        def profile(frame: FrameType, event: str, called: Any) -> None:
            code, caller = frame.f_code, None
            if event == "c_call" and called.__name__ in _METHODS:
                name, owner, caller = called.__name__, called.__self__, package_of(frame)
            elif event == "call" and code.co_name in _METHODS and frame.f_back is not None:
                is_blocking = not code.co_flags & (inspect.CO_COROUTINE | inspect.CO_GENERATOR)
                if is_blocking and package_of(frame) in _PYTHON_DRIVERS:
                    name, owner = code.co_name, frame.f_locals.get("self")
                    caller = package_of(frame.f_back)
            if caller is None or caller in _PYTHON_DRIVERS:
                return
            connection = getattr(owner, "connection", owner)
            if (error_class := getattr(connection, "OperationalError", None)) is not None:
                if caller not in _FRAMEWORKS:
                    self._connections.add(connection)
                    self._has_direct_use = True
                before_statement(f"database.{name}", error_class)

        with use_profile(profile):
            yield

    def end_transactions(self, *, commits: bool) -> Iterator[object]:
        """Commit or roll back the transactions begun since the last call. Yield the results, which may have to be awaited."""
        if orm := load_frameworks().sqlalchemy:
            from holdfast.locks.transactions.sqlalchemy.tracking import list_own_sessions

            orm.start_watching()  # also for a handler with `transaction=False`
            for each in list_own_sessions():
                yield orm.end_transactions([each], commits=commits)
        while self._connections:
            connection = self._connections.pop()
            with contextlib.suppress(connection.Error):  # its owner has closed it
                (connection.commit if commits else connection.rollback)()


@contextlib.contextmanager
def use_profile(profile: Callable[[FrameType, str, Any], None] | None) -> Iterator[None]:
    """Set the calling thread's profile function for a block."""
    outer = sys.getprofile()
    sys.setprofile(profile)
    try:
        yield
    finally:
        sys.setprofile(outer if callable(outer) else None)  # that of cProfile cannot be restored
