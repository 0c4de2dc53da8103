"""The `holdfast restore` command, which initializes a stopped cluster from a backup."""

from __future__ import annotations

import dataclasses
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from holdfast import wire
from holdfast.cli import exit_codes, streams
from holdfast.cli.arguments import PathArgument
from holdfast.cli.errors import exit_on_exception
from holdfast.cli.options import json_option
from holdfast.cli.output import fail, print_fields, print_json, print_notice
from holdfast_coordinator.cli import config_loading
from holdfast_coordinator.cli.progress import ByteProgress, begin_step

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast_coordinator.config import ClusterConfig
    from holdfast_coordinator.offline.offline_backup import ReplayedDirectory


PERIOD_NOTICE: Final = (
    "records may be missing, so a verification period of 30 days begins when the cluster serves: "
    "handlers without a lookup are refused new keys until `holdfast verification end`. "
    "Under format_level_max: 12 they run, and may repeat finished work"
)
PLACEHOLDER_NOTICE: Final = (
    "replace the secret on every machine before you start the nodes; that needs no rotation"
)
IMPORT_NOTICE: Final = (
    "an import of records can raise the tokens to a later incarnation, which an older backup does not show: "
    "if there was one, check that first_token is above every fence in use before you start the nodes"
)


@click.command(short_help="Restore a stopped cluster from a backup.")
@click.argument(
    "file",
    required=False,
    type=PathArgument(click.Path(exists=True, path_type=Path), streams.STANDARD_INPUT),
)
@click.option(
    "--without-backup",
    is_flag=True,
    help="Restore without FILE: start with no locks, and with tokens above all that were ever granted. "
    "Redis databases are separate, unless cluster.yml says `redis_databases: shared`.",
)
@click.option(
    "--holds",
    type=click.Choice(("keep", "drop")),
    help="Required with FILE. keep: holders keep their locks, with a fresh lease. drop: every session expires.",
)
@config_loading.config_option(
    "Configuration of the new cluster (default: cluster.yml); its `incarnation` must exceed the backup's."
)
@click.option(
    "--node",
    "nodes",
    multiple=True,
    metavar="NAME",
    help="Restore only this node (default: all configured nodes); may be repeated.",
)
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help="Write to DIRECTORY/<name> instead of the configured data_dir.",
)
@json_option
@config_loading.exit_on_import_or_config_error()
def restore(
    file: Path | None,
    without_backup: bool,
    holds: str | None,
    config_path: Path | None,
    nodes: tuple[str, ...],
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Initialize empty data directories from the backup FILE, or from standard input if FILE is `-`.

    FILE may also be the data directory of a stopped node, which is only read; see `holdfast backup create --help`.
    If only the history is damaged, its readable events are restored, and a warning names the gap.
    If the journal is damaged, pass the file `snapshot-INDEX`, with `store-INDEX` beside it; all later entries are lost.
    If the snapshot or the stored results are damaged, use another node's directory or an older backup.

    The restored cluster is a new incarnation: its tokens exceed all that could have been granted since the backup, and
    nodes of the old cluster cannot join it. It may have a different number of nodes, and takes its limits, quotas and
    `history` settings from cluster.yml.

    The history and each key's result, checkpoint, block and unclean end come back. Normal releases are forgotten, so such a
    key's next grant has no `previous`. Watches restart, and the age of a doubt that --holds drop leaves counts from the restore.

    Records from after the backup are lost, so a verification period of 30 days begins. Until `holdfast verification end`,
    handlers without a lookup are refused every key that has no record.

    Stop every node first. Run this command on every machine with the same FILE, cluster.yml and --holds, then start all
    nodes. They serve once all are connected; nodes restored from different files reject each other.
    See docs/operations/backup-and-restore.md for how --holds affects running clients. On a machine with a bundle of
    `holdfast init`, run `install.sh --restore FILE` instead. With only the systemd unit, run this command as root, with
    `--config /etc/holdfast/cluster.yml` and HOLDFAST_SECRET_FILE=/etc/holdfast/cluster.secret. If the machine crashes
    meanwhile, empty the data directory and restore again.

    \b
    Exit codes:
      0  the directories were written
      1  not restored: a directory is not empty or in use, a node is running, FILE is corrupt, or the incarnation is too low
      2  invalid configuration
    """
    from holdfast_coordinator.offline import backups

    if (file is None) != without_backup:
        raise click.UsageError("pass either a backup FILE or --without-backup")
    if file is not None and holds is None:
        raise click.UsageError(
            "choose what happens to the locks held in FILE: --holds keep or --holds drop"
        )
    path = config_loading.resolve_config_path(config_path)
    config = config_loading.load_config(path)
    if listening := backups.find_listening_addresses(config):
        fail(
            f"a process is listening at {', '.join(listening)}: stop every node of the cluster first, and keep them "
            "stopped until every machine is restored",
            exit_codes.FAILED,
        )
    config_loading.print_warnings(config.list_warnings())
    if any(each.kind == "placeholder_secret" for each in config.concerns):
        print_notice(PLACEHOLDER_NOTICE)
    summary = None
    with exit_on_exception(backups.BackupError), ExitStack() as stack:
        source = stack.enter_context(open_backup(file))
        if source is not None and source.is_dir():
            replayed = stack.enter_context(_replay_directory(source, config, nodes, data_dir))
            source, summary = replayed.snapshot, replayed.summary
        done = dataclasses.asdict(
            backups.restore_without_backup(config, nodes, data_dir=data_dir)
            if source is None
            else backups.restore(
                source,
                config,
                nodes,
                keep_holds=holds == "keep",
                data_dir=data_dir,
                on_progress=ByteProgress("reading the backup"),
                is_temporary=summary is not None,
            )
        )
    if as_json:
        if summary is not None:
            done["source"] = dataclasses.asdict(summary)
        done["verification_period_ms"] = wire.RETAIN_MS_MAX
        print_json({"file": None if file is None else str(file), "ok": True, **done})
        return
    directories = done.pop("directories")
    changed_limits = done.pop("changed_limits")
    warnings = [*(() if summary is None else summary.warnings), *done.pop("warnings")]
    click.echo(f"{file or 'nothing'} is restored as {done.pop('cluster')}")
    print_fields(done)
    for name, where in directories.items():
        click.echo(f"  {name}: {where}")
    for name, change in changed_limits.items():
        print_notice(f"the limits of {path} replace those of the backup: {name} {change}")
    config_loading.print_warnings(tuple(dict.fromkeys(warnings)))
    print_notice(PERIOD_NOTICE)
    print_notice(IMPORT_NOTICE)
    print_notice(
        "run the same restore on every other machine, compare the sha256, then start all nodes"
    )


@contextmanager
def open_backup(file: Path | None) -> Iterator[Path | None]:
    """Yield the path `file`, or the path of a temporary copy if `file` is a stream. Error messages always show `file`."""
    from holdfast_coordinator.offline.backups import BackupError

    with nullcontext() if file is None else streams.spool_input(file) as content:
        try:
            yield content
        except BackupError as error:
            raise BackupError(str(error).replace(str(content), str(file))) from error


def _replay_directory(
    source: Path, config: ClusterConfig, nodes: tuple[str, ...], data_dir: Path | None
) -> AbstractContextManager[ReplayedDirectory]:
    """Replay a stopped node's data directory beside the first directory to be restored."""
    from holdfast_coordinator.offline import backups, offline_backup

    targets = list(backups.resolve_data_dirs(config, nodes, data_dir).values())
    for target in targets:
        offline_backup.require_outside(source, target)
    return offline_backup.replay_data_directory(
        source, beside=targets[0], configured_limits=config.initial_limits, begin_step=begin_step
    )
