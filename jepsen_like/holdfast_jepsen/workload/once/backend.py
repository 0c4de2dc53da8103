"""The services that all payment workers share: the order queue, the simulated payment provider and the product's ledger.

Some orders of the `payment` handler go to a provider without a lookup. The handler commits a row in the shop's database before its
request, each webhook that arrives stores its event in that row, and `find` reads only the row.

Requests and responses are plain data. They travel over the simulated network, or over a socket in a test on real processes.
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

from holdfast.fencing import Stale
from holdfast_jepsen.checker import payments as checker
from holdfast_jepsen.checker.payment_outcomes import PAID_RANK, Story, rank
from holdfast_jepsen.history.payments import (
    COLLECT,
    DECLINED,
    NOT_DONE,
    PENDING,
    REVERSED,
    UNKNOWN,
    Answered,
    Booking,
    Event,
    Lookup,
    Order,
    Send,
)
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.units import MILLISECOND
from holdfast_jepsen.workload.once import PAYMENT, RECONCILED
from holdfast_jepsen.workload.once.orders import Message, OrderQueue
from holdfast_jepsen.workload.once.provider import Behaviour, Provider

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast_jepsen.workload.parameters import WorkloadParameters
    from holdfast_ledger import Payment

CURRENCY: Final = "EUR"
BOOKED: Final = "booked"
LOSSES: Final = "losses of records"
REQUEST_LIFETIME_LEASES: Final = 2
"""The time for which the provider accepts the requests of an attempt, in the shortest leases of the workload."""
CHECKOUT_CHANCE: Final = 0.04
"""The probability, at each delivery, that a customer pays on the provider's page. Only a webhook reports such a payment."""
REPLAYS_MAX: Final = 40
"""The number of orders that are replayed to the faulty workers after a loss of records. The others follow after the heal."""
RESEND_LIFETIMES: Final = 1.5
"""The `resend_for` of the `payment` handler, in request lifetimes. The provider forgets an idempotency key one lifetime later."""
RESEND_TOLERANCE: Final = 1.02
"""The factor on `resend_for` that the checker allows for the drift of the clocks."""
UNSEEN_LIFETIMES: Final = 1.75
"""The wait before `not_found` that the checker requires. It allows for an attempt that begins just after a forced release."""
BOOKING_FAILURE_CHANCE: Final = 0.1
"""The probability that a `book` fails before its commit while workers inject faults, and also that it fails after its commit."""
TROUBLED_SHARE, TROUBLED_SHARE_BEFORE_REVERSAL = 0.15, 0.6
TROUBLED_LIFETIMES: Final = 2
"""How long `book` keeps failing for a troubled order, in request lifetimes. Its outcome can then change while its key is open."""
FAILED_BEFORE_COMMIT: Final = "bookings that failed before their commit"
FAILED_AFTER_COMMIT: Final = "bookings that failed after their commit"

type Caller = Literal["message", "webhook", "reconcile", "reconcile with rerun"]


@dataclass(frozen=True, slots=True)
class Request:
    """A payment worker's request to the order queue, the payment provider or the ledger.

    `text` depends on `action`: the idempotency key for `execute`, the lock key that `token` fences for `book`, and the handler's
    outcome for `acknowledge`. `began_at` is when the attempt of an `execute` first ran `recover` or the body. `doubt` is the
    token of the attempt in doubt that the attempt of a `search` has taken over, and the search `lacks_proof` if the
    attempt in doubt lost its lock or its end is forgotten. A search that is `in_transaction` leaves a doubt until the commit.

    The `payment` handler also gives `began_at` for `book`, and the start of the call for `acknowledge`. `decided_at` is when the
    lookup before its `execute` ended. Its `book` names the `outcome`, and says whether the attempt `is_locked`.
    """

    action: Literal["take", "insert row", "execute", "search", "book", "acknowledge"]
    order: Order | None = None
    token: int = 0
    text: str = ""
    caller: Caller = "message"
    began_at: int = 0
    doubt: int | None = None
    in_transaction: bool = False
    decided_at: int = 0
    outcome: str = ""
    is_locked: bool = True
    lacks_proof: bool = False


@dataclass(frozen=True, slots=True)
class Delivery:
    """A message delivered to a worker, with the probability that the worker injects a fault at each step of handling it."""

    message: Message
    fault_rate: float


def compute_request_lifetime_ns(mix: WorkloadParameters) -> int:
    """Return the nanoseconds after the start of an attempt at which the provider begins to drop that attempt's requests."""
    return REQUEST_LIFETIME_LEASES * mix.ttl_ms[0] * MILLISECOND


def _build_behaviour(mix: WorkloadParameters) -> Behaviour:
    lifetime_ns = compute_request_lifetime_ns(mix)
    behaviour = Behaviour(
        (0, mix.ttl_ms[0] * MILLISECOND, math.inf), request_lifetime_ns=lifetime_ns
    )
    if mix.name != PAYMENT:
        return behaviour
    return replace(
        behaviour,
        key_lifetimes_ns=((RESEND_LIFETIMES * RESEND_TOLERANCE + 1) * lifetime_ns,),
        decline=0.2,
        authentication=0.6,
        reversal=0.5,
        retry=0.6,
        lag=0.4,
        unreachable=0.2,
        no_lookup=0.2,
    )


class Backend:
    """Serves the workers' requests to the order queue, payment provider and ledger, and records the outcomes for the checker."""

    def __init__(self, mix: WorkloadParameters, seed: int, now: Callable[[], int]) -> None:
        from holdfast_ledger import Ledger  # SQLAlchemy is slow to import, and few runs need it

        lease_ns = mix.ttl_ms[0] * MILLISECOND
        self.queue = OrderQueue(mix.keys, Rng(seed, "orders"), redelivery_ns=2 * lease_ns)
        self.queue.is_reconciled = mix.name in RECONCILED
        behaviour = _build_behaviour(mix)
        self.provider = Provider(behaviour, Rng(seed, "provider"), self._publish_webhook)
        self.fault_rate = 0.0
        self.worker_faults: Counter[tuple[str, str]] = Counter()
        """The number of injected worker faults, by kind and step."""
        self.has_true_wall_clocks = True
        """Whether no fault changes a wall clock. Otherwise nothing measures an outage, and `resend_for` is not checked."""
        self._now = now
        self._mix = mix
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
        self._events: dict[str, list[Event]] = {}
        """By order of the `payment` handler: its lookups, requests, bookings and answers."""
        self._rows: dict[str, str] = {}
        """By order without a lookup: the last event in the shop's row, or `UNKNOWN` if the row has none."""
        self._records_until = math.inf
        self._last_loss_at = 0
        self._booking_rng = Rng(seed, "bookings")
        self._troubled_until: dict[str, int] = {}
        self._counts: Counter[str] = Counter()

    def handle(self, request: Request) -> str:
        """Process one request atomically and return the response."""
        now = self._now()
        self.provider.advance(now)
        if request.action == "take":
            return msgspec.json.encode(Delivery(self._take(now), self.fault_rate)).decode()
        order = request.order
        assert order is not None
        match request.action:
            case "insert row":
                self._rows.setdefault(order.key, UNKNOWN)
                return ""
            case "execute":
                self._record_run(order, request, now)
                return self.provider.execute(
                    order, request.text, request.token, now, request.began_at
                )
            case "search":
                return self._search(order, request, now)
            case "book" if self._is_payment(order):
                return self._book_outcome(order, request, now)
            case "book":
                return self._book(order, request.text, request.token)
            case "acknowledge":
                self._acknowledge(Message(order, request.caller == "webhook"), request.text)
                if order == self.queue.orders[order.key]:
                    answer = request.began_at, request.text, request.in_transaction, request.token
                    self._record(order, Answered(now, *answer))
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
        """Resume orders and provider faults before a loss of records, except two faults that only a record protects against.

        Once an order's record is lost, a duplicate with a different amount looks like a new order. A search that lags or misses a
        pending payment would also let the body run again. Call this while no worker runs.
        """
        self._is_open = True
        self._records_until = self._now()
        self.queue.stop_altering()
        self.provider.resume_faults()

    def replay_after_loss(self) -> None:
        """Let the provider forget its idempotency keys, and deliver the newest orders again, whose records the store has lost."""
        self._losses += 1
        self._last_loss_at = self._now()
        if self._mix.name != PAYMENT:  # without a lookup, the keys must outlast `resend_for`
            self.provider.forget_keys()
        self.queue.replay(self._list_replays()[-REPLAYS_MAX:])

    def stop_orders(self) -> list[Message]:
        """Stop publishing orders, heal the provider, and return the final messages.

        These are a webhook for each checkout that no worker has acknowledged, and then every order created so far. After a loss of
        records, a replay of every order comes first, because `reconcile` cannot know of a doubt that was lost. The
        provider also repeats the webhook of each changed outcome that no caller has got, because a finished key gets no lookup.
        From now on, every event of a provider without a lookup reaches its row, also the receipt of a queued request.
        """
        self._is_open = False
        self.provider.heal()
        for key, order in self.queue.orders.items():
            if self._lacks_lookup(order) and self.provider.knows(order):
                self._rows[key] = self.provider.statuses.get(key, PENDING)
        unreported = [each for each in self._checkouts if each.key not in self._outcomes]
        webhooks = [Message(each, is_webhook=True) for each in unreported]
        first = self._list_replays() if self._losses else webhooks
        first += [Message(each, is_webhook=True) for each in self._list_unreported_changes()]
        return [*first, *map(Message, self.queue.orders.values())]

    def audit(self, closed: Mapping[str, str], errors: Mapping[str, str | None]) -> checker.Audit:
        """Check the payment provider's records against the ledger, the workers' outcomes and the cluster's state of each order.

        `closed` maps each order key that the cluster refuses to grant again to the reason, such as `done` or `in_doubt`.
        `errors` has the error with which the last lookup of each open key has ended.
        """
        from holdfast_ledger import Unbalanced

        self.provider.advance(math.inf)
        repeats = self.provider.unchecked_repeats
        audit = checker.check(
            checker.Evidence(
                order,
                movements=self.provider.movements.get(key, ()),
                idempotency_keys=self.provider.idempotency_keys.get(key, ()),
                booked=self._booked_amount(order),
                closed=closed.get(key),
                outcomes=self._outcomes.get(key, ()),
                altered_outcomes=self._altered_outcomes.get(key, ()),
                unchecked_repeats=() if self._lacks_lookup(order) else repeats.get(key, ()),
                is_declined=self.provider.statuses.get(key) == DECLINED,
                forbidden_runs=self._forbidden_runs.get(key, ()),
                needless_doubts=self._needless_doubts.get(key, ()),
                story=self.build_story(order, errors.get(key)) if self._is_payment(order) else None,
            )
            for key, order in self.queue.orders.items()
        )
        audit.counts.update(
            self.provider.counts
            + self.queue.counts
            + self._counts
            + Counter({LOSSES: self._losses})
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

    def _publish_webhook(self, order: Order) -> None:
        is_change = self._is_payment(order) and self.provider.has_changed_outcome(order)
        has_arrived = self.queue.publish_webhook(order, is_change=is_change)
        if self._lacks_lookup(order) and (has_arrived or not self._is_open):
            self._rows[order.key] = self.provider.statuses[order.key]

    def _list_replays(self) -> list[Message]:
        checkouts = set(self._checkouts)
        orders = self.queue.orders.values()
        return [Message(each, is_webhook=each in checkouts, is_replay=True) for each in orders]

    def _search(self, order: Order, request: Request, now: int) -> str:
        row = self._rows.get(order.key, "")
        found = (
            row if self._lacks_lookup(order) else self.provider.search(order, request.token, now)
        )
        if self._is_payment(order):
            history = request.doubt is not None, request.lacks_proof
            self._record(order, Lookup(now, request.token, found, *history))
        elif request.doubt is None and found not in ("", PENDING) and not request.in_transaction:
            self._bare_lookups.add(request.token)
        elif request.doubt in self._bare_lookups:
            self._needless_doubts.setdefault(order.key, set()).add(request.doubt)
        return found

    def _record_run(self, order: Order, request: Request, now: int) -> None:
        answered_at, outcome = self._answers.get(order.key, (math.inf, ""))
        if self._is_payment(order):
            times = request.began_at, request.decided_at
            self._record(order, Send(now, request.token, *times, request.caller == "webhook"))
        elif request.caller in ("webhook", "reconcile"):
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

    def _find_booking(self, order: Order) -> Payment | None:
        if order.action == COLLECT:
            return self._ledger.payment(order.payment)
        return self._ledger.payment(order.payment, "refund", refund_id=order.action)

    def _booked_amount(self, order: Order) -> int | None:
        row = self._find_booking(order)
        return None if row is None else row.amount

    def _acknowledge(self, message: Message, outcome: str) -> None:
        self.queue.acknowledge(message)
        order = message.order
        if order != self.queue.orders[order.key]:
            self._altered_outcomes.setdefault(order.key, []).append(outcome)
            return
        outcomes = self._outcomes.setdefault(order.key, [])
        if self._is_open and checker.references([outcome]) and not checker.references(outcomes):
            # The ledger would refuse the refunds of a reversed capture for ever.
            self.queue.follow_up(order, is_refundable=order.key not in self.provider.reversible)
        outcomes.append(outcome)
        if order.is_reconciled and outcome != NOT_DONE:
            self._answers.setdefault(order.key, (self._now(), outcome))
        if outcome == PENDING:
            self.provider.may_be_unlisted.add(order.key)

    # -- the orders of the `payment` handler

    def _is_payment(self, order: Order) -> bool:
        return order.is_reconciled and self._mix.name == PAYMENT

    def _lacks_lookup(self, order: Order) -> bool:
        """Return whether the order's provider has no lookup. Only `resend_for` protects such an order, so it needs true clocks."""
        is_eligible = self._is_payment(order) and self.has_true_wall_clocks
        return is_eligible and self.provider.lacks_lookup(order)

    def _record(self, order: Order, event: Event) -> None:
        if self._is_payment(order):
            self._events.setdefault(order.key, []).append(event)

    def _book_outcome(self, order: Order, request: Request, now: int) -> str:
        failure = self._draw_booking_failure(order, now) if self.fault_rate else ""
        response = (
            failure if failure == FAILED_BEFORE_COMMIT else self._commit_outcome(order, request)
        )
        is_committed = response == BOOKED
        if failure:
            self._counts[failure] += 1
        if is_committed and rank(request.outcome) != PAID_RANK:
            self._counts[f"bookings {request.outcome.replace('_', ' ')}"] += 1
        booking = Booking(
            now, request.token, request.began_at, request.outcome,
            is_committed, request.is_locked, self.provider.knows(order),
        )  # fmt: skip
        self._record(order, booking)
        return failure or response

    def _draw_booking_failure(self, order: Order, now: int) -> str:
        rng = self._booking_rng
        if order.key not in self._troubled_until:
            is_reversible = order.key in self.provider.reversible
            is_troubled = rng.chance(
                TROUBLED_SHARE_BEFORE_REVERSAL if is_reversible else TROUBLED_SHARE
            )
            trouble_ns = TROUBLED_LIFETIMES * compute_request_lifetime_ns(self._mix)
            self._troubled_until[order.key] = now + trouble_ns if is_troubled else 0
        if rng.chance(BOOKING_FAILURE_CHANCE):
            return FAILED_BEFORE_COMMIT
        is_failing = now < self._troubled_until[order.key] or rng.chance(BOOKING_FAILURE_CHANCE)
        return FAILED_AFTER_COMMIT if is_failing else ""

    def _commit_outcome(self, order: Order, request: Request) -> str:
        from holdfast_ledger import NotBooked

        key, fence = request.text, request.token
        if rank(request.outcome) == PAID_RANK:
            return self._book(order, key, fence)
        row: dict[str, Any] = {"payment": order.payment, "fence": fence, "exist_ok": True}
        try:
            self._ledger.raise_floor(key, fence)
        except Stale as refusal:
            return str(refusal)
        # Without a record, `book` gets the reversal of a payment that it may not have. The checker judges when that is allowed.
        with contextlib.suppress(NotBooked):
            if request.outcome == REVERSED and order.action == COLLECT:
                self._ledger.reverse_capture(key, **row)
            elif request.outcome == REVERSED:
                self._ledger.reverse_refund(key, **row, refund_id=order.action)
        return BOOKED

    def _list_unreported_changes(self) -> list[Order]:
        """Return the orders whose current status no caller has received since the last loss of records.

        Only orders that were paid on the provider's own page, or whose outcome has changed, are considered. A retried debit
        repeats a status, so it is always returned.
        """
        checkouts, unreported = set(self._checkouts), []
        for key, order in self.queue.orders.items():
            has_news = order in checkouts or self.provider.has_changed_outcome(order)
            answers = [each for each in self._events.get(key, ()) if isinstance(each, Answered)]
            reported = {each.outcome for each in answers if each.began_at > self._last_loss_at}
            if key in self.provider.retried:
                reported.clear()
            if self._is_payment(order) and has_news and self.provider.statuses[key] not in reported:
                unreported.append(order)
        return unreported

    def build_story(self, order: Order, error: str | None = None) -> Story:
        """Return what has happened so far to an order of the `payment` handler, whose key is open with `error`."""
        row, lifetime_ns = self._find_booking(order), compute_request_lifetime_ns(self._mix)
        resend_for = RESEND_LIFETIMES * RESEND_TOLERANCE * lifetime_ns
        return Story(
            self._events.get(order.key, ()),
            self.provider.statuses.get(order.key, ""),
            resend_for if self.has_true_wall_clocks else math.inf,
            UNSEEN_LIFETIMES * lifetime_ns,
            is_reversed_in_ledger=row is not None and bool(row.reversed),
            is_checkout=order in self._checkouts,
            records_until=self._records_until,
            repaid_at=self.provider.retried.get(order.key, math.inf),
            error=error,
        )
