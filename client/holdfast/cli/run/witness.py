"""Reports the signals that a process group receives, through a helper process in that group: the *witness*.

    time 0   the child's group has the terminal
    time 1   Ctrl-C sends SIGINT to that group only, and the child's trap exits with 0
    time 2   without a witness, this process takes the unfinished work for a success

The witness also gets the SIGTTIN or SIGTTOU by which any process of the group asks for the terminal (`terminal.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import signal
import subprocess
import sys
from collections.abc import Callable
from typing import IO, Final, Self, cast

from holdfast.cli.output import print_warning
from holdfast.cli.run.process_group import WITNESS_ARGUMENT, is_witness, list_running

JOIN_SECONDS_MAX: Final = 5.0
"""The longest wait for a witness to start, which usually takes 10 ms."""

_PROGRAM: Final = """
import os, signal
os.setpgid(0, int(os.read(0, 64)))
os.write(1, bytes(1))
os.set_blocking(1, False)
signal.set_wakeup_fd(1)
reported = signal.SIGINT, signal.SIGQUIT, signal.SIGHUP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU
for number in reported:
    signal.signal(number, lambda *_: None)
signal.pthread_sigmask(signal.SIG_UNBLOCK, reported)
os.read(0, 1)
if signal.SIGTERM in signal.sigpending():
    sender = signal.sigwaitinfo([signal.SIGTERM]).si_pid if hasattr(signal, "sigwaitinfo") else None
    if sender != os.getpgrp():
        os.write(1, bytes([signal.SIGTERM]))
os._exit(0)
"""
"""The witness's source code. It writes a zero when it has joined the group, and then one byte for each signal.

It ignores SIGTERM from the group's leader, as from a script's `kill 0`; macOS names no sender.
"""


class Witness:
    """A context manager that calls `report` with the signals of a process group. SIGTERM and SIGKILL are reported at its end."""

    def __init__(self, report: Callable[[signal.Signals], None]) -> None:
        self._report = report
        self._helper: subprocess.Popen[bytes] | None = None
        self._output = -1

    def __enter__(self) -> Self:
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            self._helper = subprocess.Popen(  # noqa: S603 - a fixed program
                [sys.executable, "-IS", "-c", _PROGRAM, WITNESS_ARGUMENT],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                process_group=0,
            )
        except OSError as error:
            print_warning(
                f"cannot start {sys.executable!r} ({error.strerror}), so Ctrl-C may go unnoticed, and a prompt may hang; "
                "to interrupt the command, send SIGTERM to holdfast"
            )
        else:
            self._output = cast("IO[bytes]", self._helper.stdout).fileno()
            asyncio.get_running_loop().add_reader(self._output, self._read_reports)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return self

    def join(self, group: int) -> None:
        """Move the witness into `group`, and wait until it is there. The child may call this between fork and exec."""
        if self._helper is None or self._helper.stdin is None:
            return
        with contextlib.suppress(BrokenPipeError):  # the witness was killed
            self._helper.stdin.write(str(group).encode())
        answer = select.poll()
        answer.register(self._output, select.POLLIN)
        answer.poll(JOIN_SECONDS_MAX * 1000)

    def __exit__(self, *_: object) -> None:
        """End the witness, and report the remaining signals."""
        if self._helper is None:
            return
        asyncio.get_running_loop().remove_reader(self._output)
        self._helper.send_signal(signal.SIGCONT)  # SIGSTOP cannot be blocked
        self._report_each(self._helper.communicate()[0])
        if self._helper.returncode == -signal.SIGKILL:
            self._report(signal.SIGKILL)

    def _read_reports(self) -> None:
        numbers = os.read(self._output, 4096)
        if not numbers:
            asyncio.get_running_loop().remove_reader(self._output)
        self._report_each(numbers)

    def _report_each(self, numbers: bytes) -> None:
        for number in numbers:
            if number != 0:
                self._report(signal.Signals(number))


def list_programs(group: int) -> list[int]:
    """Return the ids of a group's processes other than zombies and witnesses, as far as /proc shows them."""
    return [pid for pid in list_running(group) if not is_witness(pid)]
