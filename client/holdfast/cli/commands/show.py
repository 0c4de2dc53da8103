"""The `holdfast show` command, which prints the state of one lock."""

from __future__ import annotations

import click

from holdfast import wire
from holdfast.cli.connection import call_client_or_exit, endpoints_option
from holdfast.cli.formatting import add_payment_field, format_elapsed_times, format_lock
from holdfast.cli.lock_details import print_lock_details
from holdfast.cli.options import json_option
from holdfast.cli.output import print_json


@click.command(short_help="Show the holders and waiters of a lock.")
@click.argument("key")
@click.option(
    "--after",
    type=click.IntRange(0, wire.INTEGER_MAX),
    metavar="TOKEN",
    help="Show the holders that follow this token, if KEY has more than 100.",
)
@endpoints_option
@json_option
def show(key: str, after: int | None, endpoints: str, as_json: bool) -> None:
    """Show the holders, wait queue and last checkpoint of KEY, or the reason it is closed.

    For a payment, show its outcome and reference, whether it is booked, and the next step.
    """
    page = {} if after is None else {"holders_after": after}
    lock = call_client_or_exit(endpoints, lambda client: client.read_lock(key, **page))
    if as_json:
        closed = lock.closed and {"closed": add_payment_field(lock.raw["closed"], lock.closed)}
        print_json({**lock.raw, **(closed or {})})
        return
    print_lock_details(lock, [*format_lock(lock), *format_elapsed_times(lock)], after)
