"""The requests with which a session finds and ends what a SQL or Redis store has revived (`sessions/revivals.py`).

A *claim* is a hold or a wait that a store has for a session. These requests never go to a cluster.
"""

from __future__ import annotations

import msgspec

from holdfast.wire import prepare_structs


class ListClaimsBody(msgspec.Struct, frozen=True):
    """Asks for a session's waits, and for its holds with one of `tokens` or a token above `after`. The answer may have others.

    A store may omit the holds that it knows to be in use (`stores/granted_holds.py`).
    """

    session: str
    after: int
    tokens: list[int]


class DropWaitBody(msgspec.Struct, frozen=True):
    """Removes the session's waiter `number` from its queues. Unlike a cancel, it needs no stored request and never ends a hold."""

    session: str
    number: int


class HoldClaim(msgspec.Struct, frozen=True):
    """A hold, with one of its keys. `request_id` is None only if the client has settled the request."""

    key: str
    request_id: int | None
    token: int


class WaitClaim(msgspec.Struct, frozen=True):
    """A waiter, with one of its keys. `request_id` is None only if the client has settled the request."""

    key: str
    request_id: int | None
    number: int


class Claims(msgspec.Struct, frozen=True):
    """The response to `ListClaimsBody`. The session's later grants have tokens above `newest_token`."""

    holds: list[HoldClaim]
    waits: list[WaitClaim]
    newest_token: int = 0


prepare_structs(*globals().values())
