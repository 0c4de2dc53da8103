"""The test's end of a `worker` process."""

import asyncio
import contextlib
import json
import os
import signal
import socket
import sys
from pathlib import Path

import holdfast
from kit.waiting import WITHIN_SECONDS

from .checks import check
from .hosts import HOSTS

LINE_BYTES_MAX = 1_000_000


class WorkerProcess:
    """Sends commands to a worker, and sorts its reports into lists.

    Attributes:
        steps: What the program has noted.
        outcomes: The result of each call, or the name of its error.
        counts: The responses to the commands that count.
        heard: Log records, warnings, and any other output.
    """

    def __init__(self, process, channel):
        self.steps, self.outcomes, self.counts, self.heard = [], [], [], []
        self._process = process
        self._channel = channel

    def send(self, command, *arguments):
        self._channel.sendall(json.dumps([command, *arguments]).encode() + b"\n")

    async def read_until(self, condition, awaited):
        """Read reports until `condition()` is true. `awaited` names it in a failure."""
        while not condition():
            has_report = await self._read_report(awaited)
            last_words = self.heard[-1] if self.heard else "nothing"
            check(has_report, f"the worker crashed with {last_words}", "\n".join(self.heard))

    async def count(self, what):
        self.send(f"count_{what}")
        await self.read_until(lambda: self.counts, f"the number of {what}")
        return self.counts.pop()

    async def finish(self):
        """Let the worker close its client and exit, and read its last reports."""
        self._channel.shutdown(socket.SHUT_WR)
        while await self._read_report("its exit"):
            pass
        status = await self._process.wait()
        check(status == 0, f"the worker exited with {status}", "\n".join(self.heard))

    async def _read_report(self, awaited):
        """Read one line, and return False at the end of the output."""
        try:
            line = await asyncio.wait_for(self._process.stdout.readline(), WITHIN_SECONDS)
        except TimeoutError:
            details = "\n".join(self.heard)
            raise AssertionError(f"the worker is silent instead of {awaited}\n{details}") from None
        if line.startswith(b'["'):
            kind, value = json.loads(line)
            lists = {
                "step": self.steps,
                "outcome": self.outcomes,
                "counts": self.counts,
                "heard": self.heard,
            }
            lists[kind].append(value)
        elif line:
            self.heard.append(line.decode().rstrip())
        return bool(line)


@contextlib.asynccontextmanager
async def start_worker(usage, host, **shop_options):
    """Run a worker during the block. If it has not finished by then, kill it and its child."""
    arguments = {"usage": usage, "host": host, "package": holdfast.__file__, **shop_options}
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                *HOSTS[host].python_options,
                "programs.worker",
                json.dumps(arguments),
                cwd=Path(__file__).parents[1],
                stdin=theirs,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
                limit=LINE_BYTES_MAX,
                process_group=0,
            )
        try:
            yield WorkerProcess(process, ours)
        finally:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):  # it has just exited
                    os.killpg(process.pid, signal.SIGKILL)
            await process.communicate()
