"""The `holdfast backup` commands, which create and verify backup files."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import os
import signal
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final

import click

from holdfast.cli import exit_codes, streams
from holdfast.cli.arguments import EXISTING_DIRECTORY, INPUT_FILE, DefaultCommandGroup, PathArgument
from holdfast.cli.cluster import admin_api
from holdfast.cli.connection import endpoints_option
from holdfast.cli.errors import exit_on_exception
from holdfast.cli.options import json_option
from holdfast.cli.output import fail, print_verified, print_warning
from holdfast.protocol.cluster.advice import LOST_QUORUM_ADVICE
from holdfast.runtime.wall_clock import utc_now
from holdfast.stores.connection.transport import NotSent
from holdfast.wire import Code
from holdfast_coordinator.cli.backup_folder import lock_backup_folder
from holdfast_coordinator.cli.backup_pipe import DeliveryError, deliver_backup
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

The node first takes a snapshot, which can take minutes on a busy machine, and gives up after the same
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
      holdfast backup - | COMMAND
      holdfast backup FOLDER --keep N [--pipe COMMAND]
      holdfast backup --data-dir DIR FILE
      holdfast backup verify FILE
      holdfast restore FILE          restores a cluster from the backup
    """


@backup.command("create", short_help="Write and verify a backup.")
@click.argument(
    "file", type=PathArgument(click.Path(readable=False, path_type=Path), streams.STANDARD_OUTPUT)
)
@click.option(
    "--keep",
    type=click.IntRange(1),
    metavar="N",
    envvar="HOLDFAST_BACKUP_KEEP",
    show_envvar=True,
    help="FILE is a folder: add a dated backup to it, and keep the newest N of this cluster.",
)
@click.option(
    "--pipe",
    metavar="COMMAND",
    envvar="HOLDFAST_BACKUP_PIPE",
    show_envvar=True,
    help="With --keep: feed the backup to this shell command, with its name in $HOLDFAST_BACKUP_NAME. The backup fails "
    "if any part of the command does.",
)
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
    file: Path,
    keep: int | None,
    pipe: str | None,
    data_dir: Path | None,
    config_path: Path | None,
    endpoints: str,
    as_json: bool,
) -> None:
    """Write a consistent backup of the running cluster to FILE, or to standard output if FILE is -.

    The backup includes every change acknowledged before it started. Nothing is written before it is verified. FILE
    contains keys and session IDs, so only its owner can read it. A node whose backup is damaged is named and skipped.
    An existing FILE is renamed to FILE.~1~, unless it is an earlier backup of the same cluster. A backup that goes through a
    pipe needs room in $TMPDIR.

    If the cluster has lost its quorum for good, stop a surviving node and pass --data-dir. The directory is only read.
    The backup then holds every log entry that this node has received, committed or not, and lacks those that it missed.
    The command needs space beside FILE for two copies of the node's record store.

    \b
    Exit codes:
      0   the backup was written and verified
      1   the request was rejected, verification or delivery failed, or DIR is in use or damaged
      2   invalid arguments, or the output is a terminal
      69  no node responded, there is no leader, or the transfer was interrupted
    """
    if keep is None and (pipe is not None or file.is_dir()):
        raise click.UsageError("a folder and --pipe need --keep: holdfast backup FOLDER --keep N")
    if keep is not None and (data_dir is not None or file.is_file() or streams.is_stream(file)):
        raise click.UsageError(
            "--keep (or HOLDFAST_BACKUP_KEEP) needs a folder, and cannot be combined with --data-dir"
        )
    with _unwind_on_termination():
        if data_dir is not None:
            _back_up_directory(data_dir, file, config_path, as_json=as_json)
            return
        if keep is None:
            found = _back_up_cluster(endpoints, file)
        else:
            file, found = _back_up_into_folder(endpoints, file, keep, pipe)
    if os.path.realpath(file) != os.devnull:
        asyncio.run(_confirm_backup(endpoints))
    with streams.divert_report(file):
        print_verified(file, found, as_json=as_json)


@backup.command("verify", short_help="Verify that a backup can be restored.")
@click.argument("file", type=INPUT_FILE)
@json_option
def verify(file: Path, as_json: bool) -> None:
    """Verify the checksum of the backup FILE (- for standard input), load its state, and check the state's invariants.

    \b
    Exit codes:
      0  the backup can be restored
      1  the backup is unusable (see standard error)
    """
    with streams.spool_input(file) as content:
        print_verified(file, _inspect_backup(file, content), as_json=as_json)


@contextlib.contextmanager
def _unwind_on_termination() -> Iterator[None]:
    """Turn SIGTERM and SIGHUP into an exception, so that cleanup code removes temporary files and stops the `--pipe` command."""
    is_main = threading.current_thread() is threading.main_thread()
    with contextlib.ExitStack() as handlers:
        for each in (signal.SIGTERM, signal.SIGHUP):
            if is_main and signal.getsignal(each) is not signal.SIG_IGN:
                before = signal.signal(each, _exit_on_signal)
                handlers.callback(signal.signal, each, before)
        yield


def _exit_on_signal(number: int, frame: object) -> None:
    signal.signal(number, signal.SIG_IGN)  # `timeout` sends it twice, which would end the cleanup
    sys.exit(128 + number)


def _back_up_cluster(endpoints: str, file: Path) -> dict[str, Any]:
    with _stage_backup(file) as (out, staged):
        found = asyncio.run(_download_backup(endpoints, out, staged))
        _keep_unless_superseded(file, found)
        return found


def _keep_unless_superseded(file: Path, found: dict[str, Any]) -> None:
    """Save the existing `file` under a numbered name, unless it is empty or an earlier backup of the same cluster."""
    from holdfast_coordinator.offline import backups

    if streams.is_stream(file) or not file.is_file() or not file.stat().st_size:
        return
    with contextlib.suppress(backups.BackupError):  # any other file is kept
        former = backups.inspect_backup(file, ByteProgress("reading the former file"))
        is_same = former["cluster"] == found["cluster"] and former["cluster_id"] in (
            None,
            found["cluster_id"],
        )
        if is_same and former["index"] <= found["index"]:
            return
    names = (file.with_name(f"{file.name}.~{number}~") for number in itertools.count(1))
    kept = file.rename(next(each for each in names if not each.exists()))
    print_warning(
        f"warning: {file} was not an earlier backup of this cluster, so it was kept as {kept}"
    )


def _back_up_into_folder(
    endpoints: str, path: Path, keep: int, pipe: str | None
) -> tuple[Path, dict[str, Any]]:
    """Save a backup in the folder `path`, send it to any `pipe` command, then prune old backups. Return its path and summary."""
    with lock_backup_folder(path) as folder:
        source = folder.incoming
        source.unlink(missing_ok=True)
        found = _back_up_cluster(endpoints, source)
        cluster = found["cluster_id"] or found["cluster"]  # older format levels have no id
        file = folder.choose_name(cluster, found["index"], utc_now())
        if pipe is not None:
            source = folder.keep_undelivered(file)
            try:
                deliver_backup(source, file.name, pipe)
            except DeliveryError as error:
                fail(
                    f"the backup failed, because the command of --pipe {error}; correct it, and distrust what it has stored as "
                    f"{file.name}. The verified backup is in {source}",
                    exit_codes.FAILED,
                )
        folder.keep_newest(source, file, keep)
    return file, found


@exit_on_import_or_config_error()
def _back_up_directory(
    source: Path, file: Path, config_path: Path | None, *, as_json: bool
) -> None:
    from holdfast_coordinator.offline import backups, offline_backup

    limits = None if config_path is None else load_config(config_path).initial_limits
    beside = Path(tempfile.gettempdir(), "backup") if streams.is_stream(file) else file
    with (
        exit_on_exception(backups.BackupError),
        offline_backup.replay_data_directory(
            source, beside=beside, configured_limits=limits, begin_step=begin_step
        ) as replayed,
    ):
        on_progress = begin_step(f"writing {file}")
        with _stage_backup(file) as (out, staged):
            replayed.write_backup(out, on_progress)
            out.flush()
            found = _inspect_backup(file, staged)
            _keep_unless_superseded(file, found)
    if as_json:
        found["source"] = dataclasses.asdict(replayed.summary)
    with streams.divert_report(file):
        print_verified(file, found, as_json=as_json)
    if not as_json:
        print_warnings(replayed.summary.warnings)


@contextlib.contextmanager
def _stage_backup(file: Path) -> Iterator[tuple[IO[bytes], Path]]:
    """Yield an open temporary file and its path. If the `with` block succeeds, save the temporary file as `file`."""
    try:
        with streams.stage_output(file) as staged:
            yield staged
    except OSError as error:
        fail(f"{file}: {error.strerror or error}", exit_codes.FAILED)


@exit_on_import_or_config_error()
def _inspect_backup(file: Path, content: Path) -> dict[str, Any]:
    from holdfast_coordinator.offline import backups

    try:
        return backups.inspect_backup(content, ByteProgress("verifying"))
    except backups.BackupError as error:
        fail(str(error).replace(str(content), str(file)), exit_codes.FAILED)


async def _confirm_backup(endpoints: str) -> None:
    """Tell the cluster that it has been backed up. A failure is only a warning, because the backup is good."""
    request = admin_api.AdminRequest("POST", "/cluster/backup/confirm", is_idempotent=True)
    async with admin_api.open_http_session(admin_api.ADMIN_TIMEOUT_SECONDS) as http:
        try:
            await admin_api.send_to_cluster(http, admin_api.parse_node_urls(endpoints), request)
        except admin_api.AdminRequestError as error:
            print_warning(
                f"warning: the backup is good, but `holdfast doctor` and the alert may not know of it: {error}"
            )


async def _download_backup(endpoints: str, out: IO[bytes], staged: Path) -> dict[str, Any]:
    """Download a backup to `out`, trying each node until a backup verifies. Return its summary, or print the error and exit."""
    with exit_on_import_or_config_error():
        from holdfast_coordinator.offline import backups

    damaged: set[str] = set()
    noticed: set[tuple[str, str]] = set()

    async def write_backup(response: aiohttp.ClientResponse) -> dict[str, Any]:
        out.seek(0)  # another node's transfer may have failed
        out.truncate()
        progress = ByteProgress("downloading")
        async for piece in response.content.iter_any():
            out.write(piece)
            progress(out.tell())
        out.flush()
        try:
            return backups.inspect_backup(staged, ByteProgress("verifying"))
        except backups.BackupError as error:
            damaged.add(str(response.url.origin()))
            reason = str(error).removeprefix(f"{staged}: ")
            raise NotSent(f"its backup is damaged: {reason}") from error

    def report_failure(url: str, reason: str) -> None:
        if (url, reason) not in noticed:
            noticed.add((url, reason))
            print_warning(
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
                fail(
                    f"{error}. Check --endpoints, start the nodes that are down, and run `holdfast doctor`. {LOST_QUORUM_ADVICE}",
                    error.exit_code,
                )
            fail(str(error), error.exit_code)
