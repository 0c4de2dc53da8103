"""Reads CSV files saved by spreadsheet programs, detecting the encoding, the separator and the line endings."""

from __future__ import annotations

import csv
import io
import itertools
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from holdfast.reading import text_encoding
from holdfast.reading.spelling import normalize_text

HEADER_ROW_MAX: Final = 50
"""The last row in which the header is looked for, below titles and empty rows."""

ASSUMED_ENCODING: Final = "cp1252"
"""The code page of Excel's plain CSV format in Western Europe and the Americas."""

SAVE_AS_CSV: Final = 'save it as "CSV UTF-8"'

ZIP_SIGNATURE: Final = b"PK\x03\x04"
"""The start of an .xlsx workbook, which `workbook.py` reads."""

_SEPARATORS: Final = ",;\t|"
_SEPARATOR_LINE: Final = re.compile(r'"?sep=(.)"?[,;\t ]*(?:\r\n|\r|\n)', re.IGNORECASE)
_XLS_SIGNATURE: Final = b"\xd0\xcf\x11\xe0"


class UnreadableTable(ValueError):
    """A file cannot be read as a table with the required columns. The message is worded to be printed after the file name."""


class Row(NamedTuple):
    """One spreadsheet row: its number, its cells by column name, and whether it has more cells than the header (`has_excess`).

    `converted` has the address and type of each non-text cell. It is None for a CSV file, whose cells have no types.
    """

    number: int
    cells: dict[str, str]
    has_excess: bool
    converted: Mapping[str, tuple[str, str]] | None = None


def decode_table(data: bytes, encoding: str | None) -> tuple[str, bool]:
    """Decode `data`, and return the text and whether the encoding had to be guessed. A byte-order mark overrides `encoding`."""
    if data.startswith(_XLS_SIGNATURE):
        raise UnreadableTable(
            "is an .xls workbook, or has a password; open it and save it as .xlsx without a password"
        )
    is_marked = text_encoding.encoding_from_bom(data) is not None
    if encoding is not None and not is_marked:
        try:
            return data.decode(encoding), False
        except UnicodeError:
            raise UnreadableTable(
                f"is not {encoding} text; correct --encoding, or {SAVE_AS_CSV}"
            ) from None
    try:
        return text_encoding.decode_text(data), False
    except text_encoding.NotText as error:
        if is_marked or text_encoding.looks_like_utf16(data):
            raise UnreadableTable(str(error)) from None
    return data.decode(ASSUMED_ENCODING, errors="replace"), True


def read_rows(text: str, required: Collection[str], optional: Collection[str]) -> Iterator[Row]:
    """Yield the data rows of CSV `text`, keeping only the `required` and `optional` columns. A missing cell reads as empty.

    Raises:
        UnreadableTable: The header is missing or ambiguous, or a quoted cell does not end.
    """
    if not text.strip():
        raise UnreadableTable("is empty; export the list again with `holdfast closed --csv`")
    separators = _SEPARATORS
    if declared := _SEPARATOR_LINE.match(text):  # a spreadsheet does not show this line as a row
        separators, text = declared[1].strip('"') + separators, text[declared.end() :]
    separator, header_number, header = _find_header(text, separators, required)
    names = [*required, *optional]
    places = locate_columns(header, names)
    number = 0
    try:
        for number, cells in enumerate(_parse(text, separator, is_strict=True), start=1):
            if number <= header_number:
                continue
            named = dict.fromkeys(names, "")
            named |= {name: cells[at] for name, at in places.items() if at < len(cells)}
            if not is_header(named, required):
                yield Row(number, named, any(map(str.strip, cells[len(header) :])))
    except csv.Error as error:
        raise UnreadableTable(
            f"has a misplaced quotation mark in row {number + 1} ({error}); inside a quoted cell, write it twice"
        ) from None


def locate_columns(header: Sequence[str], names: Collection[str]) -> dict[str, int]:
    """Return the column index of each of `names` in the header, or raise `UnreadableTable` if a name appears twice."""
    for name in names:
        if header.count(name) > 1:
            raise UnreadableTable(f"has two columns named {name!r}; rename or delete one")
    return {name: header.index(name) for name in names if name in header}


def is_header(cells: Mapping[str, str], required: Collection[str]) -> bool:
    """Return whether a row repeats the header, as in two lists that were pasted together."""
    return all(normalize_title(cells[name]) == name for name in required)


def _parse(text: str, separator: str, *, is_strict: bool) -> Iterator[list[str]]:
    lines = io.StringIO(text, newline="")
    return csv.reader(lines, delimiter=separator, skipinitialspace=True, strict=is_strict)


def _find_header(
    text: str, separators: str, required: Collection[str]
) -> tuple[str, int, list[str]]:
    """Find the first CSV row that has all `required` column titles. Return its separator, its row number and its titles."""
    missing = list(required)
    head = text[: csv.field_size_limit()]  # a wrong separator may make one cell of the rest
    for separator in separators:
        rows = itertools.islice(_parse(head, separator, is_strict=False), HEADER_ROW_MAX)
        for number, cells in enumerate(rows, start=1):
            titles = list(map(normalize_title, cells))
            absent = [name for name in required if name not in titles]
            if not absent:
                return separator, number, titles
            missing = min(missing, absent, key=len)
    raise UnreadableTable(
        f"has no column named {' or '.join(map(repr, missing))}; keep the header of `holdfast closed --csv`. If the "
        "spreadsheet shows each row in one cell, import the list with the comma as its separator"
    )


def normalize_title(cell: str) -> str:
    """Normalize the case and whitespace of a column title, so that titles can be compared."""
    return normalize_text(cell).casefold()
