"""Reads CSV files saved by spreadsheet programs, with any common separator and line ending."""

from __future__ import annotations

import codecs
import csv
import io
import itertools
from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

from holdfast.runtime.text.csv_header import find_header, locate_columns
from holdfast.runtime.text.small_files import UnreadableFile, decode_text, require_utf8
from holdfast.runtime.text.spelling import normalize_text

ZIP_SIGNATURE: Final = b"PK\x03\x04"
"""The start of an .xlsx workbook, which `workbook.py` reads."""


class Row(NamedTuple):
    """One spreadsheet row: its number, its cells by column name, and whether it has more cells than the header (`has_excess`).

    `converted` has the address and type of each non-text cell. It is None for a CSV file, whose cells have no types.
    """

    number: int
    cells: dict[str, str]
    has_excess: bool
    converted: Mapping[str, tuple[str, str]] | None = None


def decode_table(data: bytes, encoding: str | None) -> str:
    """Decode a CSV file as UTF-8 or as `encoding`, or raise `UnreadableFile`.

    `encoding` does not apply to a file that declares UTF-8 with a byte-order mark, as those of `holdfast closed --csv` do.
    """
    if encoding is None or data.startswith(codecs.BOM_UTF8):
        try:
            return decode_text(data)
        except UnreadableFile as error:
            raise UnreadableFile(
                f'{error} ("CSV UTF-8") or as .xlsx without a password, or pass --encoding, such as cp1252'
            ) from None
    try:
        text = data.decode(encoding)
        require_utf8(text)
    except UnicodeError, UnreadableFile:
        raise UnreadableFile(
            f'is not {encoding} text; correct --encoding, or save it as UTF-8 ("CSV UTF-8")'
        ) from None
    return text


def read_rows(text: str, required: Collection[str], optional: Collection[str]) -> Iterator[Row]:
    """Yield the data rows of CSV `text`, keeping only the `required` and `optional` columns. A missing cell reads as empty.

    Raises:
        UnreadableFile: The header is missing or ambiguous, or a cell is too long or does not end.
    """
    if not text.strip():
        raise UnreadableFile("is empty; export the list again with `holdfast closed --csv`")
    header = find_header(text, required, normalize_title)
    if header.missing:
        raise UnreadableFile(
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
        if "field limit" in str(error):
            remedy = "shorten it, or close its quotation mark" if '"' in text else "shorten it"
            raise UnreadableFile(
                f"has a cell of more than {csv.field_size_limit():,} characters in row {number + 1}; {remedy}"
            ) from None
        raise UnreadableFile(
            f"has a misplaced quotation mark in row {number + 1} ({error}); inside a quoted cell, write it twice"
        ) from None


def is_header(cells: Mapping[str, str], required: Collection[str]) -> bool:
    """Return whether a row repeats the header, as in two lists that were pasted together."""
    return all(normalize_title(cells[name]) == name for name in required)


def normalize_title(cell: str) -> str:
    """Normalize the case and whitespace of a column title, so that titles can be compared."""
    return normalize_text(cell).casefold()
