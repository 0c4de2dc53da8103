"""Prints command results to standard output and diagnostics to standard error. Control characters are escaped."""

from __future__ import annotations

import json
import logging
import os
import sys
from typing import TYPE_CHECKING, Final, NoReturn, TextIO

import click

from holdfast.runtime.boot_clock import boot_seconds
from holdfast.runtime.system_journal import add_priority, is_journal
from holdfast.runtime.text.escaping import (
    escape_keeping_newlines,
    escape_unprintable,
    escape_unprintable_in_json,
    shorten,
    shorten_lines,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping
    from pathlib import Path

    from rich.console import Console
    from rich.table import Table


UNLIMITED_WIDTH: Final = 10_000
"""A console width so large that table rows are never wrapped."""

PROGRESS_SECONDS: Final = 2.0
"""The time before the first report of progress, and between reports."""


class Progress:
    """Prints progress messages on standard error, at most once every `PROGRESS_SECONDS`. A shorter operation prints nothing."""

    def __init__(self) -> None:
        self._reported_at = boot_seconds()

    def report(self, message: str) -> None:
        """Print `message` if at least `PROGRESS_SECONDS` have passed since the previous message."""
        if (now := boot_seconds()) - self._reported_at >= PROGRESS_SECONDS:
            self._reported_at = now
            print_notice(message)


def has_terminal() -> bool:
    """Return whether standard input is a terminal, so that the command can prompt the user."""
    return sys.stdin is not None and sys.stdin.isatty()


def print_notice(message: str, level: int = logging.INFO) -> None:
    """Print a one-line diagnostic to standard error, escaping control characters. `level` is its priority in systemd's journal."""
    write_stderr(f"holdfast: {escape_unprintable(shorten(message))}", level)


def print_warning(message: str) -> None:
    """Print a notice that needs attention, which is a warning in systemd's journal."""
    print_notice(message, logging.WARNING)


def print_error(message: str) -> None:
    """Print a notice of a failure, which is an error in systemd's journal."""
    print_notice(message, logging.ERROR)


def write_stderr(text: str, level: int) -> None:
    """Write a line to standard error, ignoring a closed terminal or pipe.

    The command must still stop a child whose lock is lost, and exit with the right code.
    """
    if is_journal(sys.stderr):
        text = add_priority(text, level)
    try:
        click.echo(text, err=True)
    except OSError:
        redirect_to_devnull(sys.stderr)


def redirect_to_devnull(stream: TextIO) -> None:
    """Redirect a broken output stream to /dev/null, so that the final flush cannot change the exit code."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, stream.fileno())
    os.close(devnull)


def print_line(line: str) -> None:
    """Print a line to standard output, escaping control characters that other users may have supplied."""
    click.echo(escape_unprintable(line))


def fail(message: str, exit_code: int) -> NoReturn:
    """Print an error message to standard error and exit with `exit_code`."""
    write_stderr(f"holdfast: {escape_keeping_newlines(shorten_lines(message))}", logging.ERROR)
    raise click.exceptions.Exit(exit_code)


def print_json(value: object) -> None:
    """Print a value as one line of JSON."""
    click.echo(format_json(value))


def format_json(value: object) -> str:
    """Format a value as one line of JSON that is safe to print in a terminal."""
    return escape_unprintable_in_json(json.dumps(value, ensure_ascii=False))


def print_fields(fields: Mapping[str, object]) -> None:
    """Print each field's name and value on an indented line."""
    for name, value in fields.items():
        print_line(f"  {name.replace('_', ' '):<22} {value}")


def print_verified(path: Path, fields: Mapping[str, object], *, as_json: bool) -> None:
    """Report that a file or directory passed verification, with a summary of its contents."""
    if as_json:
        print_json({"directory" if path.is_dir() else "file": str(path), "ok": True, **fields})
        return
    print_line(f"{path} is intact")
    print_fields(fields)


def create_console() -> Console:
    """Create a rich console on standard output that does not wrap lines in files and pipes."""
    from rich.console import Console

    is_closed = sys.__stdout__ is None  # with >&- in a shell
    has_width = "COLUMNS" in os.environ or (not is_closed and sys.stdout.isatty())
    width = None if has_width else UNLIMITED_WIDTH
    return Console(file=sys.stdout, highlight=False, emoji=False, markup=False, width=width)


def create_table(*titles: str, right_aligned: Collection[str] = ()) -> Table:
    """Create an empty, borderless table with the given column titles."""
    from rich.table import Table

    table = Table(box=None, pad_edge=False, title_justify="left")
    for title in titles:
        table.add_column(
            title, overflow="fold", justify="right" if title in right_aligned else "left"
        )
    return table
