"""An in-memory at-least-once queue that redelivers messages that are not acknowledged in time.

A message is ready, delayed, leased or settled. Only an ack or a rejection of its current delivery settles it. No message is
lost, but two workers may process the same one; the lock and the fence handle that case. `now` is in seconds of any
monotonic clock.
"""

from __future__ import annotations

import heapq
from collections import Counter, deque
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast_demo.message_store import Message, Order


@dataclass(frozen=True)
class Delivery:
    """One delivery of a message to a worker; `attempt` counts from 1."""

    number: int
    index: int
    message: Message
    attempt: int


@dataclass(frozen=True)
class _InFlightDelivery:
    delivery: Delivery
    worker: str
    expires_at: float


class MessageQueue:
    """An at-least-once queue over a fixed sequence of messages."""

    def __init__(self, messages: Sequence[Message], *, visibility_seconds: float) -> None:
        """Queue all messages; a delivered one is hidden from other workers for `visibility_seconds`."""
        self._messages = messages
        self._visibility_seconds = visibility_seconds
        self._ready = deque(range(len(self._messages)))
        self._delayed: list[tuple[float, int]] = []
        self._leases: dict[int, _InFlightDelivery] = {}
        self._attempts: Counter[int] = Counter()
        self._deliveries = 0
        self._unsettled_by_key = Counter(message.lock_key for message in self._messages)
        self._open_orders = Counter(message.order for message in self._messages)
        self.settled = 0
        self.redelivered = 0
        """The number of redeliveries so far."""
        self.rejected: dict[int, str] = {}
        """The reason for each dead-lettered message, by message index."""

    @property
    def is_done(self) -> bool:
        """Whether every message has been acknowledged or rejected."""
        return self.settled == len(self._messages)

    def take_next_delivery(self, worker: str, now: float) -> Delivery | None:
        """Hand out the next message, or None if none is ready."""
        self._requeue_expired(now)
        if not self._ready:
            return None
        index = self._ready.popleft()
        self._attempts[index] += 1
        self._deliveries += 1
        attempt = self._attempts[index]
        self.redelivered += attempt > 1
        delivery = Delivery(self._deliveries, index, self._messages[index], attempt)
        self._leases[delivery.number] = _InFlightDelivery(
            delivery, worker, now + self._visibility_seconds
        )
        return delivery

    def ack(self, number: int, now: float) -> bool:
        """Acknowledge a delivery; return False if it had already expired or ended."""
        self._requeue_expired(now)
        lease = self._leases.pop(number, None)
        if lease is None:
            return False
        self.settled += 1
        self._unsettled_by_key[lease.delivery.message.lock_key] -= 1
        self._open_orders[lease.delivery.message.order] -= 1
        return True

    def dead_letter(self, number: int, now: float, reason: str) -> bool:
        """Dead-letter the message of a delivery; return False if the delivery had already ended."""
        lease = self._leases.get(number)
        if not self.ack(number, now) or lease is None:
            return False
        self.rejected[lease.delivery.index] = reason
        return True

    def requeue_with_delay(self, number: int, now: float, delay_seconds: float) -> bool:
        """Requeue a delivery's message after a delay; return False if the delivery had already ended."""
        self._requeue_expired(now)
        lease = self._leases.pop(number, None)
        if lease is None:
            return False
        heapq.heappush(self._delayed, (now + delay_seconds, lease.delivery.index))
        return True

    def requeue_from_worker(self, worker: str, now: float) -> int:
        """Requeue all messages of a dead worker immediately, and return their number."""
        numbers = [number for number, lease in self._leases.items() if lease.worker == worker]
        for number in numbers:
            self.requeue_with_delay(number, now, 0.0)
        return len(numbers)

    def next_timer_expiry(self) -> float | None:
        """Return when the next delay or visibility timeout expires, or None if there is none."""
        times = [lease.expires_at for lease in self._leases.values()]
        if self._delayed:
            times.append(self._delayed[0][0])
        return min(times, default=None)

    def count_unsettled(self, order: Order) -> int:
        """Count the unsettled messages that ask for this order."""
        return self._open_orders[order]

    def has_other_lock_keys(self, lock_key: str | None) -> bool:
        """Return whether any unsettled message has a lock key other than `lock_key`."""
        return len(self._messages) - self.settled > self._unsettled_by_key[lock_key or ""]

    def _requeue_expired(self, now: float) -> None:
        """Move messages whose delay or visibility timeout has expired to the front of the queue."""
        for number, lease in list(self._leases.items()):
            if lease.expires_at <= now:
                del self._leases[number]
                self._ready.appendleft(lease.delivery.index)
        while self._delayed and self._delayed[0][0] <= now:
            self._ready.appendleft(heapq.heappop(self._delayed)[1])
