"""`snapshot inspect`: what a node's files say, read offline. Changes nothing; the node may be running."""

from __future__ import annotations

from pathlib import Path

import click

from holdfast.cli import exit_codes
from holdfast.cli.options import json_option
from holdfast.cli.output import fail, print_verified
from holdfast_coordinator.cli.config_loading import handle_server_errors


@click.group(short_help="Look at a node's snapshot files.")
def snapshot() -> None:
    """Look at a node's snapshot files without a node."""


@snapshot.command("inspect", short_help="Check a snapshot file and say what it holds.")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@json_option
@handle_server_errors()
def inspect(file: Path, as_json: bool) -> None:
    """Check every byte of FILE and say what it holds. Keys and owners are not shown.

    \b
    Exit codes: 0 it is whole; 1 it is damaged, or not a snapshot of this version: standard error says where.
    """
    from holdfast_coordinator.node import compaction

    try:
        found = compaction.inspect(file)
    except (ValueError, OSError) as error:
        fail(f"{file}: {error}", exit_codes.FAILED)
    print_verified(file, found, as_json=as_json)
