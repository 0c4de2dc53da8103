"""Opening of PostgreSQL connections with the settings of an application's SQLAlchemy engine, blocking or asynchronous.

`connections/borrowing.py` says why Holdfast never uses that engine's pool.

The engine does the connecting, so it needs a `connect_timeout`, and the statements of its hooks have no deadline. A `creator` must
open a new connection.
"""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import AbstractContextManager, closing, nullcontext
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from sqlalchemy import Engine, event

from holdfast.runtime.late_threads import WorkerThreads, connect_with_lookup
from holdfast.runtime.native_threads import Caller, call_in_place
from holdfast.runtime.posix import HAS_POSIX
from holdfast.runtime.root_spans import suppress_root_spans
from holdfast.stores.sql.connections.borrowing import (
    build_opener,
    choose_caller,
    open_detached,
    report_hook_errors,
)
from holdfast.stores.sql.postgresql import poolers

if TYPE_CHECKING:
    from collections.abc import Callable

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
    """Make `engine` connect with the settings of the application's engine `given`."""
    open_given = build_opener(given)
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
        dialect: Dialect, _entry: object, _arguments: object, named: dict[str, Any]
    ) -> Any:
        connection = call_given(open_postgres, dialect)
        _apply_tcp_timeouts(connection, named)
        return connection


def _prepare_deadline(
    given: Engine, *, is_on_client_thread: bool
) -> Callable[[], AbstractContextManager[object]]:
    """Return the factory of the context in which `given` connects. Only psycopg2 may ignore the engine's own timeout."""
    if given.driver != "psycopg2":
        return nullcontext
    from holdfast.stores.sql.postgresql import wait_callbacks  # lazy: it imports psycopg2

    return wait_callbacks.EngineDeadline(is_on_client_thread=is_on_client_thread).start


def _apply_tcp_timeouts(connection: Any, named: dict[str, Any]) -> None:
    """Apply Holdfast's TCP timeouts to a connection that the application's engine has opened.

    Without the TCP timeouts, a server that has vanished would block the renewals for many minutes.
    """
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
    with closing(open_detached(given)) as connection:
        return _get_parameters(connection)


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
    with report_hook_errors(given), WorkerThreads(1, "holdfast: probe") as thread:
        return thread.submit(run_probe).result()
