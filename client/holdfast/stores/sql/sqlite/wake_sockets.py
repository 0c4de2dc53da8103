"""Wake-ups between the processes that share a SQLite file, which has no notifications of its own.

Once a session has had a waiter, its client listens on a datagram socket that is named after the session's public reference. A
process that has freed a key sends the next waiter's number there. The names are Linux's abstract ones, which leave no file.

Invariant: a datagram only brings a poll forward. Waiters still poll, because nothing arrives from another network namespace,
or on another system. `waiting.WakeupRecord` decides how often.

The first waiter normally begins with a poll after about 2 ms, and then slows down. Once three of a client's waits in a row have
ended with a wake-up, its waiters usually skip those fast polls.
"""

from __future__ import annotations

import _socket  # the native socket: gevent replaces the one in `socket`
import asyncio
import contextlib
import sys
from contextvars import Context
from typing import TYPE_CHECKING, Final, NamedTuple

from holdfast.runtime.logs import log
from holdfast.stores.base import session_ref

if TYPE_CHECKING:
    from collections.abc import Callable

IS_SUPPORTED: Final = sys.platform == "linux"
SOCKETS_MAX: Final = 8
"""The most sessions for which one client listens. Beyond that, the least recently used socket is closed."""
_NUMBER_BYTES: Final = 8


def _open_socket() -> _socket.socket:
    return _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM | _socket.SOCK_NONBLOCK)


def _name_socket(session: str) -> str:
    return f"\0holdfast/{session_ref(session)}"


def send_wakeup(session: str, number: int) -> None:
    """Wake the waiter `number` of `session`, if its client listens. This never blocks."""
    if not IS_SUPPORTED:
        return
    try:
        with contextlib.closing(_open_socket()) as line:
            line.sendto(number.to_bytes(_NUMBER_BYTES), _name_socket(session))
    except OSError as error:
        log.debug("a waiter was not woken, and will poll: %s", error)


class _Receiver(NamedTuple):
    line: _socket.socket
    loop: asyncio.AbstractEventLoop

    def close(self) -> None:
        self.loop.remove_reader(self.line.fileno())
        self.line.close()


class WakeSockets:
    """The sockets on which one client receives wake-ups. Only its event loop uses them."""

    def __init__(self, wake: Callable[[int], None]) -> None:
        self._wake = wake
        self._receivers: dict[str, _Receiver] = {}
        """The receivers by session, in the order of the sessions' latest waits."""
        self._is_open = IS_SUPPORTED

    def listen(self, session: str) -> None:
        """Start receiving the wake-ups for the waiters of `session`, if a socket can be opened."""
        if not self._is_open:
            return
        known = self._receivers.pop(session, None)
        try:
            self._receivers[session] = known or self._bind(session)
        except OSError as error:
            log.debug("cannot listen for wake-ups, so waiters only poll: %s", error)
        if len(self._receivers) > SOCKETS_MAX:
            oldest = next(iter(self._receivers))
            self._receivers.pop(oldest).close()

    def close(self) -> None:
        """Stop listening for good."""
        self._is_open = False
        for receiver in self._receivers.values():
            receiver.close()
        self._receivers.clear()

    def __del__(self) -> None:
        """Close the sockets of a client that was left open. Their event loop has closed, or it would keep this object alive."""
        for receiver in self._receivers.values():
            receiver.line.close()

    def _bind(self, session: str) -> _Receiver:
        loop = asyncio.get_running_loop()
        with contextlib.ExitStack() as failure:
            line = failure.enter_context(contextlib.closing(_open_socket()))
            line.bind(_name_socket(session))
            # An empty context, because the reader would keep the first waiter's context variables alive.
            Context().run(loop.add_reader, line.fileno(), self._receive, line)
            failure.pop_all()
        return _Receiver(line, loop)

    def _receive(self, line: _socket.socket) -> None:
        with contextlib.suppress(BlockingIOError):
            self._wake(int.from_bytes(line.recv(_NUMBER_BYTES)))
