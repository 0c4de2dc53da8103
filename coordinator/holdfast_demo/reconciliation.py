"""Compares the orders, the provider's books and the ledger, order by order. It trusts nothing that a worker reported."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import TYPE_CHECKING

from holdfast_demo.message_store import Message, Order

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from holdfast_demo.provider import ProviderStatement


class Status(StrEnum):
    """The reconciliation result of an order; the value is shown to the user."""

    ONCE = "happened once"
    DECLINED = "declined by the provider"
    NOTHING_TO_REFUND = "refused: nothing to refund"
    IN_DOUBT = "listed as in doubt"
    REPEATED = "HAPPENED MORE THAN ONCE"
    MISMATCH = "BOOKS DO NOT MATCH THE ORDER"
    LOST = "LOST"

    @property
    def is_violation(self) -> bool:
        """Whether this result breaks the exactly-once guarantee."""
        return self in (Status.REPEATED, Status.MISMATCH, Status.LOST)


@dataclass(frozen=True, slots=True)
class ReconciledOrder:
    """One order, with its entries in both sets of books."""

    message: Message
    status: Status
    provider: list[Message]
    ledger: list[Message]


def reconcile(
    messages: Iterable[Message],
    statement: ProviderStatement,
    booked: Iterable[Message],
    keys_in_doubt: Collection[str],
) -> list[ReconciledOrder]:
    """Return a finding for each order that appears in the messages or in either set of books."""
    ordered = {each.order: replace(each, refund_id=each.order.refund_id) for each in messages}
    at_provider, in_ledger = _group_by_order(statement.movements), _group_by_order(booked)
    declined = {each.order for each in statement.declined}
    findings = []
    for order in sorted({*ordered, *at_provider, *in_ledger}):
        message = ordered.get(order)
        provider, ledger = at_provider.get(order, []), in_ledger.get(order, [])
        if len(provider) > 1 or len(ledger) > 1:
            status = Status.REPEATED
        elif len(ledger) > len(provider) or any(each != message for each in provider + ledger):
            status = Status.MISMATCH
        elif order.key in keys_in_doubt:
            status = Status.IN_DOUBT
        elif provider:
            status = Status.ONCE if ledger else Status.MISMATCH
        elif order in declined:
            status = Status.DECLINED
        elif order.action == "refund" and Order(order.payment, "collect") not in in_ledger:
            status = Status.NOTHING_TO_REFUND
        else:
            status = Status.LOST
        findings.append(
            ReconciledOrder(message or (provider + ledger)[0], status, provider, ledger)
        )
    return findings


@dataclass(slots=True)
class CountAndAmount:
    """A number of entries and their amount in minor units."""

    count: int = 0
    amount: int = 0

    def add(self, entry: Message) -> None:
        """Add a charge or refund to the count and the amount."""
        self.count += 1
        self.amount += entry.amount


@dataclass(frozen=True, slots=True)
class ProviderAndLedgerTotals:
    """The provider and ledger totals for one action and currency.

    `in_doubt` sums the entries that the provider has, the ledger lacks, and Holdfast lists as in doubt.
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
    """Sum both sets of books by action and currency."""
    totals: dict[tuple[str, str], ProviderAndLedgerTotals] = {}

    def total_of(entry: Message) -> ProviderAndLedgerTotals:
        group = (entry.action, entry.currency)
        return totals.setdefault(
            group,
            ProviderAndLedgerTotals(*group, CountAndAmount(), CountAndAmount(), CountAndAmount()),
        )

    for finding in findings:
        for entry in finding.provider:
            total_of(entry).provider.add(entry)
            if finding.status is Status.IN_DOUBT and not finding.ledger:
                total_of(entry).in_doubt.add(entry)
        for entry in finding.ledger:
            total_of(entry).ledger.add(entry)
    return [totals[group] for group in sorted(totals)]


def _group_by_order(entries: Iterable[Message]) -> dict[Order, list[Message]]:
    grouped = defaultdict(list)
    for entry in entries:
        grouped[entry.order].append(entry)
    return grouped
