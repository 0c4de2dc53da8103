"""The `holdfast step-down` command, which transfers Raft leadership to another node."""

from __future__ import annotations

import asyncio

import click

from holdfast.cli import exit_codes
from holdfast.cli.cluster.admin_api import AdminRequest, send_or_exit
from holdfast.cli.connection import endpoints_option
from holdfast.cli.options import json_option
from holdfast.cli.output import print_json
from holdfast.protocol.decoding import decode_response
from holdfast.protocol.views import SteppedDown


@click.command("step-down", short_help="Transfer the leadership to another node.")
@endpoints_option
@json_option
def step_down(endpoints: str, as_json: bool) -> None:
    """Transfer leadership to the most up-to-date follower, for example before maintenance.

    Requests are delayed by a few milliseconds, and none is rejected. A leader also does this when it receives SIGTERM.

    If the outcome is unknown, check `holdfast status` before you repeat the command.

    \b
    Exit codes:
      0   another node is the leader
      1   the transfer was requested, but no new leader appeared
      69  no node responded, there is no leader, or the outcome is unknown
    """
    request = AdminRequest("POST", "/cluster/step-down")
    payload = asyncio.run(send_or_exit(endpoints, request, unconfirmed_exit_code=exit_codes.FAILED))
    leader = decode_response(payload, SteppedDown).leader
    print_json(payload) if as_json else click.echo(f"{leader} is now the leader")
