"""The search for a page of keys that no index has in key order: the held keys, and the done ones.

Such an index would slow every grant and release. So there are two ways to a page, and each passes rows that it does not return:

    the way                                        passes
    a walk along the primary key                   the unwanted rows between the page's keys
    another index, whose rows are then sorted      all of that index's candidates, also those outside the page

A planner cannot tell which is shorter. A search therefore walks in growing steps, and between them counts whether the other index
has fewer candidates than the next step has rows. No statement has a choice of plans (`lookups.py`).

A release leaves its session in the key's row, so that it changes no index. The sweep clears that session once the key has not been
granted for a whole round. It locks 50 rows at a time, so an acquire of one of them waits up to 5 s for a sweeper that freezes.

These costs remain. `tests/stores/sql/test_listing_plans.py` counts the work of each listing.
* A listing of locks passes the keys that live sessions have released in about the last two minutes, and reads all live sessions.
  With more than 1,000 of them, MariaDB may pass all keys. PostgreSQL passes the index entries of cleared rows until a vacuum.
* Pending keys have no index, so a page of them tests a bounded number of open keys.
* A listing of all closed keys passes the results that have expired since the last sweep.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import and_, func, select

from holdfast.stores.sql.schema.lookups import steering, unindexed

if TYPE_CHECKING:
    from sqlalchemy import Column, ColumnElement, Connection, Index, Select

STEP_GROWTH: Final = 4
"""The factor by which each step of a walk is longer than the one before."""


def starts_with(column: ColumnElement[str], prefix: str) -> ColumnElement[bool]:
    """Build an exact test for a prefix. The database measures it, because MySQL counts these columns in bytes."""
    return func.substr(column, 1, func.length(prefix)) == prefix


def build_key_range(key: ColumnElement[str], prefix: str, after: str | None) -> ColumnElement[bool]:
    """Build the range of an index that begins with the keys under `prefix` and after `after`.

    Only an ASCII character has a successor in every encoding. If `prefix` ends in another, further keys follow in the range.
    """
    start = build_page_start(key, prefix, after)
    for at in reversed(range(len(prefix))):
        if prefix[at] < "\x7f":
            return and_(start, key < prefix[:at] + chr(ord(prefix[at]) + 1))
    return start


def build_page_start(
    key: ColumnElement[str], prefix: str, after: str | None
) -> ColumnElement[bool]:
    """Build the condition that `key` sorts after `after`, and not before `prefix`. The empty key of a sentinel row never does."""
    return key >= prefix if (after or "") < prefix else key > (after or "")


class KeyWalk:
    """Collects the first `limit` keys under `prefix` and after `after` whose rows meet `is_wanted`, which must select no index.

    Attributes:
        keys: The keys found so far, in order.
        rows_passed: The rows of all steps so far.
    """

    def __init__(
        self,
        connection: Connection,
        key: Column[str],
        is_wanted: ColumnElement[bool],
        prefix: str,
        after: str | None,
        limit: int,
    ) -> None:
        self._connection = connection
        self._key = key
        self._is_wanted = and_(starts_with(key, prefix), is_wanted) if prefix else is_wanted
        self._prefix = prefix
        self._after = after
        self._limit = limit
        self._step_rows = 2 * limit
        self.keys: list[str] = []
        self.rows_passed = 0

    def step(self) -> bool:
        """Pass the next rows of the primary key, and return whether `keys` is complete."""
        key, ordered = self._key, self._select_keys("PRIMARY").order_by(self._key)
        rest = ordered.where(build_key_range(key, self._prefix, self._after))
        last = self._connection.scalar(rest.offset(self._step_rows - 1).limit(1))
        if last is not None:  # of two upper bounds, SQLite may search up to the further one
            rest = ordered.where(build_page_start(key, self._prefix, self._after), key <= last)
        self._collect(rest)
        self._after = last
        self.rows_passed += self._step_rows
        self._step_rows *= STEP_GROWTH
        return last is None or not last.startswith(self._prefix) or len(self.keys) == self._limit

    def is_index_shorter(self, index: Index, is_candidate: ColumnElement[bool]) -> bool:
        """Return whether fewer rows than those of the next step meet `is_candidate`, a condition on the start of `index`."""
        first = index.columns[0]
        candidates = self._select_keys(index.name).with_only_columns(first).where(is_candidate)
        beyond = candidates.order_by(steering(first)).offset(self._step_rows).limit(1)
        return self._connection.execute(beyond).first() is None

    def finish_by_index(self, index: Index, is_candidate: ColumnElement[bool]) -> None:
        """Complete `keys` from the rows of `index` that meet `is_candidate`, which every wanted row does."""
        key = unindexed(self._key)
        is_ahead = build_page_start(key, self._prefix, self._after)
        self._collect(self._select_keys(index.name).where(is_candidate, is_ahead).order_by(key))

    def _select_keys(self, index_name: str | None) -> Select[Any]:
        return select(self._key).with_hint(self._key.table, f"FORCE INDEX ({index_name})", "mysql")

    def _collect(self, ordered: Select[Any]) -> None:
        wanted = ordered.where(self._is_wanted).limit(self._limit - len(self.keys))
        self.keys += self._connection.scalars(wanted)
