"""The row that stores the state of a move, and the conditions of the triggers that enforce its seal.

Every release stores the outcome of an acquire in `holdfast_requests`, on every path. So two triggers on that table stop all grants.
They exist only while the store is sealed, and fail a statement only if the row says so. They take their message from that row too,
so their definitions contain no text of a user.

A row without a fingerprint passes. That is a reserved row, a cancellation, or the refusal that this release stores for the seal.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from holdfast.stores.sql.schema.tables import requests

MOVE_ROW: Final = 3
"""The reserved row. `outcome` is the state, `number` is 1 while it is sealed, and `names` is the triggers' message."""
WHERE_MOVE_ROW: Final = f"WHERE session = '!store' AND request_id = {MOVE_ROW}"
MESSAGE_IF_SEALED: Final = "CASE number WHEN 1 THEN names END"
"""The SQL expression for the message in that row, or null. Under a condition on `number`, InnoDB would unlock an open row."""
MESSAGE_PREFIX: Final = "holdfast move: "
"""How the triggers' message begins."""

BLOCKED: Final = (
    f"the triggers of the seal cannot be changed while a dump or another long transaction uses {requests.name}, or while another "
    "client is changing the lock tables; retry when that has ended"
)


class Trigger(NamedTuple):
    """A trigger that runs before each `event` on a row of `holdfast_requests`, and refuses one that meets `condition`."""

    name: str
    event: str
    condition: str


TRIGGERS: Final = (
    Trigger(
        "holdfast_seal_insert",
        "INSERT",
        "NEW.fingerprint IS NOT NULL AND NEW.state IN ('granted', 'waiting', 'refused')",
    ),
    Trigger("holdfast_seal_update", "UPDATE", "OLD.state = 'waiting' AND NEW.state = 'granted'"),
)
NAMES: Final = frozenset(each.name for each in TRIGGERS)
