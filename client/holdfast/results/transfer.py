"""Result types for exporting and importing `once` records, and for the verification periods that follow possible record loss."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, cast

from holdfast.protocol import views
from holdfast.protocol.decoding import decode_response
from holdfast.table.portable import ImportOutcome, PortableRecord
from holdfast.wire import MS_PER_SECOND, VerificationCause


@dataclass(frozen=True, slots=True)
class VerificationPeriod:
    """A period after possible record loss, in which a key without a record may be finished work.

    Attributes:
        prefix: The key prefix that the period covers. If several prefixes match a key, the longest one applies.
        age: Seconds since the period began.
        remaining: Seconds until the period ends. 0 exempts these keys, even if a shorter prefix has a running period.
        cause: `restore`, `failover`, `missing_tables`, `import`, `operator`, or `replaced`. With `replaced`, `once` is refused.
        reason: The operator's reason, or what the store has noticed.
        operator: Who started the period or the import.
        refuses: Whether a handler without a lookup now gets `RecordsLost` for a key that has no record.
    """

    prefix: str
    age: float
    remaining: float
    cause: VerificationCause
    reason: str | None = None
    operator: str | None = None
    refuses: bool = False


@dataclass(frozen=True, slots=True)
class RecordPage:
    """One page of the `once` records exported from a store.

    Attributes:
        records: The records, sorted by key. The list may be empty even if another page follows.
        next: The `after` value for the next page, or None at the end.
        floor: An upper bound on the fencing tokens that the store has issued so far.
    """

    records: list[PortableRecord]
    next: str | None
    floor: int


@dataclass(frozen=True, slots=True)
class ImportResult:
    """What an import did with one batch of records.

    Attributes:
        outcomes: For each record: `added`, `updated` (it was imported as in doubt before), `unchanged`, `already_done` (the
            key has a result, and the record has none), or one of the conflicts `held`, `other_arguments`, `other_result`,
            `other_attempt` and `other_idempotency_key`.
        floor: A number below all future fencing tokens of the store.
    """

    outcomes: list[ImportOutcome]
    floor: int


def parse_periods(body: Mapping[str, Any]) -> list[VerificationPeriod]:
    """Parse the response that lists the verification periods."""
    return [
        VerificationPeriod(
            each.prefix,
            each.age_ms / MS_PER_SECOND,
            each.remaining_ms / MS_PER_SECOND,
            cast("VerificationCause", each.cause),
            each.reason,
            each.operator,
            each.refuses,
        )
        for each in decode_response(body, views.PeriodsView).periods
    ]


def parse_record_page(body: Mapping[str, Any]) -> RecordPage:
    """Parse the response to `read_records`: one page of exported results and in-doubt keys."""
    view = decode_response(body, views.RecordPageView)
    return RecordPage(view.records, view.next, view.floor)
