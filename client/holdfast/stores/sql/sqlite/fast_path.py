"""The fast path on SQLite: one query decides the grant of an uncontended key, and three statements write it.

It runs in an ordinary transaction of the store's threads, so nothing can change between the query and the writes:

    time 0   the transaction locks the whole file, and checks it for lost data
    time 1   the query finds the key free, and computes the next token
    time 2   another process wants the key, and waits for the file
    time 3   the transaction commits; the other process then finds the key held

A caller's own thread does not run it, because that thread could not give up a sync that hangs when its `timeout` has passed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import sqlalchemy as sa
from sqlalchemy.dialects import sqlite

from holdfast.stores import base
from holdfast.stores.sql.connections.pipeline import BatchRunner, first_row, send
from holdfast.stores.sql.dialect.fast_conditions import (
    KEY,
    MAY_HAVE_FREE_KEY,
    OWNER,
    SESSION,
    bind_request,
    choose_least_settled_in_batch,
)
from holdfast.stores.sql.dialect.fast_path import Freed, UncontendedLocks, is_plain_request
from holdfast.stores.sql.rows import outcomes
from holdfast.stores.sql.rows.details import HoldDetails, encode_details
from holdfast.stores.sql.schema.holder_codec import decode_last_hold
from holdfast.stores.sql.schema.statements import add_conflict_clause, bind_all_columns
from holdfast.stores.sql.schema.tables import locks, now_ms, sessions, store
from holdfast.stores.sql.sqlite.tokens import NEXT_TOKEN
from holdfast.table.operations import Release

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from sqlalchemy import Connection

    from holdfast.stores.base import StoreAcquireRequest
    from holdfast.stores.sql.dialect.fast_path import BatchCall
    from holdfast.table.outcomes import Granted

# A group of readers holds the row like any holder.
_IS_KEY_FREE: Final = sa.or_(locks.c.key.is_(None), locks.c.ended.isnot(None))
_DECIDE: Final = (
    sa.select(
        sa.select(NEXT_TOKEN).scalar_subquery().label("token"),
        OWNER.label("owner"),
        sessions.c.deadline_ms,
        now_ms().label("now"),
        locks.c.token.label("last_token"),
        locks.c.ended.label("last_ended"),
        locks.c.session.label("last_session"),
    )
    .outerjoin_from(sessions, locks, locks.c.key == KEY)
    .where(sessions.c.id == SESSION, _IS_KEY_FREE, MAY_HAVE_FREE_KEY)
)
"""The query that has a row if the key can be granted."""
_SET_COUNTER: Final = sa.update(store).values(token=sa.bindparam("a_token"))
_WRITE_HOLD: Final = add_conflict_clause(
    sqlite.insert(locks),
    bind_all_columns(locks),
    [each.name for each in locks.c if not each.primary_key],
)


class SqliteLocks(UncontendedLocks):
    """Grants the uncontended locks of one client on SQLite. The general release is a single statement already."""

    gathering_seconds = 0.1  # the next batch would only wait for the file

    def __init__(self, release_plain_hold: Callable[[Connection, str, int], list[str]]) -> None:
        self._release_plain_hold = release_plain_hold

    def can_acquire(self, request: StoreAcquireRequest) -> bool:
        return is_plain_request(request)

    def acquire(
        self, connection: Connection, run: BatchRunner, request: StoreAcquireRequest
    ) -> Granted | None:
        return self._grant(connection, request, bind_request(connection, request))

    def can_batch(self, call: BatchCall) -> bool:
        return isinstance(call, Release) or is_plain_request(call)

    def decide_batch(
        self, connection: Connection, calls: Sequence[BatchCall]
    ) -> list[Granted | Freed | None]:
        return [self._decide_in_batch(connection, each) for each in calls]

    def _decide_in_batch(self, connection: Connection, call: BatchCall) -> Granted | Freed | None:
        if isinstance(call, Release):
            keys = self._release_plain_hold(connection, call.session, call.token)
            return Freed(keys) if keys else None
        values = bind_request(connection, call)
        values["least_settled"] = choose_least_settled_in_batch(call)
        return self._grant(connection, call, values)

    def _grant(
        self, connection: Connection, request: StoreAcquireRequest, values: dict[str, object]
    ) -> Granted | None:
        found = first_row(send(connection, _DECIDE, values))
        if found is None:
            return None
        token = found.token
        previous = decode_last_hold(found.last_token, found.last_ended, found.last_session)
        horizon = max(0, token - base.PREVIOUS_HOLDS_RETAINED)
        granted = base.build_grant(
            request, token, found.deadline_ms - found.now, (previous,), horizon
        )
        hold = {
            "key": request.keys[0],
            "token": token,
            "session": request.session,
            "owner": found.owner,
            "ended": None,
            "hold_details": encode_details(HoldDetails(token, found.now, request.context)),
        }
        send(connection, _SET_COUNTER, {"a_token": token})
        send(connection, _WRITE_HOLD, hold)
        outcome = outcomes.encode_grant(granted, ())
        outcomes.insert_request(connection, request, "granted", token=token, outcome=outcome)
        return granted
