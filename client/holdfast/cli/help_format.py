"""Wraps `--help` text to the terminal's width without breaking tables, words or addresses.

A paragraph that starts with click's backspace marker is a table and keeps its lines. A row that is too long continues
on an indented line.
"""

from __future__ import annotations

import re
import textwrap
from typing import Final

import click

WIDTH_MAX: Final = 110
"""Maximum width of help text, in columns."""
_TABLE_MARKER: Final = "\b"
_FIRST_COLUMN_PATTERN: Final = re.compile(r"^(?:Exit codes: |\s*\S+(?: \S+)*?  +)(?=\S)")
"""A pattern that matches the first column of a help table's row and the spaces after it."""
_INDENT_MAX: Final = 30


class HelpFormatter(click.HelpFormatter):
    """A click help formatter that also wraps the rows of preformatted tables."""

    def write_text(self, text: str) -> None:
        """Write help text, wrapping table rows to the available width."""
        width = max(self.width - self.current_indent, 11)
        paragraphs = re.split(r"\n\s*\n", text)
        super().write_text("\n\n".join(_wrap_table(paragraph, width) for paragraph in paragraphs))


def _wrap_table(paragraph: str, width: int) -> str:
    """Wrap the rows of a table paragraph to `width`, and return any other paragraph unchanged."""
    lines = paragraph.splitlines()
    if not paragraph.lstrip(" ").startswith(_TABLE_MARKER) or all(
        len(line) <= width for line in lines
    ):
        return paragraph
    mark, first, *others = lines
    rows = [first]
    for line in others:
        text = line.lstrip()
        is_continuation = text[:1].isalpha() and len(line) - len(text) >= _continuation_indent(
            rows[-1]
        )
        if is_continuation:
            rows[-1] += f" {text}"
        else:
            rows.append(line)
    return "\n".join((mark, *(_wrap_row(row, width) for row in rows)))


def _continuation_indent(row: str) -> int:
    """Return the column at which the wrapped lines of a table row start."""
    column = _FIRST_COLUMN_PATTERN.match(row)
    if column and column.end() <= _INDENT_MAX:
        return column.end()
    return len(row) - len(row.lstrip()) + 2


def _wrap_row(row: str, width: int) -> str:
    if len(row) <= width:
        return row
    return textwrap.fill(
        row,
        width,
        subsequent_indent=" " * _continuation_indent(row),
        break_long_words=False,
        break_on_hyphens=False,
    )


class HelpContext(click.Context):
    """A click context that formats help with `HelpFormatter`."""

    formatter_class = HelpFormatter
