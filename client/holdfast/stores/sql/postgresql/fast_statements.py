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
"""

from __future__ import annotations

from typing import Any, Final

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql

from holdfast.stores.base import PREVIOUS_HOLDS_RETAINED
from holdfast.stores.sql.dialect.fast_conditions import (
    KEY,
    MAY_HAVE_FREE_KEY,
    OWNER,
    REQUEST,
    SESSION,
)
from holdfast.stores.sql.losses import markers
from holdfast.stores.sql.schema.holder_codec import NEVER_HELD, has_no_flags
from holdfast.stores.sql.schema.statements import IS_HOLDER_ALIVE, IS_THE_HOLD
from holdfast.stores.sql.schema.tables import inline, locks, now_ms, requests, sessions, tokens

_ROW_VERSION: Final[Any] = sa.literal_column(f"{locks.name}.xmin")
_last: Final = locks.alias("last_hold")


def _concatenate(*parts: str | sa.ColumnElement[Any]) -> sa.ColumnElement[str]:
    return sa.func.concat(*(inline(each) if isinstance(each, str) else each for each in parts))


# A group of readers holds the row like any holder. A hold that has expired or was forced has another `ended`, and one that has
# failed, completed or was resolved has flags.
_IS_CLEANLY_FREE: Final = sa.and_(
    _last.c.ended.in_([inline(NEVER_HELD), inline("released")]),
    has_no_flags(_last.c.session),
)
_IS_STORE_AS_CHECKED: Final = sa.func.rtrim(markers.STAMP) == sa.bindparam("a_stamp", type_=sa.Text)

_decision: Final = (
    sa.select(
        sa.literal_column(f"{_last.name}.xmin").label("version"),
        _last.c.token.label("previous_token"),
        tokens.next_value().label("token"),
        OWNER.label("owner"),
        sessions.c.deadline_ms,
        now_ms().label("now"),
    )
    .join_from(_last, sessions, sessions.c.id == SESSION)
    .where(
        _last.c.key == KEY,
        _IS_CLEANLY_FREE,
        MAY_HAVE_FREE_KEY,
        _IS_STORE_AS_CHECKED,
    )
    .subquery("decision")
)
"""The query that has a row if the snapshot allows the grant."""

_CONTEXT: Final = sa.bindparam("context_json", type_=sa.Text)
_DETAILS: Final = _concatenate(
    "[", _decision.c.token, ",", _decision.c.now, ",", _CONTEXT, ",null,null]"
)
"""The text of `details.encode_details`."""

_hold: Final = (
    sa.update(locks)
    .where(locks.c.key == KEY, _decision.c.version == _ROW_VERSION)
    .values(
        token=_decision.c.token,
        session=SESSION,
        owner=_decision.c.owner,
        ended=sa.null(),
        hold_details=_DETAILS,
    )
    .returning(
        locks.c.token,
        _decision.c.previous_token,
        (_decision.c.deadline_ms - _decision.c.now).label("left_ms"),
        sa.cast(_ROW_VERSION, sa.Text).label("version"),
    )
    .cte("new_hold")
)

_PREVIOUS: Final = sa.case(
    (_hold.c.previous_token == inline(0), inline("null,null")),
    else_=_concatenate(_hold.c.previous_token, ',"released",false,false,null'),
)
_HORIZON: Final = sa.func.greatest(_hold.c.token - inline(PREVIOUS_HOLDS_RETAINED), inline(0))
_OUTCOME: Final = _concatenate('{"previous":[[', _PREVIOUS, ']],"horizon":', _HORIZON, "}")
"""The text of `outcomes.encode_grant`."""

_REQUEST_ROW: Final[dict[str, Any]] = {
    "session": SESSION,
    "request_id": REQUEST,
    "fingerprint": sa.bindparam("a_fingerprint", type_=sa.Text),
    "names": sa.bindparam("keys_json", type_=sa.Text),
    "state": inline("granted"),
    "token": _hold.c.token,
    "outcome": _OUTCOME,
}
# A copy or a cancellation that commits after the snapshot makes this insert fail, which undoes the grant.
_stored_request: Final = (
    sa.insert(requests)
    .from_select(list(_REQUEST_ROW), sa.select(*_REQUEST_ROW.values()))
    .cte("stored_request")
)

# A row in a table that was emptied or restored would mislead the check for lost data.
_NEW_KEY_ROW: Final = sa.select(KEY, inline(0), inline(NEVER_HELD)).where(_IS_STORE_AS_CHECKED)
ADD_KEY_ROW: Final = (
    postgresql.insert(locks)
    .from_select(["key", "token", "ended"], _NEW_KEY_ROW)
    .on_conflict_do_nothing(index_elements=[locks.c.key])
)
"""The insert of the row of a new key. It does not lock an existing row, so a key that is in use costs no sync."""

GRANT: Final = sa.select(_hold).add_cte(_stored_request)
"""The statement that grants `a_key`. Its row has `token`, `previous_token`, the lease's `left_ms`, and the key row's `version`."""

RELEASE: Final = (
    sa.update(locks)
    .where(
        locks.c.key == KEY,
        sa.cast(_ROW_VERSION, sa.Text) == sa.bindparam("a_version", type_=sa.Text),
        # After a failover, another transaction can have the same id.
        IS_THE_HOLD,
        locks.c.ended.is_(None),
        IS_HOLDER_ALIVE,
    )
    .values(ended=inline("released"))
)
"""The statement that releases a hold of `GRANT`, if its row still has `a_version`. RETURNING would slow a lock cycle by 3 %."""
