"""The blocking connections on which the calling threads of a blocking client run scripts themselves.

Invariants:
* A caller never connects, because a name lookup has no deadline. It counts a miss, and the event loop has a connection opened.
* There is no mutex. A connection in use is out of the list, so a signal handler that interrupts the call cannot use it too.
* A connection returns to the list only after a complete response. Any exception closes it.
* All are closed when one fails or the event loop opens a connection of its own. They therefore follow each failover.
* A forked child uses none. Responses carry no id, so the parent could take the response to a child's command for its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections import deque
from typing import TYPE_CHECKING, Any, Final

from redis.connection import Connection, parse_url
from redis.exceptions import NoScriptError, RedisError

from holdfast.runtime import forks
from holdfast.runtime.functions import package_of
from holdfast.runtime.logs import log
from holdfast.runtime.signals import is_from_signal_handler
from holdfast.stores.connection.transport import NotSent
from holdfast.stores.redis.connections import (
    classify_script_error,
    default_settings,
    pack_script_call,
)

if TYPE_CHECKING:
    from holdfast.runtime.clock import Clock
    from holdfast.stores.redis.route import Route


MISSES_BEFORE_OPENING: Final = 8
"""The number of calls that find no idle connection before another one is opened. A client that calls rarely needs none."""
CONNECTIONS_MAX: Final = 32
"""The maximum number of direct connections of one client. Further threads go through the event loop."""
IDLE_SECONDS_MAX: Final = 20.0
"""The idle time after which a connection is not used again, because a firewall may have dropped it silently."""

INHERITED_MESSAGE: Final = "the connection belongs to the parent of this forked process"


class DirectConnections:
    """The blocking Redis connections of one client, which its calling threads share."""

    def __init__(self, url: str, route: Route, clock: Clock) -> None:
        self.opening: asyncio.Future[None] | None = None
        self._url = url
        self._route = route
        self._now = clock.now
        self._idle: deque[tuple[Any, float]] = deque()
        self._open: weakref.WeakSet[Any] = weakref.WeakSet()
        self._misses = 0
        self._seconds = 0.0
        self._is_inherited = False
        forks.register_for_fork_reset(self)

    def _reset_after_fork(self) -> None:
        """Take the connections away from a forked child, which may return from a signal handler into `execute`.

        redis-py shows no descriptor for a `SocketCutoff`, but its `disconnect` closes only the child's copy of a socket.
        """
        self._is_inherited = True
        for connection, _ in list(self._idle):
            forks.prevent_garbage_collection(connection)
            self._open.discard(connection)
        self._idle.clear()
        for connection in list(self._open):
            connection.register_connect_callback(self._refuse_reconnect)
            self._close(connection)

    def _refuse_reconnect(self, _: object) -> None:
        raise ConnectionError(INHERITED_MESSAGE)

    def execute(self, sha: str, arguments: tuple[object, ...], seconds: float) -> str | Exception:
        """Run the script `sha`, and return its response or the error. The error is `NotSent` if the script had no effect."""
        idle, now, is_sent, response = self._idle, self._now(), False, None
        try:
            connection, used_at = idle.pop()
        except IndexError:
            self._misses, self._seconds = self._misses + 1, seconds
            return NotSent("no connection is idle")
        try:
            if now > used_at + IDLE_SECONDS_MAX or connection.can_read():
                return NotSent("the connection is stale")
            is_sent = True
            command = pack_script_call(connection.encoder, sha, arguments)
            connection.send_packed_command([command], False)
            response = connection.read_response()
        except (RedisError, OSError) as error:
            _raise_if_from_signal_handler(error)
            self.close_all()
            is_rejected = isinstance(error, NoScriptError) or classify_script_error(error)
            return error if is_sent and not is_rejected else NotSent(str(error))
        except (AttributeError, TypeError, ValueError) as error:
            if not self._is_inherited or is_from_signal_handler(error):
                raise
            return NotSent(INHERITED_MESSAGE)  # redis-py was disconnected in the middle of a call
        finally:
            if response is None:
                self._close(connection)
        self._put_back(connection, idle)
        return str(response)

    def open_if_missed(self) -> None:
        """Start opening a connection if callers have missed one. The event loop calls this when Redis has answered."""
        is_wanted = self._misses >= MISSES_BEFORE_OPENING and len(self._open) < CONNECTIONS_MAX
        if is_wanted and (self.opening is None or self.opening.done()):
            self._misses = 0
            loop = asyncio.get_running_loop()
            self.opening = loop.run_in_executor(None, self._connect, self._idle)

    def close_all(self, _: object = None) -> None:
        """Close the idle connections now, and the others when their call or their handshake ends."""
        idle, self._idle = self._idle, deque()
        self._close_idle(idle)

    def _connect(self, idle: deque[tuple[Any, float]]) -> None:
        settings = default_settings(self._url) | parse_url(self._url)  # type: ignore[no-untyped-call]
        settings["socket_timeout"] = self._seconds
        settings.pop("max_connections", None)
        if node := self._route.node:
            settings["host"], settings["port"] = node
        try:
            connection = settings.pop("connection_class", Connection)(**settings)
            connection.connect()
        except (RedisError, OSError, TypeError) as error:
            log.info("cannot open a further connection to Redis (%r); sharing the others", error)
        else:
            self._open.add(connection)
            self._put_back(connection, idle)

    def _put_back(self, connection: Any, idle: deque[tuple[Any, float]]) -> None:
        idle.append((connection, self._now()))
        if idle is not self._idle:
            self._close_idle(idle)

    def _close_idle(self, idle: deque[tuple[Any, float]]) -> None:
        with contextlib.suppress(IndexError):
            while True:
                self._close(idle.pop()[0])

    def _close(self, connection: Any) -> None:
        self._open.discard(connection)
        connection.disconnect()


def _raise_if_from_signal_handler(error: BaseException) -> None:
    """Raise the exception of a signal handler, also if redis-py has taken it for a socket's error and replaced it."""
    cause = error.__context__
    while cause and cause.__traceback__ and package_of(cause.__traceback__.tb_frame) == "redis":
        error, cause = cause, cause.__context__
    if is_from_signal_handler(error):
        raise error from None
