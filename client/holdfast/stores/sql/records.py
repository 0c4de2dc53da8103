"""The rows of `holdfast_records`: attempts and done records, and the acquires that they refuse.

Invariants:
* An attempt is written in the transaction of its grant. Doubt is never written: it is an attempt whose hold has ended. So no crash
  can lose it, and no sweep deletes it.
* A done record stops counting when it expires, whether or not it has been swept.
* A record is written only while its key's row in `holdfast_locks` is locked.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import and_, bindparam, delete, or_, select, update

from holdfast.stores.base import closed_key_refusal, payload_mismatch_refusal
from holdfast.stores.sql.migration import can_use_records_table, require_records_table
from holdfast.stores.sql.schema import locks, now_ms, records, sessions
from holdfast.stores.sql.statements import insert_into, session_is_alive
from holdfast.table.outcomes import ClosedView

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from sqlalchemy import Connection, Insert, Row

    from holdfast.stores.base import Refusal, StoreAcquireRequest
    from holdfast.table.outcomes import ClosedBy, Ended

_IS_ATTEMPT: Final = records.c.expires_ms.is_(None)
_IS_HELD: Final = sessions.c.id.isnot(None)
_CURRENT: Final = (
    select(
        records,
        (records.c.expires_ms - now_ms()).label("remaining_ms"),
        _IS_HELD.label("is_held"),
        locks.c.ended.label("hold_ended"),
    )
    .outerjoin(locks, and_(locks.c.key == records.c.key, locks.c.token == records.c.token))
    .outerjoin(
        sessions,
        and_(sessions.c.id == locks.c.session, locks.c.ended.is_(None), session_is_alive()),
    )
    .where(or_(_IS_ATTEMPT, records.c.expires_ms > now_ms()))
)
_SELECT_BY_KEY: Final = _CURRENT.where(records.c.key == bindparam("a_key"))
_SELECT_BY_KEYS: Final = _CURRENT.where(records.c.key.in_(bindparam("some_keys", expanding=True)))
_DELETE_EXPIRED: Final = delete(records).where(
    records.c.key.in_(
        select(records.c.key)
        .where(records.c.expires_ms <= bindparam("now"))
        .order_by(records.c.expires_ms)
        .limit(bindparam("count"))
        .with_for_update(skip_locked=True)
    )
)


def _build_upsert_statement(dialect: str) -> Insert:
    statement = insert_into(dialect, records)
    values = {each.name: each for each in statement.excluded if each.name != "key"}
    return statement.on_conflict_do_update(index_elements=[records.c.key], set_=values)


_UPSERT: Final = {each: _build_upsert_statement(each) for each in ("sqlite", "postgresql")}
_BLANK: Final = dict.fromkeys(records.c.keys())


def read_records(connection: Connection, keys: Sequence[str]) -> dict[str, Row[Any]]:
    """Return the attempts and unexpired done records of the keys."""
    if not can_use_records_table(connection):
        return {}
    # IN is rendered anew for each call.
    statement = _SELECT_BY_KEY if len(keys) == 1 else _SELECT_BY_KEYS
    found = connection.execute(statement, {"a_key": keys[0], "some_keys": keys})
    return {each.key: each for each in found}


def read_done_record_of_hold(connection: Connection, session: str, token: int) -> Row[Any] | None:
    """Return one of the done records that a hold wrote."""
    wrote = _CURRENT.where(records.c.token == token, records.c.session == session, ~_IS_ATTEMPT)
    return connection.execute(wrote.limit(1)).first()


def list_closed_keys(
    connection: Connection, prefix: str, by: ClosedBy | None, after: str | None, limit: int
) -> list[ClosedView]:
    """Return up to `limit` closed keys, sorted by key."""
    require_records_table(connection)
    if by == "delay":
        return []
    # Keys with a common prefix are adjacent, so a range scan reads one page and not the rest of the table.
    start = records.c.key >= prefix if after is None or after < prefix else records.c.key > after
    page = _CURRENT.where(~_IS_HELD, start).order_by(records.c.key).limit(limit)
    if by is not None:
        page = page.where(_IS_ATTEMPT if by == "in_doubt" else ~_IS_ATTEMPT)
    return [
        closed_key_from_record(each)
        for each in connection.execute(page)
        if each.key.startswith(prefix)
    ]


def closed_key_from_record(record: Row[Any]) -> ClosedView:
    """Convert the record of an ended hold to a view of a done or in-doubt key."""
    if record.expires_ms is not None:
        remaining_ms, result = max(0, record.remaining_ms), record.result.decode()
        return ClosedView(record.key, "done", record.token, "completed", remaining_ms, result)
    ended: Ended = "released" if record.hold_ended == "released" else "expired"
    return ClosedView(record.key, "in_doubt", record.token, ended, None)


def acquire_refusal_from_record(
    request: StoreAcquireRequest, found: Mapping[str, Row[Any]], held: Collection[int]
) -> Refusal | None:
    """Return the refusal that a done record or attempt causes for an acquire, or None. `held` lists the active tokens."""
    for key in request.keys:
        record = found.get(key)
        if record is None:
            continue
        if request.attempt is not None and key == request.attempt.key:
            if record.digest not in (None, request.attempt.digest):
                return payload_mismatch_refusal()
            if request.attempt.recover and record.expires_ms is None:
                continue
        if record.token not in held:
            return closed_key_refusal(closed_key_from_record(record))
    return None


def replace_records(connection: Connection, keys: Sequence[str], **columns: object) -> None:
    """Replace the records of the keys. Columns that are not given become null."""
    rows = [{**_BLANK, **columns, "key": key} for key in keys]
    connection.execute(_UPSERT[connection.dialect.name], rows)


def delete_record(connection: Connection, key: str) -> None:
    """Delete the record of a key."""
    connection.execute(delete(records).where(records.c.key == key))


def undo_attempt(connection: Connection, attempt: Row[Any]) -> None:
    """Delete an attempt that never started, and restore the doubt that it inherited."""
    if attempt.recovering is None:
        delete_record(connection, attempt.key)
    else:
        restored = update(records).values(token=attempt.recovering, recovering=None)
        connection.execute(restored.where(records.c.key == attempt.key))


def delete_expired_results(connection: Connection, now: int, count: int) -> None:
    """Delete up to `count` done records that expired by `now`, without waiting for locked ones.

    The time is a parameter because PostgreSQL uses no index for a comparison with its running clock.
    """
    connection.execute(_DELETE_EXPIRED, {"now": now, "count": count})
