"""The `holdfast replace-node` command, which readmits a node that lost its disk or machine."""

from __future__ import annotations

import asyncio
from pathlib import Path

import click

from holdfast.cli import exit_codes
from holdfast.cli.arguments import EXISTING_FILE
from holdfast.cli.cluster.admin_api import AdminRequest, send_or_exit
from holdfast.cli.connection import endpoints_option
from holdfast.cli.errors import exit_on_exception
from holdfast.cli.options import json_option, wait_option
from holdfast.cli.output import print_json, print_notice
from holdfast_coordinator.cli.config_loading import load_config
from holdfast_coordinator.cli.replacement import (
    UnsafeReplacementError,
    plan_replacement,
    replace_over_http,
)


@click.command("replace-node", short_help="Readmit a node that lost its disk or machine.")
@click.argument("node")
@click.option(
    "--config",
    "config_path",
    type=EXISTING_FILE,
    help="The updated cluster.yml, already copied to every machine, if NODE moves to a new address.",
)
@click.option(
    "--without",
    multiple=True,
    metavar="NAME",
    help="With --config: another node that is known to be down. May be repeated.",
)
@wait_option(
    60.0,
    "With --config: time to wait for NODE to start and catch up, counted from its last progress.",
)
@endpoints_option
@json_option
def replace_node(
    node: str,
    config_path: Path | None,
    without: tuple[str, ...],
    wait_seconds: float,
    endpoints: str,
    as_json: bool,
) -> None:
    """Readmit NODE to the cluster after it lost its data directory.

    A node that restarts with an empty directory has lost the writes it acknowledged, so its peers reject it. Start
    NODE, then run this command while the other nodes are up. NODE copies the state from the leader and becomes a voter
    once it has caught up. Its old directory is rejected from then on. If the directory was rolled back to an older copy,
    move it away first.

    With --config, NODE can move to a new address. First give every machine a cluster.yml with the new address and the
    next `epoch`. The command makes the other nodes reload it one at a time, waits for NODE and admits it. It stops if a
    step is unsafe (another node is down, there is no quorum, the old machine still responds, or the files differ), and
    resumes when you run it again. If the outcome is unknown, check `holdfast status` first.

    If the new machine does not work either, write another address and the next epoch, and start again. If NODE keeps
    stopping because of the format level, its bundle is older than the cluster: run `holdfast init --renew --wheel FILE`
    with the wheel of the cluster's release, and install the new bundle on the same machine.

    \b
    Exit codes:
      0   NODE is admitted (with --config, it has also caught up)
      1   nothing to admit, no quorum, or the next step is unsafe
      2   no such node
      69  no node responded, there is no leader, or the outcome is unknown
    """
    if config_path is None:
        request = AdminRequest("POST", "/cluster/replace-node", {"node": node})
        payload = asyncio.run(
            send_or_exit(endpoints, request, unconfirmed_exit_code=exit_codes.FAILED)
        )
        message = f"{node} is admitted and will become a voter once it has caught up"
        print_json(payload) if as_json else click.echo(message)
        return
    plan = plan_replacement(load_config(config_path), node, frozenset(without))
    with exit_on_exception(UnsafeReplacementError):
        asyncio.run(replace_over_http(plan, wait_seconds, print_notice if as_json else click.echo))
    if as_json:
        print_json({"node": node, "epoch": plan.epoch})
