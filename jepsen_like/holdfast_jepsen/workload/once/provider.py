"""A simulated payment provider with its own records, which declines, times out, and forgets idempotency keys.

For a reconciled order it also queues requests, limits their rate, has outages, decides payments later, and sends webhooks. It drops
such a request once its attempt is older than `request_lifetime_ns`, and remembers its key for at least that long. These are the
assumptions behind `reopen_after`, and under them no second charge is excused.

For the `payment` handler, outcomes also change: a decline may succeed after authentication, and a payment may be reversed.
A declined or reversed debit may be retried once under its id, and the result of that retry is final. Searches lag behind these
changes, and the requests of some orders are lost for a long time.

Fencing tokens are recorded for the checker only: like a real provider, this one accepts a request from any worker.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import Counter
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.history.payments import DECLINED, PENDING, REVERSED, Movement

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.history.payments import Order
    from holdfast_jepsen.rng import Rng

TIMEOUT: Final = "timeout"
RATE_LIMITED: Final = "rate limited"
PENDING_LIFETIMES_MAX: Final = 2
"""The longest time for which a payment is pending, in request lifetimes."""
CHANGE_LIFETIMES_MAX: Final = 2
"""The longest time until a decline succeeds, a payment is reversed or a debit is retried, in request lifetimes."""
PROMPT_REVERSAL_SHARE: Final = 0.5
"""The share of the reversals that follow their payment at once, so that no search sees it as paid."""
LAG_LIFETIMES: Final = 1
"""The age of the state that a lagging search sees, in request lifetimes."""
SEARCH_TIMEOUT_CHANCE: Final = 0.25
"""The probability that a search times out around a loss of records, so that many lookups before a first attempt fail."""


@dataclass(frozen=True, slots=True)
class Behaviour:
    """The payment provider's fault settings. A `float` is a probability, for each request unless stated otherwise.

    Each key's lifetime is drawn from `key_lifetimes_ns`. The fields from `request_lifetime_ns` on apply only to reconciled orders.
    """

    key_lifetimes_ns: tuple[float, ...] = (math.inf,)
    decline: float = 0.1
    timeout_before: float = 0.05
    timeout_after: float = 0.15
    request_lifetime_ns: int = 1
    queued: float = 0.25
    """The probability that a request times out, and is executed later within its lifetime."""
    rate_limit: float = 0.05
    rate_limit_while_queued: float = 0.8
    outage: float = 0.01
    """The probability that an outage begins, in which requests and searches time out for up to one request lifetime."""
    pending: float = 0.3
    bounce: float = 0.4
    """The probability that a pending payment ends as declined."""
    unlisted: float = 0.7
    """The probability that a search misses a pending payment that is in `Provider.may_be_unlisted`."""
    search_timeout: float = 0.0
    authentication: float = 0.0
    """The probability that a declined payment succeeds later."""
    reversal: float = 0.0
    """The probability that a payment is reversed later."""
    retry: float = 0.0
    """The probability that a declined or reversed debit is pending again later."""
    lag: float = 0.0
    """The probability that a search sees the state of `LAG_LIFETIMES` ago, even if an earlier search saw a newer state."""
    unreachable: float = 0.0
    """The probability that all requests of an order are lost until the provider is healed."""
    no_lookup: float = 0.0
    """The probability that an order cannot be searched for, so that only responses and webhooks report it."""


class Provider:
    """A simulated payment provider, which executes charges and refunds and records the money that moved.

    It calls `send_webhook` whenever the status of a reconciled order changes.
    """

    def __init__(
        self,
        behaviour: Behaviour,
        rng: Rng,
        send_webhook: Callable[[Order], None] = lambda order: None,
    ) -> None:
        self.movements: dict[str, list[Movement]] = {}
        self.statuses: dict[str, str] = {}
        """By reconciled order: `PENDING`, `DECLINED`, `REVERSED` or the reference of its transfer."""
        self.reversible: set[str] = set()
        """The orders whose reversal has been scheduled."""
        self.retried: dict[str, float] = {}
        """By order whose debit is or was pending again: when that retry succeeded, or infinity."""
        self.may_be_unlisted: set[str] = set()
        """The orders that Holdfast has stored as pending. Before that, a search that missed one would cause a second charge."""
        self.idempotency_keys: dict[str, set[str]] = {}
        """The keys that the requests of each order carried."""
        self.unchecked_repeats: dict[str, list[int]] = {}
        """By order: the tokens that repeated a request which was not refused, although nobody had searched for it since."""
        self.counts: Counter[str] = Counter()
        self._behaviour = self._faulty_behaviour = behaviour
        self._rng = rng
        self._send_webhook = send_webhook
        self._responses: dict[str, tuple[str, int, float]] = {}
        """By idempotency key: the first response, when it was given, and when it is forgotten."""
        self._searched_by: dict[str, int] = {}
        """By order: the highest token whose search found nothing."""
        self._unrefused: dict[str, set[int]] = {}
        """By order: the tokens of the requests that were neither declined nor rate limited."""
        self._queued: Counter[str] = Counter()
        self._changes: dict[str, list[tuple[int, str]]] = {}
        """By reconciled order: each status, with the time from which it held."""
        self._is_unreachable: dict[str, bool] = {}
        self._lacks_lookup: dict[str, bool] = {}
        self._outage_ends_at = 0
        self._timers: list[tuple[int, int, Callable[[int], object]]] = []
        self._timer_numbers = itertools.count()

    def advance(self, now: float) -> None:
        """Execute the queued requests and decide the pending payments that are due at `now`."""
        while self._timers and self._timers[0][0] <= now:
            due_at, _, action = heapq.heappop(self._timers)
            action(due_at)

    def heal(self) -> None:
        """End the provider's faults. Queued requests and pending payments still finish on schedule, but no outcome changes."""
        self._outage_ends_at = 0
        self.may_be_unlisted -= self.retried.keys()  # their last webhook must find the retry
        self._behaviour = replace(
            self._behaviour,
            timeout_before=0.0,
            timeout_after=0.0,
            queued=0.0,
            rate_limit=0.0,
            outage=0.0,
            search_timeout=0.0,
            pending=0.0,
            authentication=0.0,
            reversal=0.0,
            retry=0.0,
            lag=0.0,
            unreachable=0.0,
        )

    def resume_faults(self) -> None:
        """Undo `heal`, but let searches time out more often instead of lagging or missing a pending payment."""
        self._behaviour = replace(
            self._faulty_behaviour, unlisted=0.0, lag=0.0, search_timeout=SEARCH_TIMEOUT_CHANCE
        )

    def forget_keys(self) -> None:
        """Make the provider forget each known idempotency key as soon as the key is older than `request_lifetime_ns`.

        Younger keys are kept, because a request in flight may still need them.
        """
        lifetime_ns = self._behaviour.request_lifetime_ns
        self._responses = {
            key: (response, given_at, min(forgotten_at, given_at + lifetime_ns))
            for key, (response, given_at, forgotten_at) in self._responses.items()
        }

    def execute(
        self, order: Order, idempotency_key: str, token: int, now: int, began_at: int = 0
    ) -> str:
        """Charge or refund the order's amount, for an attempt that began at `began_at`.

        Returns:
            The provider's reference for the transfer, `DECLINED`, `PENDING`, `RATE_LIMITED` or `TIMEOUT`.
        """
        self.idempotency_keys.setdefault(order.key, set()).add(idempotency_key)
        unrefused = self._unrefused.setdefault(order.key, set())
        if any(self._searched_by.get(order.key, 0) <= each < token for each in unrefused):
            self.unchecked_repeats.setdefault(order.key, []).append(token)
        response = ""
        if order.is_reconciled:
            response = self._refuse_or_queue(order, idempotency_key, token, now, began_at)
        response = response or self._respond(order, idempotency_key, token, now)
        if response not in (DECLINED, RATE_LIMITED):
            unrefused.add(token)
        return response

    def accept_checkout(self, order: Order, now: int) -> None:
        """Take a payment that the customer has made on the provider's own page, without any request of a worker."""
        self.counts["checkouts"] += 1
        self._decide(order, 0, now)

    def knows(self, order: Order) -> bool:
        """Return whether a request of a reconciled order has been executed, or waits in the queue."""
        return order.key in self.statuses or self._queued[order.key] > 0

    def lacks_lookup(self, order: Order) -> bool:
        """Return whether `search` is unavailable for an order. The first call for the order decides that."""
        if order.key not in self._lacks_lookup:
            self._lacks_lookup[order.key] = self._occurs(self._behaviour.no_lookup)
        return self._lacks_lookup[order.key]

    def search(self, order: Order, token: int, now: int = 0) -> str:
        """Return the reference of the order's first transfer, or an empty string if nothing is found.

        For a reconciled order, the result may also be `DECLINED`, `PENDING`, `REVERSED` or `TIMEOUT`.
        """
        if not order.is_reconciled:
            movements = self.movements.get(order.key)
            found = movements[0].reference if movements else ""
        elif self._is_down(now) or self._occurs(self._behaviour.search_timeout):
            return TIMEOUT
        else:
            found = self._read_status(order, now)
            may_miss = found == PENDING and order.key in self.may_be_unlisted
            if may_miss and self._rng.chance(self._behaviour.unlisted):
                self.counts["searches that missed a pending payment"] += 1
                return ""
        self.counts["searches with a result" if found else "searches without a result"] += 1
        if not found:
            self._searched_by[order.key] = max(token, self._searched_by.get(order.key, 0))
        return found

    def _read_status(self, order: Order, now: int) -> str:
        status = self.statuses.get(order.key, "")
        if not self._occurs(self._behaviour.lag):
            return status
        seen_at = now - LAG_LIFETIMES * self._behaviour.request_lifetime_ns
        older = ["", *(each for at, each in self._changes.get(order.key, ()) if at <= seen_at)]
        self.counts["searches that lagged"] += older[-1] != status
        return older[-1]

    def _refuse_or_queue(
        self, order: Order, idempotency_key: str, token: int, now: int, began_at: int
    ) -> str:
        """Return the provider's response if it refuses or queues a request, or an empty string if it executes the request now."""
        behaviour, rng = self._behaviour, self._rng
        expires_at = began_at + behaviour.request_lifetime_ns
        if self._is_down(now) or now >= expires_at:
            return TIMEOUT
        if behaviour.unreachable and self._is_unreachable.setdefault(
            order.key, rng.chance(behaviour.unreachable)
        ):
            self.counts["requests of unreachable orders"] += 1
            return TIMEOUT
        is_behind = self._queued[order.key] > 0
        if rng.chance(behaviour.rate_limit_while_queued if is_behind else behaviour.rate_limit):
            self.counts["rate limits behind a queued request" if is_behind else "rate limits"] += 1
            return RATE_LIMITED
        if not rng.chance(behaviour.queued):
            return ""

        def dequeue(due_at: int) -> None:
            self._queued[order.key] -= 1
            self._process(order, idempotency_key, token, due_at)

        self.counts["queued requests"] += 1
        self._queued[order.key] += 1
        self._schedule(rng.between((now + expires_at) // 2, expires_at - 1), dequeue)
        return TIMEOUT

    def _is_down(self, now: int) -> bool:
        if now >= self._outage_ends_at and self._rng.chance(self._behaviour.outage):
            self.counts["outages"] += 1
            self._outage_ends_at = now + self._rng.between(1, self._behaviour.request_lifetime_ns)
        return now < self._outage_ends_at

    def _occurs(self, chance: float) -> bool:
        """Return True with probability `chance`. A chance of 0 draws no random number, so it does not affect other workloads."""
        return chance > 0 and self._rng.chance(chance)

    def _respond(self, order: Order, idempotency_key: str, token: int, now: int) -> str:
        if self._rng.chance(self._behaviour.timeout_before):
            self.counts["timeouts before processing"] += 1
            return TIMEOUT
        response = self._process(order, idempotency_key, token, now)
        if self._rng.chance(self._behaviour.timeout_after):
            self.counts["timeouts after processing"] += 1
            return TIMEOUT
        return response

    def _process(self, order: Order, idempotency_key: str, token: int, now: int) -> str:
        response, _, forgotten_at = self._responses.get(idempotency_key, ("", 0, 0))
        if response:
            self.counts["keys replayed" if now < forgotten_at else "keys forgotten"] += 1
        if now >= forgotten_at:
            response = self._decide(order, token, now)
            lifetime = self._rng.choice(self._behaviour.key_lifetimes_ns)
            if order.is_reconciled:
                lifetime = max(lifetime, self._behaviour.request_lifetime_ns)
            self._responses[idempotency_key] = response, now, now + lifetime
        return response

    def _decide(self, order: Order, token: int, now: int) -> str:
        behaviour, rng = self._behaviour, self._rng
        if rng.chance(behaviour.decline):
            return self._decline(order, token, now)
        if not (order.is_reconciled and rng.chance(behaviour.pending)):
            return self._move(order, token, now)
        delay = rng.between(1, PENDING_LIFETIMES_MAX * behaviour.request_lifetime_ns)
        self._schedule(now + delay, lambda at: self._end_pending(order, token, at))
        return self._set_status(order, PENDING, now)

    def _end_pending(self, order: Order, token: int, now: int) -> None:
        if self._rng.chance(self._behaviour.bounce):
            self.counts["pending payments that bounced"] += 1
            self._decline(order, token, now)
        else:
            self.counts["pending payments that succeeded"] += 1
            self._move(order, token, now)

    def _decline(self, order: Order, token: int, now: int) -> str:
        def authenticate(due_at: int) -> None:
            if self._behaviour.authentication:
                self.counts["declines that succeeded"] += 1
                self._move(order, token, due_at)

        if order.is_reconciled and self._occurs(self._behaviour.authentication):
            self._schedule_change(now, authenticate)
        else:
            self._plan_retry(order, token, now)
        return self._set_status(order, DECLINED, now)

    def _reverse(self, order: Order, token: int, now: int) -> None:
        if self._behaviour.reversal:
            self.counts["reversals"] += 1
            self._plan_retry(order, token, now)
            self._set_status(order, REVERSED, now)

    def _plan_retry(self, order: Order, token: int, now: int) -> None:
        def begin(due_at: int) -> None:
            if self._behaviour.retry:
                failure, self.retried[order.key] = self.statuses[order.key], math.inf
                self._set_status(order, PENDING, due_at)
                self._schedule_change(due_at, lambda at: end(failure, at))

        def end(failure: str, due_at: int) -> None:
            if self._rng.chance(self._behaviour.bounce):
                self.counts["retries that failed"] += 1
                self._set_status(order, failure, due_at)
                return
            self.counts[f"{failure} debits that a retry has paid"] += 1
            self.retried[order.key] = due_at
            if failure == REVERSED:
                self._set_status(order, self.movements[order.key][-1].reference, due_at)
            else:
                self._move(order, token, due_at)

        if order.is_reconciled and self._occurs(self._behaviour.retry):
            self._schedule_change(now, begin)

    def _move(self, order: Order, token: int, now: int) -> str:
        self.counts["movements"] += 1
        late = not order.is_reconciled and token < self._searched_by.get(order.key, 0)
        movement = Movement(f"psp-{self.counts['movements']}", order.amount, token, late, now)
        self.movements.setdefault(order.key, []).append(movement)
        may_change = order.is_reconciled and order.key not in self.retried
        if may_change and self._occurs(self._behaviour.reversal):
            self.reversible.add(order.key)
            schedule = (
                self._schedule if self._rng.chance(PROMPT_REVERSAL_SHARE) else self._schedule_change
            )
            schedule(now, lambda at: self._reverse(order, token, at))
        return self._set_status(order, movement.reference, now)

    def _set_status(self, order: Order, status: str, now: int) -> str:
        if order.is_reconciled:
            self.statuses[order.key] = status
            self._changes.setdefault(order.key, []).append((now, status))
            self._send_webhook(order)
        return status

    def has_changed_outcome(self, order: Order) -> bool:
        """Return whether an order has had more than one outcome other than `PENDING`, or has been retried."""
        outcomes = sum(each != PENDING for _, each in self._changes.get(order.key, ()))
        return outcomes > 1 or order.key in self.retried

    def _schedule_change(self, now: int, action: Callable[[int], object]) -> None:
        longest = CHANGE_LIFETIMES_MAX * self._behaviour.request_lifetime_ns
        self._schedule(now + self._rng.between(1, longest), action)

    def _schedule(self, due_at: int, action: Callable[[int], object]) -> None:
        heapq.heappush(self._timers, (due_at, next(self._timer_numbers), action))
