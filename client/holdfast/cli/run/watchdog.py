"""Stops the child of `holdfast lock` if `holdfast lock` itself is killed (SIGKILL, out of memory).

    time 0   a shell starts and reads from a pipe whose write end only this process holds
    time 1   the child starts, and the shell receives its process group
    time 2   either this process reports the end of the group and the shell exits, or this process dies and the pipe closes:
             the shell then sends SIGTERM to the group, and SIGKILL after the grace period

The alternative, PR_SET_PDEATHSIG, works only on Linux, misses grandchildren, is reset by setuid programs, and must be
set between fork and exec, where a threaded process may hang. A child that moves to another group or session, as daemons
do, is not covered.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
from typing import Final, Self

SHELL: Final = "/bin/sh"
_SCRIPT: Final = """
read -r group || exit 0
read -r ended && exit 0
kill -s TERM -- "-$group"
kill -s CONT -- "-$group"
tenths=$1
while [ "$tenths" -gt 0 ] && kill -s 0 -- "-$group"; do
  sleep 0.1
  tenths=$((tenths - 1))
done
kill -s KILL -- "-$group"
"""


class Watchdog:
    """A helper process that kills the child command if this process dies.

    Use it as a context manager around the child's lifetime. `grace` is the time between SIGTERM and SIGKILL, in
    seconds.
    """

    def __init__(self, grace: float) -> None:
        self._grace_deciseconds = round(grace * 10)
        self._shell: subprocess.Popen[bytes] | None = None
        self._is_watching = False

    def __enter__(self) -> Self:
        # In an image without a shell, the child runs without a watchdog.
        with contextlib.suppress(FileNotFoundError):
            self._shell = subprocess.Popen(  # noqa: S603 - a fixed script and a number
                [SHELL, "-c", _SCRIPT, "sh", str(self._grace_deciseconds)],
                bufsize=0,
                stdin=subprocess.PIPE,
                # Do not keep the child's output pipe open.
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
                env={"PATH": os.defpath},
                # The shell must survive a SIGKILL sent to this process's group.
                start_new_session=True,
            )
        return self

    def register_process_group(self, group: int) -> None:
        """Register the process group to kill if this process dies."""
        self._is_watching = True
        self._send_line(f"{group}\n")

    def __exit__(self, *_: object) -> None:
        """Dismiss the watchdog process and wait for it to exit."""
        if self._is_watching:
            self._send_line("ended\n")
        if self._shell is not None:
            self._shell.communicate()

    def _send_line(self, line: str) -> None:
        if self._shell is not None and self._shell.stdin is not None:
            # The shell was killed: the command continues without it.
            with contextlib.suppress(BrokenPipeError):
                self._shell.stdin.write(line.encode())
