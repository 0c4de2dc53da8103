"""Shared by several commands: the address of the cluster, printing a response, and what an error becomes."""

from __future__ import annotations

import json
import os
import sys
from typing import TYPE_CHECKING, Final, NoReturn, TextIO

import click

from holdfast.reading.escaping import escaped, escaped_json, escaped_lines

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping
    from pathlib import Path

    from rich.console import Console
    from rich.table import Table


UNLIMITED_WIDTH: Final = 10_000


def print_notice(message: str) -> None:
    """One line for the person, in which no owner can begin another. On standard error, since standard output belongs to answers and
    to the commands that `lock` runs."""
    _write_stderr(f"holdfast: {escaped(message)}")


def _write_stderr(text: str) -> None:
    """On standard error. If nobody can read it any more (the terminal was closed, the pipe has no reader), the command does what it
    would do otherwise: stop a program whose lock is lost, and exit with the right code."""
    try:
        click.echo(text, err=True)
    except OSError:
        redirect_to_devnull(sys.stderr)


def redirect_to_devnull(stream: TextIO) -> None:
    """Nobody reads `stream`. What is left in its buffer would fail again at the end of this process, and change its exit code."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, stream.fileno())
    os.close(devnull)


def print_line(line: str) -> None:
    """A response for a person. It may contain text of other users, which is escaped."""
    click.echo(escaped(line))


def fail(message: str, exit_code: int) -> NoReturn:
    """Say it, which may take several lines, and end the command."""
    _write_stderr(f"holdfast: {escaped_lines(message)}")
    raise click.exceptions.Exit(exit_code)


def print_json(value: object) -> None:
    click.echo(escaped_json(json.dumps(value, ensure_ascii=False)))


def print_fields(fields: Mapping[str, object]) -> None:
    """A line for each field."""
    for name, value in fields.items():
        print_line(f"  {name.replace('_', ' '):<22} {value}")


def print_verified(path: Path, fields: Mapping[str, object], *, as_json: bool) -> None:
    """`path`, a file or a directory, was checked, and holds what `fields` says."""
    if as_json:
        print_json({"directory" if path.is_dir() else "file": str(path), "ok": True, **fields})
        return
    print_line(f"{path} is whole")
    print_fields(fields)


def create_console() -> Console:
    """Where nobody looks, but a file or another program reads, a row is one line, however long."""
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
