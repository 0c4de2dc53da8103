"""Starts node subprocesses, probes their ports and readiness, and ties their lifetime to the parent's."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
import socket
import sys
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.cli.local_nodes import LocalNode
from holdfast_coordinator.cli.node_logs import NodeLogs
from holdfast_coordinator.process.parents import request_signal_on_parent_death

if TYPE_CHECKING:
    import ssl
    from collections.abc import Iterable, Mapping, Sequence
    from pathlib import Path

    import aiohttp


READINESS_TIMEOUT_SECONDS: Final = 2.0
"""Timeout of a readiness probe, after which the node counts as not ready."""


class NodeProcess:
    """A node that runs as an asyncio subprocess."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    @property
    def pid(self) -> int:
        """The node's process ID."""
        return self._process.pid

    async def wait(self) -> int:
        """Wait for the process to exit and return its status (negative for a signal)."""
        return await self._process.wait()

    def terminate(self) -> None:
        """Send SIGTERM unless the process has already exited."""
        with contextlib.suppress(ProcessLookupError):  # already exited
            self._process.terminate()

    def kill(self) -> None:
        """Send SIGKILL unless the process has already exited."""
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()


class SubprocessLauncher:
    """A launcher that starts nodes as local subprocesses and probes their readiness over HTTP.

    Use it as an async context manager, which owns the HTTP session. `--node NAME` is appended to `command`.
    `ready_urls` maps each node to a URL that returns 200 once it can serve.
    """

    def __init__(
        self,
        command: Sequence[str],
        ready_urls: Mapping[str, str],
        logs: NodeLogs,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._tls = tls
        self._logs = logs
        self._command = tuple(command)
        self._ready_urls = dict(ready_urls)
        self._http: aiohttp.ClientSession | None = None

    async def __aenter__(self) -> SubprocessLauncher:
        import aiohttp

        timeout = aiohttp.ClientTimeout(total=READINESS_TIMEOUT_SECONDS)
        connector = aiohttp.TCPConnector(ssl=True if self._tls is None else self._tls)
        self._http = aiohttp.ClientSession(timeout=timeout, connector=connector)
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._http is not None:
            await self._http.close()

    def now(self) -> float:
        """Return the event loop's monotonic time in seconds."""
        return asyncio.get_running_loop().time()

    async def sleep(self, seconds: float) -> None:
        """Sleep for the given number of seconds."""
        await asyncio.sleep(seconds)

    async def start(self, node: str) -> NodeProcess:
        """Start a node in its own process group, with its output redirected to its log.

        Ctrl-C then reaches only the supervisor, which stops the nodes gracefully.
        """
        with self._logs.open_log(node) as output:
            process = await asyncio.create_subprocess_exec(
                *self._command,
                "--node",
                node,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                process_group=0,
            )
        return NodeProcess(process)

    async def is_ready(self, node: str) -> bool:
        """Return whether the node's readiness endpoint responds with 200."""
        import aiohttp

        assert self._http is not None, "SubprocessLauncher is used outside `async with`"  # noqa: S101 -- a caller's mistake
        try:
            async with self._http.get(self._ready_urls[node]) as response:
                return response.status == 200
        except aiohttp.ClientError, TimeoutError, OSError:
            return False


def build_serve_command(config: Path, *, bootstrap: bool) -> tuple[str, ...]:
    """Build the `holdfast serve` command line for the current Python interpreter.

    `-P` keeps a module named `holdfast` in the working directory from shadowing the package.
    """
    serve = (sys.executable, "-P", "-m", "holdfast", "serve")
    options = ("--bootstrap",) if bootstrap else ()
    return (*serve, *options, "--supervised-by", str(os.getpid()), "--config", str(config))


def find_port_conflict(nodes: Iterable[LocalNode]) -> str | None:
    """Return an error message for the first node address that cannot be bound, or None.

    This early check only avoids starting half a cluster; each node detects the problem itself too.
    """
    for node in nodes:
        for what, host, port in node.listens:
            reason = _probe_listen_error(host, port, node.listen_advice)
            if reason is not None:
                return f"node {node.name} cannot listen on {host}:{port} ({what}): {reason}"
    return None


def _probe_listen_error(host: str, port: int, advice: str) -> str | None:
    # Imported here, so that `--help` works without the server's dependencies.
    from holdfast_coordinator.config.listening import explain_listen_error, is_address_absent

    try:
        family, kind, protocol, _, address = socket.getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(address)
            # Linux lets two sockets bind with SO_REUSEADDR as long as neither listens, so only listen() detects the conflict.
            probe.listen(1)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            return "the port is in use (is this cluster, or another one, running already?)"
        reason = explain_listen_error(error)
        return f"{reason}. {advice}" if is_address_absent(error) else reason
    return None


def exit_with_parent(parent: int) -> None:
    """Arrange for this process to receive SIGTERM when its parent dies (Linux only).

    This keeps the nodes of a killed supervisor from holding their ports. If the parent's process ID is no longer
    `parent`, it has already died.
    """
    if request_signal_on_parent_death(signal.SIGTERM) and os.getppid() != parent:
        os.kill(os.getpid(), signal.SIGTERM)
