"""The fast path on PostgreSQL: an acquire or a release of one uncontended key takes one round trip, including its commit.

The server decides, so the client sends the whole transaction at once. `rows/uncontended_statements.py` has the statements, and
shows why they are safe. If they decline, the general transaction follows. A lost response is handled as for any commit.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from holdfast.stores import base
from holdfast.stores.base import StoreAcquireRequest
from holdfast.stores.sql.losses.markers import CHECKED_PAUSE_MS, CHECKED_STAMP
from holdfast.stores.sql.rows.statements import has_details
from holdfast.stores.sql.rows.uncontended_statements import ADD_KEY_ROW, GRANT, RELEASE
from holdfast.stores.sql.schema.tables import records
from holdfast.table.outcomes import Granted, Previous

if TYPE_CHECKING:
    from sqlalchemy import Connection

    from holdfast.stores.sql.connections.pipeline import BatchRunner

SETTLED_REQUESTS_MAX: Final = 128
"""The number of acknowledged outcomes after which an acquire takes the general transaction, because that deletes them."""
HOLDS_REMEMBERED_MAX: Final = 1_000
"""The most holds that a client remembers. The general transaction releases the others."""


class _KeyRow(NamedTuple):
    """The row of a held key, and its `xmin` after the grant."""

    key: str
    version: str


class UncontendedLocks:
    """Grants and releases the uncontended locks of one client. It has no mutex, because signal handlers may call it."""

    def __init__(self) -> None:
        self._rows_by_token: dict[int, _KeyRow] = {}

    def can_acquire(self, request: StoreAcquireRequest) -> bool:
        """Return whether `request` is for one key, and has the default of every field that `acquire` does not know."""
        known = StoreAcquireRequest(
            request.session,
            request.request_id,
            request.keys[:1],
            request.wait_ms,
            request.settled,
            request.owner,
            request.context,
        )
        has_room = request.request_id - request.settled <= base.REQUESTS_REMEMBERED_MAX
        return request == known and has_room

    def can_release(self, token: int) -> bool:
        """Return whether `acquire` has granted the hold `token`."""
        return token in self._rows_by_token

    def acquire(
        self, connection: Connection, run: BatchRunner, request: StoreAcquireRequest
    ) -> Granted | None:
        """Grant a request for which `can_acquire` is true. Return None if the general transaction must decide."""
        info = connection.info
        if not (has_details(connection) and info[records.name]):
            return None
        (key,) = request.keys
        values = {
            "a_key": key,
            "a_session": request.session,
            "a_request": request.request_id,
            "an_owner": request.owner,
            "a_fingerprint": request.fingerprint,
            "keys_json": msgspec.json.encode(request.keys).decode(),
            "context_json": "null" if request.context is None else json.dumps(request.context),
            "least_settled": request.settled - SETTLED_REQUESTS_MAX,
            "a_stamp": info[CHECKED_STAMP],
            "pause_start_ms": info[CHECKED_PAUSE_MS] or 0,
        }
        hold = run(connection, (ADD_KEY_ROW, GRANT), values)
        if hold is None:
            return None
        if len(self._rows_by_token) >= HOLDS_REMEMBERED_MAX:
            self._rows_by_token.clear()  # holds that end in another way are not removed one by one
        self._rows_by_token[hold.token] = _KeyRow(key, hold.version)
        previous = Previous(hold.previous_token, "released") if hold.previous_token else None
        horizon = max(0, hold.token - base.PREVIOUS_HOLDS_RETAINED)
        return base.build_grant(request, hold.token, hold.left_ms, (previous,), horizon)

    def release(self, connection: Connection, run: BatchRunner, session: str, token: int) -> bool:
        """Release a hold without an outcome. Return False if the general transaction must decide."""
        row = self._rows_by_token.get(token)
        if row is None:
            return False
        values = {
            "a_key": row.key,
            "a_version": row.version,
            "a_session": session,
            "a_token": token,
        }
        released = run(connection, (RELEASE,), values)
        self._rows_by_token.pop(token, None)
        return released is not None
