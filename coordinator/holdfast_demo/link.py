"""The protocol between a worker and the demo's main process (the director): JSON lines over an inherited socket pair.

There is no port, so no other process can connect. If either process ends, the other one reads the end of the stream.

    link   director: {"settings": {...}}                 worker: {"ready": true}
           director: {"delivery": 7, "message": {...}}   worker: a `DeliveryReport`
                     (or "webhook", or "reconcile")
           director: {"end": true}
    gate   worker: {"position": [...], "step": ...}      director: {"fault": ...}

The gate is a second socket pair, on which a worker asks which fault to inject. It is blocking, so ledger threads can use it too.
"""

from __future__ import annotations

import json
import threading
from dataclasses import dataclass
from enum import StrEnum, auto
from typing import TYPE_CHECKING, Any, Final

import msgspec

from holdfast_demo.faults import Fault, Step
from holdfast_demo.messages.message_queue import ReconcileJob, Task
from holdfast_demo.messages.message_store import Message
from holdfast_demo.provider.provider_rules import Webhook

if TYPE_CHECKING:
    import asyncio
    import socket

    from holdfast_demo.injection import Position

LINE_BYTES_MAX: Final = 16 * 1024
"""Maximum line length between director and worker: an escaped 8 KiB message plus its envelope."""

TASK_FIELDS: Final[dict[type[Task], str]] = {
    Message: "message",
    Webhook: "webhook",
    ReconcileJob: "reconcile",
}
"""The field in which the director sends each kind of task."""


@dataclass(frozen=True)
class WorkerSettings:
    """The settings that the director sends to a new worker process."""

    worker: str
    endpoints: str
    books: str
    without_fence: bool
    ttl_seconds: float
    provider: str
    provider_timeout_seconds: float
    without_once: bool


class DeliveryOutcome(StrEnum):
    """How the handler of a delivery ended."""

    DONE = auto()
    ALREADY_DONE = auto()
    PENDING = auto()
    DECLINED = auto()
    MISMATCH = auto()
    NOT_COLLECTED = auto()
    LOOKUP_FAILED = auto()
    RETRY = auto()


@dataclass
class DeliveryReport:
    """A worker's report on one delivery."""

    delivery: int
    outcome: DeliveryOutcome
    detail: str
    booked: bool = False
    """Whether the books accepted a write."""
    stale: tuple[int, int] | None = None
    """The fence of a refused write, and the highest fence that the ledger had seen."""


def parse_task(body: dict[str, Any]) -> Task:
    """Decode the payment message, webhook or reconcile job in `body`, a JSON object sent to a worker."""
    kind, name = next(each for each in TASK_FIELDS.items() if each[1] in body)
    return msgspec.convert(body[name], kind)


class LinkClosed(Exception):
    """The connection between director and worker closed, because the other process exited."""


async def receive(reader: asyncio.StreamReader) -> dict[str, Any]:
    """Read the next JSON object from the other process, or raise `LinkClosed`."""
    try:
        line = await reader.readline()
    except (ConnectionError, ValueError) as error:
        raise LinkClosed(str(error)) from None
    if not line.endswith(b"\n"):
        raise LinkClosed("the other demo process closed the connection")
    response = json.loads(line)
    if not isinstance(response, dict):
        raise LinkClosed("the other demo process sent JSON that is not an object")
    return response


async def send(writer: asyncio.StreamWriter, body: dict[str, Any] | DeliveryReport) -> None:
    """Send one JSON object to the other process, or raise `LinkClosed`."""
    try:
        writer.write(msgspec.json.encode(body) + b"\n")
        await writer.drain()
    except ConnectionError as error:
        raise LinkClosed(str(error)) from None


class FaultInjectionClient:
    """The worker's blocking connection for asking the director which fault to inject at each step."""

    def __init__(self, gate: socket.socket) -> None:
        self._socket = gate
        self._lock = threading.Lock()  # the thread of a cancelled handler may still be waiting

    def request_fault(self, position: Position, step: Step) -> Fault | None:
        """Report a step, and block until the director answers with a fault or None. Raises `LinkClosed`."""
        request = msgspec.json.encode({"position": position, "step": step})
        try:
            with self._lock:
                self._socket.sendall(request + b"\n")
                response = self._socket.recv(LINE_BYTES_MAX)
        except ConnectionError as error:
            raise LinkClosed(str(error)) from None
        if not response:
            raise LinkClosed("the demo director closed the connection")
        return msgspec.json.decode(response, type=dict[str, Fault | None])["fault"]
