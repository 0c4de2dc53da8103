"""Gives the target of a move the verification periods of the source."""

from __future__ import annotations

import holdfast
from holdfast.cli.move.moving_store import MovingStore


def inherit_periods(source: MovingStore, target: MovingStore, move_id: str, operator: str) -> None:
    """Let `target` refuse the keys that `source` refuses because it has lost records. The import has started the other periods."""
    refused: list[str] = []
    for period in source.call(lambda client: client.verification_periods()):
        if period.remaining and (period.refuses or period.cause == "replaced"):
            refused.append(period.prefix)
            _start_period(target, period, operator)
        elif period.prefix.startswith(tuple(refused)):
            _exempt(target, period, operator)
            if period.remaining:
                _require_lookups(target, period.prefix, move_id, operator)


def _start_period(target: MovingStore, period: holdfast.VerificationPeriod, operator: str) -> None:
    reason = f"inherited from the store before a move, where its cause was `{period.cause}`"
    target.call(
        lambda client: client.start_verification(
            period.prefix, reason=reason, operator=operator, duration=period.remaining
        )
    )


def _require_lookups(target: MovingStore, prefix: str, move_id: str, operator: str) -> None:
    """Start a period that refuses nothing, which only an import can do."""
    target.call(
        lambda client: client.import_records(
            (), floor=0, operator=operator, prefix=prefix, move=move_id
        )
    )


def _exempt(target: MovingStore, period: holdfast.VerificationPeriod, operator: str) -> None:
    reason = "these keys were exempt in the store before a move"
    target.call(
        lambda client: client.end_verification(period.prefix, reason=reason, operator=operator)
    )
