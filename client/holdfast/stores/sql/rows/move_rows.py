"""Storage of the state of a move, as JSON in a reserved row (`schema/seal_triggers.py`)."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final

import msgspec
import sqlalchemy as sa

from holdfast.stores.base import convert_table_refusal
from holdfast.stores.sql.losses.markers import CHECKED_SEAL, LossSuspected, is_reserved_row
from holdfast.stores.sql.rows.reserved_rows import write_reserved_row
from holdfast.stores.sql.schema.lookups import has_row
from holdfast.stores.sql.schema.seal_triggers import MESSAGE_PREFIX, MOVE_ROW
from holdfast.stores.sql.schema.tables import inline, requests
from holdfast.table.portable import MoveState, describe_seal
from holdfast.table.rules.refusals import sealed_refusal

if TYPE_CHECKING:
    from sqlalchemy import Connection

    from holdfast.stores.base import Refusal

_IS_MOVE_ROW: Final = is_reserved_row(requests, MOVE_ROW)
_READ: Final = sa.select(requests.c.outcome).where(_IS_MOVE_ROW)
_LOCK: Final = _READ.with_for_update(read=True)
IS_SEALED: Final = has_row(
    sa.select(inline(1)).where(_IS_MOVE_ROW, requests.c.number == inline(1)).correlate(None)
)
"""The SQL condition that the store is sealed."""


def read_move(connection: Connection) -> MoveState | None:
    """Return the state of the store's latest move, or None if it has never taken part in one."""
    return _query_move(connection, _READ)


def lock_move(connection: Connection) -> MoveState | None:
    """Do what `read_move` does, and keep others from changing the state until this transaction ends.

    Call this before locking any key. If the row is missing, the lock on its table holds up the creation of the triggers.
    """
    return _query_move(connection, _LOCK)


def _query_move(connection: Connection, query: sa.Select[Any]) -> MoveState | None:
    text = connection.scalar(query)
    return None if text is None else msgspec.json.decode(text, type=MoveState)


def create_row(connection: Connection) -> None:
    """Create the row without a state if it is missing, so that the triggers have something to lock."""
    write_reserved_row(connection, MOVE_ROW)


def write_move(connection: Connection, move: MoveState) -> None:
    """Store `move`. Its texts are escaped to ASCII, which a database and an error message take in any encoding."""
    message = MESSAGE_PREFIX + describe_seal(move) if move.is_sealed else ""
    write_reserved_row(
        connection,
        MOVE_ROW,
        outcome=json.dumps(msgspec.structs.asdict(move)),
        number=int(move.is_sealed),
        names=message.encode("ascii", "backslashreplace").decode(),
    )


def build_refusal_if_sealed(move: MoveState | None) -> Refusal | None:
    """Build the refusal of a store in the state `move`, or return None if that is not sealed."""
    if move is None or not move.is_sealed:
        return None
    return convert_table_refusal(sealed_refusal(move))


def find_known_seal(connection: Connection) -> Refusal | None:
    """Return the refusal of the seal that the client's last check has found. Without one, this sends no statement.

    Raises:
        LossSuspected: The seal was lifted since, so the client must check again.
    """
    if not connection.info.get(CHECKED_SEAL):
        return None
    if (refusal := build_refusal_if_sealed(read_move(connection))) is None:
        raise LossSuspected
    return refusal
