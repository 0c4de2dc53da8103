"""Runs the child command of `holdfast lock` or `holdfast once` in its own process group and forwards signals to it.

`run_child` returns when the last descendant has ended, so that the caller holds its lock until then. If the caller is cancelled
or killed, or its lease is about to end, the descendants are stopped. A process that starts a session, as a daemon does, is
neither awaited nor stopped (`descendants.py`). One that this process may not signal is awaited while the lock lasts, and named in
a warning.

The child starts as under `flock`: it has the caller's working directory, umask, limits, file descriptors, and blocked and ignored
signals, so `nohup` works. The exceptions are the forwarded SIGINT, SIGQUIT, SIGTERM, SIGUSR1 and SIGUSR2, and SIGPIPE and SIGXFSZ,
which start with their default actions. So Ctrl-C also reaches a command that a script has started with `&`. The caller's setting of
the last two, such as systemd's ignored SIGPIPE, is lost when Python starts. To ignore one, run
`sh -c 'trap "" PIPE; exec PROGRAM'`. SIGUSR1 and SIGUSR2 go only to the child's own group.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from holdfast.cli.output import print_notice
from holdfast.cli.run.group_stopper import GroupStopper
from holdfast.cli.run.process_group import is_witness, list_running, signal_group
from holdfast.cli.run.scripts import add_shell_if_needed
from holdfast.cli.run.subreaper import Subreaper
from holdfast.cli.run.terminal import KEYBOARD_SIGNALS, Terminal
from holdfast.cli.run.waiting import wait_until_ended, wait_until_only
from holdfast.cli.run.witness import Witness, list_programs
from holdfast.locks.sessions.lease import Lease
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
STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
"""Signals after which the child command's work may be unfinished, even if it exits with 0."""
LEFTOVER_NOTICE_SECONDS: Final = 0.5
"""Delay before the wait for leftover processes is reported. The filter of a `>(...)` ends sooner, and must not cause cron mail."""


class SignalRelay:
    """A context manager that routes signals to the handler of a running child, or to a callback if no child runs.

    Enter it inside the running event loop, before any thread starts.
    """

    def __init__(self, interrupted: Callable[[signal.Signals], None]) -> None:
        self._on_interrupt = interrupted
        self._handler: Callable[[signal.Signals], None] | None = None
        self._signals = signals_to_handle(FORWARDED_SIGNALS)
        self.stop_signals = [each for each in STOP_SIGNALS if each in self._signals]
        """The stop signals that are in effect; under `nohup`, SIGHUP is not."""
        self.stopped_by: signal.Signals | None = None
        """The last stop signal that arrived while a child ran, for this process or for the child's group."""
        self.terminal: Final = Terminal()
        self._cleanup = contextlib.ExitStack()

    def __enter__(self) -> SignalRelay:
        loop = asyncio.get_running_loop()
        self._cleanup.enter_context(self.terminal)
        if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:
            # asyncio would leave Python's handler behind, and a late Ctrl-C would not stop the script.
            self._cleanup.callback(signal.signal, signal.SIGINT, signal.SIG_DFL)
        for number in self._signals:
            loop.add_signal_handler(number, self._on_signal, number)
            self._cleanup.callback(loop.remove_signal_handler, number)
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def prepare_child(self) -> None:
        """In the child, between fork and exec: remove the handlers, which would swallow a signal for the program."""
        for number in self._signals:
            signal.signal(number, signal.SIG_DFL)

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

    def note_child_signal(self, number: signal.Signals) -> None:
        """Act on a signal that the child's group has received."""
        self.record_signal(number)
        self.terminal.note_child_signal(number)

    def _on_signal(self, number: signal.Signals) -> None:
        self.terminal.note_own_signal(number)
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
    """Run `command` until its last descendant has ended, and return its exit status (negative if a signal killed it).

    With `inherits_input`, the command gets standard input and all other descriptors that this process has inherited.
    On cancellation, calls `stopping`, sends SIGTERM to the descendants and SIGKILL after `grace` seconds, then re-raises.
    If `lease` is about to end, the group stopper stops them; `stopping` is called then too, and the status is returned.
    Raises OSError if the command cannot be executed; `started` has not been called then.
    """
    with (
        GroupStopper(lease, grace, stopping, environment) as stopper,
        relay.terminal.share(),
        contextlib.ExitStack() as cleanup,
    ):
        try:
            with Witness(relay.note_child_signal) as witness:
                subreaper = cleanup.enter_context(Subreaper())
                process = _start_process(
                    command, environment, relay, stopper, witness, inherits_input
                )
                subreaper.spare(process.pid)
                started()
                status = await _wait_for_leader(process, relay, stopper, stopping)
                relay.terminal.take_back()  # while the witness still sees a Ctrl-C
            # time 0: the terminal closes; time 1: the command reads the end of its input and exits with 0; time 2: SIGHUP arrives.
            if relay.terminal.has_hung_up:
                relay.record_signal(signal.SIGHUP)
            stopped_by = await _wait_for_leftovers(relay, stopper, stopping)
        except BaseException:
            if stopper.group:
                stopper.send_signal(signal.SIGKILL)
            raise
        return status or -(stopped_by or 0)


async def _wait_for_leader(
    process: subprocess.Popen[bytes],
    relay: SignalRelay,
    stopper: GroupStopper,
    stopping: Callable[[], None],
) -> int:
    """Wait for `process` and return its exit status. Meanwhile, forward signals."""
    with relay.route_to(functools.partial(_forward_signal, stopper)):
        # Waiting in a thread is the only method that works on every platform and event loop.
        ended = asyncio.get_running_loop().run_in_executor(None, process.wait)
        try:
            return await asyncio.shield(ended)
        except asyncio.CancelledError:
            stopping()
            await _terminate_group(stopper, ended)
            await ended
            raise


async def _wait_for_leftovers(
    relay: SignalRelay, stopper: GroupStopper, stopping: Callable[[], None]
) -> signal.Signals | None:
    """Wait for the descendants that are left after the child exits. If a stop signal arrives, kill them and return that signal.

    Ctrl-C is not merely forwarded, because the background processes of a script ignore it.
    """
    loop, group, grace = asyncio.get_running_loop(), stopper.group, stopper.grace
    stop: asyncio.Future[signal.Signals] = loop.create_future()

    def handle_signal(number: signal.Signals) -> None:
        # A closed terminal must not kill a process that was started with `nohup`.
        if number in STOP_SIGNALS and number != signal.SIGHUP and not stop.done():
            stop.set_result(number)
        else:
            _forward_signal(stopper, number)

    def note_child_signal(number: signal.Signals) -> None:
        relay.terminal.note_child_signal(number)
        if number in KEYBOARD_SIGNALS and not stop.done():
            relay.record_signal(number)
            stop.set_result(number)

    async def wait_with_witness() -> None:
        stopper.descendants.hang_up_stopped_orphans(group if relay.terminal.exists else None)
        if list_running(group):
            with Witness(note_child_signal) as witness:
                witness.join(group)
                if relay.terminal.exists:
                    # A process that has asked for the terminal between two witnesses asks again.
                    signal_group(group, signal.SIGCONT)
                await wait_until_only(group, is_witness)
        await wait_until_ended(stopper.descendants)

    ended = asyncio.ensure_future(wait_with_witness())
    notice_timer = loop.call_later(LEFTOVER_NOTICE_SECONDS, _print_leftover_notice, stopper)
    with relay.route_to(handle_signal):
        try:
            events: list[asyncio.Future[Any]] = [ended, stop]
            await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
            notice_timer.cancel()
            if not ended.done():
                print_notice(f"stopping the leftover processes; SIGKILL follows in {grace:g} s")
                await _terminate_group(stopper, ended)
            await asyncio.shield(ended)
        except asyncio.CancelledError:
            notice_timer.cancel()
            stopping()
            await _terminate_group(stopper, ended)
            raise
        finally:
            ended.cancel()
    return stop.result() if stop.done() else None


def _print_leftover_notice(stopper: GroupStopper) -> None:
    forbidden = stopper.describe_forbidden()
    running = sorted(pid for group in stopper.descendants.groups for pid in list_programs(group))
    if forbidden is None:
        remedy = "Ctrl-C or SIGTERM stops them, and the run then counts as interrupted"
    else:
        remedy = f"holdfast may not signal {forbidden}; stop them as that user"
    processes = running or f"in group {stopper.group}"
    print_notice(
        f"the command has exited; holding the lock while waiting for its leftover processes {processes}. {remedy}"
    )


def _forward_signal(stopper: GroupStopper, number: signal.Signals) -> None:
    """Send a stop signal to all descendants. Any other is meant for the program, and would kill a `timeout` in another group."""
    if number in STOP_SIGNALS:
        stopper.send_signal(number)
        stopper.descendants.send_signal(
            signal.SIGCONT
        )  # a suspended process must resume to handle it
    elif stopper.group in stopper.descendants.groups:
        signal_group(stopper.group, number)
        stopper.warn_of_forbidden_members()


def _start_process(
    command: Sequence[str],
    environment: Mapping[str, str],
    relay: SignalRelay,
    stopper: GroupStopper,
    witness: Witness,
    inherits_input: bool,
) -> subprocess.Popen[bytes]:
    """Start the child process. The group stopper, the witness and the terminal are ready before its program begins."""

    def prepare_child() -> None:
        relay.prepare_child()
        signal.signal(signal.SIGPIPE, signal.SIG_IGN)  # a helper may have been killed
        witness.join(os.getpgrp())
        stopper.prepare_child()
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        relay.terminal.prepare_child()

    process = subprocess.Popen(  # noqa: S603 - what the user typed
        add_shell_if_needed(command, environment),
        env=dict(environment),
        process_group=0,
        preexec_fn=prepare_child,  # noqa: PLW1509 - it takes no lock that another thread could hold
        stdin=None if inherits_input else subprocess.DEVNULL,
        # Python, SQLite and libpq open their descriptors as close-on-exec, so only inherited ones remain.
        close_fds=not inherits_input,
    )
    stopper.register_process_group(process.pid)
    relay.terminal.register_process_group(process.pid)
    return process


async def _terminate_group(stopper: GroupStopper, ended: asyncio.Future[Any]) -> None:
    """Send SIGTERM to the descendants, and SIGKILL as soon as `ended` is done or the grace period has passed."""
    _forward_signal(stopper, signal.SIGTERM)
    await asyncio.wait([ended], timeout=stopper.grace)
    # Even if the child has exited: its descendants have lost the lock too.
    stopper.send_signal(signal.SIGKILL)
