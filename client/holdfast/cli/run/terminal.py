"""Shares the controlling terminal between the child's process group and the shell's job that `holdfast` belongs to.

The *job* is this process's group. It may also have a script's shell, and *neighbours*, such as the rest of a pipeline. The child
needs a group of its own, so that it can be killed, but only one group at a time is the terminal's foreground group. When another
group uses the terminal, the kernel stops it with SIGTTIN or SIGTTOU. That signal is how a group *asks* for the terminal.
For `holdfast lock K -- pg_dump | less`:

    time 0  the job has the terminal; this process forwards SIGINT, SIGQUIT and SIGWINCH to the child's group
    time 1  pg_dump prompts for a password; the witness reports SIGTTOU; the child's group gets the terminal, and SIGCONT
    time 2  pg_dump sleeps, and would not notice having to ask again, so the job gets the terminal back
    time 3  otherwise less asks for it; the job gets the terminal, and SIGCONT
    time 4  the child has ended, and the lock is released; the job gets a Ctrl-C that only the child's group has seen

* This process blocks SIGTTIN and SIGTTOU, so it is never stopped and can write under `stty tostop`. The signal stays pending until
  the job gets SIGCONT, which shows exactly how long the job is asking.
* Only a job that has the terminal lends it. Any other job asks in turn, and waits for `fg` or for an outer `holdfast`.
* Some programs cannot ask: they ignore the two signals, fail after handling one, or only compare `tcgetpgrp` with their group.
  So a job that has no neighbour lends the terminal at once, which takes it from nobody. A filter such as `tee` is no neighbour.
  With a neighbour, such a program, as `top` is, may not get the terminal.
* A neighbour that uses the terminal while the child has it is stopped for a moment, and may need `fg`. Without an interactive
  shell, as under `ssh -t`, its read fails.
* Outside Linux, any redirection of standard input or output counts as a neighbour, and a background process cannot prompt after
  the child has exited.
* Ctrl-Z does not suspend the child, which would block every waiter while its lease is renewed. A script that runs the command in
  a pipeline may be suspended, and continues after `fg`.
* A child that prompts in the background waits for `fg` with the lock held, although the shell lists the job as running.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Iterator
from typing import Final, Self

from holdfast.cli.output import print_notice
from holdfast.cli.run.process_group import (
    is_waiting_for_child,
    list_ancestors,
    list_running,
    read_proc_file,
    read_status,
    signal_group,
)
from holdfast.cli.run.witness import Witness, list_programs

ASKING_SIGNALS: Final = frozenset({signal.SIGTTIN, signal.SIGTTOU})
KEYBOARD_SIGNALS: Final = frozenset({signal.SIGINT, signal.SIGQUIT})
POLL_SECONDS: Final = 0.05
"""The time between two looks at the terminal. Nothing tells a running job of `fg`."""
RESUME_DELAYS_SECONDS: Final = (0.05, 0.2, 0.75, 2.0)
"""The pauses before each look for a process that has stopped itself late, in a signal handler."""
RETURN_SECONDS_MIN: Final = 0.005
RETURN_SECONDS_MAX: Final = 0.5
"""The bounds of the doubling pause between two tries to end a loan early."""
RETURN_BUSY_SECONDS: Final = 0.08
"""The pause after which a busy program is taken to have made the call for which it asked. If it has not, it asks again."""
FILTERS: Final = frozenset(
    b"awk cat cut gawk grep gzip head jq logger mawk sed sort tail tee tr ts uniq wc xz zstd".split()
)
"""Programs that do not prompt. Only the name shows that: until ssh opens /dev/tty, it looks like `tee`."""
NOTICE_SECONDS: Final = 2.0
"""Delay before a child's wait for the terminal is reported. An outer command lends it much sooner."""


class Terminal:
    """A context manager for the controlling terminal, which does nothing if there is none.

    Enter it inside the running event loop, before any thread starts: threads must inherit its signal mask.
    """

    def __init__(self) -> None:
        self._descriptor = -1
        self._job = os.getpgrp()
        self._group = 0
        """The child's group, or 0 while no child runs."""
        self._is_lent = False
        self._was_lent = False
        self._was_input = False
        """Whether the child was started in the foreground, with the terminal as its standard input."""
        self._has_been_in_foreground = False
        self._request: asyncio.TimerHandle | None = None
        """The timer that tells the user that the child waits for the terminal, or None if the child does not wait."""
        self._own_signals: set[signal.Signals] = set()
        self._signals_of_job: set[signal.Signals] = set()
        self._signals_of_child: set[signal.Signals] = set()
        # A script starts its `&` commands like this, and goes on in the same job.
        self._is_detached = signal.getsignal(signal.SIGINT) is signal.SIG_IGN
        self._resumers: dict[int, asyncio.Task[None]] = {}
        self._returner: asyncio.Task[None] | None = None
        self._cleanup = contextlib.ExitStack()

    @property
    def exists(self) -> bool:
        """Whether this process had a controlling terminal when the block began."""
        return self._descriptor >= 0

    @property
    def has_hung_up(self) -> bool:
        """Whether a terminal that the child could read has closed. The child may have taken that for the end of its input."""
        return (self._was_lent or self._was_input) and not os.isatty(self._descriptor)

    def __enter__(self) -> Self:
        self._descriptor = _open_terminal()
        if self.exists:
            self._cleanup.callback(os.close, self._descriptor)
            self._cleanup.enter_context(_block_asking_signals())
            # Ctrl-C reaches the whole job, unlike the SIGINT of a caller that expects an exit code.
            witness = self._cleanup.enter_context(Witness(self._signals_of_job.add))
            witness.join(self._job)
            self._cleanup.callback(asyncio.create_task(self._poll()).cancel)
        return self

    def __exit__(self, *_: object) -> None:
        for resumer in self._resumers.values():
            resumer.cancel()
        if self.exists and os.isatty(self._descriptor):
            self._signals_of_child.discard(signal.SIGHUP)  # it did not come from the terminal
        self._cleanup.close()

    # -- the life of a child

    @contextlib.contextmanager
    def share(self) -> Iterator[None]:
        """Share the terminal with a child that starts and ends inside the block."""
        if not self.exists:
            yield
            return
        self._has_been_in_foreground = self._read_foreground() == self._job
        self._was_input = self._has_been_in_foreground and os.isatty(0)
        self._is_lent = self._has_been_in_foreground and not self._has_neighbours()
        self._was_lent |= self._is_lent
        loop = asyncio.get_running_loop()
        on_suspend = signal.getsignal(signal.SIGTSTP)
        loop.add_signal_handler(signal.SIGTSTP, self._resume_soon, self._job)
        loop.add_signal_handler(signal.SIGWINCH, self._forward_resize)
        try:
            yield
        finally:
            self.take_back()
            self._group = 0
            loop.remove_signal_handler(signal.SIGWINCH)
            loop.remove_signal_handler(signal.SIGTSTP)
            signal.signal(signal.SIGTSTP, on_suspend)

    def prepare_child(self) -> None:
        """In the child, between fork and exec: take the terminal if it is lent from the start, and become able to ask for it."""
        if not self.exists:
            return
        signal.signal(signal.SIGTSTP, signal.SIG_IGN)
        if self._is_lent and self._read_foreground() == self._job:
            self._set_foreground(os.getpgrp())
        for number in ASKING_SIGNALS:
            signal.signal(number, signal.SIG_DFL)  # an interactive shell ignores them in `$(...)`
        signal.pthread_sigmask(signal.SIG_UNBLOCK, ASKING_SIGNALS)

    def register_process_group(self, group: int) -> None:
        """Record the group of the child that has started."""
        self._group = group

    def take_back(self) -> None:
        """End the loan, and forget an open request. The child's group may ask again."""
        self._end_request()
        _cancel(self._returner)
        if self.exists and self._is_with_child():
            self._hand_to(self._job)

    # -- signals

    def note_own_signal(self, number: signal.Signals) -> None:
        """Record a signal that this process has received. The child's group gets it from here, not from the terminal."""
        self._own_signals.add(number)

    def note_child_signal(self, number: signal.Signals) -> None:
        """Act on a signal that the child's group has received."""
        if not (self.exists and self._group):
            return
        if number in ASKING_SIGNALS:
            if self._request is None:
                self._request = asyncio.get_running_loop().call_later(NOTICE_SECONDS, _print_wait)
            self._serve_requests()
        elif number == signal.SIGTSTP:
            self._resume_soon(self._group)
        elif self._was_lent and number in (*KEYBOARD_SIGNALS, signal.SIGHUP):
            self._signals_of_child.add(number)

    def interrupt_caller(self, exit_code: int) -> None:
        """As the last act of this process, send the job the terminal's signals that it has missed, and die of a Ctrl-C.

        dash stops a script as soon as it gets SIGINT, so an earlier signal would take the terminal from a child that goes on.
        bash stops only if its command has also died of the signal.
        """
        if not self.exists:
            return
        missed = self._signals_of_child - self._own_signals
        for number in missed:
            with _ignore_signal(number):
                signal_group(self._job, number)
        was_interrupted = signal.SIGINT in missed | self._signals_of_job
        if not was_interrupted or self._is_detached:
            return
        if os.getsid(0) == os.getpid():  # no shell waits, and `ssh -t` would lose the exit code
            return
        if exit_code == 128 + signal.SIGINT or self._is_in_script():
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            signal.raise_signal(signal.SIGINT)

    def _forward_resize(self) -> None:
        if self._group:
            signal_group(self._group, signal.SIGWINCH)

    # -- who gets the terminal

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            self._serve_requests()
            self._lend_after_fg()
            self._lend_if_unable_to_ask()

    def _serve_requests(self) -> None:
        """Give the terminal to the group that asks for it. If both do, the child gets it at the next look."""
        is_job_asking = not ASKING_SIGNALS.isdisjoint(signal.sigpending())
        is_child_asking = self._request is not None
        if not (is_job_asking or is_child_asking):
            return
        # After a hang-up, a group only needs its SIGCONT, to see the error.
        if self._is_ours() or self._read_foreground() is None:
            self._hand_to(self._job if is_job_asking else self._group)
        elif not is_job_asking:
            signal_group(self._job, signal.SIGTTIN)

    def _lend_after_fg(self) -> None:
        if self._has_been_in_foreground or not self._group:
            return
        self._has_been_in_foreground = self._read_foreground() == self._job
        if self._has_been_in_foreground and not self._has_neighbours():
            self._hand_to(self._group)

    def _lend_if_unable_to_ask(self) -> None:
        """Lend the terminal once to a child that ignores SIGTTIN. Not in a script, which a neighbour's request would suspend."""
        if self._was_lent or not self._group or self._is_detached or self._is_in_script():
            return
        status = read_status(self._group)
        if status and status.ignores(signal.SIGTTIN) and self._read_foreground() == self._job:
            self._hand_to(self._group)

    def _hand_to(self, group: int) -> None:
        self._set_foreground(group)
        signal_group(group, signal.SIGCONT)
        self._resume_soon(group)
        _cancel(self._returner)
        self._is_lent = group != self._job
        if self._is_lent:
            self._was_lent = True
            self._end_request()
            self._returner = asyncio.create_task(self._return_when_idle())

    def _end_request(self) -> None:
        if self._request is not None:
            self._request.cancel()
            self._request = None

    async def _return_when_idle(self) -> None:
        """End the loan before a neighbour has to ask. That would stop a script's shell too, and suspend the script."""
        seconds = RETURN_SECONDS_MIN
        while self._has_neighbours():
            await asyncio.sleep(seconds)
            states = "S" if seconds < RETURN_BUSY_SECONDS else "SRD"
            if _can_spare_terminal(self._group, states) and self._read_foreground() == self._group:
                self._hand_to(self._job)
                return
            seconds = min(2 * seconds, RETURN_SECONDS_MAX)

    def _resume_soon(self, group: int) -> None:
        _cancel(self._resumers.get(group))
        self._resumers[group] = asyncio.create_task(self._resume(group))

    async def _resume(self, group: int) -> None:
        """Resume the processes of `group` that stop while the job is in the foreground. No shell would notice them.

        time 0  ssh gets SIGTTOU, for which it has a handler
        time 1  its group gets the terminal, and SIGCONT
        time 2  the handler stops ssh, with a signal to that process alone
        """
        for seconds in RESUME_DELAYS_SECONDS:
            await asyncio.sleep(seconds)
            if _may_have_stopped_member(group) and self._is_ours():
                signal_group(group, signal.SIGCONT)

    # -- evidence

    def _has_neighbours(self) -> bool:
        """Return whether another process of the job may use the terminal.

        A caller that waits for this process cannot. One that passes the terminal on as standard input means it for the child.
        """
        if self._is_detached:
            return True
        members = list_programs(self._job)
        if not members:  # there is no /proc, and a redirection is the only sign of a pipeline
            return not (os.isatty(0) and os.isatty(1))
        others = set(members) - {os.getpid()}
        callers = list_ancestors(os.getpid())
        if os.isatty(0):
            return not all(pid in callers or _is_filter(pid) for pid in others)
        return not all(pid in callers and is_waiting_for_child(pid) for pid in others)

    def _is_ours(self) -> bool:
        """Return whether the job has the terminal, or has lent it."""
        return self._read_foreground() == self._job or self._is_with_child()

    def _is_with_child(self) -> bool:
        """Return whether the child's group has the terminal, or has passed it on. The user's shell may have taken it instead."""
        foreground = self._read_foreground()
        if foreground is None or foreground == self._job:
            return False
        if foreground == self._group:
            return True
        if not self._is_lent:
            return False
        members = list_running(foreground)
        self._is_lent = not members or any(os.getpid() in list_ancestors(pid) for pid in members)
        return self._is_lent

    def _is_in_script(self) -> bool:
        try:
            return os.getpgid(os.getppid()) == self._job
        except OSError:  # the parent has just ended
            return False

    def _read_foreground(self) -> int | None:
        try:
            return os.tcgetpgrp(self._descriptor)
        except OSError:  # the terminal is gone
            return None

    def _set_foreground(self, group: int) -> None:
        with contextlib.suppress(OSError):  # the group has ended, or the terminal is gone
            os.tcsetpgrp(self._descriptor, group)


def _open_terminal() -> int:
    """Return a new descriptor of the controlling terminal, or -1 if there is none."""
    with contextlib.suppress(OSError):
        return os.open(os.ctermid(), os.O_RDONLY | os.O_NONBLOCK)
    try:
        os.tcgetpgrp(0)  # a chroot may lack /dev/tty
    except OSError:
        return -1
    return os.dup(0)


@contextlib.contextmanager
def _block_asking_signals() -> Iterator[None]:
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ASKING_SIGNALS)
    try:
        yield
    finally:
        # Ignoring a pending signal discards it.
        with _ignore_signal(signal.SIGTTIN), _ignore_signal(signal.SIGTTOU):
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)


@contextlib.contextmanager
def _ignore_signal(number: signal.Signals) -> Iterator[None]:
    before = signal.signal(number, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(number, before)


def _is_filter(pid: int) -> bool:
    return read_proc_file(pid, "comm").strip() in FILTERS


def _can_spare_terminal(group: int, states: str) -> bool:
    """Return whether /proc shows that all programs of `group` are in one of `states`, and would not notice a brief stop."""
    statuses = [read_status(pid) for pid in list_programs(group)]
    for status in statuses:
        if status is None or status.state not in states:
            return False
        if any(map(status.intercepts, (*ASKING_SIGNALS, signal.SIGCONT))):
            return False
    return bool(statuses)


def _may_have_stopped_member(group: int) -> bool:
    statuses = [read_status(pid) for pid in list_running(group)]
    return not statuses or any(each is not None and each.state == "T" for each in statuses)


def _cancel(task: asyncio.Task[None] | None) -> None:
    if task is not None:
        task.cancel()


def _print_wait() -> None:
    print_notice("the command is waiting for the terminal, with the lock held; `fg` continues it")
