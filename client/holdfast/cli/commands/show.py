"""The `holdfast show` command, which prints the state of one lock."""

from __future__ import annotations

import click

import holdfast
from holdfast.cli.connection import connect, endpoints_option
from holdfast.cli.errors import run_async
from holdfast.cli.formatting import format_lock
from holdfast.cli.options import json_option
from holdfast.cli.output import print_json, print_line


@click.command(short_help="Show the holders and waiters of a lock.")
@click.argument("key")
@endpoints_option
@json_option
def show(key: str, endpoints: str, as_json: bool) -> None:
    """Show the holders, wait queue and last checkpoint of KEY, or the reason it is closed."""
    lock = run_async(_read_lock(endpoints, key))
    if as_json:
        print_json(lock.raw)
        return
    for line in format_lock(lock):
        print_line(line)


async def _read_lock(endpoints: str, key: str) -> holdfast.LockInfo:
    async with connect(endpoints) as client:
        return await client.read_lock(key)
