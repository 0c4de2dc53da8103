"""Helpers that fork with and without Python's fork hooks, for test programs that run in their own process."""

from __future__ import annotations

import ctypes
import faulthandler
import os
import select
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kit.waiting import block_until

if TYPE_CHECKING:
    from collections.abc import Callable

    Fork = Callable[[], int]

WITHIN_SECONDS: Final = 100
"""Only a broken test waits this long."""


def run_program(program: Path, *arguments: object) -> None:
    """Run a program that can import this module. It and its children must succeed without any output on stderr."""
    result = subprocess.run(  # noqa: S603 - our program
        [sys.executable, "-W", "ignore::DeprecationWarning", program, *map(str, arguments)],
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])},
        capture_output=True,
        text=True,
        timeout=2 * WITHIN_SECONDS,
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, ""), result.stderr


def fork_in_c() -> int:
    """Fork as uWSGI does: holding the interpreter lock, and without Python's fork hooks."""
    fork = ctypes.PyDLL(None).fork
    _wait_for_idle_threads()
    return int(fork())


def _wait_for_idle_threads() -> None:
    """Wait until no other thread runs. One that waits for the interpreter lock at the fork would hang CPython in the child."""
    others = [each for each in threading.enumerate() if each is not threading.current_thread()]
    clocks = [time.pthread_getcpuclockid(each.ident or 0) for each in others]
    samples: list[list[int]] = []

    def are_idle() -> bool:
        """Return whether all other threads are asleep and none has used CPU time since the previous call."""
        states = [Path(f"/proc/self/task/{each.native_id}/stat").read_text() for each in others]
        is_asleep = all(each.rpartition(") ")[2].startswith("S") for each in states)
        samples[:] = [*samples[-1:], [time.clock_gettime_ns(each) for each in clocks]]
        return is_asleep and len(samples) == 2 and samples[0] == samples[1]

    block_until(are_idle, seconds_max=WITHIN_SECONDS)  # the scheduler offers no event


FORKS: Final = (os.fork, fork_in_c)


def start_child(fork: Fork, work: Callable[[], object], *, finalizes: bool = False) -> int:
    """Run `work` in a child and return its process id. With `finalizes`, the child ends its interpreter normally, which is slow."""
    child = fork()
    if child == 0:
        signal.alarm(WITHIN_SECONDS)
        faulthandler.register(signal.SIGALRM, chain=True)
        work()
        (sys.exit if finalizes else os._exit)(0)
    return child


def join_child(child: int) -> None:
    """Wait for a child, which must succeed."""
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code == 0, f"the child ended with {code}"


class Baton:
    """A one-way notification between processes over a pipe, which must be created before the fork."""

    def __init__(self) -> None:
        self._read, self._write = os.pipe()

    def give(self) -> None:
        os.write(self._write, b".")

    def take(self) -> None:
        assert select.select([self._read], [], [], WITHIN_SECONDS)[0], "the other process is silent"
        os.read(self._read, 1)
