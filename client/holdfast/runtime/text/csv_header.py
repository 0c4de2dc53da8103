"""Finds the header and the separator of a CSV file, which a spreadsheet may have saved below a `sep=` line and titles."""

from __future__ import annotations

import csv
import io
import itertools
import re
from typing import TYPE_CHECKING, Final, NamedTuple

from holdfast.runtime.text.small_files import UnreadableFile

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Sequence

HEADER_ROW_MAX: Final = 50
"""The last row in which the header is looked for, below titles and empty rows."""

_SEPARATORS: Final = ",;\t|"
_SEPARATOR_LINE: Final = re.compile(r'"?sep=([^\r\n])"?[,;\t ]*(?:\r\n|\r|\n)', re.IGNORECASE)


class CsvHeader(NamedTuple):
    """The row that has the most required columns.

    `line` is its last line in the file, and `above` has the rows before it. A `sep=` line is no row, as in a spreadsheet.
    """

    separator: str
    line: int
    titles: list[str]
    missing: list[str]
    above: list[list[str]]


def find_header(text: str, required: Collection[str], normalize: Callable[[str], str]) -> CsvHeader:
    """Return the first row whose normalized cells include all `required` titles, or else the closest non-empty row."""
    separators, skipped = _SEPARATORS, 0
    if declared := _SEPARATOR_LINE.match(text):
        separators, skipped = declared[1].strip('"') + separators, declared.end()
    # A wrong separator may make one cell of the rest.
    head = text[skipped : skipped + csv.field_size_limit()]
    closest = CsvHeader(",", 1, [], list(required), [])
    # Reading each line alone finds a header below a title that never closes its quotation mark.
    for split, separator in itertools.product((_split_rows, _split_lines), separators):
        above: list[list[str]] = []
        for line, cells in itertools.islice(split(head, separator), HEADER_ROW_MAX):
            titles = list(map(normalize, cells))
            missing = [name for name in required if name not in titles]
            if len(missing) < len(closest.missing) or not any(closest.titles):
                closest = CsvHeader(separator, line + bool(skipped), titles, missing, above.copy())
            if not missing:
                return closest
            above.append(cells)
    return closest


def locate_columns(titles: Sequence[str], names: Collection[str]) -> dict[str, int]:
    """Return the index of each of `names` that is among the `titles`, or raise `UnreadableFile` if one appears twice."""
    for name in names:
        if titles.count(name) > 1:
            raise UnreadableFile(f"has two columns named {name!r}; rename or delete one")
    return {name: titles.index(name) for name in names if name in titles}


def _split_rows(text: str, separator: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the number of each row's last line, and its cells. A quoted cell may span lines."""
    rows = csv.reader(io.StringIO(text, newline=""), delimiter=separator, skipinitialspace=True)
    return ((rows.line_num, cells) for cells in rows)


def _split_lines(text: str, separator: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the number and the cells of each line. A quoted cell ends with its line."""
    for number, line in enumerate(io.StringIO(text, newline=""), start=1):
        yield number, next(_split_rows(line, separator))[1]
