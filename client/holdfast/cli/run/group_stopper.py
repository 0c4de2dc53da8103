"""Ends the child and its descendants before its lease can end, even if `holdfast` itself is killed, suspended or blocked.

A helper process reads the lease's deadline from a pipe after each renewal. With a TTL of 10 s and a grace period of 5 s:

    0.0 s   the last renewal is sent; all further ones fail
    6.6 s   a third of the TTL is left, which is less than the grace period: the helper sends SIGTERM
    9.9 s   the helper sends SIGKILL; if renewals have resumed, it does so only at the end of the grace period
    10.0 s  the store may grant the lock to the next holder

If this process dies, the pipe closes, and the helper sends SIGTERM at once. It sends SIGKILL instead if the group already had a
SIGTERM from this process, or if this command is nested in another one, whose signals may not reach the inner child:

    time 0  the outer lease ends, and the inner `holdfast` gets SIGKILL; under `--grace 0`, it has seen no SIGTERM
    time 1  the outer lock has a new holder, so the inner child must get no grace period

The alternative, PR_SET_PDEATHSIG, works only on Linux, knows no deadline, and misses grandchildren. A process that starts a
session, as daemons do, is not covered (`descendants.py`). Nor is a process of another user, which only root may signal.
`su -c` starts a session, and so does `sudo` when it uses a terminal of its own. A setuid program that changes its real user is
another user's process.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, Self

from holdfast.cli.output import print_warning
from holdfast.cli.run.descendants import Descendants
from holdfast.cli.run.process_group import describe_forbidden, is_witness, list_running, read_status
from holdfast.locks.sessions.lease import RISK_FRACTION, Lease
from holdfast.runtime.boot_clock import boot_seconds
from holdfast.runtime.clock import BootClock

RENEWAL_POLL_SECONDS: Final = 0.01
"""The time between two looks at a lease whose renewal is due. It is 1 % of the shortest TTL."""
EXTRA_RENEWAL_POLL_SECONDS: Final = 0.25
"""The longest time between two looks at a lease, which extra renewals extend ahead of schedule."""

_PROGRAM: Final = """
import importlib, os, signal, sys, types
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
module = os.environ["STOPPER_MODULE"]
package = types.ModuleType(module.partition(".")[0])
package.__path__ = [os.environ["STOPPER_PACKAGE"]]
sys.modules[package.__name__] = package
importlib.import_module(module).main()
"""
"""Starts `stopper_helper.py` without running the package's `__init__.py`, which imports third-party packages."""
_PROGRAM_VARIABLES: Final = {
    "STOPPER_PACKAGE": str(Path(__file__).absolute().parents[2]),
    "STOPPER_MODULE": "holdfast.cli.run.stopper_helper",
}
"""Where the helper finds its code. As arguments, these would put "holdfast" into its command line."""


class GroupStopper:
    """A helper process that stops the child and its descendants when `lease` is about to end, or when this process dies.

    Use it as a context manager around the child's lifetime. `grace` is the longest time between SIGTERM and SIGKILL, in seconds.
    `stopping` is called, at the latest when the block ends, if the group was signalled. It may be called more than once.
    `environment` is that of the child.
    """

    def __init__(
        self,
        lease: Lease,
        grace: float,
        stopping: Callable[[], None],
        environment: Mapping[str, str],
    ) -> None:
        self.descendants: Final = Descendants.of_next_child()
        self._environment = environment
        self.grace: Final = grace
        self.group = 0
        self._lease, self._stopping = lease, stopping
        self._skips_grace = _is_nested()
        """Whether the group gets SIGKILL as soon as this process dies."""
        self._has_warned = False
        self._helper: subprocess.Popen[bytes] | None = None
        self._follower: asyncio.Task[None] | None = None

    def __enter__(self) -> Self:
        warning = min(self.grace, self._lease.ttl * RISK_FRACTION)
        # The path of a virtual environment may contain "holdfast", and a kill by that name must miss the helper.
        python = os.path.realpath(sys.executable)
        processes = (os.getpid(), self.descendants.session, *self.descendants.foreign_groups)
        arguments = map(str, (self.grace, warning, *processes))
        try:
            self._helper = subprocess.Popen(  # noqa: S603 - a fixed program and numbers
                [python, "-IS", "-c", _PROGRAM, *arguments],
                env={**self._environment, **_PROGRAM_VARIABLES},
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                cwd="/",
                # The helper must survive a SIGKILL or SIGSTOP sent to this process's group.
                start_new_session=True,
            )
        except OSError as error:
            print_warning(
                f"cannot start {python!r} ({error.strerror}), so the command runs on if holdfast is killed"
            )
        else:
            for pipe in filter(None, (self._helper.stdin, self._helper.stdout)):
                os.set_blocking(pipe.fileno(), False)
        return self

    def prepare_child(self) -> None:
        """In the child, between fork and exec: tell the helper of the new group, so that the program never runs unwatched."""
        if boot_seconds() >= self._lease.deadline:  # a fork waits for a busy SQLite store
            signal.raise_signal(signal.SIGKILL)
        self.group = os.getpgrp()
        self._send_state()

    def register_process_group(self, group: int) -> None:
        """Record the group of the child that has started, and keep its deadline up to date."""
        self.group = group
        self.descendants.add_group(group)
        self._follower = asyncio.create_task(self._follow_lease())

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to the descendants from this process, and warn if some may not get it."""
        if number == signal.SIGTERM:
            self._skips_grace = True
            self._send_state()
        self.descendants.send_signal(number)
        self.warn_of_forbidden_members()

    def describe_forbidden(self) -> str | None:
        """Name the descendants that neither this process nor the helper may signal, or return None if none is found."""
        self.descendants.find()
        descriptions = map(describe_forbidden, sorted(self.descendants.groups))
        return " and ".join(filter(None, descriptions)) or None

    def warn_of_forbidden_members(self) -> None:
        """Warn, at most once, if there are descendants that neither this process nor the helper may signal."""
        if self._has_warned or (forbidden := self.describe_forbidden()) is None:
            return
        self._has_warned = True
        print_warning(
            f"cannot stop all of the command: may not signal {forbidden}, which can outlive the lock; "
            "stop them as that user, and put sudo or su before holdfast"
        )

    def __exit__(self, *_: object) -> None:
        """End the helper process, and call `stopping` if it has signalled the group."""
        if self._follower is not None:
            self._follower.cancel()
        if self._helper is not None:
            with self._helper:
                self._helper.kill()
                self._helper.wait()
                self._read_report()

    async def _follow_lease(self) -> None:
        """Pass each renewal on to the helper. Kill the group at the deadline too, in case the helper is gone."""
        lease, clock = self._lease, BootClock()
        while (now := boot_seconds()) < lease.deadline:
            self._send_state()
            self._read_report()
            self.descendants.forget_ended_groups()
            look_at = min(lease.renewal_due_at(), now + EXTRA_RENEWAL_POLL_SECONDS)
            await clock.sleep_until(max(look_at, now + RENEWAL_POLL_SECONDS))
        self.send_signal(signal.SIGKILL)
        self._stopping()

    def _read_report(self) -> None:
        if self._helper is not None and self._helper.stdout and self._helper.stdout.read(1):
            self._stopping()
            self.warn_of_forbidden_members()

    def _send_state(self) -> None:
        if self._helper is not None and self._helper.stdin is not None:
            # A fixed width, so that no read of the helper ends inside a line.
            line = f"{self.group} {self._lease.deadline} {self._skips_grace:d}".ljust(64)
            # If the helper was killed, `_follow_lease` still keeps the deadline.
            with contextlib.suppress(BrokenPipeError):
                self._helper.stdin.write(line.encode())


def _is_nested() -> bool:
    """Return whether this process runs under another command's lock. The outer witness shows that even after `env -i`."""
    if "HOLDFAST_DEADLINE" in os.environ:
        return True
    members = list_running(os.getpgrp())
    witnesses = [read_status(pid) for pid in members if is_witness(pid)]
    # Under a terminal, each command also has a witness in its own group.
    return any(each is not None and each.parent not in members for each in witnesses)
