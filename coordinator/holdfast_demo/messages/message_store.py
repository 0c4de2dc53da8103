"""Compact storage of payment messages, and detection of messages that contradict each other.

Two messages about one payment must have the same customer and currency, and the same amount for each action and refund id.
Otherwise one of them carries the wrong payment id, and treating it as a duplicate would lose money. Messages arrive
normalized and are never modified.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final, NamedTuple, overload

CONFLICTS_KEPT_MAX: Final = 3
"""Maximum conflicts reported in detail; the rest are only counted."""

_CONFLICT_PASSES: Final = 4
"""Number of passes of the conflict check; indexing all payments at once would double the memory use."""

_FIELD_SEPARATOR: Final = "\0"


DEFAULT_REFUND_ID: Final = "default"
"""The refund id that is used when a refund message has no `refund_id`."""


class Order(NamedTuple):
    """A movement of money that must happen once, however many messages ask for it."""

    payment: str
    action: str
    refund_id: str = ""

    def __str__(self) -> str:
        if self.refund_id in ("", DEFAULT_REFUND_ID):
            return f"{self.action} {self.payment}"
        return f"refund {self.refund_id} of {self.payment}"

    @property
    def key(self) -> str:
        """The key under which the handlers record this order."""
        if self.action == "collect":
            return f"payments/{self.payment}/collect"
        return f"payments/{self.payment}/refunds/{self.refund_id}"


@dataclass(frozen=True, slots=True)
class Message:
    """A request to collect or refund an amount, in minor units."""

    payment: str
    customer: str
    action: str
    amount: int
    currency: str
    refund_id: str = ""

    @property
    def order(self) -> Order:
        """The order that this message and its duplicates ask for."""
        if self.action == "collect":
            return Order(self.payment, self.action)
        return Order(self.payment, self.action, self.refund_id or DEFAULT_REFUND_ID)

    @property
    def lock_key(self) -> str:
        """The key that serializes the orders of one customer."""
        return f"customers/{self.customer}"

    @property
    def terms(self) -> str:
        """The amount, currency and customer, formatted for an error message."""
        return f"{self.amount} {self.currency} of customer {self.customer!r}"


@dataclass(slots=True)
class Entry:
    """A charge or refund in the books of the provider or the merchant. A charge is `reversed` if it has bounced."""

    message: Message
    reference: str | None
    reversed: bool = False


class PackedMessages(Sequence[Message]):
    """A sequence of payment messages, packed into about 50 bytes each and decoded on access."""

    def __init__(self) -> None:
        self._bytes = bytearray()
        self._ends = array("Q", (0,))

    def add(self, packed: str) -> None:
        """Append a message in the format of `pack_message`."""
        self._bytes += packed.encode()
        self._ends.append(len(self._bytes))

    def are_equal(self, first: int, second: int) -> bool:
        """Return whether the messages at two indexes are equal, without decoding them."""
        ends, packed = self._ends, self._bytes
        return packed[ends[first] : ends[first + 1]] == packed[ends[second] : ends[second + 1]]

    def __len__(self) -> int:
        return len(self._ends) - 1

    @overload
    def __getitem__(self, index: int) -> Message: ...
    @overload
    def __getitem__(self, index: slice) -> tuple[Message, ...]: ...
    def __getitem__(self, index: int | slice) -> Message | tuple[Message, ...]:
        if isinstance(index, slice):
            return tuple(self[each] for each in range(*index.indices(len(self))))
        position = range(len(self))[index]
        packed = self._bytes[self._ends[position] : self._ends[position + 1]].decode()
        payment, customer, action, amount, currency, *refund_id = packed.split(_FIELD_SEPARATOR)
        return Message(payment, customer, action, int(amount), currency, *refund_id)

    def __iter__(self) -> Iterator[Message]:
        return map(self.__getitem__, range(len(self)))

    def __repr__(self) -> str:
        return f"<{len(self)} messages>"


def pack_message(payment: str, customer: str, action: str, amount: int | str, currency: str) -> str:
    """Join the fields of a message with NUL characters, which no field may contain."""
    return f"{payment}\0{customer}\0{action}\0{amount}\0{currency}"


@dataclass(frozen=True, slots=True)
class Conflict:
    """The indexes of two contradictory messages, and the reason."""

    first: int
    second: int
    reason: str


def find_conflicts(messages: PackedMessages, id_hashes: array[int]) -> tuple[list[Conflict], int]:
    """Return the first contradictory message pairs and their total count, given each message's payment id hash."""
    found: list[Conflict] = []
    count = 0
    for group in range(_CONFLICT_PASSES):
        first_of: dict[int, int] = {}
        # Orders that are not the first of their payment: refunds, and ids that only look alike.
        first_of_order: dict[Order, int] = {}
        for position, id_hash in enumerate(id_hashes):
            if id_hash % _CONFLICT_PASSES != group:
                continue
            first = first_of.setdefault(id_hash, position)
            if first == position or messages.are_equal(first, position):
                continue
            message, before = messages[position], messages[first]
            reason = _conflict_reason(before, message)
            if reason is None and message.order != before.order:
                first = first_of_order.setdefault(message.order, position)
                reason = None if first == position else _conflict_reason(messages[first], message)
            if reason is not None:
                count += 1
                found.append(Conflict(first, position, reason))
                if len(found) > CONFLICTS_KEPT_MAX:
                    found.remove(max(found, key=lambda each: each.second))
    return sorted(found, key=lambda each: each.second), count


def hash_payment_id(payment: str) -> int:
    """Hash a payment id, ignoring case and leading zeros."""
    return hash(payment.casefold().lstrip("0"))


def _conflict_reason(first: Message, second: Message) -> str | None:
    if first.payment == second.payment:
        if first.customer != second.customer or first.currency != second.currency:
            return "all messages of a payment must have the same customer and currency"
        if first.order != second.order or first.amount == second.amount:
            return None
        if second.action == "refund":
            return "refunds of different amounts need different values of refund_id"
        return "all collect messages of a payment must have the same amount"
    if first.payment.casefold().lstrip("0") != second.payment.casefold().lstrip("0"):
        return None  # two ids with one hash
    terms = attrgetter("customer", "action", "amount", "currency")
    same = terms(first) == terms(second)
    return "their ids differ in capitals or leading zeros only" if same else None
