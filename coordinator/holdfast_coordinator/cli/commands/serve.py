"""The `holdfast serve` command, which runs one node in the foreground."""

from __future__ import annotations

import os
from pathlib import Path

import click

from holdfast.cli.output import fail
from holdfast_coordinator.cli import config_loading
from holdfast_coordinator.cli.processes import exit_with_parent
from holdfast_coordinator.process.background_output import unblock_standard_error


@click.command(short_help="Run one node in the foreground.")
@click.option(
    "--node",
    required=True,
    metavar="NAME",
    help="The node's name in the configuration, such as n1.",
)
@config_loading.config_option("The cluster configuration (default: cluster.yml).")
@click.option(
    "--bootstrap",
    is_flag=True,
    help="Create a cluster without `holdfast found`, if every node has this flag and a new data directory. Never store it in a "
    "deployment, which would start empty after losing its data. Ignored for an initialized directory or a restored cluster.",
)
@click.option(
    "--log-format",
    type=click.Choice(["auto", "json", "console"]),
    envvar="HOLDFAST_LOG_FORMAT",
    show_envvar=True,
    help="Log format (default: as configured); auto means console on a terminal and JSON elsewhere.",
)
@click.option(
    "--supervised-by", type=int, hidden=True, help="Exit when the parent process with this ID dies."
)
def serve(
    node: str,
    config_path: Path | None,
    bootstrap: bool,
    log_format: str | None,
    supervised_by: int | None,
) -> None:
    """Run one node of the cluster in the foreground until SIGTERM or SIGINT.

    SIGHUP reloads access, the secrets, rate limits and addresses.

    The node listens on its addresses in the configuration. Behind NAT, set HOLDFAST_LISTEN to another host, such as 0.0.0.0
    for IPv4 or :: for IPv6, or to an address for each port, such as http=0.0.0.0:7601,raft=0.0.0.0:7701.

    \b
    Exit codes:
      0   stopped by a signal
      1   stopped by a fatal error, such as a failing disk
      2   could not start because of its configuration or data directory
      75  a later start may succeed: its address is unavailable, its disk is unavailable or full, or a certificate is not yet valid
    """
    unblock_standard_error()  # already for an error in the configuration
    if supervised_by is not None:
        exit_with_parent(supervised_by)
    path = config_loading.resolve_config_path(config_path)
    overrides = {} if log_format is None else {"HOLDFAST_LOG_FORMAT": log_format}
    environ = {**os.environ, **overrides}
    config = config_loading.load_config(path, environ)
    with config_loading.exit_on_import_or_config_error():
        config.node(node)
        from holdfast_coordinator.cli import placeholder_check
        from holdfast_coordinator.config import ConfigError
        from holdfast_coordinator.server import choose_start_exit_code, run

        try:
            config.check_certificates(node)
        except ConfigError as error:
            fail(str(error), choose_start_exit_code(error))
        if bootstrap:
            placeholder_check.refuse_for_new_cluster(config, node)
    raise click.exceptions.Exit(run(config, node, bootstrap=bootstrap, environ=environ))
