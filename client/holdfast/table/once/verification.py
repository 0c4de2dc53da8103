"""Verification periods: the time after a possible loss of records, in which a key without a record may still have been paid.

A period covers the keys under its prefix, and the longest matching prefix wins. So an ended period for `a/b/` exempts those keys
from a running period for `a/`. The functions take the periods as an argument, so that the SQL stores can call them too.

A period that begins on evidence of a loss, or on an operator's word, also *refuses*: a key without a record is granted only to an
attempt with a lookup. The periods of a new cluster, an import, a failover and a precaution do not, because healthy stores have
them too.

Invariants:
* A start request never shortens a period, and an end request never lengthens one. So both are safe to repeat.
* A period that does not refuse neither lifts nor lengthens the refusal of a running one.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal

from msgspec.structs import replace

from holdfast import wire
from holdfast.table.entities import Hold, VerificationPeriod
from holdfast.table.operations import Attempt, SetVerification
from holdfast.table.outcomes import Refused
from holdfast.table.rules.refusals import limit_reached

Periods = Mapping[str, VerificationPeriod]
"""Verification periods by prefix, in the order of the prefixes."""

PERIODS_MAX: Final = 100

_LOSSES: Final = {
    "restore": "after a restore",
    "missing_tables": "after its tables were lost",
    "operator": "according to an operator",
}
"""How a refusal names each cause of a period that can refuse. Refusals are stored, so rewording needs a format level."""


def find_period(periods: Periods, key: str, now_ms: int) -> VerificationPeriod | None:
    """Return the period in `periods` with the longest prefix of `key`, or None if there is no match or that period has ended."""
    found = _find_enclosing(periods, key)
    return found if found is not None and found.deadline_ms > now_ms else None


def _find_enclosing(periods: Periods, key: str) -> VerificationPeriod | None:
    found = None
    for prefix, period in periods.items():
        if key.startswith(prefix):
            found = period
    return found


def check_missing_record(periods: Periods, attempt: Attempt, now_ms: int) -> Refused | None:
    """Return the refusal of `attempt`, whose key has no record, if it has no lookup and a period refuses that. Otherwise None."""
    if attempt.verify or attempt.lookup:
        return None
    period = find_period(periods, attempt.key, now_ms)
    if period is None or not period.refuses_at(now_ms):
        return None
    # What an operator has written is shown only to those who may read the periods.
    sign = f" ({period.reason})" if period.reason and period.operator is None else ""
    detail = (
        f"the store may lack records {_LOSSES[period.cause]}{sign}. It has none of this key, and the call has no lookup, so "
        "finished work could happen again. If no message whose record is lost can return, run "
        "`holdfast verification end --reason TEXT --operator NAME`. Then deliver this one again"
    )
    return Refused(wire.Code.CLUSTER_REPLACED, detail, field=wire.RECORDS_LOST_FIELD)


def set_first_stage(hold: Hold, periods: Periods, now_ms: int, *, has_waited: bool) -> None:
    """Set whether the new attempt `hold` must first ask the provider about earlier work (a lookup), before doing the work.

    A lookup is required if the request sets `lookup`, sets `verify` after possible record loss, or is an in-doubt payment.
    An attempt with `confirms` that `has_waited` begins in the same stage, because its client may have died in the queue.
    """
    attempt = hold.terms.attempt
    assert attempt is not None
    is_told = hold.doubt is None or attempt.payment  # a restored doubt may lack a later booking
    if periods and is_told and (period := find_period(periods, attempt.key, now_ms)):
        hold.verification = period.number
    hold.is_unconfirmed = attempt.confirms and has_waited
    hold.stage = choose_first_stage(hold, attempt)


def choose_first_stage(hold: Hold, attempt: Attempt) -> Literal["lookup"] | None:
    """Return the stage in which an attempt begins, given its inherited doubt, its verification period and its wait."""
    is_lookup = (
        attempt.lookup
        or hold.is_unconfirmed
        or (attempt.verify and hold.verification is not None)
        or (attempt.payment and hold.doubt is not None)
    )
    return "lookup" if is_lookup else None


def add_refusal(period: VerificationPeriod, *, refuses: bool) -> VerificationPeriod:
    """Return the new `period`, which refuses attempts without a lookup for its whole length if `refuses` is true."""
    return replace(period, refuses_until_ms=period.deadline_ms) if refuses else period


def start_period(periods: Periods, prefix: str, period: VerificationPeriod, now_ms: int) -> Periods:
    """Return `periods` with `period` started for all keys below `prefix`. No running period is shortened."""
    changed = {**periods, prefix: _find_enclosing(periods, prefix) or period}
    for name, each in changed.items():
        if name.startswith(prefix):
            changed[name] = _merge_periods(each, period, now_ms)
    return drop_needless_periods(changed, period.started_ms)


def _merge_periods(
    earlier: VerificationPeriod, later: VerificationPeriod, now_ms: int
) -> VerificationPeriod:
    """Return the period of keys that both periods cover. It has the cause of the later one, unless only the earlier one refuses."""
    deadline_ms = max(earlier.deadline_ms, later.deadline_ms)
    if not earlier.refuses_at(now_ms):
        return replace(later, deadline_ms=deadline_ms)
    kept = later if later.refuses_at(now_ms) else earlier
    until_ms = max(earlier.refuses_until_ms, later.refuses_until_ms)
    return replace(kept, deadline_ms=deadline_ms, refuses_until_ms=until_ms)


def start_after_loss(
    periods: Periods,
    number: int,
    now_ms: int,
    cause: wire.VerificationCause,
    reason: str | None,
    *,
    refuses: bool,
) -> Periods:
    """Return `periods` with a verification period started for all keys, because the store may have lost records.

    A mere precaution lengthens the periods of real losses, but does not replace them, because their warnings would stop.
    """
    period = VerificationPeriod(number, now_ms, now_ms + wire.RETAIN_MS_MAX, cause, reason)
    if number != wire.PRECAUTION_PERIOD:
        return start_period(periods, "", add_refusal(period, refuses=refuses), now_ms)
    changed = {}
    for name in ("", *periods):
        running = find_period(periods, name, now_ms) or period
        kept = period if running.number == number else running
        changed[name] = replace(kept, deadline_ms=max(running.deadline_ms, period.deadline_ms))
    return drop_needless_periods(changed, now_ms)


def fill_gaps(periods: Periods, prefixes: tuple[str, ...], period: VerificationPeriod) -> Periods:
    """Return `periods` with `period` added under `prefixes`. Running periods are kept, except one started at cluster creation."""
    changed = dict(periods)
    for name in (*periods, *prefixes):
        running = find_period(periods, name, period.started_ms)
        if name.startswith(prefixes) and (running is None or running.operator == wire.FOUNDER):
            deadline_ms = max((running or period).deadline_ms, period.deadline_ms)
            changed[name] = replace(period, deadline_ms=deadline_ms)
    return drop_needless_periods(changed, period.started_ms)


def end_period(periods: Periods, prefix: str, deadline_ms: int, now_ms: int) -> Periods:
    """Return `periods` changed so that verification of all keys below `prefix` ends by `deadline_ms`."""
    changed = dict(periods)
    if (enclosing := _find_enclosing(periods, prefix)) is not None:
        changed[prefix] = enclosing
    for name, each in changed.items():
        if name.startswith(prefix):
            changed[name] = replace(
                each,
                deadline_ms=min(each.deadline_ms, deadline_ms),
                refuses_until_ms=min(each.refuses_until_ms, deadline_ms),
            )
    return drop_needless_periods(changed, now_ms)


def apply_operator_request(
    periods: Periods, operation: SetVerification, number: int, now_ms: int, *, may_refuse: bool
) -> Periods:
    """Return `periods` with an operator's request to start or end verification applied. A new period gets the id `number`."""
    deadline_ms = now_ms + operation.duration_ms
    if operation.action == "end":
        return end_period(periods, operation.prefix, deadline_ms, now_ms)
    attribution = (operation.reason, operation.operator)
    period = VerificationPeriod(number, now_ms, deadline_ms, "operator", *attribution)
    period = add_refusal(period, refuses=may_refuse and operation.operator != wire.FOUNDER)
    return start_period(periods, operation.prefix, period, now_ms)


def start_for_import(
    periods: Periods, prefix: str, operator: str, number: int, now_ms: int
) -> Periods:
    """Return `periods` with a verification period for an import under `prefix`. Later batches of the import extend the period."""
    period = find_period(periods, prefix, now_ms)
    if period is None or period.cause != "import":
        period = VerificationPeriod(number, now_ms, now_ms, "import", None, operator)
    period = replace(period, deadline_ms=now_ms + wire.RETAIN_MS_MAX)
    return drop_needless_periods(start_period(periods, prefix, period, now_ms), now_ms)


def drop_needless_periods(periods: Periods, now_ms: int) -> Periods:
    """Return `periods` sorted by prefix, without entries that have the same effect as the period of an enclosing prefix."""
    kept: dict[str, VerificationPeriod] = {}
    for prefix, period in sorted(periods.items()):
        running = period if period.deadline_ms > now_ms else None
        if running != find_period(kept, prefix, now_ms):
            kept[prefix] = period
    return kept


def check_period_count(periods: Periods) -> Refused | None:
    """Return a refusal if more than `PERIODS_MAX` key prefixes have a verification period, or None."""
    if len(periods) - ("" in periods) <= PERIODS_MAX:
        return None
    return limit_reached("verification_periods", PERIODS_MAX, "prefixes with a verification period")
