"""Detection of ids that a spreadsheet or another program has corrupted by treating them as numbers.

Some damage shows in a single id (`8.8E+15`). Lost leading zeros and rounding after the fifteenth digit show only across a
whole column. Plausible ids are accepted.
"""

from __future__ import annotations

import re
from typing import Final

SPREADSHEET_DIGITS: Final = 15
"""Significant digits that a spreadsheet keeps; it replaces the rest with zeros."""

ROUNDED_IDS_MIN: Final = 3
"""Minimum number of long ids that must all end in zeros to count as rounded; the chance is one in a thousand."""

IMPORT_AS_TEXT_HINT: Final = "export the file again and import that column as text"

_EXPONENT: Final = re.compile(r"[-+]?[0-9](?:[.,][0-9]+)?[Ee]\+[0-9]{1,3}")
_SPREADSHEET_ERROR: Final = re.compile(r"#[A-Z/0]+[!?]?|#+")
_WHOLE_FLOAT: Final = re.compile(r"[0-9]+[.,]0")
_FLOAT: Final = re.compile(r"[0-9]+[.,][0-9]+")


def describe_spreadsheet_corruption(value: str) -> str | None:
    """Return an error message suffix if a spreadsheet has evidently altered the id, otherwise None."""
    if _EXPONENT.fullmatch(value):
        return f"is a long number that a spreadsheet has rounded, so distinct ids may now be equal; {IMPORT_AS_TEXT_HINT}"
    if _SPREADSHEET_ERROR.fullmatch(value):
        return f"is a spreadsheet error marker; {IMPORT_AS_TEXT_HINT}"
    if value[:1] == "'" and value[1:].isdecimal():
        return "begins with the apostrophe that spreadsheets use to mark text; delete it everywhere"
    return None


class IdColumnChecker:
    """A detector of rounding and lost leading zeros across the numeric ids of one column."""

    def __init__(self, column: str) -> None:
        self._column = column
        self._first_of_length: dict[int, tuple[int, str]] = {}
        self._padded_lengths: set[int] = set()
        """The lengths of the ids that have a leading zero."""
        self._long_id_count = 0
        self._rounded: tuple[int, str] | None = None
        self._has_exact_long_id = False
        """Whether any long id has a nonzero digit after the fifteenth."""
        self._whole_float: tuple[int, str] | None = None
        self._is_float = False
        """Whether any id has a nonzero fraction, in which case `7.0` is a plausible id too."""

    def record_id(self, line: int, value: str) -> None:
        """Add an id to the statistics of the column."""
        if not value.isdecimal():
            if _WHOLE_FLOAT.fullmatch(value):
                self._whole_float = self._whole_float or (line, value)
            elif _FLOAT.fullmatch(value):
                self._is_float = True
            return
        length = len(value)
        if value[0] == "0" and length > 1:
            self._padded_lengths.add(length)
        elif length not in self._first_of_length:
            self._first_of_length[length] = (line, value)
        if length > SPREADSHEET_DIGITS:
            self._long_id_count += 1
            if value[SPREADSHEET_DIGITS:].strip("0"):
                self._has_exact_long_id = True
            else:
                self._rounded = self._rounded or (line, value)

    def describe_column_corruption(self) -> str | None:
        """Return an error message if the column's ids appear corrupted, otherwise None."""
        if self._whole_float is not None and not self._is_float:
            line, value = self._whole_float
            return f"line {line}: {self._column} {value!r} was converted to a floating-point number; {IMPORT_AS_TEXT_HINT}"
        if (
            self._rounded is not None
            and not self._has_exact_long_id
            and self._long_id_count >= ROUNDED_IDS_MIN
        ):
            line, value = self._rounded
            return (
                f"line {line}: {self._column} {value!r} ends in zeros, as all long ids in this file do: a spreadsheet keeps "
                f"{SPREADSHEET_DIGITS} digits; {IMPORT_AS_TEXT_HINT}"
            )
        lengths = self._first_of_length
        if len(self._padded_lengths) == 1 and lengths:
            (width,) = self._padded_lengths
            shortest = min(lengths)
            if shortest < width and max(lengths) <= width:
                line, value = lengths[shortest]
                return (
                    f"line {line}: {self._column} {value!r} has lost its leading zeros, which others have: write "
                    f"{value.zfill(width)!r}, or {IMPORT_AS_TEXT_HINT}"
                )
        return None
