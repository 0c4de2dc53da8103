"""Reports to a service manager such as systemd that this node serves, is alive, or stops (sd_notify(3)).

Rule: one datagram for each message, to the socket that NOTIFY_SOCKET names, and nothing waits for it. The event loop itself sends
WATCHDOG=1, and only while `is_alive` is true. If the loop hangs, it sends nothing, and the manager kills and restarts the node. A
node that is not ready still sends it: a node without a majority is alive.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, MutableMapping

PINGS_PER_WATCHDOG: Final = 3
"""Of the time that the manager gives: two may be late (a collection, a snapshot taken over) before the node is killed."""

STATUS_SECONDS: Final = 5.0
"""How old the line of `systemctl status` may be, where no watchdog asks more often."""

STATUS_CHARS_MAX: Final = 200
"""A line for people, in `systemctl status`."""


class ServiceManager:
    """`address`: of a datagram socket, `@` for the abstract namespace; None: there is no manager, and nothing is sent.
    `watchdog_seconds`: how long it lets a node be silent; None: for ever."""

    def __init__(self, address: str | None, watchdog_seconds: float | None = None) -> None:
        self._address = address
        self.ping_seconds = (
            None if watchdog_seconds is None else watchdog_seconds / PINGS_PER_WATCHDOG
        )
        self._status = ""
        self._timer: asyncio.TimerHandle | None = None

    @classmethod
    def of(cls, environ: MutableMapping[str, str], pid: int) -> ServiceManager:
        """The one that started process `pid`. Its variables are taken out of `environ`: no child speaks in this node's name."""
        address = environ.pop("NOTIFY_SOCKET", None)
        microseconds = environ.pop("WATCHDOG_USEC", "")
        meant = environ.pop("WATCHDOG_PID", str(pid)) == str(pid)
        watched = address is not None and meant and microseconds.isdigit() and int(microseconds) > 0
        return cls(address, int(microseconds) / 1e6 if watched else None)

    def ready(self, is_alive: Callable[[], bool], status: Callable[[], str]) -> None:
        """The node serves. From now on the watchdog gets its messages while `is_alive`, and each change of `status` is
        reported."""
        self._status = _to_status_line(status())
        self._send(f"READY=1\nSTATUS={self._status}")
        self._send_heartbeat(is_alive, status)

    def stopping(self) -> None:
        """The node ends, because it was asked to or had to."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._send("STOPPING=1\nSTATUS=stopping")

    def _send_heartbeat(self, is_alive: Callable[[], bool], status: Callable[[], str]) -> None:
        if self._address is None:
            return
        words = []
        if self.ping_seconds is not None and is_alive():
            words.append("WATCHDOG=1")
        if (now := _to_status_line(status())) != self._status:
            self._status = now
            words.append(f"STATUS={now}")
        if words:
            self._send("\n".join(words))
        delay = self.ping_seconds or STATUS_SECONDS
        self._timer = asyncio.get_running_loop().call_later(
            min(delay, STATUS_SECONDS), self._send_heartbeat, is_alive, status
        )

    def _send(self, words: str) -> None:
        if self._address is None:
            return
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.setblocking(False)
            # If the manager does not listen, the message is lost. Without those for the watchdog it restarts the node.
            with contextlib.suppress(OSError):
                sender.connect(
                    "\0" + self._address[1:] if self._address[0] == "@" else self._address
                )
                sender.send(words.encode())


def _to_status_line(status: str) -> str:
    return status.replace("\n", " ")[:STATUS_CHARS_MAX]
