"""The `holdfast serve` command, which runs one node in the foreground."""

from __future__ import annotations

import os
from pathlib import Path

import click

from holdfast_coordinator.cli.config_loading import (
    config_option,
    handle_server_errors,
    load_config,
    resolve_config_path,
)
from holdfast_coordinator.cli.processes import exit_with_parent


@click.command(short_help="Run one node in the foreground (what a service manager starts).")
@click.option(
    "--node", required=True, metavar="NAME", help="Its name in the configuration, such as n1."
)
@config_option("The file that describes the cluster. Without it, cluster.yml.")
@click.option(
    "--bootstrap",
    is_flag=True,
    help="Found a new cluster: once, on all its nodes. Without it a new data directory waits for "
    "`holdfast replace-node`. Of no effect on a directory that is in use.",
)
@click.option(
    "--log-format",
    type=click.Choice(["auto", "json", "console"]),
    envvar="HOLDFAST_LOG_FORMAT",
    show_envvar=True,
    help="Lines of JSON, or for people; auto: console on a terminal, else JSON. Without it, what the configuration says.",
)
@click.option(
    "--supervised-by", type=int, hidden=True, help="End when this process, the parent, dies."
)
def serve(
    node: str,
    config_path: Path | None,
    bootstrap: bool,
    log_format: str | None,
    supervised_by: int | None,
) -> None:
    """Run one node of the cluster in the foreground until SIGTERM or SIGINT.

    \b
    Exit codes:
      0  stopped by a signal
      1  stopped by a fatal error, such as a failing disk
      2  could not start because of its configuration, address or data directory
    """  # noqa: D301 - click reads the backspace
    if supervised_by is not None:
        exit_with_parent(supervised_by)
    path = resolve_config_path(config_path)
    overrides = {} if log_format is None else {"HOLDFAST_LOG_FORMAT": log_format}
    config = load_config(path, {**os.environ, **overrides})
    with handle_server_errors():
        config.node(node)
        config.check_certificates(node)
        from holdfast_coordinator.server import run
    raise click.exceptions.Exit(run(config, node, bootstrap=bootstrap))
