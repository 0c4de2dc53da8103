"""Runs the child command of `holdfast lock` or `holdfast once` in its own process group and forwards signals to it.

No process of the group outlives `run_child`, whether the caller is cancelled, interrupted or killed, unless the command
exited by itself and left that process behind. Cancel `run_child` to stop the command.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from holdfast.cli.watchdog import Watchdog
from holdfast.runtime.signals import signals_to_handle

FORWARDED_SIGNALS: Final = (
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
"""Signals that `holdfast lock` forwards to the child command."""
STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT)
"""Signals that request the child command to stop; SIGHUP is excluded because services reload on it."""


class SignalRelay:
    """A context manager that routes signals to the child's process group, or to a callback if no child runs.

    Enter it inside the running event loop.
    """

    def __init__(self, interrupted: Callable[[signal.Signals], None]) -> None:
        self._on_interrupt = interrupted
        self._group: int | None = None
        self._signals = signals_to_handle(FORWARDED_SIGNALS)
        self.forwarded_stop: signal.Signals | None = None
        """The last stop signal that was forwarded to the child command."""

    def __enter__(self) -> SignalRelay:
        loop = asyncio.get_running_loop()
        for number in self._signals:
            loop.add_signal_handler(number, self._on_signal, number)
        return self

    def __exit__(self, *_: object) -> None:
        loop = asyncio.get_running_loop()
        for number in self._signals:
            loop.remove_signal_handler(number)

    @contextlib.contextmanager
    def forward_to_group(self, group: int) -> Iterator[None]:
        """Forward signals to the given process group for the duration of the block."""
        self._group = group
        try:
            yield
        finally:
            self._group = None

    def _on_signal(self, number: signal.Signals) -> None:
        if self._group is None:
            self._on_interrupt(number)
        else:
            if number in STOP_SIGNALS:
                self.forwarded_stop = number
            signal_group(self._group, number)


def signal_group(group: int, number: int) -> None:
    """Send a signal to a process group, ignoring a group that has already exited."""
    with contextlib.suppress(ProcessLookupError):  # the whole group has ended
        os.killpg(group, number)


async def run_child(
    command: Sequence[str],
    environment: Mapping[str, str],
    relay: SignalRelay,
    *,
    grace: float,
    stopping: Callable[[], None] = lambda: None,
    started: Callable[[], None] = lambda: None,
) -> int:
    """Run `command` to completion and return its exit status (negative if a signal killed it).

    On cancellation, calls `stopping`, sends SIGTERM to the group and SIGKILL after `grace` seconds, then re-raises.
    Raises OSError if the command cannot be executed; `started` has not been called then.
    """
    with Watchdog(grace) as watchdog:
        process = _start_process(command, environment, watchdog)
        group = process.pid
        started()
        # Waiting in a thread is the only method that works on every platform and event loop.
        ended = asyncio.get_running_loop().run_in_executor(None, process.wait)
        with relay.forward_to_group(group), _give_terminal_to_group(group):
            try:
                return await asyncio.shield(ended)
            except asyncio.CancelledError:
                stopping()
                await _terminate_group(group, ended, grace)
                raise
            finally:
                if not ended.done():
                    signal_group(group, signal.SIGKILL)


def _start_process(
    command: Sequence[str], environment: Mapping[str, str], watchdog: Watchdog
) -> subprocess.Popen[bytes]:
    """Start the child process and register it with the watchdog.

    Nothing is awaited between the two steps: if this process were killed there, the child would keep running.
    """
    # The child inherits this, so Ctrl-Z cannot suspend it. A suspended child would block every waiter while its lease is
    # renewed, and the shell cannot resume a group that it did not start.
    with _ignore_signal(signal.SIGTSTP):
        process = subprocess.Popen(command, env=dict(environment), process_group=0)  # noqa: S603 - what the user typed
    watchdog.register_process_group(process.pid)
    return process


async def _terminate_group(group: int, ended: asyncio.Future[int], grace: float) -> None:
    signal_group(group, signal.SIGTERM)
    signal_group(group, signal.SIGCONT)  # a suspended process must resume to handle SIGTERM
    await asyncio.wait([ended], timeout=grace)
    # Kill the group even if the child has exited: its descendants have lost the lock too.
    signal_group(group, signal.SIGKILL)
    await ended


@contextlib.contextmanager
def _give_terminal_to_group(group: int) -> Iterator[None]:
    """Make a process group the terminal's foreground group, so that it receives input and Ctrl-C.

    Does nothing if there is no terminal or this process runs in the background.
    """
    ours = os.getpgrp()
    if not _is_foreground(ours):
        yield
        return
    _set_foreground(group)
    # time 0: the command starts, reads, and is stopped by SIGTTIN; time 1: the terminal is given to it. It must continue.
    signal_group(group, signal.SIGCONT)
    try:
        yield
    finally:
        _set_foreground(ours)


def _is_foreground(group: int) -> bool:
    try:
        return os.tcgetpgrp(sys.__stdin__.fileno() if sys.__stdin__ else 0) == group
    except (OSError, ValueError):  # no terminal, or standard input is closed
        return False


def _set_foreground(group: int) -> None:
    # In the background, tcsetpgrp would suspend this process unless SIGTTOU is ignored.
    # An OSError means that the group has ended already, or the terminal is gone.
    with _ignore_signal(signal.SIGTTOU), contextlib.suppress(OSError):
        os.tcsetpgrp(sys.__stdin__.fileno() if sys.__stdin__ else 0, group)


@contextlib.contextmanager
def _ignore_signal(number: signal.Signals) -> Iterator[None]:
    before = signal.signal(number, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(number, before)
