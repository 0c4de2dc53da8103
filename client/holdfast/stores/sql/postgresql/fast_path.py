"""The fast path on PostgreSQL: an acquire or a release of one uncontended key takes one round trip, including its commit.

The server decides, so the client sends the whole transaction at once. `fast_statements.py` has the statements, and
shows why they are safe; `batch_statements.py` has those for several callers. If they decline, the general transaction follows.
A lost response is handled as for any commit.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from holdfast.stores import base
from holdfast.stores.connection.transport import NotSent
from holdfast.stores.sql.connections.pipeline import commit_early, may_be_closed, send
from holdfast.stores.sql.dialect.fast_conditions import (
    bind_request,
    choose_least_settled_in_batch,
    read_pause_end_ms,
)
from holdfast.stores.sql.dialect.fast_path import Freed, UncontendedLocks, is_plain_request
from holdfast.stores.sql.losses.markers import CHECKED_STAMP
from holdfast.stores.sql.postgresql import batch_statements
from holdfast.stores.sql.postgresql.encodings import may_respell
from holdfast.stores.sql.postgresql.fast_statements import ADD_KEY_ROW, GRANT, RELEASE
from holdfast.table.operations import Release
from holdfast.table.outcomes import Granted, Previous

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from sqlalchemy import Connection, Row

    from holdfast.stores.base import StoreAcquireRequest
    from holdfast.stores.sql.connections.pipeline import BatchRunner, Rows
    from holdfast.stores.sql.dialect.fast_path import BatchCall

HOLDS_REMEMBERED_MAX: Final = 10_000
"""The most holds that a client remembers. The general transaction releases the others."""

_FREED: Final = Freed()  # a hold is released here only if nobody waits for its key


class _KeyRow(NamedTuple):
    """The row of a held key, and its `xmin` after the grant."""

    key: str
    version: str


class PostgresLocks(UncontendedLocks):
    """Grants and releases the uncontended locks of one client. It has no mutex, because signal handlers may call it."""

    is_decided_by_server = True

    def __init__(self) -> None:
        self._rows_by_token: dict[int, _KeyRow] = {}

    def can_acquire(self, request: StoreAcquireRequest) -> bool:
        return is_plain_request(request)

    def can_release(self, token: int) -> bool:
        return token in self._rows_by_token

    def acquire(
        self, connection: Connection, run: BatchRunner, request: StoreAcquireRequest
    ) -> Granted | None:
        if may_respell(connection, request.keys):
            return None
        hold = run(connection, (ADD_KEY_ROW, GRANT), bind_grant(connection, request))
        return None if hold is None else self._accept_grant(request, hold)

    def release(self, connection: Connection, run: BatchRunner, session: str, token: int) -> bool:
        values = self._bind_hold(session, token)
        if values is None:
            return False
        released = run(connection, (RELEASE,), values)
        self._rows_by_token.pop(token, None)
        return released is not None

    def can_batch(self, call: BatchCall) -> bool:
        return self.can_release(call.token) if isinstance(call, Release) else self.can_acquire(call)

    def decide_batch(
        self, connection: Connection, calls: Sequence[BatchCall]
    ) -> list[Granted | Freed | None]:
        if may_be_closed(connection):  # a commit would leave the outcome of all calls unknown
            raise NotSent("the server has closed the connection")
        requests: dict[str, StoreAcquireRequest] = {}
        releases: list[Release] = []
        for call in calls:
            if isinstance(call, Release):
                releases.append(call)
            elif not may_respell(connection, (*call.keys, call.owner or "")):
                requests.setdefault(call.keys[0], call)  # a later caller of the key is declined
        send(connection, batch_statements.LIMIT_LOCK_WAIT, {})
        hold_rows = _send_acquires(connection, requests)
        released_rows = self._send_releases(connection, releases)
        commit_early(connection)

        holds = {each.a_key: each for each in hold_rows}
        released = {each.token for each in released_rows}
        outcomes: list[Granted | Freed | None] = []
        for call in calls:
            if isinstance(call, Release):
                self._rows_by_token.pop(call.token, None)
                outcomes.append(_FREED if call.token in released else None)
            elif call.keys[0] in holds and requests[call.keys[0]] is call:
                outcomes.append(self._accept_grant(call, holds.pop(call.keys[0])))
            else:
                outcomes.append(None)
        return outcomes

    def _send_releases(self, connection: Connection, releases: Sequence[Release]) -> Rows:
        holds = [self._bind_hold(each.session, each.token) for each in releases]
        known = [each for each in holds if each is not None]
        if not known:
            return ()
        return send(connection, batch_statements.RELEASE_HOLDS, {"releases": _encode_json(known)})

    def _bind_hold(self, session: str, token: int) -> dict[str, object] | None:
        row = self._rows_by_token.get(token)
        if row is None:
            return None
        return {"a_key": row.key, "a_version": row.version, "a_session": session, "a_token": token}

    def _accept_grant(self, request: StoreAcquireRequest, hold: Row[Any]) -> Granted:
        """Remember the row of a granted key for its release, and return the outcome."""
        if len(self._rows_by_token) >= HOLDS_REMEMBERED_MAX:
            self._rows_by_token.clear()  # holds that end in another way are not removed one by one
        self._rows_by_token[hold.token] = _KeyRow(request.keys[0], hold.version)
        previous = Previous(hold.previous_token, "released") if hold.previous_token else None
        horizon = max(0, hold.token - base.PREVIOUS_HOLDS_RETAINED)
        return base.build_grant(request, hold.token, hold.left_ms, (previous,), horizon)


def bind_grant(connection: Connection, request: StoreAcquireRequest) -> dict[str, object]:
    """Return the values of the parameters of `ADD_KEY_ROW` and `GRANT`."""
    return {
        **bind_request(connection, request),
        **_bind_stored_texts(request),
        "a_stamp": connection.info[CHECKED_STAMP],
    }


def _send_acquires(connection: Connection, requests: Mapping[str, StoreAcquireRequest]) -> Rows:
    """Queue the statements that grant each key of `requests`, and return the rows of the grants."""
    if not requests:
        return ()
    asked = [
        {
            "a_key": key,
            "a_session": request.session,
            "a_request": request.request_id,
            "an_owner": request.owner,
            "least_settled": choose_least_settled_in_batch(request),
            **_bind_stored_texts(request),
        }
        for key, request in sorted(requests.items())
    ]
    store = {
        "a_stamp": connection.info[CHECKED_STAMP],
        "pause_ends_ms": read_pause_end_ms(connection),
    }
    keys = [{"a_key": each["a_key"]} for each in asked]
    send(connection, batch_statements.ADD_KEY_ROWS, {"acquires": _encode_json(keys), **store})
    return send(connection, batch_statements.GRANT_KEYS, {"acquires": _encode_json(asked), **store})


def _bind_stored_texts(request: StoreAcquireRequest) -> dict[str, str]:
    return {
        "a_fingerprint": request.fingerprint,
        "keys_json": _encode_json(request.keys),
        "context_json": "null" if request.context is None else json.dumps(request.context),
    }


def _encode_json(value: object) -> str:
    return msgspec.json.encode(value).decode()
