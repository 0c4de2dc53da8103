"""A reader of records from JSON Lines, a JSON array, or CSV with a header.

The format is detected from the content: the first character, and the separator that yields all column names. A file that is
unrecognizable or not UTF-8 raises `FileFormatError`. An invalid record is reported with its line, and reading continues.
"""

from __future__ import annotations

import csv
import io
import json
import re
from functools import lru_cache
from operator import itemgetter
from typing import TYPE_CHECKING, Any, BinaryIO, Final

import msgspec

from holdfast.runtime.text import spelling
from holdfast.runtime.text.csv_header import HEADER_ROW_MAX, CsvHeader, find_header, locate_columns
from holdfast.runtime.text.small_files import UnreadableFile, require_utf8

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

type Cells = Sequence[object] | str
"""The values of one record in column order (None if missing), or an error message for an invalid line."""

FILE_BYTES_MAX: Final = 512 * 1024 * 1024
"""Maximum size of a message file; a million messages take about 100 MB."""

LINE_CHARS_MAX: Final = 8 * 1024
"""Maximum line length; longer lines are rejected without parsing."""

_HEAD_BYTES: Final = 64 * 1024
_CHUNK_CHARS: Final = 1024 * 1024
_WORD_SEPARATORS: Final = re.compile(r"[\s_-]+")
_VALUE_SEPARATORS: Final = re.compile(r"[\s,]*")
_JSON_SUFFIXES: Final = (".json", ".jsonl", ".ndjson")

_decode_json = msgspec.json.Decoder().decode


class FileFormatError(Exception):
    """The file as a whole cannot be parsed; the message is meant to follow the file name."""

    def __init__(self, detail: str, line: int | None = None) -> None:
        super().__init__(detail if line is None else f"line {line}: {detail}")


class RecordReader:
    """A reader of the records in an open file; `is_typed` is true for JSON, and false for CSV, where all values are text."""

    def __init__(self, file: BinaryIO, path: Path, columns: Sequence[str], optional: str) -> None:
        """Detect the format. The `optional` column is the last cell of each record. Raises `FileFormatError`."""
        self._file = file
        self._size = max(1, file.seek(0, io.SEEK_END))
        file.seek(0)
        if self._size > FILE_BYTES_MAX:
            raise FileFormatError(f"has more than {FILE_BYTES_MAX // 2**20} MiB; split it")
        self._columns = tuple(columns)
        self._optional = optional
        self._text = io.TextIOWrapper(file, "utf-8-sig", errors="surrogateescape", newline="")
        self._line_ends = _check_text_and_count_line_ends(self._text)
        beginning = self._text.read(_HEAD_BYTES // 4)
        self._text.seek(0)
        self._header = find_header(beginning, self._columns, _normalize_column_name)
        first = beginning.lstrip()[:1]
        self.is_typed = bool(self._header.missing) and (
            first in ("[", "{") or path.suffix.lower() in _JSON_SUFFIXES
        )
        self._is_by_line = first != "[" and not _is_multiline_json(beginning)

    @property
    def fraction_read(self) -> float:
        """How much of the file has been read, from 0 to 1."""
        return min(1.0, self._file.tell() / self._size)

    def has_more_lines_than(self, records: int) -> bool:
        """Return whether the file clearly has more than `records` records, judging by its lines.

        JSON whose records span several lines always gives False.
        """
        return self._is_by_line and self._line_ends > records + HEADER_ROW_MAX

    def rows(self) -> Iterator[tuple[int, Cells]]:
        """Yield every record with the number of its first line, or raise `FileFormatError`."""
        if not self.is_typed:
            return self._read_csv_records(self._header)
        if self._is_by_line:
            return self._read_json_lines_records()
        return self._read_multiline_json_records()

    # -- JSON ----------------------------------------------------------------------------------------------------------

    def _read_json_lines_records(self) -> Iterator[tuple[int, Cells]]:
        pick = itemgetter(*self._columns)
        for number, line in _numbered_lines(self._text):
            if len(line) > LINE_CHARS_MAX:
                yield number, f"longer than {LINE_CHARS_MAX} characters"
                continue
            try:
                found = _decode_json(line)
                # As many keys in the text as in the object means no duplicate or nested keys.
                if line.count('":') == len(found) and '" ' not in line and "\t" not in line:
                    yield number, self._with_optional_json_field(pick(found), found)
                    continue
            except ValueError, TypeError, KeyError, RecursionError:
                pass  # the slower parser below reports the reason
            if line.strip():
                yield number, self._parse_json_record(line)

    def _parse_json_record(self, text: str) -> Cells:
        try:
            found = json.loads(text, object_pairs_hook=_JsonPairs)
        except ValueError, RecursionError:
            return "not a JSON object"
        return self._extract_columns(found)

    def _extract_columns(self, found: object) -> Cells:
        if not isinstance(found, _JsonPairs):
            return "not a JSON object"
        members = dict(found)
        if len(members) == len(found) and all(map(members.__contains__, self._columns)):
            return self._with_optional_json_field(
                [members[column] for column in self._columns], members
            )
        members = {}
        for name, value in found:
            column = _normalize_column_name(name)
            if column in members and column in (*self._columns, self._optional):
                return f"{column}: appears twice"
            members[column] = value
        return [members.get(column) for column in (*self._columns, self._optional)]

    def _with_optional_json_field(self, cells: Sequence[object], members: dict[str, Any]) -> Cells:
        """Return `cells` plus the value of the optional field in the JSON object `members`. An absent field adds None."""
        if len(members) == len(cells):
            return (*cells, None)
        values = [
            value
            for name, value in members.items()
            if _normalize_column_name(name) == self._optional
        ]
        if len(values) > 1:
            return f"{self._optional}: appears twice"
        return (*cells, values[0] if values else None)

    def _read_multiline_json_records(self) -> Iterator[tuple[int, Cells]]:
        """Stream the records of a JSON array or of multi-line JSON objects, reading in chunks."""
        scan = json.JSONDecoder(object_pairs_hook=_JsonPairs).raw_decode
        text, place, counted, line = self._text.read(_CHUNK_CHARS), 0, 0, 1
        is_array = text.lstrip().startswith("[")
        if is_array:
            place = text.index("[") + 1
        while True:
            if len(text) - place < _HEAD_BYTES:
                line += text.count("\n", counted, place)
                text, place, counted = text[place:] + self._text.read(_CHUNK_CHARS), 0, 0
            between = _VALUE_SEPARATORS.match(text, place)
            place = place if between is None else between.end()
            line += text.count("\n", counted, place)
            counted = place
            if place == len(text):
                if is_array:
                    raise FileFormatError(
                        "the array ends without its ]: the file was cut off; export it again", line
                    )
                return
            if is_array and text[place] == "]":
                if text[place + 1 :].strip():
                    raise FileFormatError("unexpected data after the array; remove it", line)
                return
            try:
                found, place = scan(text, place)
            except ValueError, RecursionError:
                raise FileFormatError("invalid JSON; export the file again", line) from None
            yield line, self._extract_columns(found)

    # -- CSV -----------------------------------------------------------------------------------------------------------

    def _read_csv_records(self, header: CsvHeader) -> Iterator[tuple[int, Cells]]:
        indexes = _locate_columns(header, self._columns, self._optional)
        absent = () if self._optional in header.titles else (None,)
        last = [""]

        def lines() -> Iterator[str]:
            for number, line in _numbered_lines(self._text):
                if number > header.line:
                    if len(line) > LINE_CHARS_MAX:
                        raise FileFormatError(f"longer than {LINE_CHARS_MAX} characters", number)
                    last[0] = line
                    yield line

        reader = csv.reader(lines(), delimiter=header.separator, strict=True)
        pick, width = itemgetter(*indexes), len(header.titles)
        read = 0
        while True:
            try:
                for cells in reader:
                    number, read = header.line + read + 1, reader.line_num
                    if len(cells) == width:
                        if any(picked := pick(cells)):
                            yield number, picked + absent
                    elif any(map(str.strip, cells)):
                        yield number, _fit_row_to_header_width(cells, header, indexes, absent)
            except csv.Error:
                number, several = header.line + read + 1, reader.line_num > read + 1
                read = reader.line_num
                if several or last[0].count('"') % 2:
                    detail = "a quotation mark opens a cell that is never closed; close it, or write the mark twice"
                    raise FileFormatError(detail, number) from None
                yield number, "not CSV: a quotation mark inside a quoted cell must be written twice"
            else:
                return


class _JsonPairs(list[tuple[str, Any]]):
    """The key-value pairs of a JSON object in file order, including duplicate keys."""


def _check_text_and_count_line_ends(text: io.TextIOWrapper) -> int:
    """Read a whole file and rewind it. Return its number of line feeds, or raise `FileFormatError` if it is not UTF-8."""
    line_ends = 0
    while chunk := text.read(_CHUNK_CHARS):
        try:
            require_utf8(chunk, line_ends + 1)
        except UnreadableFile as error:
            raise FileFormatError(f'{error} (in Excel: "CSV UTF-8")') from None
        line_ends += chunk.count("\n")
    text.seek(0)
    return line_ends


def _locate_columns(header: CsvHeader, columns: Sequence[str], optional: str) -> list[int]:
    """Return the index of each column that the file has, or raise `FileFormatError` if the header is unusable."""
    if header.missing:
        detail = f"the header lacks {', '.join(header.missing)}; the first line must name the columns: {','.join(columns)}"
        raise FileFormatError(detail, header.line)
    if any(sum(map(bool, map(str.strip, cells))) >= len(columns) for cells in header.above):
        raise FileFormatError("the header is below data; move it to the top", header.line)
    try:
        return list(locate_columns(header.titles, (*columns, optional)).values())
    except UnreadableFile as error:
        raise FileFormatError(f"the header {error}", header.line) from None


@lru_cache(maxsize=256)
def _normalize_column_name(name: str) -> str:
    """Normalize a column name, so that `Payment ID` matches `payment_id`."""
    return _WORD_SEPARATORS.sub("_", spelling.normalize_text(name).casefold())


def _fit_row_to_header_width(
    cells: list[str], header: CsvHeader, indexes: list[int], absent: tuple[None, ...]
) -> Cells:
    """Fit a CSV row to the header's width, because spreadsheets drop or add trailing empty cells."""
    if any(map(str.strip, cells[len(header.titles) :])):
        detail = f"{len(cells)} fields where the header has {len(header.titles)}"
        return f"{detail}; a cell with {header.separator!r} in it must be in quotation marks"
    return (*(cells[place] if place < len(cells) else None for place in indexes), *absent)


def _numbered_lines(text: io.TextIOWrapper) -> Iterator[tuple[int, str]]:
    """Yield the lines of a file with one-based numbers, truncating overlong lines."""
    number = 0
    readline = text.readline
    while line := readline(LINE_CHARS_MAX + 1):
        number += 1
        if len(line) > LINE_CHARS_MAX and line[-1] not in "\r\n":
            while (rest := readline(LINE_CHARS_MAX)) and rest[-1] not in "\r\n":
                pass
        yield number, line


def _is_multiline_json(beginning: str) -> bool:
    """Return whether the first JSON object spans several lines, as in pretty-printed files."""
    text = beginning.lstrip()
    if not text.startswith("{"):
        return False
    try:
        _, end = json.JSONDecoder().raw_decode(text)
    except ValueError, RecursionError:
        return False
    return "\n" in text[:end]
