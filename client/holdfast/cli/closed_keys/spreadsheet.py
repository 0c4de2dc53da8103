"""Reads CSV files saved by spreadsheet programs, detecting the encoding, the separator and the line endings."""

from __future__ import annotations

import csv
import io
import itertools
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from holdfast.text import text_encoding
from holdfast.text.csv_header import find_header
from holdfast.text.spelling import normalize_text

ASSUMED_ENCODING: Final = "cp1252"
"""The code page of Excel's plain CSV format in Western Europe and the Americas."""

SAVE_AS_CSV: Final = 'save it as "CSV UTF-8"'

ZIP_SIGNATURE: Final = b"PK\x03\x04"
"""The start of an .xlsx workbook, which `workbook.py` reads."""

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
    header = find_header(text, required, normalize_title)
    if header.missing:
        raise UnreadableTable(
            f"has no column named {' or '.join(map(repr, header.missing))}; keep the header of `holdfast closed --csv`. If the "
            "spreadsheet shows each row in one cell, import the list with the comma as its separator"
        )
    names = [*required, *optional]
    places = locate_columns(header.titles, names)
    lines = itertools.islice(io.StringIO(text, newline=""), header.line, None)
    rows = csv.reader(lines, delimiter=header.separator, skipinitialspace=True, strict=True)
    number = len(header.above) + 1
    try:
        for cells in rows:
            number += 1
            named = dict.fromkeys(names, "")
            named |= {name: cells[at] for name, at in places.items() if at < len(cells)}
            if not is_header(named, required):
                yield Row(number, named, any(map(str.strip, cells[len(header.titles) :])))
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


def normalize_title(cell: str) -> str:
    """Normalize the case and whitespace of a column title, so that titles can be compared."""
    return normalize_text(cell).casefold()
