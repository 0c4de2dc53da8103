"""Keeps the nodes of one cluster running on this machine: what `holdfast up` does.

Rule: each node has a task that starts it, waits until it is ready, and starts it again when it dies, after a pause that doubles
with each quick death. If a node exits by itself before it was ever ready (a wrong data directory, a port in use), the whole start
is given up.

Processes, HTTP and time come in through `NodeLauncher`, so that a test drives it with a clock of its own.
"""

from __future__ import annotations

import asyncio
import signal
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol

from holdfast.cli import exit_codes

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence


RESTART_SECONDS_MIN: Final = 1.0
"""The first pause: long enough to read what happened, short enough that a killed leader is back within an election or two."""
RESTART_SECONDS_MAX: Final = 30.0
"""A node that cannot stay up costs one start in half a minute, no more."""
BACKOFF_RESET_SECONDS: Final = 60.0
"""After a node has run this long, the next pause is the first one again."""
READY_POLL_SECONDS: Final = 0.1
SLOW_START_SECONDS: Final = 15.0
"""After this time a start reports which nodes are not ready."""
STOP_SECONDS_MAX: Final = 10.0
"""A node that has not ended this long after SIGTERM is killed. Its journal survives that."""


class ChildProcess(Protocol):
    """A running node process."""

    @property
    def pid(self) -> int: ...

    async def wait(self) -> int:
        """The exit status; negative for a signal. May be awaited by several, and again after the end."""
        ...

    def terminate(self) -> None:
        """Ask it to end. Harmless if it has ended."""
        ...

    def kill(self) -> None:
        """End it. Harmless if it has ended."""
        ...


class NodeLauncher(Protocol):
    """Everything outside: processes, readiness, time."""

    def now(self) -> float:
        """Seconds on a clock that never goes back."""
        ...

    async def sleep(self, seconds: float) -> None: ...

    async def start(self, node: str) -> ChildProcess:
        """Raises OSError when no process can be made."""
        ...

    async def is_ready(self, node: str) -> bool:
        """Whether the node answers that it can serve. Never raises; False if there is no response."""
        ...


@dataclass(frozen=True, slots=True)
class SupervisorEvent:
    """A change that is reported to the user. Fields that do not apply to `event` are None."""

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
        return {name: value for name, value in asdict(self).items() if value is not None}


def describe_exit_status(status: int) -> str:
    """How a process ended, in words: `exit code 3`, `signal 9 (SIGKILL)`."""
    if status >= 0:
        return f"exit code {status}"
    try:
        return f"signal {-status} ({signal.Signals(-status).name})"
    except ValueError:
        return f"signal {-status}"


class Supervisor:
    """Runs the nodes until `request_stop`, or until there is nothing left to run.

    `report` is called with every `SupervisorEvent`, from the event loop; it must not block.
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
        """End every node in an orderly way; asked a second time, at once."""
        if self._stop.is_set():
            self._force_stop.set()
        else:
            self._report(SupervisorEvent("stopping"))
            self._stop.set()

    async def run(self) -> int:
        """The exit code: 0 after a requested stop, else that of the node that refused to start, or 1 if all are dead."""
        reminder = asyncio.create_task(self._report_slow_start())
        try:
            async with asyncio.TaskGroup() as keepers:
                for node in self._nodes:
                    keepers.create_task(self._keep_running(node))
        finally:
            reminder.cancel()
        if not self._stop.is_set():  # only without restarts: one after the other has died
            self._exit_code = exit_codes.FAILED
        self._report(SupervisorEvent("stopped"))
        return self._exit_code

    async def _report_slow_start(self) -> None:
        await self._launcher.sleep(SLOW_START_SECONDS)
        missing = tuple(node for node in self._nodes if node not in self._seen_ready)
        if missing:
            self._report(SupervisorEvent("waiting", nodes=missing))

    async def _keep_running(self, node: str) -> None:
        pause = RESTART_SECONDS_MIN
        while not self._stop.is_set():
            started_at = self._launcher.now()
            try:
                child = await self._launcher.start(node)
            except OSError as error:
                self._abort_startup(node, f"no process can be started: {error}", exit_codes.FAILED)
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
        """The status with which the child ended by itself; None if it was ended here because of a stop."""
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
        """Returns when one of them is done; the others are cancelled."""
        tasks = [asyncio.ensure_future(awaitable) for awaitable in awaitables]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
