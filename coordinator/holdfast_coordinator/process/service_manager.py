"""Reports readiness, liveness and shutdown to a service manager such as systemd (sd_notify(3)).

Each message is one non-blocking datagram to NOTIFY_SOCKET. The event loop itself sends WATCHDOG=1 while `is_alive` is
true, so the manager restarts a node whose loop hangs. A node without a quorum is alive and keeps sending.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, MutableMapping

PINGS_PER_WATCHDOG: Final = 3
"""Pings per watchdog timeout; two may be delayed by garbage collection or a snapshot before the node is killed."""

STATUS_SECONDS: Final = 5.0
"""Maximum interval between refreshes of the status line in `systemctl status`."""

STATUS_CHARS_MAX: Final = 200
"""Maximum length of the status line in `systemctl status`."""


class SystemdNotifier:
    """A sender of readiness and watchdog notifications to systemd.

    `address` is a datagram socket path (`@` for the abstract namespace), or None to send nothing. `watchdog_seconds` is
    the watchdog timeout, or None if there is none.
    """

    def __init__(self, address: str | None, watchdog_seconds: float | None = None) -> None:
        self._address = address
        self.ping_seconds = (
            None if watchdog_seconds is None else watchdog_seconds / PINGS_PER_WATCHDOG
        )
        self._status = ""
        self._timer: asyncio.TimerHandle | None = None

    @classmethod
    def from_environment(cls, environ: MutableMapping[str, str], pid: int) -> SystemdNotifier:
        """Create the systemd notifier for process `pid` from its environment variables.

        The variables are removed from `environ`, so that child processes cannot send notifications for this node.
        """
        address = environ.pop("NOTIFY_SOCKET", None)
        microseconds = environ.pop("WATCHDOG_USEC", "")
        meant = environ.pop("WATCHDOG_PID", str(pid)) == str(pid)
        watched = address is not None and meant and microseconds.isdigit() and int(microseconds) > 0
        return cls(address, int(microseconds) / 1e6 if watched else None)

    def notify_ready(self, is_alive: Callable[[], bool], status: Callable[[], str]) -> None:
        """Notify systemd that the node is ready, and start sending watchdog pings and status changes."""
        self._status = _truncate_to_single_line(status())
        self._send(f"READY=1\nSTATUS={self._status}")
        self._send_heartbeats(is_alive, status)

    def notify_stopping(self) -> None:
        """Notify systemd that the node is shutting down, and stop the watchdog pings."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._send("STOPPING=1\nSTATUS=stopping")

    def _send_heartbeats(self, is_alive: Callable[[], bool], status: Callable[[], str]) -> None:
        if self._address is None:
            return
        words = []
        if self.ping_seconds is not None and is_alive():
            words.append("WATCHDOG=1")
        if (now := _truncate_to_single_line(status())) != self._status:
            self._status = now
            words.append(f"STATUS={now}")
        if words:
            self._send("\n".join(words))
        delay = self.ping_seconds or STATUS_SECONDS
        self._timer = asyncio.get_running_loop().call_later(
            min(delay, STATUS_SECONDS), self._send_heartbeats, is_alive, status
        )

    def _send(self, words: str) -> None:
        if self._address is None:
            return
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.setblocking(False)
            # An undeliverable message is dropped; missed watchdog pings make the manager restart the node.
            with contextlib.suppress(OSError):
                sender.connect(
                    "\0" + self._address[1:] if self._address[0] == "@" else self._address
                )
                sender.send(words.encode())


def _truncate_to_single_line(status: str) -> str:
    return status.replace("\n", " ")[:STATUS_CHARS_MAX]
