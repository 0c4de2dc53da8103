"""The `holdfast config` commands, which create and validate cluster.yml."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.cli import exit_codes
from holdfast.cli.arguments import FILE_PATH, OUTPUT_FILE
from holdfast.cli.options import json_option
from holdfast.cli.output import fail, print_json
from holdfast.cli.streams import is_stream, open_output_stream
from holdfast_coordinator.cli.config_loading import (
    CONFIG_FILE_NAME,
    config_option,
    exit_on_import_or_config_error,
    load_config,
    print_warnings,
    resolve_config_path,
)

if TYPE_CHECKING:
    from holdfast_coordinator.config import ClusterConfig, NodeConfig


@click.group(short_help="Create or validate a cluster configuration.")
def config() -> None:
    """Create or validate a cluster configuration without starting any node."""


@config.command("init", short_help="Create a cluster.yml for three local nodes.")
@click.argument(
    "file",
    default=CONFIG_FILE_NAME,
    type=OUTPUT_FILE,
    metavar="[FILE]",
)
@exit_on_import_or_config_error()
def init(file: Path) -> None:
    """Write a commented configuration for three local nodes to FILE (default: cluster.yml).

    Start the nodes with `holdfast up`.

    \b
    Exit codes:
      0  the file was written
      1  the file already exists or cannot be written
    """
    from holdfast_coordinator.config import default_file

    try:
        if is_stream(file):
            with open_output_stream(file) as out:
                out.write(default_file.read_default_config().encode())
            return
        default_file.write_default_config(file)
    except FileExistsError:
        fail(f"{file} already exists and was not overwritten", exit_codes.FAILED)
    except OSError as error:
        fail(f"{file} cannot be written: {error.strerror}", exit_codes.FAILED)
    option = "" if file == Path(CONFIG_FILE_NAME) else f" --config {shlex.quote(str(file))}"
    click.echo(
        f"wrote {file} for three nodes on this machine. Start them with: holdfast up{option}"
    )


@config.command("check", short_help="Validate a configuration file.")
@click.argument("file", required=False, type=FILE_PATH)
@config_option("The file to validate if FILE is omitted (default: cluster.yml).")
@json_option
@exit_on_import_or_config_error()
def check(file: Path | None, config_path: Path | None, as_json: bool) -> None:
    """Validate a configuration file as a node would at start-up.

    Errors name the line and the setting. Valid settings that are probably unintended produce warnings. A
    placeholder as a secret or token is an error, unless a data directory here shows that the cluster already exists.

    \b
    Exit codes:
      0  the configuration is valid
      2  the file is invalid or missing
    """
    from holdfast_coordinator.cli import placeholder_check

    path = resolve_config_path(file or config_path)
    loaded = load_config(path)
    placeholder_check.refuse_for_new_cluster(loaded)
    warnings = [*loaded.list_warnings(), *loaded.check_local_certificates()]
    warnings += _list_family_mismatches(loaded)
    nodes = loaded.nodes
    print_warnings(warnings)
    if as_json:
        names = [node.name for node in nodes]
        payload = {"cluster": loaded.cluster, "nodes": names, "survives": loaded.failures_tolerated}
        print_json({**payload, "ok": True, "warnings": warnings})
        return
    count = "1 node" if len(nodes) == 1 else f"{len(nodes)} nodes"
    spare = loaded.failures_tolerated
    tolerance = f"survives the loss of {spare}" if spare else "not available when a node is lost"
    click.echo(f"{path} is good: cluster {loaded.cluster} with {count}, {tolerance}")
    for node in nodes:
        click.echo(f"  {node.name}: {_format_addresses(node)}")
        if (listening := loaded.listening_node(node.name)) != node:
            click.echo(f"    on this machine, it would listen on {_format_addresses(listening)}")


def _list_family_mismatches(loaded: ClusterConfig) -> list[str]:
    """Return warnings if this machine's `HOLDFAST_LISTEN` has the wrong IP family, whichever of the nodes runs here."""
    from holdfast_coordinator.config.listening import find_family_mismatch

    found = [find_family_mismatch(node, loaded.listen.apply_to(node)) for node in loaded.nodes]
    return list(filter(None, found)) if all(found) else []


def _format_addresses(node: NodeConfig) -> str:
    return ", ".join(f"{kind} {address}" for kind, address in node.addresses.items())
