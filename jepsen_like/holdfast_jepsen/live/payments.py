"""Runs the payment workload, which tests `once` and `payment`, on real worker processes.

The fake payment provider (the backend) runs in the harness process, so its record of charges survives worker crashes. Workers
reach it over a Unix socket, with one connection per request. They inject faults by sending themselves real signals.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import socket
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

import holdfast
from holdfast_jepsen.checker.payments import Audit
from holdfast_jepsen.history.payments import PREFIX
from holdfast_jepsen.workload.once.backend import Backend, Request
from holdfast_jepsen.workload.once.worker import Worker, shorten_payment_waits

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from holdfast_jepsen.workload.client import Client

FAULT_RATE: Final = 0.02
"""The probability of a fault at each worker step. It is lower than in the simulator, because a restart takes a second."""
FAULTS_FILE: Final = "worker-faults.txt"
FINISH_SECONDS: Final = 60.0
FINISH_SECONDS_PER_ORDER: Final = 0.1


class LivePayments:
    """The payment workload of one live run: a fake payment provider, its Unix socket `address`, and the audit of its charges."""

    def __init__(self, backend: Backend, address: str, directory: Path) -> None:
        self.backend = backend
        self.address = address
        self.audit = Audit()
        self._directory = directory

    async def finish(self, client: Client, urls: list[str]) -> None:
        """Reconcile and process the orders once more through `client`, then store an audit of the provider's charges in `audit`."""
        messages = self.backend.stop_orders()
        try:
            async with asyncio.timeout(FINISH_SECONDS + FINISH_SECONDS_PER_ORDER * len(messages)):
                with shorten_payment_waits(client.mix):
                    await Worker(client, LiveProcess(self.address, self._directory)).finish(
                        messages
                    )
                self.audit = self.backend.audit(*await _closed_keys(urls))
        except TimeoutError:
            stuck = messages[0].order.key if messages else "the list of closed keys"
            self.audit.violations.append(f"{stuck}: no definite outcome after the heal")

    def worker_faults(self) -> Counter[str]:
        """Count the faults that workers injected, by kind."""
        path = self._directory / FAULTS_FILE
        lines = path.read_text().splitlines() if path.exists() else []
        return Counter(f"worker-{line.split()[0]}" for line in lines)


@contextlib.asynccontextmanager
async def serve_backend(backend: Backend, directory: Path) -> AsyncIterator[LivePayments]:
    """Serve the fake payment provider `backend` on a Unix socket, yield its `LivePayments`, and close it afterwards."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            if line := await reader.readline():  # empty if the worker was killed before it wrote
                writer.write(backend.handle(msgspec.json.decode(line, type=Request)).encode())

    # The run's own directory may exceed the 108 bytes of a socket path.
    with contextlib.closing(backend), tempfile.TemporaryDirectory() as short:
        address = f"{short}/backend"
        async with await asyncio.start_unix_server(respond, address):
            yield LivePayments(backend, address, directory)


async def _closed_keys(urls: list[str]) -> tuple[dict[str, str], dict[str, str | None]]:
    closed: dict[str, str] = {}
    errors: dict[str, str | None] = {}
    after = None
    async with holdfast.connect(urls) as library:
        while True:
            page = await library.closures(PREFIX, after=after)
            closed.update((each.key, each.by) for each in page.closed)
            errors.update((each.key, each.doubt.later_error) for each in page.closed if each.doubt)
            if (after := page.next) is None:
                return closed, errors


class LiveProcess:
    """The real `worker.Process`: lets a payment worker call the payment provider, and signal or stall its own OS process."""

    def __init__(self, address: str, directory: Path) -> None:
        self._address = address
        self._faults = directory / FAULTS_FILE

    async def send(self, request: Request) -> str:
        """Send a request to the payment backend over a new Unix socket connection, and return the response."""
        with socket.socket(socket.AF_UNIX) as connection:
            # No await before the write: a worker that wakes from a stall sends before it notices its lost lease.
            connection.connect(self._address)
            connection.sendall(msgspec.json.encode(request) + b"\n")
            connection.setblocking(False)
            reader, writer = await asyncio.open_unix_connection(sock=connection.dup())
        with contextlib.closing(writer):
            return (await reader.read()).decode()

    def count_fault(self, kind: str, step: str) -> None:
        """Append an injected fault's `kind`, and the payment `step` at which it occurred, to the workers' shared log file."""
        with self._faults.open("a") as file:
            file.write(f"{kind} {step}\n")

    def terminate(self) -> None:
        """Send SIGTERM to the current process, after installing the client library's handler that releases its locks."""
        asyncio.get_running_loop().remove_signal_handler(signal.SIGTERM)
        holdfast.release_on_sigterm()
        signal.raise_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Kill the current process with SIGKILL."""
        signal.raise_signal(signal.SIGKILL)

    def stall(self, seconds: float) -> None:
        """Block the worker's event loop for `seconds`, so that it cannot renew its lease."""
        time.sleep(seconds)
