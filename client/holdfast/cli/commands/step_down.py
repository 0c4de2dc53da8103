"""The `holdfast step-down` command, which transfers Raft leadership to another node."""

from __future__ import annotations

import asyncio

import click

from holdfast.cli.admin_api import post_or_exit
from holdfast.cli.connection import endpoints_option
from holdfast.cli.options import json_option
from holdfast.cli.output import print_json


@click.command("step-down", short_help="Transfer the leadership to another node.")
@endpoints_option
@json_option
def step_down(endpoints: str, as_json: bool) -> None:
    """Transfer leadership to the most up-to-date follower, for example before maintenance.

    Requests are delayed by a few milliseconds, and none is rejected. A leader also does this when it receives SIGTERM.

    \b
    Exit codes:
      0   another node is the leader
      1   the transfer was requested, but no new leader appeared
      69  no node responded, or there is no leader
    """
    payload = asyncio.run(post_or_exit(endpoints, "step-down", None))
    print_json(payload) if as_json else click.echo(f"{payload['leader']} is now the leader")
