"""The fast path on MySQL and MariaDB: one query decides the grant of an uncontended key, and one statement releases it.

An acquire takes the steps of the general transaction in the same order, but has one short result in place of three wide ones:

    round trip 1   create or lock the key's row, draw a token, and run the query, which sees what the row's last writer committed
    round trip 2   write the hold and the request, and commit

If the query has no row, the general transaction goes on under the same lock, so declining costs no commit. The query needs the
key's row, so it also declines while MariaDB does not show that row yet (`key_rows.require_locked_rows`).

A release is sent together with its commit. Waiters poll, so it need not look for them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Literal, Protocol

import msgspec
import sqlalchemy as sa

from holdfast.stores import base
from holdfast.stores.sql.connections.pipeline import first_row
from holdfast.stores.sql.dialect.fast_conditions import (
    KEY,
    MAY_HAVE_FREE_KEY,
    SESSION,
    bind_request,
)
from holdfast.stores.sql.dialect.fast_path import UncontendedLocks, is_plain_request
from holdfast.stores.sql.losses import markers
from holdfast.stores.sql.rows import key_rows, outcomes
from holdfast.stores.sql.rows.details import HoldDetails
from holdfast.stores.sql.schema.holder_codec import decode_last_hold
from holdfast.stores.sql.schema.lookups import has_row
from holdfast.stores.sql.schema.statements import IS_SESSION_ALIVE, IS_THE_HOLD
from holdfast.stores.sql.schema.tables import inline, locks, now_ms, sessions
from holdfast.table.outcomes import Ended

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from sqlalchemy import Connection

    from holdfast.stores.base import StoreAcquireRequest
    from holdfast.stores.sql.connections.pipeline import BatchRunner, Rows
    from holdfast.table.outcomes import Granted

HOLDS_REMEMBERED_MAX: Final = 1_000
"""The most holds that a client remembers. The general transaction releases the others."""


class _Decision(msgspec.Struct, array_like=True):
    """What a grant needs to know. It is sent as one JSON value, because PyMySQL parses the description of each column anew."""

    token: int
    now_ms: int
    deadline_ms: int
    session_owner: str | None
    last_token: int
    last_ended: Ended | Literal["never"]
    last_session: str | None


_DECODER: Final = msgspec.json.Decoder(_Decision)
_DECISION: Final = sa.func.json_array(
    sa.func.last_insert_id(),
    now_ms(),
    sessions.c.deadline_ms,
    sa.cast(sessions.c.owner, sa.Text),
    locks.c.token,
    locks.c.ended,
    locks.c.session,
)
_DECIDE: Final = (
    sa.select(_DECISION.label("decision"))
    .join_from(sessions, locks, locks.c.key == KEY)
    .where(
        sessions.c.id == SESSION,
        locks.c.ended.isnot(None),  # a group of readers holds the row like any holder
        MAY_HAVE_FREE_KEY,
        sa.func.rtrim(markers.STAMP) == sa.bindparam("a_stamp", type_=sa.Text),
    )
)
"""The query that has a row if the locked key can be granted."""

# At READ COMMITTED, an update of one table reads a subquery without locks. EXISTS could become a join, which locks the session.
_RELEASE: Final = (
    sa.update(locks)
    .with_hint("FORCE INDEX (PRIMARY)")
    .where(
        locks.c.key == KEY,
        IS_THE_HOLD,
        locks.c.ended.is_(None),
        has_row(sa.select(1).where(sessions.c.id == SESSION, IS_SESSION_ALIVE)),
    )
    .values(ended=inline("released"))
)


class _SharedSteps(Protocol):
    """The steps that this path shares with the general transaction. `MysqlDialect` has them."""

    def send_locking(self, connection: Connection, keys: Sequence[str]) -> None: ...

    def send_draw_with_query(
        self, connection: Connection, query: sa.Executable, values: Mapping[str, Any]
    ) -> Rows: ...


class MysqlLocks(UncontendedLocks):
    """Grants and releases the uncontended locks of one client."""

    def __init__(self, dialect: _SharedSteps) -> None:
        self._dialect = dialect
        self._keys_by_token: dict[int, str] = {}

    def can_acquire(self, request: StoreAcquireRequest) -> bool:
        return is_plain_request(request)

    def acquire(
        self, connection: Connection, run: BatchRunner, request: StoreAcquireRequest
    ) -> Granted | None:
        values = bind_request(connection, request)
        values["a_stamp"] = connection.info[markers.CHECKED_STAMP]
        self._dialect.send_locking(connection, request.keys)
        row = first_row(self._dialect.send_draw_with_query(connection, _DECIDE, values))
        if row is None:
            return None
        found = _DECODER.decode(row.decision)
        token = found.token
        previous = decode_last_hold(found.last_token, found.last_ended, found.last_session)
        horizon = max(0, token - base.PREVIOUS_HOLDS_RETAINED)
        left_ms = found.deadline_ms - found.now_ms
        granted = base.build_grant(request, token, left_ms, (previous,), horizon)
        owner = found.session_owner if request.owner is None else request.owner
        details = HoldDetails(token, found.now_ms, request.context)
        key_rows.grant_keys(connection, request.keys, request.session, owner, details)
        outcome = outcomes.encode_grant(granted, ())
        outcomes.insert_request(connection, request, "granted", token=token, outcome=outcome)
        if len(self._keys_by_token) >= HOLDS_REMEMBERED_MAX:
            self._keys_by_token.clear()  # holds that end in another way are not removed one by one
        self._keys_by_token[token] = request.keys[0]
        return granted

    def can_release(self, token: int) -> bool:
        return token in self._keys_by_token

    def release(self, connection: Connection, run: BatchRunner, session: str, token: int) -> bool:
        key = self._keys_by_token.pop(token, None)
        if key is None:
            return False
        hold = {"a_key": key, "a_session": session, "a_token": token}
        if run(connection, (_RELEASE,), hold) is None:
            return False
        key_rows.notify_waiters(connection, [key])
        return True
