"""Layout of help texts: prose is as wide as the terminal, tables stay line by line, and no word or address is broken.

Rule: the commands write their help as text. A paragraph after `\\b` is a table and keeps its lines. If the terminal is narrower
than such a line, the rest continues below, indented.
"""

from __future__ import annotations

import re
import textwrap
from typing import Final

import click

WIDTH_MAX: Final = 110
"""Longer lines are hard to read."""
_TABLE_MARKER: Final = "\b"
_FIRST_COLUMN_PATTERN: Final = re.compile(r"^(?:Exit codes: |\s*\S+(?: \S+)*?  +)(?=\S)")
"""What stands before the text of a table's line: one column, with two spaces after it."""
_INDENT_MAX: Final = 30


class HelpFormatter(click.HelpFormatter):
    def write_text(self, text: str) -> None:
        width = max(self.width - self.current_indent, 11)
        paragraphs = re.split(r"\n\s*\n", text)
        super().write_text("\n\n".join(_wrap_table(paragraph, width) for paragraph in paragraphs))


def _wrap_table(paragraph: str, width: int) -> str:
    """A table whose lines fit; anything else is laid out by click."""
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
    """Where the text of a row begins; its further lines begin there too."""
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
    """Of a command whose help is laid out in this way."""

    formatter_class = HelpFormatter
