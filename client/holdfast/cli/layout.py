"""Lays out tables and sentences for the width of a terminal.

Invariants:
* A line is never broken inside a value that an operator may copy, such as a key. A value that is wider than the terminal is left
  for the terminal to wrap, which adds nothing to a selection.
* Output to a file or a pipe is not laid out here, because programs read it.
"""

from __future__ import annotations

import re
import shutil
import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final

import click

from holdfast.runtime.text.escaping import escape_unprintable

INDENT: Final = "    "
"""The start of a line that continues a row of a table."""

_GAP: Final = "  "
_LAST_COLUMN_SHARE_MAX: Final = 0.4
"""The most of a terminal's width that the last column may take from the keys."""
_UNBREAKABLE_PATTERNS: Final = (r"`holdfast [^`]*`", r"(?<=\d) (?:ms|s|min|h|d)\b", r"\S")
"""What a word consists of: a quoted command, the unit after a number, or any character but a space."""


def find_terminal_width() -> int | None:
    """Return the number of columns of standard output, or None if it is no terminal."""
    is_terminal = sys.stdout is not None and sys.stdout.isatty()
    return shutil.get_terminal_size().columns if is_terminal else None


def measure_text(text: str) -> int:
    """Return the number of columns that printable text takes, in which a wide character counts twice."""
    from rich.cells import cell_len  # `--help` must not load rich

    return cell_len(text)


def shorten_text(text: str, width: int) -> str:
    """Return printable text, cut to `width` columns and ended with dots if it is wider."""
    from rich.cells import set_cell_size

    return text if measure_text(text) <= width else f"{set_cell_size(text, max(width - 3, 0))}..."


def wrap_line(line: str, width: int, indent: int, whole: Iterable[str] = ()) -> Iterator[str]:
    """Break a printable line at spaces, but not within the texts `whole`. Further lines are indented by `indent` columns."""
    kept = sorted((each for each in whole if " " in each), key=len, reverse=True)
    part = "|".join((*map(re.escape, kept), *_UNBREAKABLE_PATTERNS))
    current = ""
    for spaces, word in re.findall(f"( *)((?:{part})+)", line):
        if current and measure_text(current + spaces + word) > width:
            yield current
            current = " " * indent + word
        else:
            current += spaces + word
    yield current


def print_wrapped(line: str, *, indent: int | None = None, whole: Iterable[str] = ()) -> None:
    """Print a line as `print_line` does. In a terminal, break it as `wrap_line` does, by default with a hanging indent."""
    line = escape_unprintable(line)
    if indent is None:
        indent = len(line) - len(line.lstrip(" ")) + len(INDENT)
    if (width := find_terminal_width()) is not None:
        line = "\n".join(wrap_line(line, width, indent, map(escape_unprintable, whole)))
    click.echo(line)


def print_advice(advice: str, *, margin: int = 0) -> None:
    """Print advice on the preceding line, after an arrow. What follows a colon is often a command, so it stays on one line."""
    start = f"{'':{margin}}  -> "
    print_wrapped(start + advice, indent=len(start), whole=[advice.partition(": ")[2]])


class KeyTable:
    """A table for a terminal, whose first column has keys, and whose last column has free text. All cells must be printable.

    A key that is too long for its column gets a line above its row, and a last cell that does not fit gets a line below it.
    """

    def __init__(
        self, titles: Sequence[str], width: int, right_aligned: Collection[str] = ()
    ) -> None:
        self._titles = titles
        self._width = width
        self._right_aligned = right_aligned
        self._column_widths = [0] * (len(titles) - 1)

    def fit_columns(self, rows: Sequence[Sequence[str]]) -> bool:
        """Widen the columns for `rows`. Return whether any has changed, so that the titles must be printed."""
        keys, *middle, last = (
            list(map(measure_text, column)) for column in zip(self._titles, *rows, strict=True)
        )
        before = self._column_widths
        widths = [max(old, *column) for old, column in zip(before[1:], middle, strict=True)]
        reserved = min(max(last), int(self._width * _LAST_COLUMN_SHARE_MAX))
        room = self._width - sum(widths) - len(_GAP) * len(before) - reserved
        fitting = (each for each in (before[0], *keys) if each <= room)
        self._column_widths = [max(keys[0], len(INDENT), *fitting), *widths]
        return self._column_widths != before

    def format_row(self, cells: Sequence[str]) -> Iterator[str]:
        """Yield the lines of a row."""
        key, *middle, last = cells
        if measure_text(key) > self._column_widths[0]:
            yield key
            key = ""
        columns = zip(self._titles, (key, *middle), self._column_widths, strict=False)
        start = "".join(self._pad(*each) + _GAP for each in columns)
        if measure_text(start + last) <= self._width or not last:
            yield (start + last).rstrip()
        else:
            yield start.rstrip()
            yield INDENT + last

    def _pad(self, title: str, cell: str, width: int) -> str:
        padding = " " * (width - measure_text(cell))
        return padding + cell if title in self._right_aligned else cell + padding
