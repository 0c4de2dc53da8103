"""The payment handlers under test, written as an application writes them, with a fault injection point between all steps."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import holdfast
from holdfast.fencing.idempotency import idempotency_uuid
from holdfast_jepsen.history.payments import DECLINED, PREFIX, Order
from holdfast_jepsen.workload.once.backend import BOOKED, Request
from holdfast_jepsen.workload.once.orders import Receipt
from holdfast_jepsen.workload.once.provider import TIMEOUT

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

RETAIN_SECONDS: Final = 24 * 3600
"""The retention of done records: longer than any run, and within the allowed maximum at any pace."""


class Declined(Exception):
    """The provider refused the order, and no money moved."""


class HandlerError(Exception):
    """A timeout, a refused ledger write or an injected error. Money may have moved."""


@dataclass(frozen=True, slots=True)
class Handlers:
    """The two alternative payment handlers for one delivered order: one uses `once`, and the other a plain lock.

    `step` is called between a handler's steps and may inject a fault. `latency` is the payment provider's response time in seconds.
    """

    library: holdfast.AsyncClient
    send: Callable[[Request], Awaitable[str]]
    step: Callable[[str], Awaitable[None]]
    context: str
    wait: float
    latency: float

    async def with_once(self, order: Order) -> Receipt:
        """Execute and book the order in a handler that the client library's `once` decorator protects from running twice."""

        @self.library.once(
            PREFIX + "{order.payment}/{order.action}",
            retain=RETAIN_SECONDS,
            lock="{order.customer}",
            recover=self._recover if order.recoverable else None,
            no_effect=(Declined,),
            wait=self.wait,
            context=self.context,
        )
        async def handle(order: Order) -> Receipt:
            grant = holdfast.current_grant()
            reference = await self._execute(order, grant.idempotency_key, grant.token)
            await self._book(order, order.customer, grant.fence)
            return Receipt(reference)

        return await handle(order)

    async def with_lock_and_complete(self, order: Order) -> Receipt:
        """Execute and book the order under a plain lock, and then mark the lock's key as done.

        This is the negative control for `with_once`: despite a fencing token and a stable idempotency key, it can pay twice.
        """
        try:
            async with self.library.lock(order.key, wait=self.wait, context=self.context) as grant:
                idempotency_key = idempotency_uuid(order.payment, order.action)
                reference = await self._execute(order, idempotency_key, grant.token)
                await self._book(order, order.key, grant.fence)
                await grant.complete(reference, retain=RETAIN_SECONDS)
                return Receipt(reference)
        except holdfast.AlreadyDone as done:
            return Receipt(done.result)

    async def _recover(self, order: Order) -> Receipt | holdfast.NotDone:
        grant = holdfast.current_grant()
        await self.step("before search")
        reference = await self.send(Request("search", order, grant.token))
        await self.step("after search")
        if not reference:
            return holdfast.NOT_DONE
        await self._book(order, order.customer, grant.fence)
        return Receipt(reference)

    async def _execute(self, order: Order, idempotency_key: str, token: int) -> str:
        await self.step("before provider")
        response = await self.send(Request("execute", order, token, idempotency_key))
        await asyncio.sleep(self.latency)
        await self.step("after provider")
        if response == DECLINED:
            raise Declined(order.key)
        if response == TIMEOUT:
            raise HandlerError(f"the provider timed out on {order.key}")
        return response

    async def _book(self, order: Order, key: str, fence: int | None) -> None:
        assert fence is not None  # only the permits of a semaphore have no fence
        response = await self.send(Request("book", order, fence, key))
        await self.step("after ledger")
        if response != BOOKED:
            raise HandlerError(f"the ledger refused {order.key}: {response}")
