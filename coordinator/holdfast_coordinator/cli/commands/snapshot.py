"""The `holdfast snapshot` commands, which read snapshot files and are safe while the node runs."""

from __future__ import annotations

from pathlib import Path

import click

from holdfast.cli import exit_codes
from holdfast.cli.arguments import INPUT_FILE
from holdfast.cli.options import json_option
from holdfast.cli.output import fail, print_verified
from holdfast.cli.streams import spool_input
from holdfast_coordinator.cli.config_loading import exit_on_import_or_config_error


@click.group(short_help="Inspect a node's snapshot files.")
def snapshot() -> None:
    """Inspect a node's snapshot files offline."""


@snapshot.command("inspect", short_help="Verify and summarize a snapshot file.")
@click.argument("file", type=INPUT_FILE)
@json_option
@exit_on_import_or_config_error()
def inspect(file: Path, as_json: bool) -> None:
    """Verify the snapshot FILE and summarize its contents, without keys or owners.

    \b
    Exit codes:
      0  the snapshot is intact
      1  the file is corrupt or has an unsupported format (see standard error)
    """
    from holdfast_coordinator.node import compaction

    try:
        with spool_input(file) as content:
            found = compaction.inspect_snapshot(content)
    except (ValueError, OSError) as error:
        fail(f"{file}: {error}", exit_codes.FAILED)
    print_verified(file, found, as_json=as_json)
