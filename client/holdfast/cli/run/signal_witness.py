"""Detects a stop signal that reaches the child command's process group without passing through this process.

    time 0   the command's group becomes the terminal's foreground group
    time 1   Ctrl-C sends SIGINT to that group only, and the command's trap exits with 0
    time 2   without a witness, this process takes the unfinished work for a success

The witness is a process in that group. It starts with all signals blocked, so they stay pending until it is asked for them.
"""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from holdfast.cli import exit_codes
from holdfast.cli.output import print_notice

_PROGRAM: Final = """
import os, signal, sys
os.read(0, 1)
for number in signal.sigpending() & set(map(int, sys.argv[1:])):
    sender = signal.sigwaitinfo([number]).si_pid if hasattr(signal, "sigwaitinfo") else None
    if number != signal.SIGTERM or sender != os.getpgrp():
        os._exit(128 + number)
os._exit(0)
"""
"""The witness's source code. It ignores SIGTERM from the group's leader, as from a script's `kill 0`; macOS names no sender."""


@contextlib.contextmanager
def witness_signals(
    leader: subprocess.Popen[bytes],
    signals: Sequence[signal.Signals],
    report: Callable[[signal.Signals], None],
) -> Iterator[None]:
    """Watch the process group of `leader` during the block, and then call `report` if the group received one of `signals`."""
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
            [sys.executable, "-I", "-S", "-c", _PROGRAM, *(str(each.value) for each in signals)],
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
