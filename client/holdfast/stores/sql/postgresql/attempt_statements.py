"""The statements with which PostgreSQL begins, marks and completes an uncontended `once` attempt (`fast_attempts.py`).

Each step has a *look* and a *write*, which are transactions of their own. The look locks no row, so it may follow
`payloads.STAGE`. It reads what the client needs to build the record. The write changes nothing unless all that still holds:

    step       the write requires
    grant      what `fast_statements.GRANT` does, a key that was never held, and the verification periods of the look
    mark       the live hold, and the record's `xmin` of the look
    complete   the live hold, and the key row's `xmin` of a look that found no waiter. A new waiter rewrites that row

A write checks the session in a snapshot that it takes before it has the key's row. The `xmin` covers the hazard of
`calls/endings.py`: whoever takes the key from an expired holder rewrites both that row and the record.
"""

from __future__ import annotations

from typing import Any, Final

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql

from holdfast.stores.sql.dialect.base import IDLE_TIMEOUT_SECONDS
from holdfast.stores.sql.dialect.fast_conditions import KEY, REQUEST, SESSION
from holdfast.stores.sql.losses.markers import STORED_PERIODS
from holdfast.stores.sql.postgresql import fast_statements, payloads
from holdfast.stores.sql.postgresql.fast_statements import TOKEN, VERSION
from holdfast.stores.sql.rows.move_rows import IS_SEALED
from holdfast.stores.sql.rows.once_rows import SELECT_BY_TOKEN
from holdfast.stores.sql.schema.lookups import has_row, select_by_index, select_newest, unindexed
from holdfast.stores.sql.schema.statements import (
    IS_HOLDER_ALIVE,
    IS_SESSION_ALIVE,
    IS_THE_HOLD,
    IS_THE_REQUEST,
    RECORD_VALUES,
    add_conflict_clause,
)
from holdfast.stores.sql.schema.tables import (
    generations,
    inline,
    locks,
    now_ms,
    queue,
    records,
    requests,
    sessions,
)
from holdfast.wire import MS_PER_SECOND

_FOLLOWS_LOOK: Final = sa.and_(
    payloads.ARE_STAGED,
    # A record has times from its look. They may be as old as those of a general transaction, which the server would end by then.
    now_ms() - sa.bindparam("looked_ms", type_=sa.BigInteger)
    < inline(round(IDLE_TIMEOUT_SECONDS * MS_PER_SECOND)),
)


def _read_version(table: sa.Table) -> sa.ColumnElement[str]:
    return sa.cast(sa.literal_column(f"{table.name}.xmin"), sa.Text)


def _has_row_of_key(table: sa.Table) -> sa.ColumnElement[bool]:
    return has_row(sa.select(inline(1)).where(table.c.key == KEY).correlate(None))


def _select_record(**columns: sa.ColumnElement[Any]) -> sa.Select[*tuple[Any, ...]]:
    """Build the query for the new record of `a_key`, which has the staged templates and `columns`."""
    values = {"key": KEY, "session": SESSION, **payloads.STAGED_COLUMNS, **columns}
    return sa.select(*(value.label(name) for name, value in values.items()))


# -- grant

_record: Final = select_by_index(sa.select(records), records.c.key, KEY).subquery("record")
LOOK_AT_KEY: Final = select_newest(
    sa.select(
        _record,
        now_ms().label("now"),
        sa.null().label("loss_ms"),
        sessions.c.owner,
        _has_row_of_key(locks).label("has_key_row"),
        STORED_PERIODS,
    )
    .outerjoin_from(sessions, _record, sa.true())
    .where(
        IS_SESSION_ALIVE,
        sessions.c.settled < REQUEST,
        ~has_row(sa.select(inline(1)).where(IS_THE_REQUEST)),
        ~IS_SEALED,  # the answer to a duplicate writes nothing, and so meets no trigger
        # A replica, or a former primary, may still have a result that an operator has withdrawn.
        sa.func.current_setting(inline("transaction_read_only")) == inline("off"),
    ),
    sessions.c.id,
    SESSION,
)
"""The look of an acquire. It has a row if the request is new and its session is alive, with the key's record if there is one."""

_decision: Final = fast_statements.build_decision(fast_statements.PARAMETERS).where(
    unindexed(fast_statements.LAST_HOLD.c.token) == inline(0),
    ~_has_row_of_key(generations),
    STORED_PERIODS.element == sa.bindparam("seen_periods", type_=sa.Text),
    _FOLLOWS_LOOK,
)
_hold: Final = (
    fast_statements.build_hold_update(_decision.subquery("decision"), fast_statements.PARAMETERS)
    .where(locks.c.key == KEY)
    .cte("new_hold")
)
_attempt: Final = _select_record(token=_hold.c.token)
GRANT_ATTEMPT: Final = sa.select(_hold.c.token, _hold.c.left_ms).add_cte(
    fast_statements.build_request_insert(_hold, fast_statements.PARAMETERS),
    sa.insert(records).from_select(_attempt.selected_columns.keys(), _attempt).cte("new_attempt"),
)
"""The write of an acquire, which follows `fast_statements.ADD_KEY_ROW`."""

# -- mark and complete

_UNAWAITED_VERSION: Final = (
    sa.select(_read_version(locks))
    .where(locks.c.key == KEY, ~_has_row_of_key(queue))
    .scalar_subquery()
)
LOOK_AT_ATTEMPT: Final = SELECT_BY_TOKEN.add_columns(
    _read_version(records).label("record_version"), _UNAWAITED_VERSION.label("key_version")
)
"""The look of a mark or a completion: the record of `a_token`, and the versions. `key_version` is null if the key has a waiter."""

_LOCKED_KEY: Final = (
    sa.select(locks.c.key)
    .where(IS_THE_HOLD, locks.c.ended.is_(None), IS_HOLDER_ALIVE, _FOLLOWS_LOOK)
    .with_for_update()
    .scalar_subquery()
)
MARK_ATTEMPT: Final = (
    sa.update(records)
    .where(
        records.c.token == TOKEN,
        unindexed(records.c.key) == _LOCKED_KEY,
        _read_version(records) == VERSION,
    )
    .values(payloads.STAGED_COLUMNS)
)
"""The write of a mark that changes only the columns with payloads."""

_freed: Final = (
    sa.update(locks)
    .where(fast_statements.build_release_condition(KEY, VERSION, SESSION, TOKEN), _FOLLOWS_LOOK)
    .values(ended=sa.bindparam("an_end"), session=sa.bindparam("details"))
    .returning(locks.c.token)
    .cte("freed")
)
_done_request: Final = (
    sa.update(requests)
    .where(IS_THE_REQUEST, requests.c.token == sa.select(_freed.c.token).scalar_subquery())
    .values(state=inline("done"))
    .cte("done_request")
)
_result: Final = _select_record(
    token=_freed.c.token, expires_ms=sa.bindparam("an_expiry", type_=sa.BigInteger)
)
COMPLETE_ATTEMPT: Final = add_conflict_clause(
    postgresql.insert(records), _result, RECORD_VALUES
).add_cte(_freed, _done_request)
"""The write of a completion."""
