"""The `holdfast ls` command, which lists the locks that have holders or waiters."""

from __future__ import annotations

import shlex

import click

from holdfast import wire
from holdfast.cli.connection import call_client_or_exit, endpoints_option
from holdfast.cli.options import after_option, json_option
from holdfast.cli.output import create_console, create_table, print_json, print_notice
from holdfast.reading.escaping import escape_unprintable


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
    """List the locks whose keys start with PREFIX (default: all), sorted by key."""
    page = call_client_or_exit(
        endpoints, lambda client: client.list_locks(prefix, limit=limit, after=after)
    )
    if as_json:
        print_json(page.raw)
        return
    table = create_table(
        "KEY", "TOKEN", "OWNER", "LEFT", "WAITING", right_aligned={"LEFT", "WAITING"}
    )
    for lock in page.locks:
        holder = lock.holders[0] if lock.holders else None
        table.add_row(
            escape_unprintable(lock.key),
            str(holder.token) if holder else "-",
            escape_unprintable(holder.owner or "-") if holder else "-",
            f"{holder.remaining:.1f} s" if holder else "-",
            str(lock.queue_length),
        )
    create_console().print(table)
    if page.next is not None:
        print_notice(f"more keys are available; continue with --after {shlex.quote(page.next)}")
