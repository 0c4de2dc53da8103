"""An in-memory at-least-once queue that redelivers messages that are not acknowledged in time.

A message stays in the queue until its latest delivery is acknowledged or rejected. No message is lost, but two workers may process
the same one; the lock and the fencing token handle that case. `now` is in seconds of any monotonic clock. Webhooks and the
reconcile job use the same queue, but are not counted as messages.
"""

from __future__ import annotations

import heapq
from collections import Counter, deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast_demo.messages.message_store import Message, Order
from holdfast_demo.provider.provider_rules import Webhook

if TYPE_CHECKING:
    from collections.abc import Sequence

RETRY_DELAY_SECONDS: Final = 0.3
"""How long a message or webhook waits after a failed delivery."""


@dataclass(frozen=True)
class ReconcileJob:
    """The periodic job that asks a worker to run `reconcile` once; `older_than` is in seconds."""

    older_than: float


type Task = Message | Webhook | ReconcileJob


@dataclass(frozen=True)
class Delivery:
    """One delivery of a message to a worker; `delivery_count` is 1 for the message's first delivery."""

    number: int
    index: int
    message: Task
    delivery_count: int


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
        self._added: dict[int, Webhook | ReconcileJob] = {}
        self._next_index = len(messages)
        self._ready = deque(range(len(self._messages)))
        self._delayed: list[tuple[float, int, bool]] = []
        self._leases: dict[int, _InFlightDelivery] = {}
        self._delivery_counts: Counter[int] = Counter()
        self.deliveries = 0
        """The number of the latest delivery."""
        self._unacknowledged_by_key = Counter(message.lock_key for message in self._messages)
        self._open_orders = Counter(message.order for message in self._messages)
        self.acknowledged = 0
        self.redelivered = 0
        """The number of redeliveries so far."""
        self.rejected: dict[int, str] = {}
        """The reason for each dead-lettered message, by message index."""

    @property
    def is_done(self) -> bool:
        """Whether every message has been acknowledged or rejected."""
        return self.acknowledged == len(self._messages)

    @property
    def has_webhooks(self) -> bool:
        """Whether the queue holds any unacknowledged webhook."""
        return any(isinstance(each, Webhook) for each in self._added.values())

    def add(self, task: Webhook | ReconcileJob) -> None:
        """Put a task at the front of the queue."""
        self._added[self._next_index] = task
        self._ready.appendleft(self._next_index)
        self._next_index += 1

    def take_next_delivery(self, worker: str, now: float) -> Delivery | None:
        """Hand out the next message, or None if none is ready."""
        self._requeue_expired(now)
        if not self._ready:
            return None
        index = self._ready.popleft()
        self._delivery_counts[index] += 1
        self.deliveries += 1
        delivery_count = self._delivery_counts[index]
        task = self._added.get(index) or self._messages[index]
        self.redelivered += delivery_count > 1 and isinstance(task, Message)
        delivery = Delivery(self.deliveries, index, task, delivery_count)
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
        task = lease.delivery.message
        if isinstance(task, Message):
            self.acknowledged += 1
            self._unacknowledged_by_key[task.lock_key] -= 1
            self._open_orders[task.order] -= 1
        else:
            del self._added[lease.delivery.index]
        return True

    def dead_letter(self, number: int, now: float, reason: str) -> bool:
        """Dead-letter the message of a delivery; return False if the delivery had already ended."""
        lease = self._leases.get(number)
        if not self.ack(number, now) or lease is None:
            return False
        self.rejected[lease.delivery.index] = reason
        return True

    def requeue_with_delay(
        self, number: int, now: float, delay_seconds: float, *, to_back: bool = False
    ) -> bool:
        """Requeue a delivery's message after a delay; return False if the delivery had already ended."""
        self._requeue_expired(now)
        lease = self._leases.pop(number, None)
        if lease is None:
            return False
        heapq.heappush(self._delayed, (now + delay_seconds, lease.delivery.index, to_back))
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

    def count_unacknowledged(self, order: Order) -> int:
        """Count the unacknowledged messages that ask for this order."""
        return self._open_orders[order]

    def has_other_lock_keys(self, lock_key: str | None) -> bool:
        """Return whether any unacknowledged message has a lock key other than `lock_key`."""
        return len(self._messages) - self.acknowledged > self._unacknowledged_by_key[lock_key or ""]

    def _requeue_expired(self, now: float) -> None:
        """Requeue the messages whose delay or visibility timeout has expired: at the front, unless `to_back` was requested."""
        for number, lease in list(self._leases.items()):
            if lease.expires_at <= now:
                del self._leases[number]
                self._ready.appendleft(lease.delivery.index)
        while self._delayed and self._delayed[0][0] <= now:
            _, index, to_back = heapq.heappop(self._delayed)
            (self._ready.append if to_back else self._ready.appendleft)(index)
