"""Deadlines for connecting with psycopg2 while the application has set a wait callback, as psycogreen does.

With a callback, psycopg2 connects through libpq's non-blocking calls, which ignore `connect_timeout`. `DeadlineEnforcer` cannot
help, because it gets the socket only afterwards. The callback is the application's, so Holdfast neither replaces nor wraps it:

* A connection for an address has a class of its own. Every callback calls `poll`, which then does the waiting, with a deadline.
* An application's engine chooses the class itself. Under gevent a `Timeout` ends its wait, and otherwise Holdfast warns.

For an address, the limit is its `connect_timeout` or Holdfast's default, for each host. For an engine under gevent, it is 10 s
for all hosts and hooks together, provided that the callback yields to gevent.

Under gevent, some waits of a driver that waits in C stay on the greenlets' thread:
* psycopg2 always resolves host names in C, so a slow DNS server delays renewals. Give it `hostaddr`.
* An engine with a `do_connect` hook, or with a `creator` and an empty URL, connects on the greenlets' thread. Use psycogreen, or
  a short `connect_timeout`. Other hooks and creators run on the native threads, and must not hold a mutex while they wait.

The drivers that wait in C are psycopg2 without a callback, and psycopg 3 if it was imported before gevent's patches. The lock store
calls them on native threads, which can double its CPU time. The ledger does not, so its calls delay `on_lost`, but no renewal.
"""

from __future__ import annotations

import selectors
import socket
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Final

import psycopg2  # type: ignore[import-untyped]
from psycopg2 import extensions

from holdfast.runtime.logs import log
from holdfast.runtime.native_threads import are_threads_greenlets
from holdfast.runtime.threads import is_patched_by_gevent

if TYPE_CHECKING:
    from collections.abc import Callable

ENGINE_CONNECT_SECONDS: Final = 10.0
"""How long an application's engine may take to connect. Its own timeout is unknown, and its hooks may have to fetch a password."""

_EVENTS: Final = {
    extensions.POLL_READ: selectors.EVENT_READ,
    extensions.POLL_WRITE: selectors.EVENT_WRITE,
}
_HOST_LISTS: Final = ("host", "hostaddr", "port")
_TIMEOUT_MESSAGE: Final = "connection to server failed: timeout expired"


class _TimedConnection(extensions.connection):  # type: ignore[misc]  # psycopg2 has no types
    """A psycopg2 connection that honours `connect_timeout` under any wait callback. Without one, psycopg2 never calls `poll`."""

    def __init__(self, dsn: str) -> None:
        timeout = extensions.parse_dsn(dsn).get("connect_timeout", "")
        self._connect_seconds = int(timeout) if timeout.isdecimal() else 0
        super().__init__(dsn)
        self._connect_seconds = 0

    def poll(self) -> Any:
        """Return what the callback has to wait for. While connecting with a timeout, wait here until nothing is left."""
        if not self._connect_seconds:
            return super().poll()
        is_late = False
        try:
            while (state := super().poll()) != extensions.POLL_OK:
                is_late = not self._wait_for_socket(_EVENTS[state])
                if is_late:
                    self._give_up_address()
        except (psycopg2.OperationalError, OSError) as error:
            if is_late:
                raise psycopg2.OperationalError(_TIMEOUT_MESSAGE) from error
            raise
        return state

    def _wait_for_socket(self, event: int) -> bool:
        with selectors.DefaultSelector() as selector:
            selector.register(self.fileno(), event)
            return bool(selector.select(self._connect_seconds))

    def _give_up_address(self) -> None:
        """Shut the socket down. If the server has not accepted it yet, libpq goes on to the next address, and otherwise fails."""
        with socket.fromfd(self.fileno(), socket.AF_INET, socket.SOCK_STREAM) as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)


def connect_in_time(connect: Callable[..., Any], named: dict[str, Any]) -> Any:
    """Call psycopg2's `connect` with libpq's parameters `named`. After a timeout, try the later hosts, as libpq would."""
    while True:
        try:
            return connect(**named, connection_factory=_TimedConnection)
        except psycopg2.OperationalError as error:
            lists = [name for name in _HOST_LISTS if "," in str(named.get(name, ""))]
            if str(error) != _TIMEOUT_MESSAGE or not lists:
                raise
        named = named | {name: named[name].partition(",")[2] for name in lists}


class EngineDeadline:
    """The deadline for connecting with one psycopg2 engine of the application."""

    def __init__(self, *, is_on_client_thread: bool) -> None:
        self._is_on_client_thread = is_on_client_thread
        self._has_warned = False

    def start(self) -> AbstractContextManager[object]:
        """Return the context in which to connect. Warn once if nothing can end a wait in it."""
        if extensions.get_wait_callback() is None:
            if self._is_on_client_thread and are_threads_greenlets():
                self._warn_once(
                    "this engine has its own code for connecting, so under gevent psycopg2 stops renewals and on_lost while it "
                    "connects; use psycogreen, or give the engine a connect_timeout well below the lease"
                )
            return nullcontext()  # the engine's `connect_timeout` applies
        if is_patched_by_gevent():
            import gevent

            late = psycopg2.OperationalError(_TIMEOUT_MESSAGE)
            timeout: AbstractContextManager[object] = gevent.Timeout(ENGINE_CONNECT_SECONDS, late)
            return timeout
        self._warn_once(
            "psycopg2 ignores connect_timeout while a wait callback is set, so connecting with this engine can hang; "
            "pass engine.url, or the address as text, instead of the engine"
        )
        return nullcontext()

    def _warn_once(self, message: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(message)
