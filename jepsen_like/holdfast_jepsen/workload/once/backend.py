"""The services that all payment workers share: the order queue, the simulated payment provider and the product's ledger.

Requests and responses are plain data. They travel over the simulated network, or over a socket in a test on real processes.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

import msgspec

from holdfast.fencing import Stale
from holdfast_jepsen.checker import payments as checker
from holdfast_jepsen.history.payments import COLLECT, DECLINED, PENDING, Order
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.units import MILLISECOND
from holdfast_jepsen.workload.once import RECONCILED
from holdfast_jepsen.workload.once.orders import Message, OrderQueue
from holdfast_jepsen.workload.once.provider import Behaviour, Provider

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast_jepsen.workload.parameters import WorkloadParameters

CURRENCY: Final = "EUR"
BOOKED: Final = "booked"
LOSSES: Final = "losses of records"
REQUEST_LIFETIME_LEASES: Final = 2
"""The time for which the provider accepts the requests of an attempt, in the shortest leases of the workload."""
CHECKOUT_CHANCE: Final = 0.04
"""The probability, at each delivery, that a customer pays on the provider's page. Only a webhook reports such a payment."""
REPLAYS_MAX: Final = 40
"""The number of orders that are replayed to the faulty workers after a loss of records. The others follow after the heal."""

Caller: TypeAlias = Literal["message", "webhook", "reconcile", "reconcile with rerun"]


@dataclass(frozen=True, slots=True)
class Request:
    """A payment worker's request to the order queue, the payment provider or the ledger.

    `text` depends on `action`: the idempotency key for `execute`, the lock key that `token` fences for `book`, and the handler's
    outcome for `acknowledge`. `began_at` is when the attempt of an `execute` first ran `recover` or the body. `doubt` is the
    token of the attempt in doubt that the attempt of a `search` has taken over. If that attempt is `in_transaction`, it
    leaves a doubt until the commit.
    """

    action: Literal["take", "execute", "search", "book", "acknowledge"]
    order: Order | None = None
    token: int = 0
    text: str = ""
    caller: Caller = "message"
    began_at: int = 0
    doubt: int | None = None
    in_transaction: bool = False


@dataclass(frozen=True, slots=True)
class Delivery:
    """A message delivered to a worker, with the probability that the worker injects a fault at each step of handling it."""

    message: Message
    fault_rate: float


def compute_request_lifetime_ns(mix: WorkloadParameters) -> int:
    """Return the time after the start of an attempt from which the provider drops its requests."""
    return REQUEST_LIFETIME_LEASES * mix.ttl_ms[0] * MILLISECOND


class Backend:
    """Serves the workers' requests to the order queue, payment provider and ledger, and records the outcomes for the checker."""

    def __init__(self, mix: WorkloadParameters, seed: int, now: Callable[[], int]) -> None:
        from holdfast_ledger import Ledger  # SQLAlchemy is slow to import, and few runs need it

        lease_ns = mix.ttl_ms[0] * MILLISECOND
        self.queue = OrderQueue(mix.keys, Rng(seed, "orders"), redelivery_ns=2 * lease_ns)
        self.queue.is_reconciled = mix.name in RECONCILED
        behaviour = Behaviour(
            (0, lease_ns, math.inf), request_lifetime_ns=compute_request_lifetime_ns(mix)
        )
        self.provider = Provider(behaviour, Rng(seed, "provider"), self.queue.publish_webhook)
        self.fault_rate = 0.0
        self.worker_faults: Counter[tuple[str, str]] = Counter()
        """The number of injected worker faults, by kind and step."""
        self._now = now
        self._ledger = Ledger("sqlite://")
        self._outcomes: dict[str, list[str]] = {}
        self._altered_outcomes: dict[str, list[str]] = {}
        self._is_open = True
        self._checkout_rng = Rng(seed, "checkouts")
        self._checkouts: list[Order] = []
        self._answers: dict[str, tuple[int, str]] = {}
        """By reconciled order: when a caller first reported it as done, declined or pending, and that outcome."""
        self._forbidden_runs: dict[str, list[str]] = {}
        self._bare_lookups: set[int] = set()
        """The tokens of the first attempts whose lookup failed or found an outcome, so that they can never run the body."""
        self._needless_doubts: dict[str, set[int]] = {}
        self._losses = 0

    def handle(self, request: Request) -> str:
        """Process one request atomically and return the response."""
        now = self._now()
        self.provider.advance(now)
        if request.action == "take":
            return msgspec.json.encode(Delivery(self._take(now), self.fault_rate)).decode()
        order = request.order
        assert order is not None
        match request.action:
            case "execute":
                self._check_body_may_run(order, request)
                return self.provider.execute(
                    order, request.text, request.token, now, request.began_at
                )
            case "search":
                return self._search(order, request, now)
            case "book":
                return self._book(order, request.text, request.token)
            case "acknowledge":
                self._acknowledge(Message(order, request.caller == "webhook"), request.text)
                return ""

    def look_up_as_operator(self, order: Order, token: int) -> str:
        """Find out, as an operator would, whether the payment provider executed an order, and if so book it in the ledger.

        `token` is the fencing token of the attempt whose outcome is unknown.

        Returns:
            The provider's reference, or an empty string if no money moved.
        """
        reference = self.provider.search(order, token + 1)
        if reference:
            self._book(order, order.customer, self._ledger.floor(order.customer) or token)
        return reference

    def prepare_for_loss(self) -> None:
        """Take orders, with provider faults, but without the two faults against which only the record of an order protects.

        Without its record, a message with another amount is the first of its key, and a search that misses a pending payment
        lets the body run. Call this while no worker runs.
        """
        self._is_open = True
        self.queue.stop_altering()
        self.provider.resume_faults()

    def replay_after_loss(self) -> None:
        """Let the provider forget its idempotency keys, and deliver the newest orders again, whose records the store has lost."""
        self._losses += 1
        self.provider.forget_keys()
        self.queue.replay(self._list_replays()[-REPLAYS_MAX:])

    def stop_orders(self) -> list[Message]:
        """Stop publishing orders, heal the provider, and return the final messages.

        These are a webhook for each checkout that no worker has acknowledged, and then every order created so far. After a loss of
        records, a replay of every order comes first, because `reconcile` cannot know of a doubt that was lost.
        """
        self._is_open = False
        self.provider.heal()
        unreported = [each for each in self._checkouts if each.key not in self._outcomes]
        webhooks = [Message(each, is_webhook=True) for each in unreported]
        first = self._list_replays() if self._losses else webhooks
        return [*first, *map(Message, self.queue.orders.values())]

    def audit(self, closed: Mapping[str, str]) -> checker.Audit:
        """Check the payment provider's records against the ledger, the workers' outcomes and the cluster's state of each order.

        `closed` maps each order key that the cluster refuses to grant again to the reason, such as `done` or `in_doubt`.
        """
        from holdfast_ledger import Unbalanced

        self.provider.advance(math.inf)
        audit = checker.check(
            checker.Evidence(
                order,
                movements=self.provider.movements.get(key, ()),
                idempotency_keys=self.provider.idempotency_keys.get(key, ()),
                booked=self._booked_amount(order),
                closed=closed.get(key),
                outcomes=self._outcomes.get(key, ()),
                altered_outcomes=self._altered_outcomes.get(key, ()),
                unchecked_repeats=self.provider.unchecked_repeats.get(key, ()),
                is_declined=self.provider.statuses.get(key) == DECLINED,
                forbidden_runs=self._forbidden_runs.get(key, ()),
                needless_doubts=self._needless_doubts.get(key, ()),
            )
            for key, order in self.queue.orders.items()
        )
        audit.counts.update(
            self.provider.counts + self.queue.counts + Counter({LOSSES: self._losses})
        )
        try:
            self._ledger.check_balanced()
        except Unbalanced as error:
            audit.violations.append(str(error))
        return audit

    def close(self) -> None:
        """Close the ledger."""
        self._ledger.close()

    def _take(self, now: int) -> Message:
        if self.queue.is_reconciled and self._checkout_rng.chance(CHECKOUT_CHANCE):
            self._checkouts.append(order := self.queue.create_collect())
            self.provider.accept_checkout(order, now)
        return self.queue.take(now)

    def _list_replays(self) -> list[Message]:
        checkouts = set(self._checkouts)
        orders = self.queue.orders.values()
        return [Message(each, is_webhook=each in checkouts, is_replay=True) for each in orders]

    def _search(self, order: Order, request: Request, now: int) -> str:
        found = self.provider.search(order, request.token, now)
        if request.doubt is None and found not in ("", PENDING) and not request.in_transaction:
            self._bare_lookups.add(request.token)
        elif request.doubt in self._bare_lookups:
            self._needless_doubts.setdefault(order.key, set()).add(request.doubt)
        return found

    def _check_body_may_run(self, order: Order, request: Request) -> None:
        answered_at, outcome = self._answers.get(order.key, (math.inf, ""))
        if request.caller in ("webhook", "reconcile"):
            self._forbidden_runs.setdefault(order.key, []).append(f"under a {request.caller} call")
        elif request.began_at > answered_at:
            self._forbidden_runs.setdefault(order.key, []).append(f"after the outcome {outcome}")

    def _book(self, order: Order, key: str, fence: int) -> str:
        from holdfast_ledger import Duplicate, NotCaptured, RefundRefused

        row: dict[str, Any] = {
            "payment": order.payment,
            "customer": order.customer,
            "amount": order.amount,
            "currency": CURRENCY,
            "fence": fence,
        }
        try:
            if order.action == COLLECT:
                self._ledger.capture(key, **row)
            else:
                self._ledger.refund(key, **row, refund_id=order.action)
        except Duplicate:
            return BOOKED
        except (Stale, NotCaptured, RefundRefused) as refusal:
            return str(refusal)
        return BOOKED

    def _booked_amount(self, order: Order) -> int | None:
        if order.action == COLLECT:
            row = self._ledger.payment(order.payment)
        else:
            row = self._ledger.payment(order.payment, "refund", refund_id=order.action)
        return None if row is None else row.amount

    def _acknowledge(self, message: Message, outcome: str) -> None:
        self.queue.acknowledge(message)
        order = message.order
        if order != self.queue.orders[order.key]:
            self._altered_outcomes.setdefault(order.key, []).append(outcome)
            return
        outcomes = self._outcomes.setdefault(order.key, [])
        if self._is_open and checker.references([outcome]) and not checker.references(outcomes):
            self.queue.follow_up(order)
        outcomes.append(outcome)
        if order.is_reconciled and outcome != checker.NOT_DONE:
            self._answers.setdefault(order.key, (self._now(), outcome))
        if outcome == PENDING:
            self.provider.may_be_unlisted.add(order.key)
