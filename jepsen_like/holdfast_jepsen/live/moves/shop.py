"""The services that the workers of a move share: a message queue, a provider without idempotency keys, and a fenced ledger.

They run in the harness, so they survive the workers. Each thread of a worker has one connection to a Unix socket, on which
it sends lines of JSON: the name of a request and its arguments. If the connection breaks, its message is delivered again.

An order either is a `payment` with a lookup, or goes to a `once` handler without one, which only its record protects.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import math
import tempfile
import time
from collections import defaultdict
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.checker import payments
from holdfast_jepsen.history.payments import DECLINED, Order
from holdfast_jepsen.live.moves.plan import CUSTOMERS, ONCE_ACTION, PAYMENT_ACTION
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.units import SECOND
from holdfast_jepsen.workload.ledger import AMOUNT, FencedLedger
from holdfast_jepsen.workload.once.provider import Behaviour, Provider

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping, Sequence

SLOW_CUSTOMER: Final = "customers/slow"
"""The customer whose charge gets its response only once `Shop.slow_charge_may_end` is set."""
ORDER_INTERVAL_SECONDS: Final = 0.08
UNSENT_ORDERS_MAX: Final = 12
"""New orders wait while this many have not reached the provider, so that a long seal does not prolong the rest of the run."""
REDELIVERY_SECONDS: Final = (0.5, 1.0, 2.0, 4.0)
"""The delays of a message after its first failures. The last one repeats."""
BEHAVIOUR: Final = Behaviour(request_lifetime_ns=5 * SECOND, rate_limit=0.0, outage=0.0)
"""The provider's faults. Queued requests and pending payments last long enough to be decided after a move."""


@dataclass(slots=True, eq=False)
class Delivery:
    """One copy of an order's message or webhook. If it has a `worker`, only that one gets it at the first try."""

    order: Order
    is_webhook: bool = False
    worker: str | None = None
    visible_at: float = 0.0
    failures: int = 0


class Queue:
    """A queue that keeps each message until a worker has finished it."""

    def __init__(self) -> None:
        self.delays: Sequence[float] = REDELIVERY_SECONDS
        self._waiting: list[Delivery] = []
        self._taken: set[Delivery] = set()

    def list_unfinished(self) -> list[Delivery]:
        """Return the messages that wait, or that a worker has."""
        return [*self._waiting, *self._taken]

    def is_idle(self) -> bool:
        """Return whether no worker has a message, and none gets one before `redeliver`."""
        return not self._taken and all(each.visible_at == math.inf for each in self._waiting)

    def publish(self, delivery: Delivery) -> None:
        """Add a message. One for a certain worker goes first."""
        self._waiting.insert(0 if delivery.worker else len(self._waiting), delivery)

    def take(self, worker: str) -> Delivery | None:
        """Return the first message that `worker` may have now."""
        now = time.monotonic()
        for delivery in self._waiting:
            if delivery.visible_at <= now and delivery.worker in (None, worker):
                self._waiting.remove(delivery)
                self._taken.add(delivery)
                return delivery
        return None

    def end(self, delivery: Delivery, *, is_finished: bool) -> None:
        """Remove a message that was taken, or deliver it again later."""
        self._taken.remove(delivery)
        delivery.worker = None
        if not is_finished:
            delay = self.delays[min(delivery.failures, len(self.delays) - 1)]
            delivery.visible_at = time.monotonic() + delay
            delivery.failures += 1
            self._waiting.append(delivery)

    def redeliver(self) -> None:
        """Make all waiting messages visible."""
        for delivery in self._waiting:
            delivery.visible_at = 0.0


class Shop:
    """The queue, the provider and the ledger of one run. New orders arrive until `stop_orders`."""

    def __init__(self, seed: int) -> None:
        self.queue = Queue()
        self.orders: dict[str, Order] = {}
        self.provider = Provider(BEHAVIOUR, Rng(seed, "provider"), self._publish_webhook)
        self.ledger = FencedLedger()
        self.slow_charge_may_end = asyncio.Event()
        self._rng = Rng(seed, "orders")
        self._request_numbers = itertools.count()
        self._next_order_at = 0.0
        self._outcomes: defaultdict[str, list[str]] = defaultdict(list)

    @contextlib.asynccontextmanager
    async def serve(self) -> AsyncIterator[str]:
        """Serve the workers during the block, and yield the path of the socket."""
        # The run's own directory may exceed the 108 bytes of a socket path.
        with tempfile.TemporaryDirectory() as short:
            async with await asyncio.start_unix_server(self._serve_thread, f"{short}/shop"):
                try:
                    yield f"{short}/shop"
                finally:
                    self.slow_charge_may_end.set()

    def send_to(self, worker: str, customer: str) -> Delivery:
        """Publish a new order without a lookup, which `worker` gets first."""
        delivery = Delivery(self._create_order(customer, has_lookup=False), worker=worker)
        self.queue.publish(delivery)
        return delivery

    def stop_orders(self) -> None:
        """End the provider's faults, let it decide every payment, and publish each order a last time.

        From now on, a message that fails waits for `Queue.redeliver`.
        """
        self._next_order_at, self.queue.delays = math.inf, (math.inf,)
        self.provider.heal()
        self.provider.advance(math.inf)
        for order in self.orders.values():
            self.queue.publish(Delivery(order))

    def audit(self, closed: Mapping[str, str]) -> payments.Audit:
        """Compare the provider, the ledger, the callers and the states of the store's `closed` keys."""
        return payments.check(
            payments.Evidence(
                order,
                self.provider.movements.get(key, ()),
                idempotency_keys=(),
                booked=AMOUNT if self.ledger.is_captured(order.payment) else None,
                closed=closed.get(key),
                outcomes=self._outcomes[key],
                is_declined=self.provider.statuses.get(key) == DECLINED,
            )
            for key, order in self.orders.items()
        )

    async def _serve_thread(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        delivery = None
        try:
            with contextlib.suppress(ConnectionError):  # the worker was killed
                async for line in reader:
                    response: object = None
                    match json.loads(line):
                        case ["take", worker]:
                            delivery = self._take(worker)
                            response = delivery and [asdict(delivery.order), delivery.is_webhook]
                        case ["end", outcome] if delivery is not None:
                            self._end(delivery, outcome)
                            delivery = None
                        case request:
                            response = await self._respond(request)
                    writer.write(f"{json.dumps(response)}\n".encode())
        finally:
            writer.close()
            if delivery is not None:
                self._end(delivery, None)

    async def _respond(self, request: list[Any]) -> str:
        now = time.monotonic_ns()
        self.provider.advance(now)
        match request:
            case ["find", key, token]:
                return self.provider.search(self.orders[key], token, now)
            case ["charge", key, token]:
                # With a new idempotency key for each request, the provider recognizes no repeat.
                order, unique = self.orders[key], str(next(self._request_numbers))
                response = self.provider.execute(order, unique, token, now, began_at=now)
                if order.customer == SLOW_CUSTOMER:
                    await self.slow_charge_may_end.wait()
                return response
            case ["book", key, fence]:
                order = self.orders[key]
                return self.ledger.capture(order.customer, order.payment, fence)
            case ["raise_floor", customer, fence]:
                return self.ledger.raise_floor(customer, fence)
        raise ValueError(f"the shop has no request {request!r}")

    def _take(self, worker: str) -> Delivery | None:
        self.provider.advance(time.monotonic_ns())
        unsent = len(self.orders) - len(self.provider.idempotency_keys)
        if time.monotonic() >= self._next_order_at and unsent < UNSENT_ORDERS_MAX:
            self._next_order_at = time.monotonic() + ORDER_INTERVAL_SECONDS
            order = self._create_order(
                self._rng.choice(CUSTOMERS), has_lookup=self._rng.chance(0.5)
            )
            self.queue.publish(Delivery(order))
            delay = self._rng.choice((0.0, self._rng.uniform(0.0, 5.0)))
            self.queue.publish(Delivery(order, visible_at=time.monotonic() + delay))
        return self.queue.take(worker)

    def _end(self, delivery: Delivery, outcome: str | None) -> None:
        self.queue.end(delivery, is_finished=outcome is not None)
        if outcome is not None:
            self._outcomes[delivery.order.key].append(outcome)

    def _create_order(self, customer: str, *, has_lookup: bool) -> Order:
        action = PAYMENT_ACTION if has_lookup else ONCE_ACTION
        order = Order(f"p{len(self.orders)}", action, customer, AMOUNT, has_lookup, has_lookup)
        self.orders[order.key] = order
        return order

    def _publish_webhook(self, order: Order) -> None:
        self.queue.publish(Delivery(order, is_webhook=True))
