"""Fault injection in a worker: a provider client and a ledger that stop at each step and ask whether to fail there."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from holdfast_demo.faults import Fault, Step
from holdfast_demo.message_store import Message, Order
from holdfast_demo.provider_client import ProviderClient

if TYPE_CHECKING:
    from holdfast import Grant
    from holdfast_demo.books import Books

Gate: TypeAlias = Callable[[int, Step], Fault | None]
"""Reports that a delivery has reached a step, and returns the fault to inject. Blocks, so it runs in a thread."""


class InjectedError(Exception):
    """An injected exception that simulates a bug in a handler or in a library that it calls."""


@dataclass
class DeliveryTrace:
    """The steps that a handler reached for one delivery, and its ledger write."""

    delivery: int = 0
    steps: set[Step] = field(default_factory=set)
    write: asyncio.Task[None] | None = None


class FaultInjector:
    """Injects faults into the delivery that `trace` describes."""

    def __init__(self, gate: Gate) -> None:
        self.gate = gate
        self.trace = DeliveryTrace()

    async def reach_step(self, step: Step) -> None:
        """Report `step`, and fail if a fault is due there."""
        self.trace.steps.add(step)
        fault = await asyncio.to_thread(self.gate, self.trace.delivery, step)
        if fault is None:
            return
        if fault is Fault.EXCEPTION:
            raise InjectedError(step)
        if fault is Fault.CANCELLATION and (task := asyncio.current_task()):
            task.cancel()
        # Stay at this step until the cancellation, or the director's SIGTERM, arrives.
        await asyncio.get_running_loop().create_future()


class FaultInjectingProviderClient(ProviderClient):
    """A provider client with a step before and after each call."""

    def __init__(self, url: str, timeout_seconds: float, injector: FaultInjector) -> None:
        super().__init__(url, timeout_seconds)
        self._injector = injector

    async def _execute_order(self, request: Message, idempotency_key: str) -> str:
        await self._injector.reach_step(Step.BEFORE_PROVIDER)
        reference = await super()._execute_order(request, idempotency_key)
        await self._injector.reach_step(Step.AFTER_PROVIDER)
        return reference

    async def _find_reference(self, order: Order) -> str | None:
        await self._injector.reach_step(Step.BEFORE_LOOKUP)
        reference = await super()._find_reference(order)
        await self._injector.reach_step(Step.AFTER_LOOKUP)
        return reference


class FaultInjectingLedger:
    """The calls of `AsyncLedger` that the handlers use, with a step inside and after each write."""

    def __init__(self, books: Books, injector: FaultInjector) -> None:
        self._books = books
        self._injector = injector

    async def payment(self, payment: str) -> str | None:
        """Return `payment` if it is captured, else None."""
        return payment if await asyncio.to_thread(self._books.is_captured, payment) else None

    async def capture(self, grant: Grant, *, exist_ok: bool = False, **row: Any) -> None:
        """Book a charge."""
        await self._book(grant, Message(action="collect", **row), exist_ok)

    async def refund(self, grant: Grant, *, exist_ok: bool = False, **row: Any) -> None:
        """Book a refund."""
        await self._book(grant, Message(action="refund", **row), exist_ok)

    async def _book(self, grant: Grant, row: Message, exist_ok: bool) -> None:
        trace = self._injector.trace
        gate = partial(self._injector.gate, trace.delivery, Step.IN_WRITE)
        # A thread outlives the cancellation of its caller. The shield keeps its outcome for the worker's report.
        trace.write = asyncio.create_task(
            asyncio.to_thread(self._books.book, grant, row, gate, exist_ok=exist_ok)
        )
        await asyncio.shield(trace.write)
        in_body = Step.AFTER_PROVIDER in trace.steps
        await self._injector.reach_step(Step.AFTER_WRITE if in_body else Step.AFTER_RECOVERY_WRITE)
