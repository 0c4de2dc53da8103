"""Opening of Holdfast's own database connections with the settings and hooks of an application's SQLAlchemy engine.

Holdfast never uses that engine's pool: a renewal must not wait behind the application's queries, and Holdfast's settings must not
reach them. Each connection is detached from an empty copy of the pool, which runs the engine's `connect_args`, `creator` and
`do_connect` and `connect` hooks.
"""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from sqlalchemy import Engine, event

from holdfast.errors import Unsuitable
from holdfast.runtime.late_threads import WorkerThreads, connect_with_lookup
from holdfast.runtime.native_threads import Caller, call_in_place
from holdfast.runtime.posix import HAS_POSIX
from holdfast.runtime.root_spans import suppress_root_spans
from holdfast.stores.sql.connections import poolers
from holdfast.stores.sql.connections.driver_errors import describe_driver_error

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from sqlalchemy import Dialect

_SESSION_SETTINGS: Final = (
    "SELECT name, setting FROM pg_catalog.pg_settings WHERE source = 'session'"
    " UNION ALL SELECT 'role', current_setting('role')"
)


class _ConnectionSetup(NamedTuple):
    """What a connection of the application has: libpq's parameters, the session's settings, and psycopg's own option."""

    parameters: dict[str, Any]
    settings: list[tuple[str, ...]]
    prepare_threshold: int | None


def connect_like(engine: Engine, given: Engine, call_driver: Caller = call_in_place) -> None:
    """Make `engine` connect with the settings of the application's engine `given`. On SQLite, only check that the files match."""
    is_checked, open_given = False, build_opener(given)
    call_given = choose_caller(given, call_driver)
    start_deadline = _prepare_deadline(given, is_on_client_thread=call_given is not call_driver)

    def open_postgres(dialect: Dialect) -> Any:
        if given.dialect.is_async:
            return _open_blocking_twin(dialect, given)
        with start_deadline():
            connection = open_given()
            connection.commit()  # a hook may have left its SET in an open transaction
        return connection

    @event.listens_for(engine, "do_connect")
    def on_connecting(
        dialect: Dialect, _entry: object, arguments: list[Any], named: dict[str, Any]
    ) -> Any:
        nonlocal is_checked
        if dialect.name == "sqlite":
            if not (is_checked or given.dialect.is_async):
                call_given(_require_same_file, given, arguments[0])
            is_checked = True
            return None
        connection = call_given(open_postgres, dialect)
        _apply_defaults(connection, named)
        return connection


def choose_caller(given: Engine, call_driver: Caller) -> Caller:
    """Return the way to connect with `given`: in place if the application's own code supplies the login or the connection.

    Such code often holds a lock while it fetches a token. Under gevent, native threads of a pool can wait for that lock forever.
    An engine does not show its `creator`, but one that has a `creator` usually has an empty URL.
    """
    dialect: Any = given.dialect
    url = given.url
    has_hook = bool(dialect.dispatch.do_connect) or not (url.host or url.database or url.query)
    return call_in_place if has_hook and not dialect.is_async else call_driver


def _prepare_deadline(
    given: Engine, *, is_on_client_thread: bool
) -> Callable[[], AbstractContextManager[object]]:
    """Return the factory of the context in which `given` connects. Only psycopg2 may ignore the engine's own timeout."""
    if given.driver != "psycopg2":
        return nullcontext
    from holdfast.stores.sql.connections import wait_callbacks  # lazy: it imports psycopg2

    return wait_callbacks.EngineDeadline(is_on_client_thread=is_on_client_thread).start


def build_opener(given: Engine) -> Callable[[], Any]:
    """Return a function that opens a driver's connection with the engine `given`. Its first call checks that each one is new."""
    is_checked = False

    def open_connection() -> Any:
        nonlocal is_checked
        connection = _open_detached(given)
        if not is_checked:
            if (second := _open_detached(given)) is connection:
                raise Unsuitable(
                    "the creator of this engine returns the same connection every time, and Holdfast needs its own; pass the "
                    "address as text"
                )
            second.close()
            is_checked = True
        return connection

    return open_connection


def _apply_defaults(connection: Any, named: dict[str, Any]) -> None:
    """Apply Holdfast's TCP timeouts and prepared-statement setting to a connection that the application's engine has opened.

    Without the TCP timeouts, a server that has vanished would block the renewals for many minutes.
    """
    if named.get("prepare_threshold", 0) is None:
        connection.prepare_threshold = None
    if not hasattr(socket, "TCP_USER_TIMEOUT") or "tcp_user_timeout" not in named:
        return
    with socket.socket(fileno=os.dup(connection.fileno())) as line:
        tcp = socket.IPPROTO_TCP
        if line.family == socket.AF_UNIX or line.getsockopt(tcp, socket.TCP_USER_TIMEOUT):
            return
        for name, option in (
            ("tcp_user_timeout", socket.TCP_USER_TIMEOUT),
            ("keepalives_idle", socket.TCP_KEEPIDLE),
            ("keepalives_interval", socket.TCP_KEEPINTVL),
            ("keepalives_count", socket.TCP_KEEPCNT),
        ):
            if value := int(named[name]):
                line.setsockopt(tcp, option, value)


def read_connection_parameters(given: Engine) -> dict[str, Any]:
    """Open a connection with the psycopg engine `given`, and return its libpq parameters. Hooks may change them each time."""
    if given.dialect.is_async:
        return _probe_async_engine(given).parameters
    with closing(_open_detached(given)) as connection:
        return _get_parameters(connection)


@contextmanager
def _report_hook_errors(given: Engine) -> Iterator[None]:
    """Convert an exception from the application's connection hooks, such as a failed password lookup, to `ConnectionError`."""
    try:
        yield
    except given.dialect.loaded_dbapi.Error:
        raise
    except Exception as error:
        reason = f"{type(error).__name__}: {describe_driver_error(error)}"
        raise ConnectionError(f"the engine could not connect: {reason}") from error


def _open_detached(given: Engine) -> Any:
    with _report_hook_errors(given):
        proxy = given.pool.recreate().connect()
    proxy.detach()
    return proxy.dbapi_connection


def _require_same_file(given: Engine, file: str) -> None:
    with closing(_open_detached(given)) as connection:
        opened = connection.execute("PRAGMA database_list").fetchone()[2]
    if not file.startswith("file:") and os.path.realpath(opened) != os.path.realpath(file):
        raise Unsuitable(
            f"this engine opens {opened or 'a database in memory'}, but its URL names {file}; pass the address as text"
        )


def _get_parameters(connection: Any) -> dict[str, Any]:
    return {**connection.info.get_parameters(), "password": connection.info.password or None}


def _open_blocking_twin(dialect: Dialect, given: Engine) -> Any:
    """Open a blocking psycopg connection with the same parameters, role and settings as the asynchronous engine `given` uses."""
    parameters, settings, prepare_threshold = _probe_async_engine(given)
    connection: Any = dialect.connect(**parameters)
    if prepare_threshold is None:
        connection.prepare_threshold = None
    try:
        for setting in settings:
            connection.execute("SELECT set_config(%s, %s, false)", setting)
        connection.commit()
    except BaseException:
        connection.close()
        raise
    return connection


def _probe_async_engine(given: Engine) -> _ConnectionSetup:
    async def probe() -> _ConnectionSetup:
        from sqlalchemy.ext.asyncio import AsyncEngine

        copy = AsyncEngine(Engine(given.pool.recreate(), given.dialect, given.url))
        try:
            async with copy.connect() as connection:
                driver: Any = (await connection.get_raw_connection()).driver_connection
                if await connection.run_sync(poolers.is_pooled):
                    # The session has the settings of other clients, which must not be passed on.
                    return _ConnectionSetup(_get_parameters(driver), [], driver.prepare_threshold)
                rows = await connection.exec_driver_sql(_SESSION_SETTINGS)
                settings = [tuple(row) for row in rows]
                return _ConnectionSetup(_get_parameters(driver), settings, driver.prepare_threshold)
        finally:
            await copy.dispose()

    def run_probe() -> _ConnectionSetup:
        # psycopg refuses the default event loop of Windows.
        with (
            suppress_root_spans(),
            asyncio.Runner(loop_factory=None if HAS_POSIX else asyncio.SelectorEventLoop) as runner,
        ):
            return runner.run(connect_with_lookup(probe))

    # The caller's thread may be running a loop.
    with _report_hook_errors(given), WorkerThreads(1, "holdfast: probe") as thread:
        return thread.submit(run_probe).result()
