"""The process supervisor that keeps the nodes of `holdfast up` running.

One task per node starts it, waits for readiness, and restarts it with exponential backoff. If a node exits with an
error before it was ever ready, the whole start is aborted. Processes and time come from a `NodeLauncher`, which tests
replace.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final, Literal, Protocol

from holdfast.cli import exit_codes

RESTART_SECONDS_MIN: Final = 1.0
"""Initial restart delay: time to read the message, yet a killed leader is back within an election or two."""
RESTART_SECONDS_MAX: Final = 30.0
"""Maximum delay between restarts of a node that keeps crashing."""
BACKOFF_RESET_SECONDS: Final = 60.0
"""Uptime after which a node's restart delay returns to the minimum."""
READY_POLL_SECONDS: Final = 0.1
SLOW_START_SECONDS: Final = 15.0
"""Time after start-up at which the supervisor reports the nodes that are still not ready."""
STOP_SECONDS_MAX: Final = 10.0
"""Time that a node gets to exit after SIGTERM before it is killed; its journal survives the kill."""


class ChildProcess(Protocol):
    """A running node process."""

    @property
    def pid(self) -> int:
        """The node's process ID."""

    async def wait(self) -> int:
        """Wait for the process to exit and return its status (negative for a signal).

        May be awaited concurrently, and again after the exit.
        """

    def terminate(self) -> None:
        """Request a graceful exit unless the process has already exited."""

    def kill(self) -> None:
        """Kill the process unless it has already exited."""


class NodeLauncher(Protocol):
    """The interface through which the supervisor starts nodes, probes their readiness and reads the time."""

    def now(self) -> float:
        """Return monotonic time in seconds."""

    async def sleep(self, seconds: float) -> None:
        """Sleep for the given number of seconds."""

    async def start(self, node: str) -> ChildProcess:
        """Start a node's process, or raise OSError."""

    async def is_ready(self, node: str) -> bool:
        """Return whether the node reports that it can serve requests; False if it does not respond."""


@dataclass(frozen=True, slots=True)
class SupervisorEvent:
    """A node lifecycle event, such as a start or a crash; fields that do not apply are None."""

    event: Literal[
        "started",
        "ready",
        "all_ready",
        "waiting",
        "died",
        "restarting",
        "refused",
        "stopping",
        "stopped",
    ]
    node: str | None = None
    pid: int | None = None
    how: str | None = None
    after_seconds: float | None = None
    nodes: tuple[str, ...] | None = None

    def as_json(self) -> dict[str, Any]:
        """Return the event's fields that are set, for `--json` output."""
        return {name: value for name, value in asdict(self).items() if value is not None}


def describe_exit_status(status: int) -> str:
    """Describe a process's exit status, such as `exit code 3` or `signal 9 (SIGKILL)`."""
    if status >= 0:
        return f"exit code {status}"
    try:
        return f"signal {-status} ({signal.Signals(-status).name})"
    except ValueError:
        return f"signal {-status}"


class Supervisor:
    """A supervisor that runs and restarts node processes until it is stopped or none is left.

    `report` is called on the event loop with every `SupervisorEvent` and must not block.
    """

    def __init__(
        self,
        nodes: Sequence[str],
        launcher: NodeLauncher,
        report: Callable[[SupervisorEvent], None],
        *,
        restart: bool = True,
    ) -> None:
        self._nodes = tuple(nodes)
        self._launcher = launcher
        self._report = report
        self._restart = restart
        self._stop = asyncio.Event()
        self._force_stop = asyncio.Event()
        self._seen_ready: set[str] = set()
        self._exit_code = exit_codes.OK

    def request_stop(self) -> None:
        """Stop all nodes gracefully, or kill them if a stop was already requested."""
        if self._stop.is_set():
            self._force_stop.set()
        else:
            self._report(SupervisorEvent("stopping"))
            self._stop.set()

    async def run(self) -> int:
        """Supervise the nodes until all have exited, and return the command's exit code.

        The code is 0 after a requested stop, the node's own if one failed to start, and 1 if all died.
        """
        reminder = asyncio.create_task(self._report_slow_start())
        try:
            async with asyncio.TaskGroup() as keepers:
                for node in self._nodes:
                    keepers.create_task(self._run_node_with_restarts(node))
        finally:
            reminder.cancel()
        if not self._stop.is_set():  # restarts are disabled and every node has died
            self._exit_code = exit_codes.FAILED
        self._report(SupervisorEvent("stopped"))
        return self._exit_code

    async def _report_slow_start(self) -> None:
        await self._launcher.sleep(SLOW_START_SECONDS)
        missing = tuple(node for node in self._nodes if node not in self._seen_ready)
        if missing:
            self._report(SupervisorEvent("waiting", nodes=missing))

    async def _run_node_with_restarts(self, node: str) -> None:
        pause = RESTART_SECONDS_MIN
        while not self._stop.is_set():
            started_at = self._launcher.now()
            try:
                child = await self._launcher.start(node)
            except OSError as error:
                self._abort_startup(
                    node, f"cannot start the node's process: {error}", exit_codes.FAILED
                )
                return
            self._report(SupervisorEvent("started", node=node, pid=child.pid))
            status = await self._wait_for_exit(node, child)
            if status is None:
                return
            self._report(
                SupervisorEvent("died", node=node, pid=child.pid, how=describe_exit_status(status))
            )
            if status > 0 and node not in self._seen_ready:
                self._abort_startup(node, describe_exit_status(status), status)
                return
            if not self._restart:
                return
            if self._launcher.now() - started_at >= BACKOFF_RESET_SECONDS:
                pause = RESTART_SECONDS_MIN
            self._report(SupervisorEvent("restarting", node=node, after_seconds=pause))
            await self._wait_for_first(self._launcher.sleep(pause), self._stop.wait())
            pause = min(pause * 2, RESTART_SECONDS_MAX)

    def _abort_startup(self, node: str, how: str, exit_code: int) -> None:
        self._report(SupervisorEvent("refused", node=node, how=how))
        if not self._stop.is_set():
            self._exit_code = exit_code
            self._stop.set()

    async def _wait_for_exit(self, node: str, child: ChildProcess) -> int | None:
        """Wait for a node to exit and return its status, or stop it on shutdown and return None."""
        readiness = asyncio.create_task(self._poll_readiness(node))
        try:
            await self._wait_for_first(child.wait(), self._stop.wait())
            if not self._stop.is_set():
                return await child.wait()
        except asyncio.CancelledError:
            child.kill()  # never leave a node behind, whatever goes wrong here
            raise
        finally:
            readiness.cancel()
        child.terminate()
        await self._wait_for_first(
            child.wait(), self._force_stop.wait(), self._launcher.sleep(STOP_SECONDS_MAX)
        )
        child.kill()
        await child.wait()
        return None

    async def _poll_readiness(self, node: str) -> None:
        while not await self._launcher.is_ready(node):
            await self._launcher.sleep(READY_POLL_SECONDS)
        self._report(SupervisorEvent("ready", node=node))
        if node not in self._seen_ready:
            self._seen_ready.add(node)
            if len(self._seen_ready) == len(self._nodes):
                self._report(SupervisorEvent("all_ready", nodes=self._nodes))

    @staticmethod
    async def _wait_for_first(*awaitables: Awaitable[object]) -> None:
        """Wait until one of the awaitables completes, then cancel the rest."""
        tasks = [asyncio.ensure_future(awaitable) for awaitable in awaitables]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
