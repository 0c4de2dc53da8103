"""A pseudo-terminal on which a test types."""

# ruff: noqa: S603 - the tests run their own command lines

from __future__ import annotations

import contextlib
import os
import pty
import signal
import subprocess
import sys
from pathlib import Path

from kit.waiting import WITHIN_SECONDS, block_until

LOGIN = """
import os, signal, sys
for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP, signal.SIGPIPE, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU):
    signal.signal(number, signal.SIG_DFL)
os.login_tty(0)
os.execvp(sys.argv[1], sys.argv[1:])
"""
"""Runs its arguments as the leader of a session whose terminal is standard input."""


class Terminal:
    """A pseudo-terminal that runs a command as the leader of a new session."""

    def __init__(self, *words: str) -> None:
        master, slave = pty.openpty()
        os.set_blocking(master, False)
        self.device = os.fdopen(master, "r+b", buffering=0)
        self.process = subprocess.Popen([sys.executable, "-IS", "-c", LOGIN, *words], stdin=slave)
        os.close(slave)
        self._shown = b""

    def type(self, text: str) -> None:
        self.device.write(text.encode())

    def read_output(self) -> str:
        """Return everything that the terminal has shown."""
        if not self.device.closed:
            with contextlib.suppress(OSError):  # no process has the terminal open
                self._shown += self.device.read(65536) or b""
        return self._shown.decode(errors="replace")

    def wait_for_output(self, text: str) -> None:
        block_until(self.read_output, lambda shown: text in shown)

    def read_foreground(self) -> int:
        return os.tcgetpgrp(self.device.fileno())

    def end_session(self) -> None:
        """Kill the processes of this terminal's own session, and close the terminal."""
        for folder in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(ProcessLookupError):
                if os.getsid(int(folder.name)) == self.process.pid:
                    os.kill(int(folder.name), signal.SIGKILL)
        self.device.close()
        self.wait()

    def wait(self) -> int:
        return self.process.wait(WITHIN_SECONDS)
