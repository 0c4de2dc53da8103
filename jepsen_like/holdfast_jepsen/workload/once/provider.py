"""A simulated payment provider with its own records, which declines, times out, and forgets idempotency keys.

Fencing tokens are recorded for the checker only: like a real provider, this one accepts a request from any worker, however late.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.history.payments import DECLINED, Movement

if TYPE_CHECKING:
    from holdfast_jepsen.history.payments import Order
    from holdfast_jepsen.rng import Rng

TIMEOUT: Final = "timeout"


@dataclass(frozen=True, slots=True)
class Behaviour:
    """The payment provider's fault settings: how often it declines or times out, and how long it remembers idempotency keys.

    Each key's lifetime is drawn from `key_lifetimes_ns`.
    """

    key_lifetimes_ns: tuple[float, ...] = (math.inf,)
    decline: float = 0.1
    timeout_before: float = 0.05
    timeout_after: float = 0.15


class Provider:
    """A simulated payment provider, which executes charges and refunds and records the money that moved."""

    def __init__(self, behaviour: Behaviour, rng: Rng) -> None:
        self.movements: dict[str, list[Movement]] = {}
        self.idempotency_keys: dict[str, set[str]] = {}
        """The keys that the requests of each order carried."""
        self.unchecked_repeats: dict[str, list[int]] = {}
        """By order: the tokens that repeated a request which was not declined, although nobody had searched for it since."""
        self.counts: Counter[str] = Counter()
        self._behaviour = behaviour
        self._rng = rng
        self._responses: dict[str, tuple[str, float]] = {}
        """By idempotency key: the first response, and when it is forgotten."""
        self._searched_by: dict[str, int] = {}
        """By order: the highest token whose search found nothing."""
        self._undeclined: dict[str, set[int]] = {}
        """By order: the tokens of the requests that were not declined."""

    def execute(self, order: Order, idempotency_key: str, token: int, now: int) -> str:
        """Charge or refund the order's amount, and return the provider's reference for the transfer, `DECLINED` or `TIMEOUT`."""
        self.idempotency_keys.setdefault(order.key, set()).add(idempotency_key)
        undeclined = self._undeclined.setdefault(order.key, set())
        if any(self._searched_by.get(order.key, 0) <= each < token for each in undeclined):
            self.unchecked_repeats.setdefault(order.key, []).append(token)
        response = self._process(order, idempotency_key, token, now)
        if response != DECLINED:
            undeclined.add(token)
        return response

    def _process(self, order: Order, idempotency_key: str, token: int, now: int) -> str:
        behaviour, rng = self._behaviour, self._rng
        if rng.chance(behaviour.timeout_before):
            self.counts["timeouts before processing"] += 1
            return TIMEOUT
        response, forgotten_at = self._responses.get(idempotency_key, ("", 0))
        if response:
            self.counts["keys replayed" if now < forgotten_at else "keys forgotten"] += 1
        if now >= forgotten_at:
            response = DECLINED if rng.chance(behaviour.decline) else self._move(order, token)
            lifetime = rng.choice(behaviour.key_lifetimes_ns)
            self._responses[idempotency_key] = response, now + lifetime
        if rng.chance(behaviour.timeout_after):
            self.counts["timeouts after processing"] += 1
            return TIMEOUT
        return response

    def search(self, order: Order, token: int) -> str:
        """Return the reference of the first money transfer made for the order, or an empty string if there was none."""
        movements = self.movements.get(order.key)
        self.counts["searches with a result" if movements else "searches without a result"] += 1
        if movements:
            return movements[0].reference
        self._searched_by[order.key] = max(token, self._searched_by.get(order.key, 0))
        return ""

    def _move(self, order: Order, token: int) -> str:
        self.counts["movements"] += 1
        late = token < self._searched_by.get(order.key, 0)
        movement = Movement(f"psp-{self.counts['movements']}", order.amount, token, late)
        self.movements.setdefault(order.key, []).append(movement)
        return movement.reference
