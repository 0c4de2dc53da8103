"""The `holdfast ls` command, which lists the locks that have holders or waiters."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from typing import Final

import click

import holdfast
from holdfast import wire
from holdfast.cli.connection import call_client_or_exit, endpoints_option
from holdfast.cli.formatting import count_holders, describe_holders, format_time_left
from holdfast.cli.layout import KeyTable, find_terminal_width
from holdfast.cli.options import after_option, json_option
from holdfast.cli.output import create_console, create_table, print_json, print_notice
from holdfast.cli.prefix_hint import print_hint_if_pattern
from holdfast.runtime.durations import format_duration
from holdfast.runtime.text.escaping import escape_unprintable

HOLDERS_SHOWN_MAX: Final = 5
"""The most holders of one key that get a row in a terminal."""

_TERMINAL_TITLES: Final = ("KEY", "TOKEN", "HELD", "LEFT", "WAITING", "OWNER")


@click.command(short_help="List the locks that have holders or waiters.")
@click.argument("prefix", default="")
@click.option(
    "--limit",
    type=click.IntRange(1, wire.LIST_LIMIT_MAX),
    default=100,
    show_default=True,
    help="Maximum number of keys to list.",
)
@after_option
@endpoints_option
@json_option
def ls(prefix: str, limit: int, after: str | None, endpoints: str, as_json: bool) -> None:
    """List the locks whose keys start with PREFIX (default: all), sorted by key.

    HELD is the time since the grant, and LEFT what remains of the lease unless it is renewed. OWNER is followed by the holder's
    note and its task or thread. For a semaphore or a shared lock, the list gives the number of holders and the oldest of them;
    `holdfast show KEY` names more.

    A file or a pipe gets one row for each key, with its oldest holder and without HELD or the note. If a key has further
    holders, OWNER ends with their number, as in worker-1(+2).
    --json has the note and the holder's age.
    """
    page = call_client_or_exit(
        endpoints, lambda client: client.list_locks(prefix, limit=limit, after=after)
    )
    if not page.locks and after is None:
        print_hint_if_pattern(prefix)
    if as_json:
        print_json(page.raw)
        return
    if (width := find_terminal_width()) is None:
        _print_row_per_key(page.locks)
    else:
        _print_for_terminal(page.locks, width)
    if page.next is not None:
        print_notice(f"more keys are available; continue with --after {shlex.quote(page.next)}")


def _print_for_terminal(locks: Sequence[holdfast.LockInfo], width: int) -> None:
    table = KeyTable(_TERMINAL_TITLES, width, right_aligned={"HELD", "LEFT", "WAITING"})
    rows = [list(map(escape_unprintable, row)) for lock in locks for row in _build_rows(lock)]
    table.fit_columns(rows)
    for row in (_TERMINAL_TITLES, *rows):
        click.echo("\n".join(table.format_row(row)))


def _build_rows(lock: holdfast.LockInfo) -> Iterator[tuple[str, ...]]:
    """Yield one row for an exclusive lock. Any other gets a row with the number of its holders, and rows for the oldest."""
    waiting = str(lock.queue_length)
    if not lock.holders:
        yield lock.key, "-", "-", "-", waiting, "-"
    elif (summary := describe_holders(lock)) is None:
        yield _build_holder_row(lock.holders[0], lock.key, waiting)
    else:
        yield lock.key, "", "", "", waiting, summary
        shown = lock.holders[:HOLDERS_SHOWN_MAX]
        yield from map(_build_holder_row, shown)
        if more := count_holders(lock) - len(shown):
            yield "", "", "", "", "", f"and {more:,} more"


def _build_holder_row(holder: holdfast.Holder, key: str = "", waiting: str = "") -> tuple[str, ...]:
    held = format_duration(holder.held) if holder.held else "-"
    left = format_time_left(holder.remaining)
    owner = holder.owner or "-"
    described = f"{owner} ({holder.context})" if holder.context else owner
    return key, str(holder.token), held, left, waiting, described


def _print_row_per_key(locks: Sequence[holdfast.LockInfo]) -> None:
    """Print the table that programs read. It names a key's oldest holder, and counts the others in the same word."""
    table = create_table(
        "KEY", "TOKEN", "OWNER", "LEFT", "WAITING", right_aligned={"LEFT", "WAITING"}
    )
    for lock in locks:
        holder = lock.holders[0] if lock.holders else None
        others = f"(+{count - 1})" if (count := count_holders(lock)) > 1 else ""
        table.add_row(
            escape_unprintable(lock.key),
            str(holder.token) if holder else "-",
            escape_unprintable(holder.owner or "-") + others if holder else "-",
            f"{holder.remaining:.1f} s" if holder else "-",
            str(lock.queue_length),
        )
    create_console().print(table)
