"""The statements with which PostgreSQL grants and releases an uncontended key by itself (`calls/uncontended.py`).

They write what the general transactions would write. In every other case they return no row, and change no hold or request.

`GRANT` decides on a snapshot that it takes before it has the key's row. Every release of Holdfast rewrites that row before it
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
from holdfast.stores.sql.calls.lost_leases import OTHER_LEASE_MS_MAX
from holdfast.stores.sql.losses import markers
from holdfast.stores.sql.rows.statements import (
    FLAG_SEPARATOR,
    IS_SESSION_ALIVE,
    NEVER_HELD,
    inline,
)
from holdfast.stores.sql.schema.tables import (
    locks,
    now_ms,
    queue,
    records,
    requests,
    sessions,
    tokens,
)

_KEY: Final = sa.bindparam("a_key", type_=sa.Text)
_SESSION: Final = sa.bindparam("a_session", type_=sa.Text)
_REQUEST: Final = sa.bindparam("a_request", type_=sa.BigInteger)
_ROW_VERSION: Final[Any] = sa.literal_column(f"{locks.name}.xmin")
_last: Final = locks.alias("last_hold")


def _has_no_row(*conditions: sa.ColumnElement[bool]) -> sa.ColumnElement[bool]:
    return ~sa.select(1).where(*conditions).correlate(None).exists()


def _concatenate(*parts: str | sa.ColumnElement[Any]) -> sa.ColumnElement[str]:
    return sa.func.concat(*(inline(each) if isinstance(each, str) else each for each in parts))


# A group of readers holds the row like any holder. A hold that has expired or was forced has another `ended`, and one that has
# failed, completed or was resolved has flags.
_IS_KEY_UNUSED: Final = sa.and_(
    _last.c.ended.in_([inline(NEVER_HELD), inline("released")]),
    sa.or_(
        _last.c.session.is_(None),
        sa.func.strpos(_last.c.session, inline(FLAG_SEPARATOR)) == inline(0),
    ),
    _has_no_row(records.c.key == _KEY),
    _has_no_row(queue.c.key == _KEY),
)
# A copy or a cancellation that commits after the snapshot makes the insert of the request fail, which undoes the grant.
_IS_REQUEST_NEW: Final = sa.and_(
    sessions.c.settled < _REQUEST,
    _has_no_row(requests.c.session == _SESSION, requests.c.request_id == _REQUEST),
)
_HAS_FEW_SETTLED_REQUESTS: Final = sessions.c.settled >= sa.bindparam("least_settled")
_LONGEST_PAUSE_MS: Final = sa.func.greatest(sessions.c.ttl_ms, inline(OTHER_LEASE_MS_MAX))
_PAUSE_START_MS: Final = sa.bindparam("pause_start_ms", type_=sa.BigInteger)
_HAVE_LOST_LEASES_ENDED: Final = now_ms() > _PAUSE_START_MS + _LONGEST_PAUSE_MS
_IS_STORE_AS_CHECKED: Final = sa.func.rtrim(markers.STAMP) == sa.bindparam("a_stamp", type_=sa.Text)

_decision: Final = (
    sa.select(
        sa.literal_column(f"{_last.name}.xmin").label("version"),
        _last.c.token.label("previous_token"),
        tokens.next_value().label("token"),
        sa.func.coalesce(sa.bindparam("an_owner", type_=sa.Text), sessions.c.owner).label("owner"),
        sessions.c.deadline_ms,
        now_ms().label("now"),
    )
    .join_from(_last, sessions, sessions.c.id == _SESSION)
    .where(
        _last.c.key == _KEY,
        _IS_KEY_UNUSED,
        IS_SESSION_ALIVE,
        _IS_REQUEST_NEW,
        _HAS_FEW_SETTLED_REQUESTS,
        _IS_STORE_AS_CHECKED,
        _HAVE_LOST_LEASES_ENDED,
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
    .where(locks.c.key == _KEY, _decision.c.version == _ROW_VERSION)
    .values(
        token=_decision.c.token,
        session=_SESSION,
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
    "session": _SESSION,
    "request_id": _REQUEST,
    "fingerprint": sa.bindparam("a_fingerprint", type_=sa.Text),
    "names": sa.bindparam("keys_json", type_=sa.Text),
    "state": inline("granted"),
    "token": _hold.c.token,
    "outcome": _OUTCOME,
}
_stored_request: Final = (
    sa.insert(requests)
    .from_select(list(_REQUEST_ROW), sa.select(*_REQUEST_ROW.values()))
    .cte("stored_request")
)

# A row in a table that was emptied or restored would mislead the check for lost data.
_NEW_KEY_ROW: Final = sa.select(_KEY, inline(0), inline(NEVER_HELD)).where(_IS_STORE_AS_CHECKED)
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
        locks.c.key == _KEY,
        sa.cast(_ROW_VERSION, sa.Text) == sa.bindparam("a_version", type_=sa.Text),
        # After a failover, another transaction can have the same id.
        locks.c.session == _SESSION,
        locks.c.token == sa.bindparam("a_token"),
        locks.c.ended.is_(None),
        sa.select(1).where(sessions.c.id == _SESSION, IS_SESSION_ALIVE).exists(),
    )
    .values(ended=inline("released"))
    .returning(locks.c.token)
)
"""The statement that releases a hold of `GRANT`, if its row still has `a_version`."""
