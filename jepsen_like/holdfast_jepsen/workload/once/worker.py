"""A worker process: takes messages, runs a handler, acknowledges definite outcomes, and injects faults into itself.

Faults hit the steps of the handler, and the requests and responses of the client library.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

import holdfast
from holdfast_jepsen.checker.payments import IN_DOUBT, MISMATCH
from holdfast_jepsen.history.payments import DECLINED
from holdfast_jepsen.workload import recorder
from holdfast_jepsen.workload.once import ONCE
from holdfast_jepsen.workload.once.backend import Delivery, Request
from holdfast_jepsen.workload.once.handlers import Declined, HandlerError, Handlers

if TYPE_CHECKING:
    from holdfast_jepsen.history.payments import Order
    from holdfast_jepsen.workload.client import Client

INTERRUPTIONS: Final = ("cancel", "sigterm", "kill", "stall")
FAULTS: Final = ("raise", *INTERRUPTIONS)
"""The faults injected between handler steps. All except `raise` are also injected inside the library."""
LIBRARY_CALLS: Final = {
    recorder.ACQUIRE: "acquire",
    recorder.COMPLETE: "complete",
    recorder.RELEASE: "release",
}
RETRYABLE_ERRORS: Final = (
    HandlerError,
    holdfast.NotAcquired,
    holdfast.LockLost,
    holdfast.SessionLost,
    holdfast.Unreachable,
    holdfast.UnknownOutcome,
    holdfast.Refused,
)
"""Errors after which the queue redelivers the message. Any other error fails the run."""
STALL_LEASES: Final = 2
FINAL_TTL_MS: Final = 5_000
"""The TTL of the final deliveries, long enough that they keep their lease on a busy machine."""


class Process(Protocol):
    """The simulated or real process in which a worker runs."""

    async def send(self, request: Request) -> str:
        """Send a request to the queue, provider or ledger, and return the response.

        The request arrives even if the caller is cancelled or killed after sending it.
        """

    def count_fault(self, kind: str, step: str) -> None:
        """Record a fault before it is injected."""

    def terminate(self) -> None:
        """Send SIGTERM to the worker's process, which handles it as a program that has called `release_on_sigterm` does."""

    def kill(self) -> None:
        """End the process without any cleanup."""

    def stall(self, seconds: float) -> None:
        """Freeze the whole process, including its lease renewals."""


class Worker:
    """A payment worker, which takes orders from the queue, runs a handler on each, and injects faults into its own process."""

    def __init__(self, client: Client, process: Process) -> None:
        self._client = client
        self._process = process
        self._ttl_ms = client.rng.between(*client.mix.ttl_ms)
        self._fault_rate = 0.0
        self._is_ending = False
        self._deliveries: list[asyncio.Task[bool]] = []
        client.observe_requests(self._library_step)

    async def run(self) -> None:
        """Consume messages with one or two tasks until the process ends."""
        library = self._client.connect(self._ttl_ms)
        tasks = 2 if self._client.rng.chance(self._client.mix.pairs) else 1
        try:
            await asyncio.gather(*(self._consume(library) for _ in range(tasks)))
        except asyncio.CancelledError:
            await library.aclose()
            raise

    async def finish(self, orders: list[Order]) -> None:
        """Handle each of `orders` without injecting faults, retrying until its outcome is definite, and remove it from the list."""
        mix = self._client.mix
        library = self._client.connect(FINAL_TTL_MS * mix.pace)
        try:
            while orders:
                if await self._deliver(library, orders[0], latency=0.0):
                    del orders[0]
                else:
                    await asyncio.sleep(mix.think_ms[0] / 1000)
        finally:
            await library.aclose()

    async def _consume(self, library: holdfast.AsyncClient) -> None:
        mix, rng = self._client.mix, self._client.rng
        while True:
            await asyncio.sleep(rng.between(*mix.think_ms) / 1000)
            delivery = msgspec.json.decode(await self._process.send(Request("take")), type=Delivery)
            self._fault_rate = delivery.fault_rate
            latency = rng.between(*mix.work_ms) / 1000
            task = asyncio.ensure_future(self._deliver(library, delivery.order, latency))
            self._deliveries.append(task)
            try:
                await task
            except asyncio.CancelledError:
                if _current_task().cancelling():
                    raise  # the process is ending; otherwise only the delivery was cancelled
            finally:
                self._deliveries.remove(task)

    async def _deliver(self, library: holdfast.AsyncClient, order: Order, latency: float) -> bool:
        """Handle one message, and return whether it was acknowledged."""
        client, send = self._client, self._process.send
        wait = client.rng.choice(client.mix.waits_ms) / 1000 / client.mix.pace
        try:
            with client.lock_context() as context:
                handlers = Handlers(library, send, self._handler_step, context, wait, latency)
                outcome = await self._run_handler(handlers, order)
            await self._handler_step("before acknowledgement")
        except RETRYABLE_ERRORS:
            return False
        await send(Request("acknowledge", order, text=outcome))
        return True

    async def _run_handler(self, handlers: Handlers, order: Order) -> str:
        uses_once = self._client.mix.name == ONCE
        handle = handlers.with_once if uses_once else handlers.with_lock_and_complete
        try:
            return (await handle(order)).reference
        except Declined:
            return DECLINED
        except holdfast.InDoubt:
            return IN_DOUBT
        except holdfast.PayloadMismatch:
            return MISMATCH

    async def _handler_step(self, step: str) -> None:
        rng = self._client.rng
        if rng.chance(self._fault_rate):
            self._inject(rng.choice(FAULTS), step, _current_task())
            await asyncio.sleep(0)  # the fault takes effect before the next statement

    def _library_step(self, call: type, phase: str) -> None:
        rng = self._client.rng
        if call in LIBRARY_CALLS and self._deliveries and rng.chance(self._fault_rate):
            step, task = f"{LIBRARY_CALLS[call]} {phase}", rng.choice(self._deliveries)
            self._inject(rng.choice(INTERRUPTIONS), step, task)

    def _inject(self, kind: str, step: str, task: asyncio.Task[Any]) -> None:
        if self._is_ending:
            return
        self._is_ending = kind in ("sigterm", "kill")
        self._process.count_fault(kind, step)
        match kind:
            case "raise":
                raise HandlerError(f"injected {step}")
            case "cancel":
                task.cancel()
            case "sigterm":
                self._process.terminate()
            case "kill":
                self._process.kill()
            case "stall":
                self._process.stall(STALL_LEASES * self._ttl_ms / 1000)


def _current_task() -> asyncio.Task[Any]:
    task = asyncio.current_task()
    assert task is not None
    return task
