"""Request validation and responses for exporting and importing `once` records, for moves, and for verification periods."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from holdfast import wire
from holdfast.protocol import fields
from holdfast.protocol.problems import Problem, bad_request
from holdfast.protocol.views import PeriodsView, PeriodView
from holdfast.table.once.verification import Periods, drop_needless_periods
from holdfast.table.operations import ChangeMove, ImportRecords, SetVerification
from holdfast.table.portable import HIGH_FLOOR_ADVICE, RECORDS_PER_PAGE_MAX
from holdfast.table.rules.validation import check_import, check_move_change

if TYPE_CHECKING:
    from holdfast.protocol import bodies


class RecordsQuery(NamedTuple):
    """A validated request to export one page of `once` records."""

    prefix: str
    after: str | None
    limit: int


def parse_verification_request(body: bodies.SetVerificationBody) -> SetVerification:
    """Build a validated `SetVerification` from a request body."""
    is_start = body.action == "start"
    duration_ms = body.duration_ms
    if duration_ms is None:
        duration_ms = wire.RETAIN_MS_MAX if is_start else 0
    fields.validate_range("duration_ms", duration_ms, int(is_start), wire.VERIFICATION_MS_MAX)
    return SetVerification(
        body.action,
        fields.validate_prefix(body.prefix),
        duration_ms,
        fields.validate_required_label("reason", body.reason, wire.REASON_BYTES_MAX),
        fields.validate_required_label("operator", body.operator, wire.OPERATOR_BYTES_MAX),
    )


def parse_import_request(body: bodies.ImportRecordsBody) -> ImportRecords:
    """Build a validated `ImportRecords` from a request body."""
    operator = fields.validate_required_label("operator", body.operator, wire.OPERATOR_BYTES_MAX)
    if wire.IMPORTED_FLOOR_MAX < body.floor <= wire.INTEGER_MAX:
        raise bad_request("floor", f"is {body.floor}, but {HIGH_FLOOR_ADVICE}")
    fields.validate_range("floor", body.floor, 0, wire.IMPORTED_FLOOR_MAX)
    prefix = fields.validate_prefix(body.prefix)
    operation = ImportRecords(tuple(body.records), body.floor, prefix, operator, body.move)
    if (refusal := check_import(operation)) is not None:
        raise bad_request(refusal.field or "records", refusal.detail)
    return operation


def parse_move_request(body: bodies.ChangeMoveBody) -> ChangeMove:
    """Build a validated `ChangeMove` from a request body."""
    operation = ChangeMove(body.expected, body.new)
    if (refusal := check_move_change(operation)) is not None:
        raise Problem(wire.Code.BAD_REQUEST, refusal.detail, field=refusal.field)
    for name, state in (("expected", body.expected), ("new", body.new)):
        if state is not None and not state.operator.strip():
            raise bad_request(f"{name}.operator", "is empty")
    return operation


def parse_records_request(body: bodies.ReadRecordsBody) -> RecordsQuery:
    """Validate a request to export one page of `once` records."""
    after = None if body.after is None else fields.validate_key("after", body.after)
    limit = fields.validate_page_size(body.limit, RECORDS_PER_PAGE_MAX)
    return RecordsQuery(fields.validate_prefix(body.prefix), after, limit)


def build_periods_view(periods: Periods, now_ms: int) -> PeriodsView:
    """Build the response that lists the verification periods (after possible record loss) that still apply at `now_ms`."""
    return PeriodsView(
        [
            PeriodView(
                prefix,
                each.number,
                max(0, now_ms - each.started_ms),
                max(0, each.deadline_ms - now_ms),
                each.cause,
                each.reason,
                each.operator,
                each.refuses_at(now_ms),
            )
            for prefix, each in drop_needless_periods(periods, now_ms).items()
        ]
    )
