"""The output formats of `holdfast closed`: a table, JSON or CSV printed page by page, or an .xlsx workbook.

Invariant: if the listing fails partway, standard output alone shows that the list is incomplete.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

import click

import holdfast
from holdfast.cli import exit_codes, formatting
from holdfast.cli.closed_keys import closed_csv
from holdfast.cli.endings import describe_ending
from holdfast.cli.errors import explain_missing_extras
from holdfast.cli.layout import INDENT, KeyTable, measure_text, shorten_text, wrap_line
from holdfast.cli.output import fail, format_json
from holdfast.cli.streams import stage_output
from holdfast.payments.description import describe_payment, summarize_payment
from holdfast.runtime.text.escaping import escape_unprintable
from holdfast.runtime.text.small_files import UnreadableFile

PADDED_WIDTH_MAX: Final = 60
"""The widest that a column is padded. A longer cell shifts the rest of its own row, instead of widening every row."""

_FIXED_TITLES: Final = ("KEY", "BY", "TOKEN", "ENDED", "LEFT", "RESULT")
_DETAIL_TITLES: Final = ("HOLDER", "SINCE", "ERROR", "LATER ATTEMPTS", "ARGUMENTS")
_PAYMENT_TITLES: Final = ("BOOKED", "NEXT STEP")
_TERMINAL_TITLES: Final = ("KEY", "BY", "TOKEN", "LEFT", "RESULT")
_TERMINAL_DETAIL_TITLES: Final = ("ENDED", *_DETAIL_TITLES, *_PAYMENT_TITLES)


class ListedKey(NamedTuple):
    """One key listed by `holdfast closed`: its parsed state, and the raw JSON object that the store sent."""

    closed: holdfast.Closure
    raw: Mapping[str, Any]


class ListWriter(Protocol):
    """An output format of `holdfast closed`. Call `write` for each page, then `finish` on success or `break_off` on failure."""

    def write(self, rows: Sequence[ListedKey]) -> None:
        """Print one page of listed keys."""

    def finish(self, total: int, following: str | None) -> None:
        """Finish the output after `total` keys. `following` is the `--after` value that continues a list cut short by `--limit`."""

    def break_off(self) -> None:
        """Mark the list as incomplete."""


class TableWriter:
    """Prints `holdfast closed` for a file or a pipe, with one line for each key. A page that adds a column repeats the header."""

    def __init__(self, *, has_done_times: bool) -> None:
        self._has_done_times = has_done_times
        self._widths: dict[str, int] = {}

    def write(self, rows: Sequence[ListedKey]) -> None:
        """Print one page of listed keys."""
        table = [_build_cells(each.closed, has_done_times=self._has_done_times) for each in rows]
        used = {*self._widths, *_FIXED_TITLES, *(title for cells in table for title in cells)}
        titles = [
            each for each in (*_FIXED_TITLES, *_DETAIL_TITLES, *_PAYMENT_TITLES) if each in used
        ]
        if len(titles) > len(self._widths):
            table.insert(0, {title: title for title in titles})
        for title in titles:
            widest = max((measure_text(cells.get(title, "-")) for cells in table), default=0)
            self._widths[title] = min(max(widest, self._widths.get(title, 0)), PADDED_WIDTH_MAX)
        for cells in table:
            texts = ((cells.get(title, "-"), self._widths[title]) for title in titles)
            padded = (text + " " * (width - measure_text(text)) for text, width in texts)
            click.echo("  ".join(padded).rstrip())

    def finish(self, total: int, following: str | None) -> None:
        """Print the header row if it has not been printed yet, which happens when the list is empty."""
        self.write(())

    def break_off(self) -> None:
        """Print a last line that marks the list as incomplete."""
        click.echo(closed_csv.INCOMPLETE)


class TerminalWriter:
    """Prints `holdfast closed` for a terminal: a short row for each key, and below it a line for each further fact."""

    def __init__(self, width: int, *, has_done_times: bool) -> None:
        self._width = width
        self._has_done_times = has_done_times
        self._table = KeyTable(_TERMINAL_TITLES, width, right_aligned={"LEFT"})

    def write(self, rows: Sequence[ListedKey]) -> None:
        """Print one page of listed keys."""
        entries = [self._build_entry(each.closed) for each in rows]
        if self._table.fit_columns([row for row, _ in entries]):
            entries.insert(0, (_TERMINAL_TITLES, []))
        for row, details in entries:
            ending = [""] if details else []
            click.echo("\n".join((*self._table.format_row(row), *details, *ending)))

    def finish(self, total: int, following: str | None) -> None:
        """Print the header row if the list is empty."""
        if not total:
            self.write(())

    def break_off(self) -> None:
        """Print a last line that marks the list as incomplete."""
        click.echo(closed_csv.INCOMPLETE)

    def _build_entry(self, closed: holdfast.Closure) -> tuple[Sequence[str], list[str]]:
        """Return the cells of a key's row, and the lines of details below it, without those that repeat its result."""
        cells = _build_cells(closed, has_done_times=self._has_done_times)
        payment = describe_payment(closed)
        result = cells.get("RESULT", "-")
        if payment is None:  # a payment's references must stay whole
            result = shorten_text(result, self._width - len(INDENT))
        if closed.result is not None:
            cells.pop("ENDED", None)
        if payment is not None and payment.state == "finished":
            cells.pop("ERROR", None)  # the result names it
            del cells["NEXT STEP"]
            if payment.booked == "yes":
                del cells["BOOKED"]
        left = "-" if closed.remaining is None else formatting.format_time_left(closed.remaining)
        details = [
            line
            for title in _TERMINAL_DETAIL_TITLES
            if title in cells
            for line in self._format_detail(title, cells[title])
        ]
        return (cells["KEY"], cells["BY"], cells["TOKEN"], left, result), details

    def _format_detail(self, title: str, text: str) -> Iterable[str]:
        line = f"{INDENT}{title.lower()}: {text}"
        whole = [text] if title == "ARGUMENTS" else []
        return wrap_line(line, self._width, len(INDENT) + 2, whole)


def _build_cells(closed: holdfast.Closure, *, has_done_times: bool) -> dict[str, str]:
    """Return the printable cells of a key that have a value, by the titles of their columns."""
    doubt = closed.doubt
    cells = {
        "KEY": closed.key,
        "BY": formatting.describe_state(closed),
        "TOKEN": str(closed.token),
        "ENDED": describe_ending(closed),
        "LEFT": "until resolved" if closed.remaining is None else f"{closed.remaining:.1f} s",
        "RESULT": closed.result if closed.error is None else None,
        "ERROR": closed.error,
        "ARGUMENTS": None if doubt is None else doubt.arguments,
    }
    if (payment := describe_payment(closed)) is not None:
        cells["RESULT"] = summarize_payment(payment)
        cells["BOOKED"], cells["NEXT STEP"] = payment.booked, payment.next_step
    if cells["BY"] in ("pending", "overdue"):
        cells["ENDED"] = None
    if closed.ended_at is not None:
        cells["HOLDER"] = formatting.format_holder(closed.owner, closed.context)
        cells["SINCE"] = formatting.format_time(closed.ended_at)
    elif closed.result is None or has_done_times:
        cells["HOLDER"] = cells["SINCE"] = closed_csv.UNKNOWN
    if doubt is not None and doubt.later_attempts:
        cells["LATER ATTEMPTS"] = formatting.format_later_attempts(doubt)
    return {title: escape_unprintable(text) for title, text in cells.items() if text}


class JsonWriter:
    """Prints the listed keys as one JSON object. A failed listing leaves the object unterminated, so that no parser accepts it."""

    def __init__(self) -> None:
        self._separator = '{"closed": ['

    def write(self, rows: Sequence[ListedKey]) -> None:
        """Print one page of listed keys."""
        objects = (formatting.add_payment_field(raw, closed) for closed, raw in rows)
        click.echo(self._separator + ", ".join(map(format_json, objects)), nl=False)
        self._separator = ", "

    def finish(self, total: int, following: str | None) -> None:
        """End the JSON object with the fields `next` (the pagination cursor) and `total`."""
        start = "" if total else self._separator
        click.echo(f'{start}], "next": {format_json(following)}, "total": {total}}}')

    def break_off(self) -> None:
        """End the line but leave the JSON object unterminated, so that an incomplete list cannot be parsed."""
        click.echo()


class CsvWriter:
    """Prints the output of `holdfast closed` as CSV, in UTF-8 regardless of the locale."""

    def __init__(self) -> None:
        self._header = closed_csv.BYTE_ORDER_MARK + closed_csv.format_row(closed_csv.COLUMNS)

    def write(self, rows: Sequence[ListedKey]) -> None:
        """Print one page of listed keys."""
        self._print([closed_csv.build_cells(each.closed) for each in rows])

    def finish(self, total: int, following: str | None) -> None:
        """Print the header row if it has not been printed yet, which happens when the list is empty."""
        self._print([])

    def break_off(self) -> None:
        """Print a last row that marks the list as incomplete."""
        self._print([[closed_csv.INCOMPLETE, *[""] * (len(closed_csv.COLUMNS) - 1)]])

    def _print(self, rows: list[list[str]]) -> None:
        if sys.stdout is not None and sys.stdout.isatty():  # a file needs the exact key
            rows = [list(map(escape_unprintable, cells)) for cells in rows]
        click.echo((self._header + "".join(map(closed_csv.format_row, rows))).encode(), nl=False)
        self._header = ""


class WorkbookWriter:
    """Saves the output of `holdfast closed` as a new .xlsx file. The file is created only when the list is complete."""

    def __init__(self, file: Path) -> None:
        with explain_missing_extras("xlsx", "--xlsx"):
            from holdfast.cli.closed_keys.workbook import build_workbook
        self._build = build_workbook
        self._file = file
        self._rows: list[Sequence[str]] = [closed_csv.COLUMNS]

    def write(self, rows: Sequence[ListedKey]) -> None:
        """Buffer one page of listed keys until `finish` saves the workbook."""
        self._rows += [closed_csv.build_cells(each.closed, protect=str) for each in rows]

    def finish(self, total: int, following: str | None) -> None:
        """Save the workbook, or exit with an error. Never replace an existing file, which may contain an operator's edits."""
        try:
            with stage_output(self._file, may_replace=False) as (stream, _):
                stream.write(self._build(self._rows))
        except UnreadableFile as error:
            fail(f"{self._file} was not written, because it {error}", exit_codes.FAILED)
        except FileExistsError:
            fail(f"{self._file} exists, or is being written; choose another name", exit_codes.USAGE)
        except OSError as error:
            fail(f"{self._file} cannot be written: {error.strerror}", exit_codes.FAILED)

    def break_off(self) -> None:
        """Do nothing, because an incomplete list must not be saved as a workbook."""
