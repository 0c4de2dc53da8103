"""The encoding of the due mark, a negative number in `holdfast_records.recovering` that says when an open key needs a lookup.

| value | meaning |
| --- | --- |
| null | no mark: a first attempt, a result, or a row that a release before 0.4.0 has stored |
| 0 or more | no mark: the token of the doubt that a running attempt has inherited |
| -1 | the key's outcome is unknown or unbooked |
| -2 | the key is pending, and its check is due |
| less | the key is pending, and this is its negated check time. The mark is *ripe* once that time has come |

Every write of a row replaces `recovering`, so a mark is never outdated. Marks are read only in SQL, by the searches of
`due_rows.py`. Those also find the rows without a mark, in order to read stored data of releases before 0.4.0.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from sqlalchemy import and_, or_

from holdfast.stores.sql.schema.tables import records

if TYPE_CHECKING:
    from collections.abc import Collection

    from sqlalchemy import ColumnElement

    from holdfast.table.entities import Closure
    from holdfast.table.once.open_keys import Group

DOUBT_MARK: Final = -1
CHECK_MARK: Final = -2
MARK_BY_GROUP: Final = {"doubts": DOUBT_MARK, "checks": CHECK_MARK}

MARK: Final = records.c.recovering
IS_RECOVERING: Final = MARK >= 0
"""The condition that the column has the token of a doubt, and so no mark."""
IS_UNMARKED: Final = or_(MARK.is_(None), IS_RECOVERING)


def encode_mark(closure: Closure) -> int:
    """Return the due mark of a key that is in doubt or pending."""
    if (details := closure.details) is None or details.check_at_ms is None or details.note:
        return DOUBT_MARK
    is_overdue = details.check_at_ms <= max(details.body_ended_ms, details.later_ms or 0)
    return CHECK_MARK if is_overdue else min(CHECK_MARK, -details.check_at_ms)


def build_due_condition(groups: Collection[Group], now_ms: int) -> ColumnElement[bool]:
    """Build the condition that an open key may belong to one of `groups`, for a scan. That includes all keys without a mark."""
    marks = [MARK_BY_GROUP[each] for each in groups]
    ripe = [build_ripe_condition(now_ms)] if "checks" in groups else []
    return or_(IS_UNMARKED, MARK.in_(marks), *ripe)


def build_ripe_condition(now_ms: int) -> ColumnElement[bool]:
    """Build the condition that a row's mark is a check time that has come."""
    return and_(-now_ms <= MARK, MARK < CHECK_MARK)


def build_ripe_recheck(now_ms: int) -> ColumnElement[bool]:
    """Build the condition that a row's check is due, for rows that are found by their keys."""
    # The addition keeps the planner from the index, in which it would read the whole backlog.
    return (MARK + 0).between(-now_ms, CHECK_MARK)
