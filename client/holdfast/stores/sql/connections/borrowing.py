"""Opening of Holdfast's own database connections with the settings and hooks of an application's SQLAlchemy engine.

Holdfast never uses that engine's pool: a renewal must not wait behind the application's queries, and Holdfast's settings must not
reach them. Each connection is detached from an empty copy of the pool, which runs the engine's `connect_args`, `creator` and
`do_connect` and `connect` hooks.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from holdfast.errors import Unsuitable
from holdfast.runtime.native_threads import Caller, call_in_place
from holdfast.stores.sql.connections.driver_errors import describe_driver_error

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from sqlalchemy import Engine


def choose_caller(given: Engine, call_driver: Caller) -> Caller:
    """Return the way to connect with `given`: in place if the application's own code supplies the login or the connection.

    Such code often holds a lock while it fetches a token. Under gevent, native threads of a pool can wait for that lock forever.
    An engine does not show its `creator`, but one that has a `creator` usually has an empty URL.
    """
    dialect: Any = given.dialect
    url = given.url
    has_hook = bool(dialect.dispatch.do_connect) or not (url.host or url.database or url.query)
    return call_in_place if has_hook and not dialect.is_async else call_driver


def build_opener(given: Engine) -> Callable[[], Any]:
    """Return a function that opens a driver's connection with the engine `given`. Its first call checks that each one is new."""
    is_checked = False

    def open_connection() -> Any:
        nonlocal is_checked
        connection = open_detached(given)
        if not is_checked:
            if (second := open_detached(given)) is connection:
                raise Unsuitable(
                    "the creator of this engine returns the same connection every time, and Holdfast needs its own; pass the "
                    "address as text"
                )
            second.close()
            is_checked = True
        return connection

    return open_connection


@contextmanager
def report_hook_errors(given: Engine) -> Iterator[None]:
    """Convert an exception from the application's connection hooks, such as a failed password lookup, to `ConnectionError`."""
    try:
        yield
    except given.dialect.loaded_dbapi.Error:
        raise
    except Exception as error:
        reason = f"{type(error).__name__}: {describe_driver_error(error)}"
        raise ConnectionError(f"the engine could not connect: {reason}") from error


def open_detached(given: Engine) -> Any:
    """Open a driver's connection with the engine `given`, outside of its pool."""
    with report_hook_errors(given):
        proxy = given.pool.recreate().connect()
    proxy.detach()
    return proxy.dbapi_connection
