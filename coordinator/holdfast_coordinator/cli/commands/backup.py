"""The `holdfast backup` commands, which create and verify backup files."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import IO, Any, Final

import click

from holdfast import wire
from holdfast.cli import admin_api, exit_codes
from holdfast.cli.arguments import EXISTING_FILE, FILE_PATH, DefaultCommandGroup
from holdfast.cli.connection import endpoints_option
from holdfast.cli.errors import exit_on_exception
from holdfast.cli.options import json_option
from holdfast.cli.output import fail, print_verified
from holdfast_coordinator.cli.config_loading import exit_on_import_or_config_error
from holdfast_coordinator.cli.progress import ByteProgress

CONNECT_TIMEOUT_SECONDS: Final = 5.0
READ_TIMEOUT_SECONDS: Final = 600.0
"""Socket read timeout while a backup is downloaded.

The node first takes a low-priority snapshot, which can take minutes on a busy machine, and gives up after the same
time.
"""
FILE_MODE: Final = 0o600
"""Owner-only permissions for backup files, which contain secret session IDs and possibly personal data."""


@click.group(
    cls=DefaultCommandGroup,
    default_command="create",
    short_help="Create or verify a backup of the cluster.",
)
def backup() -> None:
    """Back up a running cluster to a file, or verify a backup.

    \b
      holdfast backup FILE           (or: holdfast backup create FILE, for a file named like a command)
      holdfast backup verify FILE
      holdfast restore FILE          restores a cluster from the backup
    """


@backup.command("create", short_help="Write and verify a backup.")
@click.argument("file", type=FILE_PATH)
@endpoints_option
@json_option
def create(file: Path, endpoints: str, as_json: bool) -> None:
    """Write a consistent backup of the running cluster to FILE.

    The backup includes every change acknowledged before it started. FILE is created only after verification. It
    contains keys and session IDs, so only its owner can read it.

    \b
    Exit codes:
      0   the backup was written and verified
      1   the request was rejected, or verification failed
      69  no node responded, there is no leader, or the transfer was interrupted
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


@backup.command("verify", short_help="Verify that a backup can be restored.")
@click.argument("file", type=EXISTING_FILE)
@json_option
def verify(file: Path, as_json: bool) -> None:
    """Verify the checksum of the backup FILE, load its state, and check the state's invariants.

    \b
    Exit codes:
      0  the backup can be restored
      1  the backup is unusable (see standard error)
    """
    print_verified(file, _inspect_backup(file), as_json=as_json)


@exit_on_import_or_config_error()
def _inspect_backup(file: Path) -> dict[str, Any]:
    from holdfast_coordinator import backups

    with exit_on_exception(backups.BackupError):
        return backups.inspect_backup(file, ByteProgress("verifying"))


async def _download_backup(endpoints: str, out: IO[bytes]) -> None:
    """Write the backup from the first node that sends one to `out`, or exit with the last error."""
    import aiohttp

    message, exit_code = "no node of the cluster responded", exit_codes.UNREACHABLE
    async with admin_api.open_http_session(
        None, sock_connect=CONNECT_TIMEOUT_SECONDS, sock_read=READ_TIMEOUT_SECONDS
    ) as http:
        for endpoint in admin_api.parse_node_urls(endpoints):
            url = f"{endpoint}{wire.API_PREFIX}/cluster/backup"
            try:
                async with http.post(url) as response:
                    if response.status == 200:
                        progress = ByteProgress("downloading")
                        async for piece in response.content.iter_any():
                            out.write(piece)
                            progress(out.tell())
                        return
                    problem = await response.json(content_type=None)
                    message = str(
                        problem.get("detail", f"{endpoint} returned HTTP {response.status}")
                    )
                    exit_code = admin_api.exit_code_for_error(problem.get("code"))
            except (aiohttp.ClientError, TimeoutError, ValueError) as error:
                out.seek(0)
                out.truncate()
                message = admin_api.describe_request_error(endpoint, error)
                exit_code = exit_codes.UNREACHABLE
    fail(message, exit_code)


def _open_owner_only(name: str, flags: int) -> int:
    return os.open(name, flags, FILE_MODE)


def _sync_directory(directory: Path) -> None:
    """Flush a directory to disk, so that a rename in it is durable."""
    handle = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
