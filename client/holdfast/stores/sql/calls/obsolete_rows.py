"""The kinds of obsolete rows in the SQL tables, and how one bounded batch of each is found and removed.

Invariants:
* A search only reads, and follows an index over a bounded number of rows.
* A removal gets the keys that a search has found, and checks again whatever may have changed since.
* Conditions on other tables run row by row (`schema/lookups.py`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from sqlalchemy import and_, case, delete, func, or_, select, tuple_, update

from holdfast.stores.base import ENDED_SESSION_SECONDS
from holdfast.stores.sql.calls.reads import read_clock_ms
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.rows import attempts, due_rows, forces, groups, key_rows, once_codec
from holdfast.stores.sql.rows.generations import extend_generations
from holdfast.stores.sql.rows.shares import HAS_LIVE_SESSION, delete_members, list_members
from holdfast.stores.sql.schema.holder_codec import NAMES_GROUP, NO_FLAGS
from holdfast.stores.sql.schema.key_walk import build_key_range, build_page_start
from holdfast.stores.sql.schema.lookups import has_row, select_by_index, unindexed
from holdfast.stores.sql.schema.statements import (
    IS_LIVE_HOLD,
    IS_LOCK_OF_RECORD,
    IS_OPEN_RECORD,
    IS_SESSION_ALIVE,
    select_open_records,
)
from holdfast.stores.sql.schema.tables import (
    generations,
    locks,
    queue,
    records,
    requests,
    sessions,
    shares,
)
from holdfast.wire import MS_PER_SECOND

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from sqlalchemy import Column, ColumnElement, Connection, Select

KEYS_PER_BATCH: Final = 25
"""The most abandoned attempts, groups or expired generations in one transaction. Each takes statements of its own."""
SEARCHED_ROWS: Final = 20_000
"""The most rows that one search tests."""
SURVEYED_ROWS: Final = 50_000
"""The most rows whose tokens one statement sorts."""
HOLDS_CHECKED_PER_SESSION: Final = 100
"""An expired session with more rows than this in `holdfast_locks` is kept until they have been swept."""
CLEARED_ROWS_MAX: Final = 50
"""The rows that one transaction clears of their former holder. Their keys may be in daily use, and an acquire waits for it."""


class Batch(NamedTuple):
    """The cut-offs and the size limit for one batch of the sweep that deletes obsolete rows.

    Attributes:
        now_ms: The database's time. It is a parameter because PostgreSQL uses no index for a comparison with its running clock.
        evicted_token: The rows of ended locks may be deleted up to this fencing token.
        rows: The most rows to remove with one statement.
        last_token: The highest fencing token so far.
        quiet_token: A key whose token is at most this has not been granted for a whole round of the sweep.
    """

    now_ms: int
    evicted_token: int
    rows: int
    last_token: int = 0
    quiet_token: int = 0


class Found(NamedTuple):
    """One batch of keys of obsolete rows. `after` is the cursor for the next search, or None at the end of the table."""

    keys: list[str]
    after: str | None


class RowKind(NamedTuple):
    """The functions that find and remove one kind of obsolete row. `remove` returns True if it must be called again.

    Each call of `remove` is a transaction. It gets all keys of a batch, or `keys_per_removal` of them.
    """

    find: Callable[[Connection, Batch, str], Found]
    remove: Callable[[Connection, Batch, list[str]], bool | None]
    keys_per_removal: int | None = None


def _read_window(
    connection: Connection,
    key: Column[str],
    ordered: Select[Any],
    after: str,
    count: int,
    prefix: str = "",
) -> tuple[Select[Any], str | None]:
    """Limit the query `ordered` to `count` rows after the key `after`. Return it and its last key (None if fewer rows remain)."""
    rest = ordered.where(build_key_range(key, prefix, after))
    last = connection.execute(rest.offset(count - 1).limit(1)).scalar()
    if last is None:
        return rest, None
    return ordered.where(build_page_start(key, prefix, after), key <= last), last


def search(
    connection: Connection,
    key: Column[str],
    condition: ColumnElement[bool],
    after: str,
    count: int,
    prefix: str = "",
    rows: int | None = None,
) -> Found:
    """Find up to `count` keys that meet `condition`, among the next `rows` in the range of `prefix`, except done ones."""
    ordered = select(key).order_by(key)
    if key is records.c.key:
        ordered = select_open_records(select(key))
    window, last = _read_window(connection, key, ordered, after, rows or SEARCHED_ROWS, prefix)
    keys = list(connection.execute(window.where(condition).limit(count)).scalars())
    return Found(keys, keys[-1] if len(keys) == count else last)


def select_unlocked(
    connection: Connection, key: Column[str], keys: list[str], condition: ColumnElement[bool]
) -> Sequence[str]:
    """Lock the rows of `keys` that no other transaction has locked, and return the keys of those that still meet `condition`."""
    # MySQL would scan another index of a small table, and keep its entries locked.
    listed = select(key).with_hint(key.table, "FORCE INDEX (PRIMARY)", "mysql").where(key.in_(keys))
    locked = connection.scalars(listed.with_for_update(skip_locked=True)).all()
    return connection.scalars(select(key).where(key.in_(locked), condition)).all()


def _delete_unlocked(
    connection: Connection, key: Column[str], keys: list[str], condition: ColumnElement[bool]
) -> None:
    get_dialect(connection).delete_rows(
        connection, key, select_unlocked(connection, key, keys, condition)
    )


# -- ended holds


def sample_tokens(connection: Connection, after: str, step: int) -> tuple[list[int], str | None]:
    """Sort one page of `holdfast_locks` by descending token. Return every `step`-th token, and the cursor for the next page."""
    ordered = select(locks.c.key).order_by(locks.c.key)
    window, last = _read_window(connection, locks.c.key, ordered, after, SURVEYED_ROWS)
    rank = func.row_number().over(order_by=locks.c.token.desc()).label("rank")
    ranked = window.with_only_columns(locks.c.token, rank).order_by(None).subquery()
    sampled = select(ranked.c.token).where(ranked.c.rank % step == 0)
    return list(connection.execute(sampled).scalars()), last


def _is_evictable(batch: Batch) -> ColumnElement[bool]:
    # A deadline that has only just passed proves nothing, because a renewal may be about to commit.
    may_last = select(1).where(
        sessions.c.id == locks.c.session, sessions.c.ended.is_(None), ~_is_old_session(batch)
    )
    has_ended = or_(locks.c.ended.isnot(None), ~has_row(may_last))
    evictable = and_(locks.c.token <= batch.evicted_token, has_ended)
    # The row of a key in doubt tells the operator how the attempt ended.
    record = select_by_index(select(1), records.c.key, locks.c.key)
    return and_(evictable, ~has_row(record.where(unindexed(records.c.expires_ms).is_(None))))


def _find_ended_holds(connection: Connection, batch: Batch, after: str) -> Found:
    return search(connection, locks.c.key, _is_evictable(batch), after, batch.rows)


def _delete_ended_holds(connection: Connection, batch: Batch, keys: list[str]) -> None:
    _delete_unlocked(connection, locks.c.key, keys, _is_evictable(batch))


# -- former holders
#
# A release leaves the session in the key's row, because changing the index of holders would slow it. A listing passes all rows of
# the live sessions in that index (`reads.py`), so the sweep clears them. It leaves out busy keys, and rows that it may delete.


def _names_live_former_holder(batch: Batch) -> ColumnElement[bool]:
    return and_(
        locks.c.ended.isnot(None),
        unindexed(locks.c.session) != NO_FLAGS,
        unindexed(locks.c.token).between(batch.evicted_token + 1, batch.quiet_token),
        ~NAMES_GROUP,
        has_row(select(1).where(sessions.c.id == locks.c.session, IS_SESSION_ALIVE)),
    )


def _find_former_holders(connection: Connection, batch: Batch, after: str) -> Found:
    condition = _names_live_former_holder(batch)
    return search(connection, locks.c.key, condition, after, batch.rows)


def _clear_former_holders(connection: Connection, batch: Batch, keys: list[str]) -> None:
    free = select_unlocked(connection, locks.c.key, keys, _names_live_former_holder(batch))
    get_dialect(connection).clear_former_holders(connection, free)


# -- lost members of groups, and records of forced releases


def _find_groups_with_lost_members(connection: Connection, _batch: Batch, after: str) -> Found:
    is_lost = ~has_row(select(1).where(HAS_LIVE_SESSION))
    return search(connection, shares.c.group_id, is_lost, after, KEYS_PER_BATCH)


def _remove_lost_members(connection: Connection, _batch: Batch, group_ids: list[str]) -> None:
    """Remove the members whose session is over, and all members of a group that no longer holds its key."""
    keys = connection.scalars(
        select(shares.c.key).where(shares.c.group_id.in_(group_ids)).distinct()
    ).all()
    if not keys:
        return
    rows = key_rows.lock_many_rows(connection, keys)
    holding = {each.session for each in rows.values() if groups.is_held_by_group(each)}
    for group_id in set(group_ids) - holding:
        delete_members(connection, list_members(connection, group_id))
    groups.remove_lost_members(connection, rows)


def _find_old_forces(connection: Connection, batch: Batch, _after: str) -> Found:
    is_old = requests.c.number < batch.now_ms - forces.RETAINED_MS
    query = select(requests.c.request_id).where(forces.IS_FORCE, is_old).limit(batch.rows)
    tokens = [str(each) for each in connection.scalars(query)]
    return Found(tokens, "" if len(tokens) == batch.rows else None)


def _delete_forces(connection: Connection, _batch: Batch, tokens: list[str]) -> None:
    forces.delete_records(connection, map(int, tokens))


# -- old sessions, with their requests and waiters

_HAS_REQUESTS: Final = or_(
    *(
        has_row(select(1).where(table.c.session == sessions.c.id).order_by(table.c.session))
        for table in (requests, queue)
    )
)


def _is_old_session(batch: Batch) -> ColumnElement[bool]:
    return sessions.c.deadline_ms < batch.now_ms - ENDED_SESSION_SECONDS * MS_PER_SECOND


def _find_sessions_with_requests(connection: Connection, batch: Batch, after: str) -> Found:
    condition = and_(_is_old_session(batch), _HAS_REQUESTS)
    return search(connection, sessions.c.id, condition, after, batch.rows)


def _delete_requests(connection: Connection, batch: Batch, ids: list[str]) -> bool:
    counts = []
    for table in (queue, requests):
        some = select(*table.primary_key).where(table.c.session.in_(ids)).limit(batch.rows)
        some = get_dialect(connection).select_for_write(connection, some)
        statement = delete(table).where(tuple_(*table.primary_key).in_(some))
        counts.append(connection.execute(statement).rowcount)
    return batch.rows in counts


def _find_old_sessions(connection: Connection, batch: Batch, after: str) -> Found:
    """Find long-ended sessions to delete. Skip those with stored requests, or whose deadline still shows when a lock expired."""
    holds = select(1).where(locks.c.session == sessions.c.id).order_by(locks.c.token)
    is_needed = case(
        (sessions.c.ended == "released", False),
        (has_row(holds.offset(HOLDS_CHECKED_PER_SESSION)), True),
        else_=has_row(holds.where(locks.c.ended.is_(None))),
    )
    condition = and_(_is_old_session(batch), ~_HAS_REQUESTS, ~is_needed)
    return search(connection, sessions.c.id, condition, after, batch.rows)


def _delete_sessions(connection: Connection, batch: Batch, ids: list[str]) -> None:
    _delete_unlocked(connection, sessions.c.id, ids, _is_old_session(batch))


# -- records and generations

_IS_HELD: Final = has_row(
    select(1).select_from(locks.join(sessions, IS_LIVE_HOLD)).where(IS_LOCK_OF_RECORD)
)
_IS_UNDATED: Final = and_(records.c.result.is_(None), ~_IS_HELD)


def _find_expired_results(connection: Connection, batch: Batch, _after: str) -> Found:
    expired = select(records.c.key).where(records.c.expires_ms <= batch.now_ms)
    query = expired.order_by(records.c.expires_ms).limit(batch.rows)
    keys = list(connection.execute(query).scalars())
    return Found(keys, "" if len(keys) == batch.rows else None)


def _delete_expired_results(connection: Connection, batch: Batch, keys: list[str]) -> None:
    # The addition keeps the planner from the index on the expiry, in which it would read the whole backlog.
    _delete_unlocked(connection, records.c.key, keys, records.c.expires_ms + 0 <= batch.now_ms)


def _search_unmarked(
    connection: Connection, condition: ColumnElement[bool], after: str, count: int
) -> Found:
    """Search `holdfast_records` for rows that cannot have a due mark. With the index, this skips all open keys that have one."""
    dialect, key, size = get_dialect(connection), records.c.key, due_rows.UNSORTED_ROWS_MAX
    keys = None
    if dialect.has_due_index(connection):
        keys = due_rows.list_candidates(connection, (), [], after, size)
    if keys is None or len(keys) == size:
        return search(connection, key, condition, after, count)
    query = select(key, IS_OPEN_RECORD & condition).where(dialect.is_listed(key, keys))
    found = sorted(each for each, is_met in connection.execute(query) if is_met and each > after)
    return Found(found[:count], found[count - 1] if len(found) >= count else None)


def _find_abandoned_attempts(connection: Connection, _batch: Batch, after: str) -> Found:
    abandoned = and_(records.c.session.isnot(None), ~_IS_HELD)
    return _search_unmarked(connection, abandoned, after, KEYS_PER_BATCH)


def _end_abandoned_attempts(connection: Connection, _batch: Batch, keys: list[str]) -> None:
    """Record the end of the `once` attempts on `keys` whose lease expired. This deletes the rows of abandoned provider lookups."""
    attempts.read_locked_keys(connection, key_rows.create_and_lock_rows(connection, keys))


def _find_undated_doubts(connection: Connection, batch: Batch, after: str) -> Found:
    return _search_unmarked(connection, _IS_UNDATED, after, batch.rows)


def date_doubts(connection: Connection, keys: list[str]) -> None:
    """Record the current time as the start of the in-doubt state, for any of `keys` that has none.

    This reads stored data of 0.1.0, whose doubts have no time.
    """
    undated = select_unlocked(connection, records.c.key, keys, _IS_UNDATED)
    details = once_codec.encode_age(read_clock_ms(connection))
    connection.execute(update(records).where(records.c.key.in_(undated)).values(result=details))


def _find_expired_generations(connection: Connection, batch: Batch, _after: str) -> Found:
    expired = select(generations.c.key).where(generations.c.expires_ms <= batch.now_ms)
    keys = list(connection.scalars(expired.limit(KEYS_PER_BATCH)))
    return Found(keys, "" if len(keys) == KEYS_PER_BATCH else None)


def _delete_expired_generations(connection: Connection, batch: Batch, keys: list[str]) -> None:
    """Delete the expired idempotency key versions of `keys`. If a key is held or has a `once` record, postpone the expiry."""
    rows = key_rows.create_and_lock_rows(connection, keys)
    _, _, free, found = attempts.read_locked_keys(connection, rows)
    in_use = [key for key in keys if key in found or key not in free]
    extend_generations(connection, in_use)
    expired = generations.c.key.in_(keys), generations.c.expires_ms <= batch.now_ms
    connection.execute(delete(generations).where(*expired))


def _find_token_rows(connection: Connection, _batch: Batch, _after: str) -> Found:
    # Token rows have no lock key. One placeholder makes the sweep call `_delete_token_rows`.
    return Found([""] if get_dialect(connection).has_token_rows else [], None)


def _delete_token_rows(connection: Connection, batch: Batch, _keys: list[str]) -> bool:
    return get_dialect(connection).delete_token_rows(connection, batch.rows)


KINDS: Final = {
    "expired results": RowKind(_find_expired_results, _delete_expired_results),
    "abandoned attempts": RowKind(_find_abandoned_attempts, _end_abandoned_attempts),
    "undated doubts": RowKind(_find_undated_doubts, lambda it, _, keys: date_doubts(it, keys)),
    "expired generations": RowKind(_find_expired_generations, _delete_expired_generations),
    "lost members": RowKind(_find_groups_with_lost_members, _remove_lost_members),
    "old forces": RowKind(_find_old_forces, _delete_forces),
    "ended holds": RowKind(_find_ended_holds, _delete_ended_holds),
    "former holders": RowKind(_find_former_holders, _clear_former_holders, CLEARED_ROWS_MAX),
    "old requests": RowKind(_find_sessions_with_requests, _delete_requests),
    "old sessions": RowKind(_find_old_sessions, _delete_sessions),
    "drawn tokens": RowKind(_find_token_rows, _delete_token_rows),
}
"""The kinds of obsolete rows by name, in the order of their removal. The names are stored with the sweep's progress."""
