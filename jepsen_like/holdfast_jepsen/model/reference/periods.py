"""The reference model's rules for verification periods.

The model keeps every order that has started or shortened a period, and replays those that apply to a key whenever it is asked.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from holdfast.table.entities import VerificationPeriod

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.table.operations import SetVerification

DEFAULT_MS: Final = 30 * 24 * 3600 * 1000


class Order(NamedTuple):
    """An order to verify the keys below `prefix` at least until `deadline` if it has a period to start, or else at most."""

    prefix: str
    deadline: int
    starts: VerificationPeriod | None = None
    spares_running: bool = False


def order_start(prefix: str, period: VerificationPeriod) -> Order:
    """Return the order that starts a period."""
    return Order(prefix, period.deadline_ms, period)


def read_request(op: SetVerification, next_token: int, now: int) -> Order:
    """Return the order that an operator's request gives."""
    until = now + op.duration_ms
    period = VerificationPeriod(next_token, now, until, "operator", op.reason, op.operator)
    return Order(op.prefix, until, period if op.action == "start" else None)


def period_of(orders: Sequence[Order], key: str, now: int) -> VerificationPeriod | None:
    """Return the running period of a key, which is named after the last order that has started one."""
    named: VerificationPeriod | None = None
    until = 0
    for order in orders:
        is_spared = order.spares_running and order.starts and until > order.starts.started_ms
        is_founders = named is not None and named.operator == "holdfast found"
        if key.startswith(order.prefix) and (is_founders or not is_spared):
            named = order.starts or named
            until = max(until, order.deadline) if order.starts else min(until, order.deadline)
    return replace(named, deadline_ms=until) if named and until > now else None


def list_periods(orders: Sequence[Order], now: int) -> dict[str, VerificationPeriod | None]:
    """Return the prefixes whose last character changes the period, each with its period, or None if it is exempt."""
    listed = {}
    for prefix in sorted({order.prefix for order in orders}):
        period = period_of(orders, prefix, now)
        if period != (period_of(orders, prefix[:-1], now) if prefix else None):
            listed[prefix] = period
    return listed
