"""`step-down` and `replace-node`: transfer the leadership, and admit a node that has lost its disk."""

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
    """Transfer the leadership to the node with the longest log, for instance before maintenance. Requests are delayed by some
    milliseconds, and none is refused. A leader that is stopped with SIGTERM does the same by itself.

    \b
    Exit codes: 0 another node leads; 1 it was asked, but no other leader was seen; 69 no node answered, or none knows a leader.
    """
    payload = asyncio.run(post_or_exit(endpoints, "step-down", None))
    print_json(payload) if as_json else click.echo(f"{payload['leader']} leads now")
