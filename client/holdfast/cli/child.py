"""The command that `holdfast lock` runs: started in a process group of its own, signalled and stopped as a group.

Rule: whatever happens to the caller (cancelled, interrupted, killed, an error), no process of the group outlives `run_child`,
unless the command itself ended and left something behind on purpose. This module does not know locks: to stop the command, cancel
`run_child`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from typing import TYPE_CHECKING, Final

from holdfast.cli.watchdog import Watchdog
from holdfast.runtime.signals import answered

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence


FORWARDED_SIGNALS: Final = (
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
"""What people and service managers send to the wrapper and mean for the command."""
STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT)
"""Signals that ask the command to stop. SIGHUP is not one, because services reload on it."""


class SignalRelay:
    """Passes each signal on to the present handler. Use as a context manager, in the running loop.

    Before the command runs that is `interrupted` (stop waiting for the lock); while it runs, its process group.
    """

    def __init__(self, interrupted: Callable[[signal.Signals], None]) -> None:
        self._on_interrupt = interrupted
        self._group: int | None = None
        self._signals = answered(FORWARDED_SIGNALS)
        self.stop_forwarded = False
        """Whether the command was sent one of `STOP_SIGNALS`."""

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
        self._group = group
        try:
            yield
        finally:
            self._group = None

    def _on_signal(self, number: signal.Signals) -> None:
        if self._group is None:
            self._on_interrupt(number)
        else:
            self.stop_forwarded |= number in STOP_SIGNALS
            signal_group(self._group, number)


def signal_group(group: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError):  # the whole group has ended
        os.killpg(group, number)


async def run_child(
    command: Sequence[str],
    environment: Mapping[str, str],
    relay: SignalRelay,
    *,
    grace: float,
    stopping: Callable[[], None] = lambda: None,
) -> int:
    """Run `command` to its end; its status as subprocess reports it (negative: killed by that signal).

    Cancelled: calls `stopping`, sends SIGTERM to the group, SIGKILL after `grace` seconds if the command has not ended, and is then
    cancelled. Raises OSError if the command cannot be executed.
    """
    with Watchdog(grace) as watchdog:
        process = _start_process(command, environment, watchdog)
        group = process.pid
        # Another thread waits for it: there is no other way that every system and every event loop has.
        ended = asyncio.get_running_loop().run_in_executor(None, process.wait)
        with relay.forward_to_group(group), _run_in_foreground(group):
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
    """The watchdog starts in the same step as the command: if this process were killed in between, the command would continue."""
    with _ignore_sigtstp():
        process = subprocess.Popen(command, env=dict(environment), process_group=0)  # noqa: S603 - what the user typed
    watchdog.watch(process.pid)
    return process


async def _terminate_group(group: int, ended: asyncio.Future[int], grace: float) -> None:
    signal_group(group, signal.SIGTERM)
    signal_group(group, signal.SIGCONT)  # a stopped process would not see the SIGTERM before
    await asyncio.wait([ended], timeout=grace)
    # Also when the command itself has ended: what it started and left behind works under the lost lock too.
    signal_group(group, signal.SIGKILL)
    await ended


@contextlib.contextmanager
def _ignore_sigtstp() -> Iterator[None]:
    """The command inherits that Ctrl-Z does nothing. If it were stopped while the lease is renewed, it would block all other
    holders, and the shell could not continue a group that it does not know."""
    before = signal.signal(signal.SIGTSTP, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGTSTP, before)


@contextlib.contextmanager
def _run_in_foreground(group: int) -> Iterator[None]:
    """Where standard input is a terminal of ours, the command's group becomes its foreground, so that it may read what is typed and
    Ctrl-C goes to it. Without a terminal, or in the background, nothing happens."""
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
    # From the background this call raises SIGTTOU in us, which would stop us; ignoring it is the documented way.
    before = signal.signal(signal.SIGTTOU, signal.SIG_IGN)
    try:
        with contextlib.suppress(OSError):  # the group has ended already, or the terminal is gone
            os.tcsetpgrp(sys.__stdin__.fileno() if sys.__stdin__ else 0, group)
    finally:
        signal.signal(signal.SIGTTOU, before)
