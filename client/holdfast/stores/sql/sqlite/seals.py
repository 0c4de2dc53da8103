"""The triggers of a seal on SQLite (`schema/seal_triggers.py`). Their transaction locks the whole file, so no grant overlaps it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.stores.sql.schema.seal_triggers import (
    MESSAGE_IF_SEALED,
    NAMES,
    TRIGGERS,
    WHERE_MOVE_ROW,
)
from holdfast.stores.sql.schema.tables import requests

if TYPE_CHECKING:
    from sqlalchemy import Connection

# The error of an invalid JSON path shows the message. 0.8.0 would take RAISE for a conflict, and hide its text.
_REFUSE: Final = (
    f"SELECT json_extract('{{}}', {MESSAGE_IF_SEALED}) FROM {requests.name} {WHERE_MOVE_ROW}"  # noqa: S608 - constants
)


def list_triggers(connection: Connection) -> frozenset[str]:
    """Return the names of the seal's triggers that exist."""
    found = connection.exec_driver_sql("SELECT name FROM sqlite_master WHERE type = 'trigger'")
    return NAMES.intersection(found.scalars())


def create_triggers(connection: Connection) -> None:
    """Create the triggers that are missing."""
    for name, event, condition in TRIGGERS:
        connection.exec_driver_sql(
            f"CREATE TRIGGER IF NOT EXISTS {name} BEFORE {event} ON {requests.name} WHEN {condition} BEGIN {_REFUSE}; END"
        )


def drop_triggers(connection: Connection) -> None:
    """Drop the triggers that exist."""
    for each in TRIGGERS:
        connection.exec_driver_sql(f"DROP TRIGGER IF EXISTS {each.name}")
