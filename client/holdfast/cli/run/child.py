"""Runs the child command of `holdfast lock` or `holdfast once` in its own process group and forwards signals to it.

`run_child` returns when the last process of the group has ended, so that the caller holds its lock until then. If the caller
is cancelled or killed, or its lease is about to end, the group is stopped. A process that leaves the group, as a daemon does, is
neither awaited nor stopped.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from holdfast.cli import exit_codes
from holdfast.cli.output import print_notice
from holdfast.cli.run.process_group import list_running, signal_group, wait_until_ended
from holdfast.cli.run.watchdog import Watchdog
from holdfast.runtime.signals import signals_to_handle
from holdfast.sessions.lease import Lease

FORWARDED_SIGNALS: Final = (
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
"""Signals that `holdfast lock` forwards to the child command."""
STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
"""Signals after which the child command's work may be unfinished, even if it exits with 0."""
LEFTOVER_NOTICE_SECONDS: Final = 0.5
"""Delay before the wait for leftover processes is reported. The filter of a `>(...)` ends sooner, and must not cause cron mail."""

_WITNESS_PROGRAM: Final = """
import os, signal, sys
os.read(0, 1)
for number in signal.sigpending() & set(map(int, sys.argv[1:])):
    sender = signal.sigwaitinfo([number]).si_pid if hasattr(signal, "sigwaitinfo") else None
    if number != signal.SIGTERM or sender != os.getpgrp():
        os._exit(128 + number)
os._exit(0)
"""
"""The witness's source code. It ignores SIGTERM from the group's leader, as from a script's `kill 0`; macOS names no sender."""


class SignalRelay:
    """A context manager that routes signals to the handler of a running child, or to a callback if no child runs.

    Enter it inside the running event loop.
    """

    def __init__(self, interrupted: Callable[[signal.Signals], None]) -> None:
        self._on_interrupt = interrupted
        self._handler: Callable[[signal.Signals], None] | None = None
        self._signals = signals_to_handle(FORWARDED_SIGNALS)
        self.stop_signals = [each for each in STOP_SIGNALS if each in self._signals]
        """The stop signals that are in effect; under `nohup`, SIGHUP is not."""
        self.stopped_by: signal.Signals | None = None
        """The last stop signal that arrived while a child ran, for this process or for the child's group."""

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
    def route_to(self, handler: Callable[[signal.Signals], None]) -> Iterator[None]:
        """Pass signals to `handler` for the duration of the block."""
        self._handler = handler
        try:
            yield
        finally:
            self._handler = None

    def record_signal(self, number: signal.Signals) -> None:
        """Record the signal in `stopped_by` if it is SIGKILL or one of `stop_signals`."""
        if number in self.stop_signals or number == signal.SIGKILL:
            self.stopped_by = number

    def _on_signal(self, number: signal.Signals) -> None:
        if self._handler is None:
            self._on_interrupt(number)
        else:
            self.record_signal(number)
            self._handler(number)


async def run_child(
    command: Sequence[str],
    environment: Mapping[str, str],
    relay: SignalRelay,
    *,
    lease: Lease,
    grace: float,
    inherits_input: bool = True,
    stopping: Callable[[], None] = lambda: None,
    started: Callable[[], None] = lambda: None,
) -> int:
    """Run `command` until its process group has ended, and return its exit status (negative if a signal killed it).

    With `inherits_input`, the command gets standard input and all other descriptors that this process has inherited.
    On cancellation, calls `stopping`, sends SIGTERM to the group and SIGKILL after `grace` seconds, then re-raises.
    If `lease` is about to end, the watchdog stops the group; `stopping` is called then too, and the status is returned.
    Raises OSError if the command cannot be executed; `started` has not been called then.
    """
    with Watchdog(lease, grace, stopping) as watchdog:
        process = _start_process(command, environment, watchdog, inherits_input)
        started()
        try:
            status = await _wait_for_leader(process, relay, watchdog, stopping)
            stopped_by = await _wait_for_leftovers(relay, watchdog, stopping)
        except BaseException:
            signal_group(process.pid, signal.SIGKILL)
            raise
        return status or -(stopped_by or 0)


async def _wait_for_leader(
    process: subprocess.Popen[bytes],
    relay: SignalRelay,
    watchdog: Watchdog,
    stopping: Callable[[], None],
) -> int:
    """Wait for `process` and return its exit status. Meanwhile, give its process group the terminal and forward signals to it."""
    with (
        relay.route_to(functools.partial(_forward_signal, watchdog)),
        witness_signals(process, relay.stop_signals, relay.record_signal),
        _give_terminal_to_group(process.pid, relay),
    ):
        # Waiting in a thread is the only method that works on every platform and event loop.
        ended = asyncio.get_running_loop().run_in_executor(None, process.wait)
        try:
            return await asyncio.shield(ended)
        except asyncio.CancelledError:
            stopping()
            await _terminate_group(watchdog, ended)
            await ended
            raise


async def _wait_for_leftovers(
    relay: SignalRelay, watchdog: Watchdog, stopping: Callable[[], None]
) -> signal.Signals | None:
    """Wait for the processes left in the group after its leader exits. If a stop signal arrives, kill them and return that signal.

    Ctrl-C is not merely forwarded, because the background processes of a script ignore it.
    """
    loop, group, grace = asyncio.get_running_loop(), watchdog.group, watchdog.grace
    stop: asyncio.Future[signal.Signals] = loop.create_future()

    def handle_signal(number: signal.Signals) -> None:
        # A closed terminal must not kill a process that was started with `nohup`.
        if number in STOP_SIGNALS and number != signal.SIGHUP and not stop.done():
            stop.set_result(number)
        else:
            _forward_signal(watchdog, number)

    ended = asyncio.ensure_future(wait_until_ended(group))
    notice_timer = loop.call_later(LEFTOVER_NOTICE_SECONDS, _print_leftover_notice, group)
    # Ctrl-Z would suspend the renewal of the lease, but not the leftover processes.
    with relay.route_to(handle_signal), _ignore_signal(signal.SIGTSTP):
        try:
            events: list[asyncio.Future[Any]] = [ended, stop]
            await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
            notice_timer.cancel()
            if not ended.done():
                print_notice(f"stopping the leftover processes; SIGKILL follows in {grace:g} s")
                await _terminate_group(watchdog, ended)
            await asyncio.shield(ended)
        except asyncio.CancelledError:
            notice_timer.cancel()
            stopping()
            await _terminate_group(watchdog, ended)
            raise
        finally:
            ended.cancel()
    return stop.result() if stop.done() else None


def _print_leftover_notice(group: int) -> None:
    running = list_running(group)
    print_notice(
        f"the command has exited; holding the lock while waiting for its leftover processes {running or f'in group {group}'}. "
        "Ctrl-C or SIGTERM stops them, and the run then counts as interrupted"
    )


def _forward_signal(watchdog: Watchdog, number: signal.Signals) -> None:
    if number == signal.SIGTERM:
        watchdog.note_sigterm()
    signal_group(watchdog.group, number)
    if number in STOP_SIGNALS:
        signal_group(watchdog.group, signal.SIGCONT)  # a suspended process must resume to handle it


def _start_process(
    command: Sequence[str], environment: Mapping[str, str], watchdog: Watchdog, inherits_input: bool
) -> subprocess.Popen[bytes]:
    """Start the child process and register it with the watchdog.

    Nothing is awaited between the two steps: if this process were killed there, the child would keep running.
    """
    # The child inherits this, so Ctrl-Z cannot suspend it. A suspended child would block every waiter while its lease is
    # renewed, and the shell cannot resume a group that it did not start.
    with _ignore_signal(signal.SIGTSTP):
        process = subprocess.Popen(  # noqa: S603 - what the user typed
            command,
            env=dict(environment),
            process_group=0,
            stdin=None if inherits_input else subprocess.DEVNULL,
            # Python, SQLite and libpq open their descriptors as close-on-exec, so only inherited ones remain.
            close_fds=not inherits_input,
        )
    watchdog.register_process_group(process.pid)
    return process


async def _terminate_group(watchdog: Watchdog, ended: asyncio.Future[Any]) -> None:
    """Send SIGTERM to the watched group, and SIGKILL as soon as `ended` is done or the grace period has passed."""
    _forward_signal(watchdog, signal.SIGTERM)
    await asyncio.wait([ended], timeout=watchdog.grace)
    # Kill the group even if the child has exited: its descendants have lost the lock too.
    signal_group(watchdog.group, signal.SIGKILL)


@contextlib.contextmanager
def _give_terminal_to_group(group: int, relay: SignalRelay) -> Iterator[None]:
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
        # time 0: the terminal closes; time 1: the command reads the end of its input and exits with 0; time 2: SIGHUP arrives.
        if not os.isatty(0):
            relay.record_signal(signal.SIGHUP)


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


@contextlib.contextmanager
def witness_signals(
    leader: subprocess.Popen[bytes],
    signals: Sequence[signal.Signals],
    report: Callable[[signal.Signals], None],
) -> Iterator[None]:
    """Watch the process group of `leader` during the block, and then call `report` if the group received one of `signals`.

        time 0   the command's group becomes the terminal's foreground group
        time 1   Ctrl-C sends SIGINT to that group only, and the command's trap exits with 0
        time 2   without a witness, this process takes the unfinished work for a success

    The witness is a helper process in that group. It blocks all signals, and reports the pending ones when the block ends.
    """
    witness = _start_witness(leader, signals)
    try:
        yield
    finally:
        if witness is not None:
            witness.send_signal(signal.SIGCONT)  # SIGSTOP cannot be blocked
            witness.communicate()
            if (code := exit_codes.from_child_return_code(witness.returncode)) > 128:
                report(signal.Signals(code - 128))


def _start_witness(
    leader: subprocess.Popen[bytes], signals: Sequence[signal.Signals]
) -> subprocess.Popen[bytes] | None:
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        return subprocess.Popen(  # noqa: S603 - a fixed program and numbers
            [
                sys.executable,
                "-I",
                "-S",
                "-c",
                _WITNESS_PROGRAM,
                *(str(each.value) for each in signals),
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            process_group=leader.pid,
        )
    except OSError as error:
        if leader.poll() is None:  # otherwise there may be no group left to join
            print_notice(
                f"cannot start {sys.executable!r} ({error.strerror}), so Ctrl-C may go unnoticed; "
                "to interrupt the command, send SIGTERM to holdfast"
            )
        return None
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
