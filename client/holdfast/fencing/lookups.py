"""The text for which a guard or the ledger searches, when a read is given something other than a string.

Writes accept only text, but an application that has written `str(order.id)` may read with `order.id`. Left to the database,
such a value would mean something else on each: SQLite converts it to text, PostgreSQL refuses it, and MySQL converts every
stored text to a number, so that 17 also matches `17-deposit`. Reads therefore convert it first, by the rule of SQLite.
"""

from __future__ import annotations

from contextlib import closing
from typing import Final
from uuid import UUID

NO_MATCH: Final = ""
"""A text that finds no row, because writes refuse an empty key or id."""

_CONVERT: Final = "SELECT CAST(:value AS TEXT) WHERE typeof(:value) NOT IN ('null', 'blob')"


def convert_to_lookup_text(field: str, value: object) -> str:
    """Return the stored text that `value` stands for, or `NO_MATCH` if it equals none, as None and bytes do.

    Raises:
        TypeError: The value has no form as text. The message names `field`.
        UnicodeEncodeError: The text is not valid Unicode.
    """
    if isinstance(value, str):
        text = value
    elif isinstance(value, UUID):
        text = str(value)
    elif isinstance(value, int):
        text = str(int(value))  # also for a bool or a member of an enum
    else:
        text = _convert_with_sqlite(field, value)
    if b"\0" in text.encode():  # no write accepts it, and PostgreSQL would refuse the query
        return NO_MATCH
    return text


def _convert_with_sqlite(field: str, value: object) -> str:
    """Let SQLite convert a value, because its form of a float depends on its version, and applications may register adapters."""
    import sqlite3  # lazy: some builds of Python lack it

    with closing(sqlite3.connect(":memory:")) as connection:
        try:
            row = connection.execute(_CONVERT, {"value": value}).fetchone()
        except sqlite3.ProgrammingError, sqlite3.InterfaceError:
            raise TypeError(f"{field}: a string is needed, not {value!r}") from None
    return NO_MATCH if row is None else str(row[0])
