"""Forks the process where a mutant is first reached, so that the child continues as the mutant.

A child sends one result, the failure that killed the mutant or an empty string, and exits. It has a CPU time limit, and its
process group is killed with it.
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

RESULT_BYTES_MAX: Final = 4_000


class ForkPool:
    """A bounded pool of forked child processes, each of which runs one mutant and reports one result."""

    def __init__(self, at_once: int) -> None:
        self._results: dict[int, str] = {}
        self._at_once = at_once
        self._pipes: dict[int, tuple[int, int]] = {}
        """The mutant number and process id of each running child, by the read end of its result pipe."""
        self._result_pipe = -1

    def fork(self, number: int, seconds_max: int) -> bool:
        """Fork a child for mutant `number` with a CPU limit of `seconds_max`. Return True in the child and False in the parent."""
        while len(self._pipes) >= self._at_once:
            self._wait()
        read_end, write_end = os.pipe()
        loop = asyncio._get_running_loop()
        pid = os.fork()
        if pid:
            os.close(write_end)
            self._pipes[read_end] = number, pid
            return False
        # asyncio forgets the running loop in a forked child.
        asyncio._set_running_loop(loop)
        os.setsid()
        child_process.end_with_parent()
        os.close(read_end)
        self._result_pipe = write_end
        resource.setrlimit(resource.RLIMIT_CPU, (seconds_max, resource.RLIM_INFINITY))
        return True

    def report_and_exit(self, what: str) -> NoReturn:
        """Send the child's result to the parent, and exit the child process."""
        os.write(self._result_pipe, what.encode()[:RESULT_BYTES_MAX] or b"\0")
        os._exit(0)

    def finish(self) -> dict[int, str]:
        """Wait for all children, and return the failure that killed each mutant, by number; it is empty for a survivor."""
        while self._pipes:
            self._wait()
        results, self._results = self._results, {}
        return results

    def _wait(self) -> None:
        """Wait until at least one child has finished or hung, and record its result."""
        detectors = {
            read_end: child_process.HangDetector(pid) for read_end, (_, pid) in self._pipes.items()
        }
        while True:
            ready, _, _ = select.select(list(self._pipes), [], [], child_process.POLL_SECONDS)
            for read_end in ready:
                self._reap(read_end, os.read(read_end, RESULT_BYTES_MAX).decode(errors="replace"))
            for read_end in [
                each for each in detectors if each in self._pipes and detectors[each].is_hung()
            ]:
                self._reap(read_end, child_process.HANG_MESSAGE)
            if len(self._pipes) < len(detectors):
                return

    def _reap(self, read_end: int, result: str) -> None:
        number, pid = self._pipes.pop(read_end)
        os.close(read_end)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
        exit_code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        self._results[number] = (result or child_process.describe_death(exit_code)).strip("\0")
