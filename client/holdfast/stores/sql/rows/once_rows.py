"""Access to `holdfast_records`, the table of running `once` attempts, in-doubt keys and stored results (done records).

Invariants:
* An attempt is written in the transaction of its grant, and reads as in doubt once its lock has ended (`once_codec.py`). So a
  crash cannot hide unfinished work. The background cleanup never deletes an in-doubt key.
* A done record is ignored once it expires, even if its row has not been deleted yet.
* A record is replaced only while its key's row in `holdfast_locks` is locked.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import and_, bindparam, case, null, or_, select

from holdfast.stores.base import convert_table_refusal
from holdfast.stores.sql.connections.pipeline import Rows, first_row, send
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.dialect.base import RecordWrite
from holdfast.stores.sql.losses.markers import LAST_LOSS_MS
from holdfast.stores.sql.rows.once_codec import KeyRecord, decode_record
from holdfast.stores.sql.schema.key_walk import KeyWalk, build_key_range
from holdfast.stores.sql.schema.lookups import look_up, select_by_index, unindexed
from holdfast.stores.sql.schema.statements import (
    IS_LIVE_HOLD,
    IS_LOCK_OF_RECORD,
    IS_OPEN_RECORD,
    SOME_KEYS,
)
from holdfast.stores.sql.schema.tables import expiry_index, locks, now_ms, records, sessions
from holdfast.table.once.attempts import check_closed_key_refusal
from holdfast.table.once.closed_views import build_closed_key_view
from holdfast.table.once.doubts import claims_digest, read_attempt_digest
from holdfast.table.operations import Terms
from holdfast.table.rules.refusals import payload_mismatch

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from sqlalchemy import Connection, Row

    from holdfast.stores.base import Refusal, StoreAcquireRequest
    from holdfast.table.outcomes import ClosedView

SCANNED_ROWS_MIN: Final = 100
"""The fewest rows that a listing reads at a time once it has had to drop some."""

_IS_HELD: Final = sessions.c.id.isnot(None)
_IS_DONE: Final = unindexed(records.c.expires_ms).isnot(None)
_writer: Final = sessions.alias("writer")
_OWN: Final = select(
    records, now_ms().label("now"), case((IS_OPEN_RECORD, LAST_LOSS_MS)).label("loss_ms")
)
_ALL: Final = (
    _OWN.add_columns(
        _IS_HELD.label("is_held"),
        locks.c.key.isnot(None).label("is_last_hold"),
        locks.c.ended.label("hold_ended"),
        _writer.c.deadline_ms.label("lease_end_ms"),
    )
    .select_from(records)
    .outerjoin(locks, IS_LOCK_OF_RECORD)
    .outerjoin(sessions, IS_LIVE_HOLD)
    .outerjoin(_writer, and_(IS_OPEN_RECORD, look_up(_writer.c.id, records.c.session)))
)
_CURRENT: Final = _ALL.where(or_(IS_OPEN_RECORD, records.c.expires_ms > now_ms()))
# Without the hint, MySQL may sort all unexpired rows.
_IN_KEY_ORDER: Final = _CURRENT.order_by(records.c.key).with_hint(
    records, "FORCE INDEX (PRIMARY)", "mysql"
)
SELECT_BY_TOKEN: Final = _OWN.add_columns(null().label("hold_ended")).where(
    records.c.token == bindparam("a_token")
)
"""The query for the record that the hold `a_token` has written."""
_SELECT_BY_KEYS: Final = select_by_index(_CURRENT, records.c.key, SOME_KEYS)
_FIND_ANY: Final = select_by_index(select(records.c.token), records.c.key, SOME_KEYS)
_BLANK: Final = dict.fromkeys(records.c.keys())


def read_records(
    connection: Connection, keys: Sequence[str], held: Collection[int] | None = None
) -> dict[str, KeyRecord]:
    """Return the running attempt, in-doubt state or unexpired result of each of `keys`. `held` is passed to `decode_records`."""
    return decode_records(send_records_query(connection, keys), held)


def send_records_query(connection: Connection, keys: Sequence[str]) -> Rows:
    """Query the `holdfast_records` rows of `keys`."""
    return send(connection, _SELECT_BY_KEYS, {"some_keys": keys}) if keys else ()


def send_rare_records_query(connection: Connection, keys: Sequence[str]) -> Rows:
    """Do what `send_records_query` does, for keys that rarely have a record. Its joins are run only if a cheap query finds one."""
    found = send(connection, _FIND_ANY, {"some_keys": keys})

    def read_if_found() -> Iterator[Row[Any]]:
        if first_row(found) is not None:
            yield from send_records_query(connection, keys)

    return read_if_found()


def send_attempt_query(connection: Connection, token: int) -> Rows:
    """Send the query for the `holdfast_records` row of the running attempt with this token."""
    return send(connection, SELECT_BY_TOKEN, {"a_token": token})


def decode_records(rows: Rows, held: Collection[int] | None) -> dict[str, KeyRecord]:
    """Decode rows of `holdfast_records` into a dict by key.

    If the transaction has already read the lock holders, pass their tokens as `held`, so both reads agree even if a lease expires.
    """
    return {
        row.key: decode_record(row, is_held=row.is_held if held is None else row.token in held)
        for row in rows
    }


def read_done_record_of_hold(connection: Connection, session: str, token: int) -> Row[Any] | None:
    """Return one of the done records that a hold wrote."""
    wrote = _CURRENT.where(records.c.token == token, records.c.session == session, _IS_DONE)
    return connection.execute(wrote.limit(1)).first()


def read_listed_rows(connection: Connection, keys: Sequence[str]) -> Sequence[Row[Any]]:
    """Return the rows of up to some thousand `keys` for `decode_record`, in key order."""
    query = _ALL.where(get_dialect(connection).is_listed(records.c.key, keys)).order_by(
        records.c.key
    )
    return sorted(connection.execute(query), key=lambda row: row.key) if keys else ()


def scan_closed_keys(
    connection: Connection, prefix: str, by: str | None, after: str | None, limit: int
) -> list[ClosedView]:
    """Return up to `limit` closed keys in key order: all kinds if `by` is None, and otherwise the done and declined ones."""
    read_rows = _read_current_rows if by is None else _read_done_rows
    page: list[ClosedView] = []
    count = limit
    while True:
        rows, after = read_rows(connection, prefix, after, count)
        for row in rows:
            record = decode_record(row, is_held=row.is_held)
            if row.key.startswith(prefix) and (closure := record.listed_closure) is not None:
                page.append(build_closed_key_view(record.moment, closure))
            if len(page) == limit:
                return page
        if after is None or not after.startswith(prefix):
            return page
        count = max(limit, SCANNED_ROWS_MIN)


def _read_current_rows(
    connection: Connection, prefix: str, after: str | None, count: int
) -> tuple[Sequence[Row[Any]], str | None]:
    """Return the next `count` rows that have not expired, and the cursor for the rest."""
    query = _IN_KEY_ORDER.where(build_key_range(records.c.key, prefix, after)).limit(count)
    rows = connection.execute(query).all()
    return rows, rows[-1].key if len(rows) == count else None


def _read_done_rows(
    connection: Connection, prefix: str, after: str | None, count: int
) -> tuple[Sequence[Row[Any]], str | None]:
    """Return up to `count` of the next results, and the cursor for the rest. One may expire while it is read."""
    now = connection.scalar(select(now_ms()))  # PostgreSQL searches no index for its running clock
    is_done = unindexed(records.c.expires_ms) > now
    walk = KeyWalk(connection, records.c.key, is_done, prefix, after, count)
    while not walk.step():
        if walk.is_index_shorter(expiry_index, records.c.expires_ms > now):
            walk.finish_by_index(expiry_index, records.c.expires_ms > now)
            break
    is_found = get_dialect(connection).is_listed(records.c.key, walk.keys)
    rows = connection.execute(_IN_KEY_ORDER.where(is_found, _IS_DONE)).all() if walk.keys else ()
    return rows, walk.keys[-1] if len(walk.keys) == count else None


def acquire_refusal_from_record(
    request: StoreAcquireRequest, found: Mapping[str, KeyRecord], *, is_waiting: bool
) -> Refusal | None:
    """Return a refusal if a key is done or in doubt, or if a new `once` attempt has other arguments than the running one."""
    attempt = request.attempt
    for key in request.keys:
        if (record := found.get(key)) is None:
            continue
        if record.closure is not None:
            terms = Terms(attempt=attempt)
            if refused := check_closed_key_refusal(record.moment, record.closure, terms):
                return convert_table_refusal(refused)
        elif (
            attempt is not None
            and key == attempt.key
            and not is_waiting
            and record.hold is not None
            and claims_digest(record.hold)
            and not attempt.matches(read_attempt_digest(record.hold))
        ):
            return convert_table_refusal(payload_mismatch())
    return None


def build_write(key: str, columns: Mapping[str, object], replaced: bytes = b"") -> RecordWrite:
    """Return the write that replaces the record of `key`. Columns that are not given become null."""
    return RecordWrite({**_BLANK, **columns, "key": key}, replaced)


def replace_records(
    connection: Connection,
    keys: Sequence[str],
    columns: Mapping[str, object],
    replaced: bytes = b"",
) -> None:
    """Replace the records of the keys with the same `columns`."""
    writes = [build_write(key, columns, replaced) for key in keys]
    get_dialect(connection).write_records(connection, writes)


def delete_record(connection: Connection, key: str) -> None:
    """Delete the record of a key."""
    send(connection, get_dialect(connection).record_deletion, {"a_key": key})
