"""The search for open keys by their due mark (`due_marks.py`), in the index `holdfast_records_due`.

Invariants:
* A mark only nominates a key. Every search includes the rows without a mark, and the caller decodes each row that it gets.
* A search reads a bounded number of index entries. Where that is not possible, it says so, and the caller scans in key order.

A check time that has come is replaced by one common mark. The due checks are then in key order too, so a search under one prefix
does not pass the backlog of another.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import select

from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.rows.due_marks import (
    IS_RECOVERING,
    MARK,
    MARK_BY_GROUP,
    build_ripe_condition,
)
from holdfast.stores.sql.schema.lookups import steering
from holdfast.stores.sql.schema.tables import IS_IN_DUE_INDEX, due_index, records

if TYPE_CHECKING:
    from collections.abc import Collection

    from sqlalchemy import ColumnElement, Connection

    from holdfast.table.once.open_keys import Group

UNSORTED_ROWS_MAX: Final = 2_500
"""The most rows that a search sorts by key: running lookups, and checks whose time has come but that lack the common mark."""


def list_ripe_keys(connection: Connection, now_ms: int) -> list[str]:
    """Return up to `UNSORTED_ROWS_MAX` keys, of any prefix, whose mark is a check time that has come."""
    return _read_index(connection, UNSORTED_ROWS_MAX, build_ripe_condition(now_ms))


def list_candidates(
    connection: Connection, groups: Collection[Group], ripe: list[str], first: str, count: int
) -> list[str] | None:
    """Return, in order from `first` on, `count` keys that are unmarked, marked as one of `groups`, or in `ripe`.

    Return None if there are too many to sort. The index must exist.
    """
    recovering = _read_index(connection, UNSORTED_ROWS_MAX, IS_RECOVERING)
    if UNSORTED_ROWS_MAX in (len(recovering), len(ripe)):
        return None
    keys = [each for each in (*recovering, *ripe) if each >= first]
    marked = [get_dialect(connection).match_in_index(MARK, MARK_BY_GROUP[each]) for each in groups]
    for condition in (MARK.is_(None), *marked):
        keys += _read_index(
            connection, count, condition, records.c.key >= first, mark_order=steering(MARK)
        )
    return sorted(keys)[:count]


def _read_index(
    connection: Connection,
    count: int,
    *conditions: ColumnElement[bool],
    mark_order: ColumnElement[Any] = MARK,
) -> list[str]:
    query = select(records.c.key).where(
        records.c.expires_ms.is_(None), IS_IN_DUE_INDEX, *conditions
    )
    query = query.with_hint(records, f"FORCE INDEX ({due_index.name})", "mysql")
    ordered = query.order_by(steering(records.c.expires_ms), mark_order, records.c.key)
    return list(connection.scalars(ordered.limit(count)))
