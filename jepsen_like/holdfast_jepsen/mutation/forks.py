"""Mutants that go on from where they are met: the process is forked there, and its child is the mutant.

Rule: a child says one thing, what found the mutant or nothing, and ends. It has a limit of processor time. What it
began ends with it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
import select
import signal
from typing import Final, NoReturn

from holdfast_jepsen.mutation import child_process

BYTES_MAX: Final = 4_000


class Forks:
    """The children of one process."""

    def __init__(self, at_once: int) -> None:
        self._told: dict[int, str] = {}
        self._at_once = at_once
        self._pipes: dict[int, tuple[int, int]] = {}
        """What a child says -> its number, its process."""
        self._mouth = -1

    def fork(self, number: int, seconds_max: int) -> bool:
        """Whether this is the child from now on. `seconds_max`: of processor time."""
        while len(self._pipes) >= self._at_once:
            self._wait()
        ear, mouth = os.pipe()
        loop = asyncio._get_running_loop()
        pid = os.fork()
        if pid:
            os.close(mouth)
            self._pipes[ear] = number, pid
            return False
        asyncio._set_running_loop(
            loop
        )  # which asyncio knows for the process alone in which it was set
        os.setsid()
        child_process.end_with_parent()
        os.close(ear)
        self._mouth = mouth
        resource.setrlimit(resource.RLIMIT_CPU, (seconds_max, resource.RLIM_INFINITY))
        return True

    def tell(self, what: str) -> NoReturn:
        """The last that a child does."""
        os.write(self._mouth, what.encode()[:BYTES_MAX] or b"\0")
        os._exit(0)

    def finish(self) -> dict[int, str]:
        """All have ended: by number, what found the mutant; empty: nothing did."""
        while self._pipes:
            self._wait()
        told, self._told = self._told, {}
        return told

    def _wait(self) -> None:
        """Until one has ended."""
        sleeps = {ear: child_process.Sleep(pid) for ear, (_, pid) in self._pipes.items()}
        while True:
            ready, _, _ = select.select(list(self._pipes), [], [], child_process.LOOK_SECONDS)
            for ear in ready:
                self._end(
                    ear, os.read(ear, BYTES_MAX).decode(errors="replace") or "its process died"
                )
            for ear in [
                each for each in sleeps if each in self._pipes and sleeps[each].is_endless()
            ]:
                self._end(ear, child_process.ENDLESS)
            if len(self._pipes) < len(sleeps):
                return

    def _end(self, ear: int, told: str) -> None:
        number, pid = self._pipes.pop(ear)
        os.close(ear)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        self._told[number] = told.strip("\0")
