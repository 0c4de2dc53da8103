"""Restores a node's data directory for `install.sh --restore`, and prints the new incarnation (fencing token epoch).

The directory is written under another name and then renamed, so a failed or interrupted run can be repeated.

A bare machine cannot know from its bundle and the backup which incarnations were used:

    time 0  all machines are lost, and restored from backup B as the next incarnation, 1
    time 1  all are lost again, and restored from B with the same bundles: incarnation 1 would repeat its fences

So the first machine uses the number of days since `DAY_ZERO`, or a higher number if it knows that this one was used. The other
machines copy the incarnation from the running nodes, so all agree even if the restore continues past midnight.
"""

from __future__ import annotations

import asyncio
import dataclasses
import os
import shutil
import subprocess
from contextlib import ExitStack, closing
from datetime import date
from pathlib import Path
from typing import TYPE_CHECKING, Final

import aiohttp
import click

import holdfast
from holdfast.cli.arguments import INPUT_FILE
from holdfast.cli.errors import exit_on_exception
from holdfast.cli.output import print_notice
from holdfast.protocol.cluster.node_report import NodeReportView
from holdfast.protocol.decoding import MalformedResponseError, decode_response
from holdfast.runtime.wall_clock import utc_now
from holdfast.runtime.whole_file import create_whole_file
from holdfast.table.incarnations import INCARNATION_MAX
from holdfast_coordinator.cli import config_loading
from holdfast_coordinator.cli.commands.restore import PERIOD_NOTICE, open_backup
from holdfast_coordinator.cli.progress import ByteProgress
from holdfast_coordinator.offline import backups
from holdfast_coordinator.offline.backups import BackupError, Origin
from holdfast_coordinator.offline.bootstrap_check import is_waiting_to_be_admitted
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.storage import datadir, seeding, verification
from holdfast_coordinator.raft.storage.disk import OsDisk

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast_coordinator.config import ClusterConfig

DAY_ZERO: Final = date(2026, 1, 1)
"""The day from which incarnations are counted. They last until 2048."""
REPORT_TIMEOUT_SECONDS: Final = 20.0
"""The timeout for fetching the diagnostic report of a running node."""
_START_OVER: Final = (
    "stop all nodes, move their data directories away, and restore every machine from the same file"
)


def choose_incarnation(
    origin: Origin, used: int, today: date, reports: Mapping[str, NodeReportView]
) -> int:
    """Choose a fencing token epoch above `used` and the backup's epoch. If restored nodes already run, return their epoch.

    Raises:
        BackupError: The report of a running node shows other data, or an incarnation that cannot be used.
    """
    lowest, chosen = max(used, origin.incarnation) + 1, set[int]()
    for name, report in reports.items():
        index, incarnation = report.storage.snapshot_index, report.incarnation.configured
        if index == report.term == 0:
            continue  # it waits with an empty directory
        if report.leader is not None:
            raise BackupError(
                f"the cluster is serving, according to {name}. One lost machine needs no restore: run install.sh without "
                f"--restore, and then `holdfast replace-node`. To discard that cluster, {_START_OVER}"
            )
        if index != origin.index or report.term > origin.term or incarnation <= origin.incarnation:
            raise BackupError(
                f"{name} runs with data that is not from this backup. If that data is newer, stop {name} and make the file "
                f"with `holdfast backup --data-dir`. Then {_START_OVER}"
            )
        chosen.add(incarnation)
    if len(chosen) > 1 or min(chosen, default=lowest) < lowest:
        raise BackupError(
            f"other nodes were restored as incarnation {' and '.join(map(str, sorted(chosen)))}, but all need the same one, "
            f"and at least {lowest}; {_START_OVER}, beginning with the one that has seen the highest incarnation"
        )
    result = min(chosen, default=max(lowest, (today - DAY_ZERO).days))
    if result > INCARNATION_MAX:
        raise BackupError(f"incarnation {result} exceeds {INCARNATION_MAX}; is it really {today}?")
    return result


async def _fetch_reports(config: ClusterConfig, node: str) -> dict[str, NodeReportView]:
    """Fetch the status report of every running node except `node`, using backup.token from the current directory."""
    listening, reports = backups.find_listening_addresses(config), {}
    token = await asyncio.to_thread(Path("backup.token").read_text, "ascii")
    tls = holdfast.tls_context(ca_file="tls/ca.pem")
    async with aiohttp.ClientSession(
        headers={"Authorization": f"Bearer {token.strip()}"},
        timeout=aiohttp.ClientTimeout(REPORT_TIMEOUT_SECONDS),
        raise_for_status=True,
    ) as http:
        for peer in config.nodes:
            if peer.name == node or {str(peer.http), str(peer.raft)}.isdisjoint(listening):
                continue
            try:
                async with http.get(
                    f"{config.http_url(peer)}/v1/cluster/node", ssl=tls
                ) as response:
                    reports[peer.name] = decode_response(await response.json(), NodeReportView)
            except (aiohttp.ClientError, TimeoutError, MalformedResponseError) as error:
                raise BackupError(
                    f"{peer.name} runs, but did not say what data it has ({str(error) or 'timeout'}). Try again, or stop "
                    "that node until every machine is restored"
                ) from error
    return reports


def _has_data(directory: Path) -> bool:
    """Return whether a data directory has cluster data, which a restore must not overwrite."""
    if not directory.exists():
        return False
    if is_waiting_to_be_admitted(directory):
        journal = verification.read_verified_journal(directory)
        return any(index >= seeding.START_INDEX_MIN for _, index, _ in journal.entries)
    return any(each.name not in seeding.IGNORED_FILE_NAMES for each in directory.iterdir())


def _format_receipt(incarnation: int, origin: Origin, directory: Path) -> bytes:
    """Return the contents of a restore's receipt file: the fencing token epoch, the backup's hash and the directory's id."""
    identity = directory / datadir.IDENTITY_FILE
    line = f"{incarnation} {origin.sha256}\n".encode()
    return line + identity.read_bytes() if identity.exists() else line


def _read_incarnation(receipt: Path) -> int:
    try:
        return int(receipt.read_bytes().partition(b" ")[0]) if receipt.exists() else 0
    except ValueError:
        raise BackupError(f"{receipt} is damaged; delete it, and run this again") from None


def _restore_node(
    config: ClusterConfig, target: Path, file: Path | None, installed: int, *, has_unit: bool
) -> int:
    """Restore the data directory `target` from `file`, unless it is already restored. Return its fencing token epoch."""
    node, progress = target.name, ByteProgress("reading the backup")
    origin = backups.EMPTY_ORIGIN if file is None else backups.read_origin(file, progress)
    # The bundle gets a copy, since it may outlive the machine's disk.
    receipt, copy = target.with_name(f"{node}.restored"), Path(f"{node}.restored")
    last = _read_incarnation(receipt)
    if _has_data(target):
        if last and receipt.read_bytes() == _format_receipt(last, origin, target):
            print_notice(
                f"{target} was already restored from this source, and keeps its data. To go back again, {_START_OVER}"
            )
            return last
        raise BackupError(
            f"{target} has data, which may be newer than any backup. If a majority of the nodes has theirs, start them: "
            f"nothing is lost. Otherwise save it with `holdfast backup --data-dir`, {_START_OVER}"
        )
    if target.is_symlink() or target.is_mount():
        raise BackupError(
            f"{target} is a link or a mount point; put the disk at {target.parent} instead"
        )
    if installed in map(_read_incarnation, target.parent.glob("*.restored")):
        installed = 0  # another node of this machine may have just set it
    used = max(config.incarnation, installed, last, _read_incarnation(copy))
    reports = asyncio.run(_fetch_reports(config, node))
    incarnation = choose_incarnation(origin, used, utc_now().date(), reports)
    config = dataclasses.replace(config, incarnation=incarnation)

    staging = target.with_name(f"{node}.restoring")
    if staging.exists():
        shutil.rmtree(staging)
    target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    staging.mkdir(mode=0o700)
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, staging)
        if file is None:
            done = backups.restore_without_backup(config, (node,), data_dir=staging)
        else:
            done = backups.restore(
                file, config, (node,), keep_holds=False, data_dir=staging, on_progress=progress
            )
        if has_unit:
            for path in (target.parent, *staging.rglob("*")):
                shutil.chown(path, "holdfast", "holdfast")
            # This fails if the unit is not installed yet. The directory's lock shows whether the node has stopped.
            subprocess.run(  # noqa: S603 - a checked name
                ["/bin/systemctl", "stop", f"holdfast@{node}"], check=False, capture_output=True
            )
        datadir.lock_directory(stack.enter_context(closing(OsDisk().open_directory(target))))
        if _has_data(target):
            raise BackupError(
                f"{node} has joined a cluster in the meantime; start it, and see `holdfast doctor`"
            )
        written = staging / receipt.name
        for path in (written, copy) if os.access(".", os.W_OK) else (written,):
            with create_whole_file(path, may_replace=True, notify=print_notice) as stream:
                stream.write(_format_receipt(incarnation, origin, staging / node))
        written.replace(receipt)
        target.rename(staging / f"{node}.empty")
        (staging / node).rename(target)
        stack.enter_context(closing(OsDisk().open_directory(target.parent))).sync()
    _print_result(done, incarnation)
    return incarnation


def _print_result(done: backups.RestoreResult, incarnation: int) -> None:
    print_notice(
        f"restored as {done.cluster}, with first_token {done.first_token} and sha256 {done.sha256}"
    )
    for name, change in done.changed_limits.items():
        print_notice(f"the limits of cluster.yml replace those of the backup: {name} {change}")
    print_notice(PERIOD_NOTICE)
    repeated = (
        "a bare machine knows of no other restore today, and of no import after the backup. If either has reached "
        f"incarnation {incarnation}, fences would repeat: write the highest incarnation so far into the operator's "
        f"cluster.yml, renew the bundles, {_START_OVER}"
    )
    config_loading.print_warnings((*done.warnings, repeated))


@click.command()
@click.argument("node")
@click.argument("root")
@click.argument("config_path", type=Path)
@click.argument("installed", type=int)
@click.argument("file", type=INPUT_FILE, required=False)
@config_loading.exit_on_import_or_config_error()
def main(node: str, root: str, config_path: Path, installed: int, file: Path | None) -> None:
    """Restore NODE below ROOT (empty for this machine) from FILE; INSTALLED is the incarnation that the machine has now."""
    config = config_loading.load_config(
        config_path, {"HOLDFAST_SECRET_FILE": str(Path("cluster.secret").absolute())}
    )
    # A date that is far off fails here, before it becomes an incarnation.
    config.check_certificates(node)
    target = config.node(node).data_dir
    if root and not target.is_relative_to(root):
        target = Path(root, *target.parts[1:])
    with (
        exit_on_exception(BackupError),
        exit_on_exception(EngineFailure),
        exit_on_exception(OSError),
        open_backup(file) as source,
    ):
        click.echo(_restore_node(config, target, source, installed, has_unit=not root))


if __name__ == "__main__":
    main()
