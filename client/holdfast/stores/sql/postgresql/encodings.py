"""The check that PostgreSQL stores a key or an id as it is spelled, for the lock store and the ledger.

A conversion between encodings refuses most characters that it cannot map, but silently replaces a few. EUC_JP stores U+00A6 as
U+FFE4, and Python's codec for a `client_encoding` of EUC_JP sends a yen sign as a backslash. Two keys would then share one row.

The mappings differ between versions, so the server is asked. That takes a round trip, which ASCII text and UTF-8 never need.

A key that cannot be stored unchanged raises `BadRequest`, as does an owner with a character that the encoding lacks. The ledger
raises `ValueError`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from holdfast.stores.sql.connections import driver_errors
from holdfast.stores.sql.connections.pipeline import send

if TYPE_CHECKING:
    from collections.abc import Collection

    from sqlalchemy import Connection

_REMEDY: Final = "use other characters, or UTF-8 for both the database and `client_encoding`"
_TEXT: Final = sa.cast(sa.bindparam("a_text", type_=sa.Text), sa.Text)
# The bytes show what other clients read, whatever the encoding of this connection is.
_ECHO: Final = sa.select(
    _TEXT.label("echo"), sa.func.convert_to(_TEXT, sa.literal_column("'UTF8'")).label("stored")
)


def may_respell(connection: Connection, texts: Collection[str]) -> bool:
    """Return whether any of `texts` is converted to another encoding on its way to the tables. This sends nothing."""
    if all(map(str.isascii, texts)):
        return False
    info = getattr(connection.connection.driver_connection, "info", None)
    if info is None:  # pg8000
        return True
    client, server = map(info.parameter_status, ("client_encoding", "server_encoding"))
    return client != "UTF8" or server not in ("UTF8", "SQL_ASCII")


def explain_respelling(connection: Connection, texts: Collection[str]) -> str | None:
    """Return the cause and the remedy if one of `texts` cannot be stored as it is. The transaction must then be rolled back."""
    if not may_respell(connection, texts):
        return None
    given = " ".join(texts)
    try:
        (row,) = send(connection, _ECHO, {"a_text": given})
    except UnicodeError as error:
        return f"the connection's encoding lacks a character ({error}); {_REMEDY}"
    except DBAPIError as error:
        if not driver_errors.is_value_refused(error):
            raise
        return f"{driver_errors.describe_driver_error(error)}; {_REMEDY}"
    for returned in (bytes(row.stored).decode(), row.echo):
        if returned != given:
            return (
                f"{_describe_change(given, returned)}, so it could be taken for another; {_REMEDY}"
            )
    return None


def _describe_change(given: str, returned: str) -> str:
    for before, after in zip(given, returned, strict=False):
        if before != after:
            return f"the encoding turns {before!r} (U+{ord(before):04X}) into {after!r} (U+{ord(after):04X})"
    return "the encoding changes its length"
