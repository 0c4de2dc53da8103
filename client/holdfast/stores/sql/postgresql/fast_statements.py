"""The statements with which PostgreSQL grants and releases an uncontended key by itself (`fast_path.py`).

`GRANT` decides on a snapshot that it takes before it has the key's row. Every version of Holdfast rewrites that row before it
changes the key's hold, record or queue. So the row's `xmin`, which names its last writer, proves that the snapshot still holds:

    time 0   an operator's `resolve` locks the row of a free key by rewriting it with the same values, and stores a result
    time 1   the grant takes its snapshot, which has no result, draws a token, and waits for the row
    time 2   `resolve` commits. The row still says "released", but its `xmin` has changed, so nothing is granted

For the same reason, a granted token was drawn after the key's last hold had ended, and is higher than that hold's token.

A missing row proves nothing. So `ADD_KEY_ROW` runs first, as a statement of its own. With one upsert for both:

    time 0   an import creates the row to lock the key, stores a result, and deletes the row again
    time 1   the upsert takes its snapshot, which has neither a row nor a result, and waits for the import
    time 2   the import commits. There is still no row, so the upsert grants a key that is done

`RELEASE` requires the `xmin` that the grant has left. Then nobody has queued for the key since, so there is nobody to notify.

The `build_` functions make these statements from a request's `Fields`, so that `batch_statements.py` has the same rules.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql

from holdfast.stores.base import PREVIOUS_HOLDS_RETAINED
from holdfast.stores.sql.dialect.fast_conditions import (
    KEY,
    LEAST_SETTLED,
    REQUEST,
    SESSION,
    build_key_condition,
)
from holdfast.stores.sql.losses import markers
from holdfast.stores.sql.schema.holder_codec import NEVER_HELD, has_no_flags
from holdfast.stores.sql.schema.statements import IS_SESSION_ALIVE
from holdfast.stores.sql.schema.tables import inline, locks, now_ms, requests, sessions, tokens


class Fields(NamedTuple):
    """The SQL expressions for the values of one acquire. Each has the name of its parameter."""

    a_key: sa.ColumnElement[str]
    a_session: sa.ColumnElement[str]
    a_request: sa.ColumnElement[int]
    least_settled: sa.ColumnElement[int]
    an_owner: sa.ColumnElement[str]
    a_fingerprint: sa.ColumnElement[str]
    keys_json: sa.ColumnElement[str]
    context_json: sa.ColumnElement[str]


PARAMETERS: Final = Fields(
    KEY,
    SESSION,
    REQUEST,
    LEAST_SETTLED,
    an_owner=sa.bindparam("an_owner", type_=sa.Text),
    a_fingerprint=sa.bindparam("a_fingerprint", type_=sa.Text),
    keys_json=sa.bindparam("keys_json", type_=sa.Text),
    context_json=sa.bindparam("context_json", type_=sa.Text),
)
VERSION: Final = sa.bindparam("a_version", type_=sa.Text)
TOKEN: Final = sa.bindparam("a_token", type_=sa.BigInteger)
LAST_HOLD: Final = locks.alias("last_hold")
"""The key's row, as a decision reads it."""
_ROW_VERSION: Final[Any] = sa.literal_column(f"{locks.name}.xmin")


def _concatenate(*parts: str | sa.ColumnElement[Any]) -> sa.ColumnElement[str]:
    return sa.func.concat(*(inline(each) if isinstance(each, str) else each for each in parts))


# A group of readers holds the row like any holder. A hold that has expired or was forced has another `ended`, and one that has
# failed, completed or was resolved has flags.
_IS_CLEANLY_FREE: Final = sa.and_(
    LAST_HOLD.c.ended.in_([inline(NEVER_HELD), inline("released")]),
    has_no_flags(LAST_HOLD.c.session),
)
_IS_STORE_AS_CHECKED: Final = sa.func.rtrim(markers.STAMP) == sa.bindparam("a_stamp", type_=sa.Text)


def build_row_insert(keys: sa.Select[str]) -> sa.Insert:
    """Build the insert of a row for each of `keys` that has none. It locks no existing row, so a key in use costs no sync."""
    # A row in a table that was emptied or restored would mislead the check for lost data.
    rows = keys.add_columns(inline(0), inline(NEVER_HELD)).where(_IS_STORE_AS_CHECKED)
    return (
        postgresql.insert(locks)
        .from_select(["key", "token", "ended"], rows)
        .on_conflict_do_nothing(index_elements=[locks.c.key])
    )


def build_decision(asked: Fields) -> sa.Select[*tuple[Any, ...]]:
    """Build the query that has a row if the snapshot allows the grant."""
    return (
        sa.select(
            sa.literal_column(f"{LAST_HOLD.name}.xmin").label("version"),
            LAST_HOLD.c.token.label("previous_token"),
            tokens.next_value().label("token"),
            sa.func.coalesce(asked.an_owner, sessions.c.owner).label("owner"),
            sessions.c.deadline_ms,
            now_ms().label("now"),
        )
        .join_from(LAST_HOLD, sessions, sessions.c.id == asked.a_session)
        .where(
            LAST_HOLD.c.key == asked.a_key,
            _IS_CLEANLY_FREE,
            build_key_condition(asked.a_key, asked.a_session, asked.a_request, asked.least_settled),
            _IS_STORE_AS_CHECKED,
        )
    )


def build_hold_update(decision: sa.Subquery, asked: Fields) -> sa.Update:
    """Build the update that writes the hold of `decision`. The caller adds the condition that finds the key's row."""
    # The text of `details.encode_details`.
    details = _concatenate(
        "[", decision.c.token, ",", decision.c.now, ",", asked.context_json, ",null,null]"
    )
    return (
        sa.update(locks)
        .where(decision.c.version == _ROW_VERSION)
        .values(
            token=decision.c.token,
            session=asked.a_session,
            owner=decision.c.owner,
            ended=sa.null(),
            hold_details=details,
        )
        .returning(
            locks.c.token,
            decision.c.previous_token,
            (decision.c.deadline_ms - decision.c.now).label("left_ms"),
            sa.cast(_ROW_VERSION, sa.Text).label("version"),
        )
    )


def build_request_insert(hold: sa.CTE, asked: Fields) -> sa.CTE:
    """Build the insert of the outcome of `hold`. A copy or a cancellation that commits after the snapshot makes it fail.

    The server logs that as a duplicate key in `holdfast_requests_pkey`. The repeat then sees the earlier row, so no key stays
    locked for a caller that has gone.
    """
    previous = sa.case(
        (hold.c.previous_token == inline(0), inline("null,null")),
        else_=_concatenate(hold.c.previous_token, ',"released",false,false,null'),
    )
    horizon = sa.func.greatest(hold.c.token - inline(PREVIOUS_HOLDS_RETAINED), inline(0))
    row: dict[str, Any] = {
        "session": asked.a_session,
        "request_id": asked.a_request,
        "fingerprint": asked.a_fingerprint,
        "names": asked.keys_json,
        "state": inline("granted"),
        "token": hold.c.token,
        # The text of `outcomes.encode_grant`.
        "outcome": _concatenate('{"previous":[[', previous, ']],"horizon":', horizon, "}"),
    }
    insert = sa.insert(requests).from_select(list(row), sa.select(*row.values()))
    return insert.cte("stored_request")


def build_release_condition(
    key: sa.ColumnElement[str],
    version: sa.ColumnElement[str],
    session: sa.ColumnElement[str],
    token: sa.ColumnElement[int],
) -> sa.ColumnElement[bool]:
    """Build the condition that a row still has a live hold, and the `version` that its grant has left."""
    return sa.and_(
        locks.c.key == key,
        sa.cast(_ROW_VERSION, sa.Text) == version,
        # After a failover, another transaction can have the same id.
        locks.c.session == session,
        locks.c.token == token,
        locks.c.ended.is_(None),
        sa.select(1).where(sessions.c.id == session, IS_SESSION_ALIVE).exists(),
    )


ADD_KEY_ROW: Final = build_row_insert(sa.select(KEY))
"""The insert of the row of `a_key`, if that key is new."""

_hold: Final = (
    build_hold_update(build_decision(PARAMETERS).subquery("decision"), PARAMETERS)
    .where(locks.c.key == KEY)
    .cte("new_hold")
)
GRANT: Final = sa.select(_hold).add_cte(build_request_insert(_hold, PARAMETERS))
"""The statement that grants `a_key`. Its row has `token`, `previous_token`, the lease's `left_ms`, and the key row's `version`."""

RELEASE: Final = (
    sa.update(locks)
    .where(build_release_condition(KEY, VERSION, SESSION, TOKEN))
    .values(ended=inline("released"))
)
"""The statement that releases a hold of `GRANT`, if its row still has `a_version`. RETURNING would slow a lock cycle by 3 %."""
