"""The `holdfast journal` commands, which read a node's Raft log from disk and are safe while the node runs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from holdfast.cli.arguments import EXISTING_DIRECTORY
from holdfast.cli.errors import exit_on_exception
from holdfast.cli.options import json_option
from holdfast.cli.output import print_json, print_verified
from holdfast_coordinator.cli.config_loading import exit_on_import_or_config_error


@click.group(short_help="Inspect a node's Raft log on disk.")
def journal() -> None:
    """Inspect a node's journal (its Raft log on disk) without modifying it."""


@journal.command("verify", short_help="Verify and summarize a journal.")
@click.argument("directory", metavar="DIR", type=EXISTING_DIRECTORY)
@json_option
@exit_on_import_or_config_error()
def verify(directory: Path, as_json: bool) -> None:
    """Verify the journal in the data directory DIR (such as data/n1) as a node would at start-up.

    \b
    Exit codes:
      0  the journal is usable
      1  a node would not start (standard error gives the file, the offset and the remedy)
    """
    from holdfast_coordinator.offline import journal_tool

    with exit_on_exception(journal_tool.CorruptJournalError):
        found = journal_tool.verify_journal(directory)
    print_verified(directory, found, as_json=as_json)


@journal.command("dump", short_help="Show the entries of a journal.")
@click.argument("directory", metavar="DIR", type=EXISTING_DIRECTORY)
@click.option("--from", "first", type=click.IntRange(1), help="The first index to show.")
@click.option("--to", "last", type=click.IntRange(1), help="The last index to show.")
@json_option
@exit_on_import_or_config_error()
def dump(directory: Path, first: int | None, last: int | None, as_json: bool) -> None:
    """Print the Raft log entries in the data directory DIR, oldest first.

    Each entry and each of its operations takes one line. Keys and owners are shown in full; session IDs are secret and
    are truncated. Entries compacted into a snapshot are not shown. --json prints one object per entry.

    \b
    Exit codes:
      0  the entries were printed
      1  the journal is corrupt (see standard error)
    """
    from holdfast_coordinator.offline import journal_tool

    with exit_on_exception(journal_tool.CorruptJournalError):
        for entry in journal_tool.iter_log_entries(directory, first, last):
            print_json(entry) if as_json else click.echo(_format_entry(entry))


def _format_entry(entry: dict[str, Any]) -> str:
    head = f"{entry['index']:>8}  term {entry['term']}"
    match entry["type"]:
        case "batch":
            lines = [f"{head}  {entry['elapsed_ms']:>3} ms, {len(entry['operations'])} operations"]
            lines += [
                f"          {_format_operation(operation)}" for operation in entry["operations"]
            ]
            return "\n".join(lines)
        case "node replaced":
            return f"{head}  {entry['node']} has data directory {entry['directory']} from here on"
        case "unknown":
            return f"{head}  {entry['bytes']} bytes that this version cannot read"
    return f"{head}  {entry['type']}"


def _format_operation(operation: dict[str, Any]) -> str:
    rest = " ".join(
        f"{name}={value!r}"
        for name, value in operation.items()
        if name not in {"origin", "operation"}
    )
    return f"{operation['origin']}  {operation['operation']} {rest}".rstrip()
