"""The services that the workers of a ledger workload share: the ledger and an at-least-once message queue.

* The ledger is the product's (`holdfast_ledger`), on an in-memory database. Requests and responses take time on the network, so a
  write can arrive late. The response to a commit is sometimes lost, and the worker retries.
* The workload `ledger-without-fence` is a negative control. Its ledger checks neither fencing tokens nor duplicate payments, so
  the checker must find a payment that was captured twice.

`payments` contains the worker, and `checker.ledger` checks the result.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol

from holdfast.fencing import Stale
from holdfast_jepsen.history.payments import Answer, Write
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.rng import Rng

FENCED, UNFENCED = "ledger", "ledger-without-fence"
"""The names of the ledger workload and of its control."""
AMOUNT, CURRENCY = 1_200, "EUR"
QUEUE_DEPTH_MIN: Final = 3
"""The queue depth below which new messages are published. It is small, so that duplicates are processed concurrently."""
DUPLICATE_PROBABILITY: Final = 0.6
"""The probability that a message is published twice."""
LOST_RESPONSE_PROBABILITY: Final = 0.03
"""The probability that the response to a commit is lost."""
CAPTURE_ATTEMPTS_MAX: Final = 3


class LedgerStore(Protocol):
    """The ledger operations that a worker needs. Each call is one transaction."""

    def raise_floor(self, key: str, fence: int) -> Answer:
        """Make `fence` the lowest fencing token that may write to `key`. Return `stale` if a higher one is already required."""

    def is_captured(self, payment: str) -> bool:
        """Return whether a payment has been captured."""

    def capture(self, key: str, payment: str, fence: int) -> Answer:
        """Book a payment with the fencing token `fence`. Return `ok`, `stale` (token too low) or `duplicate` (already booked)."""

    def close(self) -> list[str]:
        """Close the ledger, and return a violation message for each imbalance."""
        ...


class FencedLedger:
    """The product's ledger, which rejects stale fencing tokens. It uses in-memory SQLite unless `address` says otherwise."""

    def __init__(self, address: str = "sqlite://") -> None:
        from holdfast_ledger import Ledger  # SQLAlchemy is slow to import, and few runs need it

        self._ledger = Ledger(address)

    def raise_floor(self, key: str, fence: int) -> Answer:
        """Make `fence` the lowest fencing token that may write to `key`. Return `stale` if a higher one is already required."""
        try:
            self._ledger.raise_floor(key, fence)
        except Stale:
            return "stale"
        return "ok"

    def is_captured(self, payment: str) -> bool:
        """Return whether a payment has been captured."""
        return self._ledger.payment(payment) is not None

    def capture(self, key: str, payment: str, fence: int) -> Answer:
        """Book a payment with the fencing token `fence`. Return `ok`, `stale` (token too low) or `duplicate` (already booked)."""
        from holdfast_ledger import Duplicate

        try:
            self._ledger.capture(
                key, payment=payment, customer=key, amount=AMOUNT, currency=CURRENCY, fence=fence
            )
        except Stale:
            return "stale"
        except Duplicate:
            return "duplicate"
        return "ok"

    def close(self) -> list[str]:
        """Close the ledger, and return a violation message for each imbalance."""
        from holdfast_ledger import Unbalanced

        try:
            books = self._ledger.check_balanced()
            balances = self._ledger.balances()
        except Unbalanced as error:
            return [str(error)]
        finally:
            self._ledger.close()
        total = sum(balances.values())
        violations = [f"the accounts sum to {total} instead of zero"] if total else []
        turnover = books.turnover.get(CURRENCY, 0)
        if turnover != books.captures * AMOUNT:
            violations.append(f"{books.captures} captures of {AMOUNT} make {turnover}")
        return violations


class UnfencedLedger:
    """A deliberately unsafe ledger that accepts stale fencing tokens and duplicate payments, as a negative control.

    It behaves like a status column that is read and then written.
    """

    def __init__(self) -> None:
        self._captured: list[str] = []

    def raise_floor(self, key: str, fence: int) -> Answer:
        """Do nothing and return `ok`, because this ledger does not check fencing tokens."""
        del key, fence
        return "ok"

    def is_captured(self, payment: str) -> bool:
        """Return whether a payment has been captured at least once."""
        return payment in self._captured

    def capture(self, key: str, payment: str, fence: int) -> Answer:
        """Book a payment and return `ok`, even if the fencing token is stale or the payment is already booked."""
        del key, fence
        self._captured.append(payment)
        return "ok"

    def close(self) -> list[str]:
        """Return no violations, because this ledger has no balances."""
        return []


@dataclass(frozen=True, slots=True)
class Message:
    """A request to collect a payment from the customer whose lock key is `key`."""

    payment: str
    key: str


class MessageQueue:
    """An at-least-once queue, which publishes many messages twice and redelivers those not acknowledged in time."""

    def __init__(self, keys: tuple[str, ...], rng: Rng, *, redelivery_ns: int) -> None:
        self.acknowledged: set[str] = set()
        """The payments whose message was acknowledged. Each of them must have been captured."""
        self._keys = keys
        self._rng = rng
        self._redelivery_ns = redelivery_ns
        self._waiting: deque[Message] = deque()
        self._taken: list[tuple[int, Message]] = []
        self._sent = 0

    def take(self, now: int) -> Message:
        """Deliver a random waiting message, which may be a redelivery, and hide it until its visibility timeout."""
        due = [entry for entry in self._taken if entry[0] <= now]
        for entry in due:
            self._taken.remove(entry)
            self._waiting.append(entry[1])
        while len(self._waiting) < QUEUE_DEPTH_MIN:
            self._sent += 1
            message = Message(f"p{self._sent}", self._keys[self._sent % len(self._keys)])
            self._waiting.extend([message] * (2 if self._rng.chance(DUPLICATE_PROBABILITY) else 1))
        self._waiting.rotate(-self._rng.below(len(self._waiting)))
        message = self._waiting.popleft()
        self._taken.append((now + self._redelivery_ns, message))
        return message

    def acknowledge(self, message: Message) -> None:
        """Acknowledge one delivery of a message."""
        self.acknowledged.add(message.payment)
        taken = next((entry for entry in self._taken if entry[1] == message), None)
        if taken is not None:
            self._taken.remove(taken)


class LedgerClient(Protocol):
    """A workload process that sends requests to the ledger."""

    name: str

    @property
    def true_time(self) -> int:
        """Return the harness's reference time in nanoseconds, which timestamps the recorded ledger writes."""

    async def call_external_service[T](self, decide: Callable[[], T]) -> T:
        """Run `decide` when the request reaches the ledger, and return its result after the network delay."""


class LedgerServices:
    """The message queue and the ledger that a run's workers share, with a record of every ledger write."""

    def __init__(self, ledger: LedgerStore, messages: MessageQueue, rng: Rng) -> None:
        self.ledger = ledger
        self.messages = messages
        self.writes: list[Write] = []
        self.rng = rng

    async def raise_floor(self, client: LedgerClient, key: str, fence: int) -> Answer:
        """Tell the ledger over the network to reject fencing tokens below `fence` for `key`, to shut out earlier holders."""

        def decide() -> Answer:
            return self._write(client, key, "", fence, self.ledger.raise_floor(key, fence))

        return await client.call_external_service(decide)

    async def is_captured(self, client: LedgerClient, payment: str) -> bool:
        """Ask the ledger over the network whether a payment has been captured."""
        return await client.call_external_service(lambda: self.ledger.is_captured(payment))

    async def capture(self, client: LedgerClient, message: Message, fence: int) -> Answer:
        """Capture a message's payment over the network, and repeat the same request if the response is lost."""

        def decide() -> Answer:
            answer = self.ledger.capture(message.key, message.payment, fence)
            return self._write(client, message.key, message.payment, fence, answer)

        answer: Answer = "stale"
        for _ in range(CAPTURE_ATTEMPTS_MAX):
            answer = await client.call_external_service(decide)
            if not self.rng.chance(LOST_RESPONSE_PROBABILITY):
                break
        return answer

    def _write(
        self, client: LedgerClient, key: str, payment: str, fence: int, answer: Answer
    ) -> Answer:
        self.writes.append(Write(client.name, key, payment, fence, client.true_time, answer))
        return answer


def create_ledger_services(
    name: str, keys: tuple[str, ...], rng: Rng, *, ttl_ms: int
) -> LedgerServices | None:
    """Return the shared services of a ledger workload, or None if `name` is another workload.

    `ttl_ms` is the shortest lease. An unacknowledged message is redelivered after twice that time.
    """
    if name not in (FENCED, UNFENCED):
        return None
    books = FencedLedger() if name == FENCED else UnfencedLedger()
    return LedgerServices(
        books, MessageQueue(keys, rng, redelivery_ns=2 * ttl_ms * MILLISECOND), rng
    )
