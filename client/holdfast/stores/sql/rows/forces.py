"""The records of forced releases, from which a holder learns of the force, and a retry gets its original floor.

They are rows of `holdfast_requests` under a reserved session, so they outlast the session of the forced hold.
`request_id` is the forced token, `names` has its keys, `number` is the time, and `outcome` is a `Force`.
"""

from __future__ import annotations

import json
from itertools import batched
from typing import TYPE_CHECKING, Final

import msgspec
from sqlalchemy import and_, bindparam, delete, insert, select

from holdfast.stores.sql.connections.pipeline import first_row, send
from holdfast.stores.sql.schema.tables import now_ms, requests

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from sqlalchemy import Connection

FORCES_SESSION: Final = "!forced"
RETAINED_MS: Final = 30 * 24 * 3600 * 1000
"""How long a record is kept for operators. A holder renews, and so reads it, much sooner."""
TOKENS_PER_QUERY: Final = 1_000
IS_FORCE: Final = requests.c.session == FORCES_SESSION


class Force(msgspec.Struct, frozen=True):
    """Who has ended a hold of `session`, why, and the floor that was issued."""

    session: str
    floor: int
    operator: str
    reason: str


_decode: Final = msgspec.json.Decoder(Force).decode
_INSERT: Final = insert(requests).values(
    session=FORCES_SESSION,
    request_id=bindparam("a_token"),
    names=bindparam("names"),
    state="forced",
    number=now_ms(),
    outcome=bindparam("outcome"),
)
_IS_THE_FORCE: Final = and_(IS_FORCE, requests.c.request_id == bindparam("a_token"))
_READ: Final = select(requests.c.names, requests.c.outcome).where(_IS_THE_FORCE)
_READ_MANY: Final = select(requests.c.request_id, requests.c.outcome).where(IS_FORCE)
_DELETE: Final = delete(requests).where(_IS_THE_FORCE)


def record_force(connection: Connection, token: int, keys: Sequence[str], force: Force) -> None:
    """Record that an operator has ended the hold `token` on `keys`."""
    outcome = json.dumps(msgspec.to_builtins(force))
    send(connection, _INSERT, {"a_token": token, "names": json.dumps(keys), "outcome": outcome})


def read_floor(connection: Connection, key: str, token: int) -> int | None:
    """Return the floor of the force that has ended the hold `token` on `key`, or None if there was none."""
    row = first_row(send(connection, _READ, {"a_token": token}))
    if row is None or key not in json.loads(row.names):
        return None
    return _decode(row.outcome).floor


def find_forced_tokens(connection: Connection, session: str, tokens: Iterable[int]) -> set[int]:
    """Return those of `tokens` whose holds an operator has taken from `session`."""
    forced: set[int] = set()
    for some in batched(tokens, TOKENS_PER_QUERY, strict=False):
        rows = connection.execute(_READ_MANY.where(requests.c.request_id.in_(some)))
        forced.update(each.request_id for each in rows if _decode(each.outcome).session == session)
    return forced


def delete_records(connection: Connection, tokens: Iterable[int]) -> None:
    """Delete the records of these forced tokens."""
    for token in tokens:
        send(connection, _DELETE, {"a_token": token})
