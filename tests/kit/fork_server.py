"""A server that imports a node's modules once and forks for each `holdfast` command, saving a second per start.

The test sends one request and reads one response, each a line of JSON. A child is reaped only when the test asks for
its status, so its process id cannot be reused while the test may still signal it.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import Sequence

PRELOADED_MODULES: Final = (
    "holdfast.cli.app",
    "holdfast_coordinator.cli.commands.serve",
    "holdfast_coordinator.server",
    "rocksdict",
    "uvloop",
)
STARTUP_VARIABLES: Final = ("PYTHON", "LD_", "SSL_")
"""The prefixes of the environment variables that take effect before a fork."""
EXIT_SECONDS_MAX: Final = 300.0


class ForkServer:
    """The client of a fork server process, which it starts with the first command."""

    def __init__(self) -> None:
        self._environment = dict(os.environ)
        self._process: subprocess.Popen[str] | None = None
        self._lock = threading.Lock()

    def fits_environment(self) -> bool:
        """Return whether a fork would behave like a new interpreter in the current environment."""
        return all(
            os.environ.get(name) == self._environment.get(name)
            for name in os.environ.keys() | self._environment.keys()
            if name.startswith(STARTUP_VARIABLES)
        )

    async def start(self, arguments: Sequence[str], log: Path) -> ForkedProcess:
        """Run `holdfast` in a new session, with its output appended to `log`. `{parent}` stands for the server's process id."""
        context = {"environment": dict(os.environ), "directory": str(Path.cwd()), "log": str(log)}
        return ForkedProcess(
            self, await asyncio.to_thread(self.ask, arguments=arguments, **context)
        )

    def ask(self, **request: object) -> Any:
        """Send a request, and return the response."""
        with self._lock:
            if self._process is None:
                tests = str(Path(__file__).parents[1])
                program = f"import sys; sys.path.append({tests!r}); from kit.fork_server import serve; serve()"
                self._process = subprocess.Popen(  # noqa: S603 - this module
                    [sys.executable, "-P", "-c", program], env=self._environment, text=True,
                    stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True,
                )  # fmt: skip
            assert self._process.stdout is not None
            print(json.dumps(request), file=self._process.stdin, flush=True)
            response = self._process.stdout.readline()
            assert response, f"the fork server ended with status {self._process.wait()}"
            return json.loads(response)

    def close(self) -> None:
        """End the server's process."""
        if self._process is not None:
            self._process.communicate()


class ForkedProcess:
    """A child of a fork server, with the interface of `asyncio.subprocess.Process`."""

    def __init__(self, server: ForkServer, pid: int) -> None:
        self.pid = pid
        self._server = server
        self._returncode: int | None = None
        self._lock = threading.Lock()

    @property
    def returncode(self) -> int | None:
        with self._lock:
            if self._returncode is None:
                self._returncode = self._server.ask(reap=self.pid)
            return self._returncode

    async def wait(self) -> int:
        status: int = await until(
            lambda: self.returncode, lambda code: code is not None, seconds_max=EXIT_SECONDS_MAX
        )
        return status

    def send_signal(self, number: int) -> None:
        if self._returncode is not None:
            raise ProcessLookupError(f"process {self.pid} has ended with {self._returncode}")
        os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def serve() -> None:
    """Respond to requests until the test's process closes the pipe or dies."""
    for name in PRELOADED_MODULES:
        importlib.import_module(name)
    parent = str(os.getpid())
    while line := sys.stdin.readline():
        request = json.loads(line)
        if "reap" in request:
            pid, status = os.waitpid(request["reap"], os.WNOHANG)
            response = os.waitstatus_to_exitcode(status) if pid else None
        else:
            Path(request["log"]).touch()
            if not (response := os.fork()):
                _run_command(parent, **request)
                return
        print(json.dumps(response), flush=True)  # noqa: T201 - the protocol


def _run_command(
    parent: str, arguments: list[str], environment: dict[str, str], directory: str, log: str
) -> None:
    from holdfast.__main__ import main

    os.setsid()
    with Path(os.devnull).open("rb") as nothing, Path(log).open("ab") as output:
        for number, file in enumerate((nothing, output, output)):
            os.dup2(file.fileno(), number)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv = ["holdfast", *(parent if each == "{parent}" else each for each in arguments)]
    main()
