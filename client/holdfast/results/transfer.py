"""The results of the calls for verification periods, exports and imports."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.portable import ImportOutcome, PortableRecord
from holdfast.runtime.mistakes import AlwaysTrue
from holdfast.wire import VerificationCause


@dataclass(frozen=True, slots=True)
class VerificationPeriod:
    """A period in which a store may lack records, so a `once` function with `verify=True` runs `recover` before a first attempt.

    Attributes:
        prefix: The prefix of the keys. For a key below several, the longest decides.
        age: Seconds since the period began.
        remaining: Seconds until it ends. With 0, the keys are exempt from the period of a shorter prefix.
        cause: `restore`, `failover`, `missing_tables`, `import`, `operator`, or `replaced`, during which `once` is refused.
        reason: The operator's reason, or what the store has noticed.
        operator: Who started the period or the import.
    """

    prefix: str
    age: float
    remaining: float
    cause: VerificationCause
    reason: str | None = None
    operator: str | None = None


@dataclass(frozen=True, slots=True)
class RecordPage(AlwaysTrue):
    """One page of the records of a store.

    Attributes:
        records: The records, sorted by key. There may be none although a page follows.
        next: The `after` value for the next page, or None at the end.
        floor: A number that no fencing token issued so far exceeds.
    """

    _truth_remedy = "test its `records`"

    records: list[PortableRecord]
    next: str | None
    floor: int


@dataclass(frozen=True, slots=True)
class ImportResult:
    """What an import did with one batch of records.

    Attributes:
        outcomes: For each record: `added`, `updated` (an earlier import had brought its doubt), `unchanged`, `already_done` (the
            key has a result, and the record has none), or one of `holdfast.portable.IMPORT_CONFLICTS`.
        floor: A number below all future fencing tokens of the store.
    """

    outcomes: list[ImportOutcome]
    floor: int
