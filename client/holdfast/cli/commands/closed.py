"""The `holdfast closed` command, which lists keys that cannot be acquired."""

from __future__ import annotations

import shlex
from typing import Literal

import click

from holdfast.cli.connection import call_client_or_exit, endpoints_option
from holdfast.cli.formatting import describe_ending, format_holder, format_time
from holdfast.cli.options import json_option, pagination_options
from holdfast.cli.output import create_console, create_table, print_json, print_notice
from holdfast.reading.escaping import escape_unprintable


@click.command(short_help="List keys that are done, in doubt or delayed.")
@click.argument("prefix", default="")
@click.option(
    "--by",
    type=click.Choice(["delay", "in_doubt", "done"]),
    help="List only the keys that are closed for this reason.",
)
@pagination_options
@endpoints_option
@json_option
def closed(
    prefix: str,
    by: Literal["delay", "in_doubt", "done"] | None,
    limit: int,
    after: str | None,
    endpoints: str,
    as_json: bool,
) -> None:
    """List the keys under PREFIX that cannot be acquired: done, in doubt, or delayed after a holder died.

    A key stays in doubt until the `recover` of its `once` function settles it, or until `holdfast resolve` reopens it or
    marks it done. HOLDER and SINCE tell who left a key in doubt or delayed, and when, if the history still has it.
    """
    page = call_client_or_exit(
        endpoints, lambda client: client.closures(prefix, by=by, limit=limit, after=after)
    )
    if as_json:
        print_json(page.raw)
        return
    more = ("HOLDER", "SINCE") if any(each.ended_at for each in page.closed) else ()
    table = create_table(
        "KEY", "BY", "TOKEN", "ENDED", "LEFT", "RESULT", *more, right_aligned={"LEFT"}
    )
    for each in page.closed:
        left = "until resolved" if each.remaining is None else f"{each.remaining:.1f} s"
        result = "-" if each.result is None else escape_unprintable(each.result)
        details = ["-"] * len(more)
        if each.ended_at is not None:
            holder = escape_unprintable(format_holder(each.owner, each.context))
            details = [holder, format_time(each.ended_at)]
        key, ended = escape_unprintable(each.key), describe_ending(each)
        table.add_row(key, each.by, str(each.token), ended, left, result, *details)
    create_console().print(table)
    if page.next is not None:
        print_notice(f"more keys are available; continue with --after {shlex.quote(page.next)}")
