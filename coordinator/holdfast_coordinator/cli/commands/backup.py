"""`backup`, `backup verify` and `restore`: the state of a cluster as one file, and a cluster begun from it."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import IO, Any, Final

import click

from holdfast import wire
from holdfast.cli import exit_codes
from holdfast.cli.admin_api import (
    describe_request_error,
    exit_code_for_error,
    open_http_session,
    parse_node_urls,
)
from holdfast.cli.arguments import DefaultCommandGroup
from holdfast.cli.connection import endpoints_option
from holdfast.cli.errors import fail_on
from holdfast.cli.options import json_option
from holdfast.cli.output import fail, print_verified
from holdfast_coordinator.cli.config_loading import handle_server_errors

CONNECT_TIMEOUT_SECONDS: Final = 5.0
READ_TIMEOUT_SECONDS: Final = 600.0
"""Before the first byte the node takes a snapshot at the lowest priority. That takes seconds, or minutes on a busy machine, and the
node stops trying after this time."""
FILE_MODE: Final = 0o600
"""Keys may be personal data, and a session's id is a secret of its creator."""


@click.group(
    cls=DefaultCommandGroup,
    default_command="create",
    short_help="Write the state of a running cluster to a file.",
)
def backup() -> None:
    """Write the state of the running cluster to a file, or check such a file.

    \b
      holdfast backup FILE           (or: holdfast backup create FILE, for a file named like a command)
      holdfast backup verify FILE
      holdfast restore FILE          begins a cluster from it
    """


@backup.command("create", short_help="Write a backup, and check it.")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@endpoints_option
@json_option
def create(file: Path, endpoints: str, as_json: bool) -> None:
    """Write the state of the cluster to FILE, while it serves: the state after one entry of its log, with everything that was
    acknowledged before. FILE appears only after it has been read back and checked. It holds keys and the ids of sessions, so
    only you can read it.

    \b
    Exit codes: 0 written and checked; 1 it was refused, or what came does not check; 69 no node answered, none knows a leader, or
                it broke off.
    """
    partial = file.with_name(file.name + ".partial")
    try:
        with open(partial, "wb", opener=_open_owner_only) as out:
            asyncio.run(_download_backup(endpoints, out))
            out.flush()
            os.fsync(out.fileno())
        found = _inspect_backup(partial)
        partial.replace(file)
        _sync_directory(file.parent)
    except OSError as error:
        fail(f"{file}: {error.strerror or error}", exit_codes.FAILED)
    finally:
        partial.unlink(missing_ok=True)
    print_verified(file, found, as_json=as_json)


@backup.command("verify", short_help="Whether a backup can be restored.")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@json_option
def verify(file: Path, as_json: bool) -> None:
    """Check every byte of FILE, read the state in it as a node would, and check the invariants of that state.

    \b
    Exit codes: 0 it can be restored; 1 it cannot: standard error says why.
    """
    print_verified(file, _inspect_backup(file), as_json=as_json)


@handle_server_errors()
def _inspect_backup(file: Path) -> dict[str, Any]:
    from holdfast_coordinator import backups

    with fail_on(backups.BackupError):
        return backups.inspect_backup(file)


async def _download_backup(endpoints: str, out: IO[bytes]) -> None:
    """Write the backup of the first node that sends one. If none does, the command ends with the last refusal."""
    import aiohttp

    message, exit_code = "no node of the cluster answered", exit_codes.UNREACHABLE
    timeout = aiohttp.ClientTimeout(
        total=None, sock_connect=CONNECT_TIMEOUT_SECONDS, sock_read=READ_TIMEOUT_SECONDS
    )
    async with open_http_session(timeout) as http:
        for endpoint in parse_node_urls(endpoints):
            url = f"{endpoint}{wire.API_PREFIX}/cluster/backup"
            try:
                async with http.post(url) as response:
                    if response.status == 200:
                        async for piece in response.content.iter_any():
                            out.write(piece)
                        return
                    problem = await response.json(content_type=None)
                    message = str(problem.get("detail", f"{endpoint} answered {response.status}"))
                    exit_code = exit_code_for_error(problem.get("code"))
            except (aiohttp.ClientError, TimeoutError, ValueError) as error:
                out.seek(0)
                out.truncate()
                message = describe_request_error(endpoint, error)
                exit_code = exit_codes.UNREACHABLE
    fail(message, exit_code)


def _open_owner_only(name: str, flags: int) -> int:
    return os.open(name, flags, FILE_MODE)


def _sync_directory(directory: Path) -> None:
    """The name of a file is on disk when its directory is."""
    handle = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
