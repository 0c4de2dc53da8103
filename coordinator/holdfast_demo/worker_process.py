"""The director's handle on a worker subprocess: start, messaging, suspension and termination.

Every process started here is ended here by its own pid, in any state; SIGKILL also ends a suspended process.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import socket
import sys
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final, Self

from holdfast_demo import link

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast_demo.faults import Fault

EXIT_GRACE_SECONDS: Final = 5.0
"""Grace period for a worker to close its session and exit before it is killed."""


@dataclass(eq=False, repr=False)
class WorkerProcess:
    """A running worker subprocess and its two sockets."""

    name: str
    _process: asyncio.subprocess.Process
    _tasks: tuple[asyncio.StreamReader, asyncio.StreamWriter]
    _gate: tuple[asyncio.StreamReader, asyncio.StreamWriter]
    terminated: bool = False

    @classmethod
    async def start(cls, settings: link.WorkerSettings, log: Path) -> Self:
        """Start a worker process whose output is appended to `log`."""
        link_ours, link_theirs = socket.socketpair()
        gate_ours, gate_theirs = socket.socketpair()
        numbers = (link_theirs.fileno(), gate_theirs.fileno())
        with log.open("ab") as output, link_theirs, gate_theirs:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "holdfast_demo.worker", *map(str, numbers)),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=numbers,
                start_new_session=True,  # Ctrl-C goes to the director, who then ends everything in order
            )
        try:
            tasks = await asyncio.open_connection(sock=link_ours, limit=link.LINE_BYTES_MAX)
            gate = await asyncio.open_connection(sock=gate_ours, limit=link.LINE_BYTES_MAX)
            worker = cls(settings.worker, process, tasks, gate)
            with contextlib.suppress(link.LinkClosed):  # the first `receive` reports an early death
                await worker.send({"settings": asdict(settings)})
        except BaseException:  # including cancellation: the caller cannot clean up this process yet
            process.kill()
            await process.wait()
            raise
        return worker

    async def receive(self) -> dict[str, Any]:
        """Return the next message of the worker. Raises `link.LinkClosed` when it has ended."""
        return await link.receive(self._tasks[0])

    async def send(self, body: dict[str, Any]) -> None:
        """Send a message to the worker. Raises `link.LinkClosed`."""
        await link.send(self._tasks[1], body)

    async def receive_step(self) -> dict[str, Any]:
        """Wait for the worker to report its next handler step, or raise `link.LinkClosed` if it has exited."""
        return await link.receive(self._gate[0])

    async def continue_or_inject_fault(self, fault: Fault | None = None) -> None:
        """Let the worker continue, or make it fail with `fault`. Raises `link.LinkClosed`."""
        await link.send(self._gate[1], {"fault": fault})

    async def terminate(self) -> None:
        """Send SIGTERM, and SIGKILL after a grace period, as a process supervisor does."""
        self.terminated = True
        with contextlib.suppress(ProcessLookupError):
            self._process.terminate()
        await self.wait_or_kill()

    def freeze(self) -> None:
        """Suspend the worker process with SIGSTOP."""
        self._process.send_signal(signal.SIGSTOP)

    def unfreeze(self) -> None:
        """Resume the worker process with SIGCONT."""
        self._process.send_signal(signal.SIGCONT)

    async def wait_or_kill(self) -> None:
        """Wait for the worker to exit, and kill it after the grace period."""
        try:
            await asyncio.wait_for(self._process.wait(), EXIT_GRACE_SECONDS)
        except TimeoutError:
            await self.kill()
        self._close_sockets()

    async def kill(self) -> None:
        """Kill the worker process with SIGKILL and wait for it to exit."""
        with contextlib.suppress(ProcessLookupError):  # already exited
            self._process.kill()
        await self._process.wait()
        self._close_sockets()

    def _close_sockets(self) -> None:
        for _, writer in (self._tasks, self._gate):
            writer.close()
