"""Compares the orders, the provider's books and the ledger, order by order. It trusts nothing that a worker reported."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import TYPE_CHECKING

from holdfast_demo.messages.message_store import Entry, Message, Order

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from holdfast_demo.provider.provider_rules import ProviderStatement


class Status(StrEnum):
    """The reconciliation result of an order; the value is shown to the user."""

    ONCE = "happened once"
    BOUNCED = "happened once, bounced, was reversed"
    BOUNCED_UNBOOKED = "bounced before it was booked"
    DECLINED = "declined by the provider"
    NOTHING_TO_REFUND = "refused: nothing to refund"
    IN_DOUBT = "STILL IN DOUBT OR PENDING"
    REPEATED = "HAPPENED MORE THAN ONCE"
    MISMATCH = "BOOKS DO NOT MATCH THE ORDER"
    LOST = "LOST"

    @property
    def is_violation(self) -> bool:
        """Whether this result breaks the exactly-once guarantee."""
        return self in (Status.REPEATED, Status.MISMATCH, Status.LOST)


@dataclass(frozen=True, slots=True)
class ReconciledOrder:
    """One order with its reconciliation status, and its entries in the provider's books and in the ledger."""

    message: Message
    status: Status
    provider: list[Entry]
    ledger: list[Entry]


def reconcile(
    messages: Iterable[Message],
    statement: ProviderStatement,
    booked: Iterable[Entry],
    keys_in_doubt: Collection[str],
) -> list[ReconciledOrder]:
    """Compare the provider's `statement` with the ledger entries `booked`. Return a result for each charge or refund."""
    ordered = {each.order: replace(each, refund_id=each.order.refund_id) for each in messages}
    at_provider = _group_by_order(statement.movements)
    in_ledger = _group_by_order(booked)
    declined = {each.order for each in statement.declined}
    refundable = _sum_refundable_amounts(in_ledger)
    findings = []
    for order in sorted({*ordered, *at_provider, *in_ledger}):
        message = ordered.get(order)
        provider = at_provider.get(order, [])
        ledger = in_ledger.get(order, [])
        is_in_doubt = order.key in keys_in_doubt
        if provider or ledger:
            status = _compare_entries(message, provider, ledger, is_in_doubt=is_in_doubt)
        elif is_in_doubt:
            status = Status.IN_DOUBT
        elif order in declined:
            status = Status.DECLINED
        elif order.action == "refund" and ordered[order].amount > refundable[order.payment]:
            status = Status.NOTHING_TO_REFUND
        else:
            status = Status.LOST
        if status is Status.BOUNCED_UNBOOKED:
            provider = []  # neither side has any money to compare
        findings.append(
            ReconciledOrder(message or (provider + ledger)[0].message, status, provider, ledger)
        )
    return findings


def _sum_refundable_amounts(in_ledger: dict[Order, list[Entry]]) -> Counter[str]:
    """Return each payment's booked charges minus its booked refunds, leaving out reversed entries."""
    refundable: Counter[str] = Counter()
    for entries in in_ledger.values():
        for entry in entries:
            if entry.reversed:
                continue
            sign = 1 if entry.message.action == "collect" else -1
            refundable[entry.message.payment] += sign * entry.message.amount
    return refundable


def _compare_entries(
    message: Message | None, provider: list[Entry], ledger: list[Entry], *, is_in_doubt: bool
) -> Status:
    """Return the status of an order that has an entry on at least one side. `message` is None if nobody asked for the order."""
    if len(provider) > 1 or len(ledger) > 1:
        return Status.REPEATED
    if any(each.message != message for each in provider + ledger):
        return Status.MISMATCH
    # A refund is booked before the provider is called, and gets its reference afterwards.
    confirmed = [each for each in ledger if each.reference is not None]
    if len(confirmed) > len(provider):
        return Status.MISMATCH
    if is_in_doubt:
        return Status.IN_DOUBT
    has_bounced = any(each.reversed for each in provider)
    if has_bounced and not ledger:
        return Status.BOUNCED_UNBOOKED
    if provider != ledger:
        return Status.MISMATCH
    return Status.BOUNCED if has_bounced else Status.ONCE


@dataclass(slots=True)
class CountAndAmount:
    """A number of entries and their amount in minor units."""

    count: int = 0
    amount: int = 0

    def add(self, entry: Message, sign: int = 1) -> None:
        """Add a charge or refund to the count and the amount."""
        self.count += 1
        self.amount += sign * entry.amount


@dataclass(frozen=True, slots=True)
class ProviderAndLedgerTotals:
    """The provider and ledger totals for one currency and action: `collect`, `refund` or `bounce`.

    `in_doubt` is the difference due to unfinished payments: entries only at the provider, minus entries only in the ledger.
    """

    action: str
    currency: str
    provider: CountAndAmount
    ledger: CountAndAmount
    in_doubt: CountAndAmount

    @property
    def unexplained_amount(self) -> int:
        """The provider's amount that is neither in the ledger nor listed as in doubt."""
        return self.provider.amount - self.ledger.amount - self.in_doubt.amount


def compute_totals(findings: Iterable[ReconciledOrder]) -> list[ProviderAndLedgerTotals]:
    """Sum the provider's entries and the ledger's entries by action and currency."""
    totals: dict[tuple[str, str], ProviderAndLedgerTotals] = {}

    def totals_of(entry: Entry) -> Iterator[ProviderAndLedgerTotals]:
        for action in (entry.message.action, *(("bounce",) if entry.reversed else ())):
            group = (action, entry.message.currency)
            empty = (CountAndAmount(), CountAndAmount(), CountAndAmount())
            yield totals.setdefault(group, ProviderAndLedgerTotals(*group, *empty))

    for finding in findings:
        for entry in finding.provider:
            for total in totals_of(entry):
                total.provider.add(entry.message)
                if finding.status is Status.IN_DOUBT and not finding.ledger:
                    total.in_doubt.add(entry.message)
        for entry in finding.ledger:
            for total in totals_of(entry):
                total.ledger.add(entry.message)
                if finding.status is Status.IN_DOUBT and not finding.provider:
                    total.in_doubt.add(entry.message, -1)
    return [totals[group] for group in sorted(totals, key=lambda it: (it[0] == "bounce", it))]


def _group_by_order(entries: Iterable[Entry]) -> dict[Order, list[Entry]]:
    grouped = defaultdict(list)
    for entry in entries:
        grouped[entry.message.order].append(entry)
    return grouped
