"""`step-down` and `replace-node`: transfer the leadership, and admit a node that has lost its disk."""

from __future__ import annotations

import asyncio
from pathlib import Path

import click

from holdfast.cli.admin_api import post_or_exit
from holdfast.cli.arguments import SecondsRange
from holdfast.cli.connection import endpoints_option
from holdfast.cli.errors import fail_on
from holdfast.cli.options import json_option
from holdfast.cli.output import print_json, print_notice
from holdfast_coordinator.cli.config_loading import load_config
from holdfast_coordinator.cli.replacement import (
    UnsafeReplacementError,
    plan_replacement,
    replace_over_http,
)


@click.command("replace-node", short_help="Admit a node that has lost its disk, or its machine.")
@click.argument("node")
@click.option(
    "--config",
    "config_path",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="NODE comes back at another address: the new cluster.yml, which every machine has been given.",
)
@click.option(
    "--without",
    multiple=True,
    metavar="NAME",
    help="With --config: another node that is known to be down. May be repeated.",
)
@click.option(
    "--wait",
    "wait_seconds",
    type=SecondsRange(0),
    default=60.0,
    show_default=True,
    help="With --config: how many seconds NODE gets to start, and to catch up.",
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
    """Admit NODE with the data directory that it has now, because the one it had is lost.

    A node that comes back with an empty directory has forgotten what it acknowledged, and is refused by the others. Start it,
    then run this, while the other nodes run. It gets everything from the leader, and counts as a voter once it has caught up.
    The old directory must not be used again: it is refused from now on.

    With --config NODE may come back on another machine, at another address. Give every machine the cluster.yml with the new address
    and the next `epoch`, then run this: it looks whether every step is safe, has the other nodes read the new address one after
    another, waits for NODE and admits it. It stops with a sentence if a condition is not met (another node is down, there is no
    majority, the old machine still answers, the nodes have different files), and continues from there when you run it again.

    \b
    Exit codes: 0 it is admitted (--config: and has caught up); 1 there is nothing to admit, no majority to admit it, or the next
                step is not safe; 2 there is no such node; 69 no node answered, or none knows a leader.
    """
    if config_path is not None:
        _replace_machine(node, config_path, frozenset(without), wait_seconds, as_json)
        return
    payload = asyncio.run(post_or_exit(endpoints, "replace-node", {"node": node}))
    print_json(payload) if as_json else click.echo(
        f"{node} is admitted; it catches up and becomes a voter by itself"
    )


def _replace_machine(
    node: str, config_path: Path, without: frozenset[str], wait_seconds: float, as_json: bool
) -> None:
    config = load_config(config_path)
    plan = plan_replacement(config, node, without)
    with fail_on(UnsafeReplacementError):
        asyncio.run(replace_over_http(plan, wait_seconds, print_notice if as_json else click.echo))
    if as_json:
        print_json({"node": node, "epoch": plan.epoch})
