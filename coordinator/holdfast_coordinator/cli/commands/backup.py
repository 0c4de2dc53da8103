"""The `holdfast backup` commands, which create and verify backup files."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Iterator
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final

import click

from holdfast.cli import admin_api, exit_codes
from holdfast.cli.arguments import EXISTING_DIRECTORY, EXISTING_FILE, FILE_PATH, DefaultCommandGroup
from holdfast.cli.connection import endpoints_option
from holdfast.cli.errors import exit_on_exception
from holdfast.cli.options import json_option
from holdfast.cli.output import fail, print_notice, print_verified
from holdfast.cli.output_file import create_whole_file, name_partial_file
from holdfast.connection.transport import NotSent
from holdfast.protocol.advice import LOST_QUORUM_ADVICE
from holdfast.wire import Code
from holdfast_coordinator.cli.config_loading import (
    config_option,
    exit_on_import_or_config_error,
    load_config,
    print_warnings,
)
from holdfast_coordinator.cli.progress import ByteProgress, begin_step

if TYPE_CHECKING:
    import aiohttp

CONNECT_TIMEOUT_SECONDS: Final = 5.0
READ_TIMEOUT_SECONDS: Final = 600.0
"""Socket read timeout while a backup is downloaded.

The node first takes a low-priority snapshot, which can take minutes on a busy machine, and gives up after the same
time.
"""


@click.group(
    cls=DefaultCommandGroup,
    default_command="create",
    short_help="Create or verify a backup of the cluster.",
)
def backup() -> None:
    """Back up a running cluster or a stopped node to a file, or verify a backup.

    \b
      holdfast backup FILE           (or: holdfast backup create FILE, for a file named like a command)
      holdfast backup --data-dir DIR FILE
      holdfast backup verify FILE
      holdfast restore FILE          restores a cluster from the backup
    """


@backup.command("create", short_help="Write and verify a backup.")
@click.argument("file", type=FILE_PATH)
@click.option(
    "--data-dir",
    metavar="DIR",
    type=EXISTING_DIRECTORY,
    help="Back up this data directory of a stopped node (such as data/n1) instead of the running cluster.",
)
@config_option("With --data-dir: the node's cluster.yml, needed only if the command asks for it.")
@endpoints_option
@json_option
def create(
    file: Path, data_dir: Path | None, config_path: Path | None, endpoints: str, as_json: bool
) -> None:
    """Write a consistent backup of the running cluster to FILE.

    The backup includes every change acknowledged before it started. FILE is created only after verification. It
    contains keys and session IDs, so only its owner can read it. A node whose backup is damaged is named and skipped.

    If the cluster has lost its quorum for good, stop a surviving node and pass --data-dir. The directory is only read.
    The backup then holds every log entry that this node has received, committed or not, and lacks those that it missed.

    \b
    Exit codes:
      0   the backup was written and verified
      1   the request was rejected, verification failed, or DIR is in use or damaged
      69  no node responded, there is no leader, or the transfer was interrupted
    """
    if data_dir is None:
        with _create_backup_file(file) as out:
            found = asyncio.run(_download_backup(endpoints, file, out))
        print_verified(file, found, as_json=as_json)
    else:
        _back_up_directory(data_dir, file, config_path, as_json=as_json)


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
def _back_up_directory(
    source: Path, file: Path, config_path: Path | None, *, as_json: bool
) -> None:
    from holdfast_coordinator import backups, offline_backup

    limits = None if config_path is None else load_config(config_path).initial_limits
    with (
        exit_on_exception(backups.BackupError),
        offline_backup.replay_data_directory(
            source, beside=file, configured_limits=limits, begin_step=begin_step
        ) as replayed,
    ):
        on_progress = begin_step(f"writing {file}")
        with _create_backup_file(file) as out:
            replayed.write_backup(out, on_progress)
            found = _inspect_backup(_flush_for_verification(file, out))
    summary = dataclasses.asdict(replayed.summary)
    if as_json:
        print_verified(file, found | {"source": summary}, as_json=True)
    else:
        print_verified(file, found, as_json=False)
        print_warnings(replayed.summary.warnings)


@contextlib.contextmanager
def _create_backup_file(file: Path) -> Iterator[IO[bytes]]:
    """Yield a stream that becomes `file` after the block, which must verify it. Only its owner can read it."""
    try:
        with create_whole_file(file, may_replace=True) as out:
            yield out
    except OSError as error:
        fail(f"{file}: {error.strerror or error}", exit_codes.FAILED)


def _flush_for_verification(file: Path, out: IO[bytes]) -> Path:
    out.flush()
    return name_partial_file(file)


@exit_on_import_or_config_error()
def _inspect_backup(file: Path) -> dict[str, Any]:
    from holdfast_coordinator import backups

    with exit_on_exception(backups.BackupError):
        return backups.inspect_backup(file, ByteProgress("verifying"))


async def _download_backup(endpoints: str, file: Path, out: IO[bytes]) -> dict[str, Any]:
    """Write the first node's backup that passes verification to `out` and return its summary, or print the error and exit."""
    with exit_on_import_or_config_error():
        from holdfast_coordinator import backups

    damaged: set[str] = set()
    noticed: set[tuple[str, str]] = set()

    async def write_backup(response: aiohttp.ClientResponse) -> dict[str, Any]:
        out.seek(0)  # another node's transfer may have failed
        out.truncate()
        progress = ByteProgress("downloading")
        async for piece in response.content.iter_any():
            out.write(piece)
            progress(out.tell())
        partial = _flush_for_verification(file, out)
        try:
            return backups.inspect_backup(partial, ByteProgress("verifying"))
        except backups.BackupError as error:
            damaged.add(str(response.url.origin()))
            reason = str(error).removeprefix(f"{partial}: ")
            raise NotSent(f"its backup is damaged: {reason}") from error

    def report_failure(url: str, reason: str) -> None:
        if (url, reason) not in noticed:
            noticed.add((url, reason))
            print_notice(
                f"no backup: {reason}" if url in reason else f"no backup from {url}: {reason}"
            )

    request = admin_api.AdminRequest(
        "POST", "/cluster/backup", is_idempotent=True, failover_codes=frozenset(Code)
    )
    urls = admin_api.parse_node_urls(endpoints)
    async with admin_api.open_http_session(
        None, sock_connect=CONNECT_TIMEOUT_SECONDS, sock_read=READ_TIMEOUT_SECONDS
    ) as http:
        try:
            return await admin_api.send_to_cluster(
                http, urls, request, write_backup, report_failure
            )
        except admin_api.AdminRequestError as error:
            if damaged:
                fail(
                    f"no node sent an intact backup; damaged: {', '.join(sorted(damaged))}. A node repairs itself if it "
                    "can, so run `holdfast doctor`, and try again",
                    exit_codes.FAILED,
                )
            if error.exit_code == exit_codes.UNREACHABLE or error.code == Code.UNKNOWN_OUTCOME:
                fail(f"{error}. {LOST_QUORUM_ADVICE}", error.exit_code)
            fail(str(error), error.exit_code)
