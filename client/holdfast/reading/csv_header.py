"""Finds the header and the separator of a CSV file, which a spreadsheet may have saved below a `sep=` line and titles."""

from __future__ import annotations

import csv
import io
import itertools
import re
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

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
    for separator in separators:
        rows = csv.reader(io.StringIO(head, newline=""), delimiter=separator, skipinitialspace=True)
        above: list[list[str]] = []
        for cells in itertools.islice(rows, HEADER_ROW_MAX):
            titles = list(map(normalize, cells))
            missing = [name for name in required if name not in titles]
            if len(missing) < len(closest.missing) or not any(closest.titles):
                line = rows.line_num + bool(skipped)
                closest = CsvHeader(separator, line, titles, missing, above.copy())
            if not missing:
                return closest
            above.append(cells)
    return closest
