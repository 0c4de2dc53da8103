"""CLI helpers for verification periods: the times after a possible loss, in which a key without a record may be finished work."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import Any, Final

import holdfast
from holdfast.monitoring.health.finding import Finding
from holdfast.runtime.durations import format_duration
from holdfast.wire import (
    CLUSTER_REPLACED_DETAIL,
    FOUNDER,
    NEW_CLUSTER_ADVICE,
    REFUSING_PERIOD_ADVICE,
    Code,
)

CHECK: Final = "verification"
NONE_RUNNING: Final = "no verification period is running"
EFFECT: Final = "handlers without a lookup repeat the work of a key whose record is missing"
ROUNDING_FACTOR: Final = 1.005
"""Makes a period of 30 days that has just begun show as 30 days, not as 29."""
_CAUSES: Final = {
    "restore": "after a restore",
    "failover": "after a failover",
    "missing_tables": "after tables were made again",
    "import": "after an import",
    "operator": "started",
}


@contextlib.contextmanager
def explain_refusal(action: str, rights: str) -> Iterator[None]:
    """Add advice to an error raised in the block if the caller lacks the `rights` that `action` needs."""
    try:
        yield
    except holdfast.Refused as error:
        if error.code == Code.FORBIDDEN:
            raise holdfast.NotAllowed(f"{error}. To {action}, it needs {rights}") from error
        raise


def format_keys(prefix: str) -> str:
    """Return a phrase for the keys that start with `prefix`, such as "all keys"."""
    return f"the keys that start with {prefix!r}" if prefix else "all keys"


def format_period(period: holdfast.VerificationPeriod) -> str:
    """Describe a verification period in one line: the keys that it covers, the time left, and why it started."""
    if not period.remaining:
        return f"{format_keys(period.prefix)}: exempt, because their period was ended"
    if period.cause == "replaced":
        since = f"a client reported another cluster {format_duration(period.age)} ago"
        return f"{format_keys(period.prefix)}: once and payment are refused, because {since}"
    left = format_duration(period.remaining * ROUNDING_FACTOR)
    if period.operator == FOUNDER:
        new = f"it was founded {format_duration(period.age)} ago, and has no record of earlier work"
        return f"{format_keys(period.prefix)}: verified for another {left}, because the cluster is new: {new}"
    by = "" if period.operator is None else f" by {period.operator}"
    reason = "" if period.reason is None else f": {period.reason}"
    cause = f"{_CAUSES.get(period.cause, period.cause)}{by} {format_duration(period.age)} ago"
    refusal = ", and refused to handlers without a lookup" if period.refuses else ""
    return f"{format_keys(period.prefix)}: verified for another {left}{refusal}, {cause}{reason}"


def advise_on_periods(periods: Sequence[holdfast.VerificationPeriod]) -> str:
    """Return the advice for the most serious of the running `periods`, or "" if none is running."""
    running = [each for each in periods if each.remaining]
    if not running:
        return ""
    if any(each.cause == "replaced" for each in running):
        return CLUSTER_REPLACED_DETAIL
    if any(each.refuses for each in running):
        return REFUSING_PERIOD_ADVICE
    return NEW_CLUSTER_ADVICE if all(each.operator == FOUNDER for each in running) else EFFECT


def period_to_json(period: holdfast.VerificationPeriod) -> dict[str, Any]:
    """Convert a verification period to the dict that `--json` prints."""
    names = {"age": "age_seconds", "remaining": "remaining_seconds"}
    return {names.get(name, name): value for name, value in asdict(period).items()}


def select_periods(
    periods: Sequence[holdfast.VerificationPeriod], prefix: str
) -> list[holdfast.VerificationPeriod]:
    """Return the verification periods that apply to any key that starts with `prefix`. `periods` must be sorted by prefix."""
    enclosing = [each for each in periods if prefix.startswith(each.prefix)]
    within = [each for each in periods if each.prefix.startswith(prefix) and each.prefix != prefix]
    return enclosing[-1:] + within


async def check_periods(
    client: holdfast.AsyncClient,
) -> tuple[list[Finding], list[holdfast.VerificationPeriod] | None]:
    """Check the verification periods for `holdfast doctor`. Return (findings, periods); periods is None if the listing fails."""
    try:
        periods = await client.verification_periods()
    except holdfast.NotAllowed:
        return [Finding(CHECK, "ok", (), "unknown: listing periods needs the right `read`")], None
    except holdfast.HoldfastError as error:
        return [Finding(CHECK, "warning", (), f"the periods are unknown: {error}", "retry")], None
    findings = [
        Finding(CHECK, "bad", (), format_period(each), CLUSTER_REPLACED_DETAIL)
        if each.remaining and each.cause == "replaced"
        else Finding(
            CHECK,
            "warning" if each.refuses else "ok",
            (),
            format_period(each),
            advise_on_periods([each]),
        )
        for each in periods
    ]
    return findings or [Finding(CHECK, "ok", (), NONE_RUNNING)], periods
