"""Detects ids that a spreadsheet or a program has converted to numbers.

Rule: a single id may show it (`8.8E+15`), or all ids of a file together (`Ids`): some have lost leading zeros, or all digits
after the fifteenth are zeros. An id that looks real is accepted. This module does not know files.
"""

from __future__ import annotations

import re
from typing import Final

DIGITS_KEPT: Final = 15
"""A spreadsheet's number has so many; the rest becomes zeros."""

ROUNDED_IDS_MIN: Final = 3
"""Of so many ids with 16 digits or more none ends in anything but zeros by chance once in a thousand files."""

AS_TEXT: Final = "export the file again and import that column as text"

_EXPONENT: Final = re.compile(r"[-+]?[0-9](?:[.,][0-9]+)?[Ee]\+[0-9]{1,3}")
_ERROR: Final = re.compile(r"#[A-Z/0]+[!?]?|#+")
_WHOLE_FLOAT: Final = re.compile(r"[0-9]+[.,]0")
_FLOAT: Final = re.compile(r"[0-9]+[.,][0-9]+")


def retyped(value: str) -> str | None:
    """What has certainly happened to an id, and what to do: the end of a sentence that begins with it. None: nothing."""
    if _EXPONENT.fullmatch(value):
        return f"is what a spreadsheet left of a long number, and other ids may look the same now; {AS_TEXT}"
    if _ERROR.fullmatch(value):
        return f"is a spreadsheet's mark for what it cannot show; {AS_TEXT}"
    if value[:1] == "'" and value[1:].isdecimal():
        return "begins with the apostrophe by which a spreadsheet knows text; delete it everywhere"
    return None


class Ids:
    """What the ids of one column that begin with a digit show together."""

    def __init__(self, column: str) -> None:
        self._column = column
        self._first_of_length: dict[int, tuple[int, str]] = {}
        self._padded: set[int] = set()
        """Lengths of those that begin with a zero."""
        self._long = 0
        self._rounded: tuple[int, str] | None = None
        self._exact = False
        """One of the long ones has all of its digits."""
        self._whole_float: tuple[int, str] | None = None
        self._is_float = False
        """Some ids have a number behind a point: then `7.0` is one of them, and no number."""

    def see(self, line: int, value: str) -> None:
        """One more id."""
        if not value.isdecimal():
            if _WHOLE_FLOAT.fullmatch(value):
                self._whole_float = self._whole_float or (line, value)
            elif _FLOAT.fullmatch(value):
                self._is_float = True
            return
        length = len(value)
        if value[0] == "0" and length > 1:
            self._padded.add(length)
        elif length not in self._first_of_length:
            self._first_of_length[length] = (line, value)
        if length > DIGITS_KEPT:
            self._long += 1
            if value[DIGITS_KEPT:].strip("0"):
                self._exact = True
            else:
                self._rounded = self._rounded or (line, value)

    def doubt(self) -> str | None:
        """Why these ids cannot be what they were, with line, value and what to do. None: they can."""
        if self._whole_float is not None and not self._is_float:
            line, value = self._whole_float
            return f"line {line}: {self._column} {value!r} was taken for a number on its way; {AS_TEXT}"
        if self._rounded is not None and not self._exact and self._long >= ROUNDED_IDS_MIN:
            line, value = self._rounded
            return (
                f"line {line}: {self._column} {value!r} ends in zeros, as all long ones here do: a spreadsheet keeps "
                f"{DIGITS_KEPT} digits; {AS_TEXT}"
            )
        lengths = self._first_of_length
        if len(self._padded) == 1 and lengths:
            (width,) = self._padded
            shortest = min(lengths)
            if shortest < width and max(lengths) <= width:
                line, value = lengths[shortest]
                return (
                    f"line {line}: {self._column} {value!r} has lost its leading zeros, which others have: write "
                    f"{value.zfill(width)!r}, or {AS_TEXT}"
                )
        return None
