"""Builds a backup from the data directory of a stopped node, for a cluster that has lost its quorum.

The whole journal is replayed onto a copy of the snapshot, including the entries that the node did not know to be committed.
Otherwise:

    time 0  the leader and this node store "payment 7 is done", and the worker gets its response
    time 1  the leader is lost before it announces the commit
    time 2  a backup without that entry is restored, and payment 7 is granted again

An included entry that was never committed is harmless: its caller got no response, and must allow for either outcome.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, Any, Final

import msgspec

from holdfast.table.limits.definitions import Limits, hash_limits, with_former_defaults
from holdfast_coordinator.offline.backups import BackupError, Progress
from holdfast_coordinator.offline.table_replayer import LockTableReplayer
from holdfast_coordinator.raft.core.messages import ENTRY_APPLICATION
from holdfast_coordinator.raft.errors import (
    RESCUE_ADVICE,
    AttachedFileError,
    AttachmentsDamaged,
    EngineFailure,
    JournalError,
)
from holdfast_coordinator.raft.membership import evidence, limits_agreement, rollback
from holdfast_coordinator.raft.membership.configuration import split_snapshot_payload
from holdfast_coordinator.raft.snapshot import attachments, snapshots
from holdfast_coordinator.raft.storage.disk import DIRECTORY_MODE, OsDirectory, OsDisk
from holdfast_coordinator.raft.storage.stopped_directory import (
    StoppedDirectory,
    open_stopped_directory,
)
from holdfast_coordinator.record_store.database import StoreDamaged

BeginStep = Callable[[str], Progress]
"""A callback that receives the description of a step, and returns the callback for that step's progress."""

_DAMAGED_STORE_ADVICE: Final = (
    "A backup without some done records could repeat payments, so use another node's directory or an older backup. Keep this "
    "directory: if its node starts while a healthy one runs, it repairs itself"
)


@dataclass(frozen=True, slots=True)
class SourceSummary:
    """How far the data directory behind an offline backup had come.

    Attributes:
        node: The node that the directory belongs to.
        last_index: The last log entry in the backup.
        last_term: The term of that entry.
        last_entry_at: The leader's wall clock at the last entry, in ISO 8601, if known.
        unconfirmed_entries: The included entries that the node did not know to be committed.
        known_missing_entries: The committed entries that the node's peers had, and the node lacks.
        warnings: What may be missing or wrong, as sentences for the operator.
    """

    node: str
    last_index: int
    last_term: int
    last_entry_at: str | None
    unconfirmed_entries: int
    known_missing_entries: int
    warnings: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ReplayedDirectory:
    """A temporary snapshot of a stopped node's whole state, built by replaying the log in the node's data directory."""

    snapshot: Path
    cluster: str
    info: snapshots.SnapshotInfo
    summary: SourceSummary

    def write_backup(self, out: IO[bytes], on_progress: Progress) -> None:
        """Write the snapshot and its RocksDB files to `out` as one backup file, or raise `OSError`."""
        store = snapshots.SnapshotStore(
            OsDirectory(self.snapshot.parent), cluster=self.cluster, life=0
        )
        with self.snapshot.open("rb") as file:
            out.write(file.read(snapshots.HEADER_BYTES))
        with closing(store.open_reader(self.info)) as reader:
            _copy_stream(reader.read, out.write, self.info.length, on_progress)


@contextmanager
def replay_data_directory(
    source: Path, *, beside: Path, configured_limits: Limits | None, begin_step: BeginStep
) -> Iterator[ReplayedDirectory]:
    """Replay a stopped node's data directory into a temporary snapshot, which is removed when the block ends.

    Args:
        source: The data directory, which is only read.
        beside: The caller's output. The temporary files are created in its parent directory.
        configured_limits: The initial limits of cluster.yml, for a directory of a version that did not store them.
        begin_step: The callback for progress.

    Raises:
        BackupError: The directory is in use, empty or damaged, or the temporary files cannot be written.
    """
    require_outside(source, beside)
    try:
        OsDisk().open_directory(beside.parent).close()  # creates it if it is missing
        with tempfile.TemporaryDirectory(prefix=".holdfast-replay-", dir=beside.parent) as work:
            yield _replay_or_explain(source, Path(work), configured_limits, begin_step)
    except OSError as error:
        raise BackupError(
            f"cannot write {beside}: {error}; check the permissions and free space of {beside.parent}"
        ) from error


def require_outside(source: Path, output: Path) -> None:
    """Raise `BackupError` if writing `output` would change the data directory `source`."""
    if output.resolve().is_relative_to(source.resolve()):
        raise BackupError(
            f"cannot write {output}, because {source} must stay unchanged; move that directory away, or write elsewhere"
        )


def _replay_or_explain(
    source: Path, work: Path, configured_limits: Limits | None, begin_step: BeginStep
) -> ReplayedDirectory:
    begin_step(f"reading {source}")
    try:
        with open_stopped_directory(source) as directory:
            return _replay(directory, work, configured_limits, begin_step)
    except (AttachmentsDamaged, AttachedFileError, StoreDamaged) as error:
        raise BackupError(f"cannot back up {source}: {error}. {_DAMAGED_STORE_ADVICE}") from error
    except JournalError as error:
        problem = str(error).removesuffix(RESCUE_ADVICE)
        raise BackupError(
            f"cannot back up {source}: {problem}{_suggest_snapshot(source)}"
        ) from error
    except (EngineFailure, ValueError, OSError) as error:
        problem = str(error).removesuffix(RESCUE_ADVICE)
        raise BackupError(f"cannot back up {source}: {problem}") from error


def _suggest_snapshot(source: Path) -> str:
    """Return advice on restoring the snapshot of a data directory whose journal is unusable, or "" if there is no snapshot."""
    store = snapshots.SnapshotStore(OsDirectory(source), cluster="", life=0)
    if not (indices := store.snapshot_indices()):
        return ""
    return (
        f". If no other node survives, `holdfast restore {store.path(indices[0])}` rescues the snapshot, which lacks all "
        "later entries"
    )


def _replay(
    directory: StoppedDirectory, work: Path, configured_limits: Limits | None, begin_step: BeginStep
) -> ReplayedDirectory:
    if directory.last_index <= 1:  # every journal starts with an entry 1 that no leader wrote
        raise BackupError(
            f"{directory.files.path} has never received a log entry; use the directory of a node that has served"
        )
    limits, limits_warning = _choose_initial_limits(directory.files.path, configured_limits)
    name = snapshots.file_name(directory.last_index)
    store = work / snapshots.attachments_name(name)
    manifest: attachments.Manifest = ()
    state = None
    if directory.snapshot is not None:
        manifest, payload = attachments.split_manifest(directory.snapshot.payload)
        state = split_snapshot_payload(payload)[1]
    replayer = LockTableReplayer(limits, state)
    if manifest:
        _copy_store(directory, manifest, store, begin_step("copying the store"))
        replayer.open_attachments(store)
    on_progress = begin_step(f"replaying {len(directory.entries):,} log entries")
    for done, (command, index, _) in enumerate(directory.entries, 1):
        if command[:1] == ENTRY_APPLICATION:
            replayer.apply(index, command[1:])
        on_progress(done, len(directory.entries))
    if replayer.needs_attachments:
        begin_step("updating the store")
        store.mkdir(DIRECTORY_MODE, exist_ok=True)
        replayer.write_attachments(store, directory.last_index)
        manifest = attachments.seal_directory(store, manifest)
    info = snapshots.write_snapshot(
        OsDirectory(work),
        name,
        cluster=directory.cluster,
        index=directory.last_index,
        term=directory.last_term,
        payload=attachments.prepend_manifest(manifest, replayer.snapshot()),
    )
    summary = _summarize(directory, replayer.machine.state.wall_ms, limits_warning)
    summary = replace(summary, warnings=(*summary.warnings, *replayer.history_warnings))
    return ReplayedDirectory(work / name, directory.cluster, info, summary)


def _choose_initial_limits(source: Path, configured: Limits | None) -> tuple[Limits, str | None]:
    """Return the limits with which the node replayed its log, and a warning if they cannot be confirmed."""
    digest_file, limits_file = (
        source / limits_agreement.DIGEST_FILE,
        source / limits_agreement.LIMITS_FILE,
    )
    candidates = [configured or with_former_defaults(Limits()), with_former_defaults(Limits())]
    if not digest_file.exists():
        return candidates[0], (
            "The directory does not record its `limits`, so the journal was replayed with those of cluster.yml, or else the "
            "defaults. If the cluster ran with others, repeat this with its cluster.yml."
        )
    if limits_file.exists():
        with suppress(msgspec.DecodeError):  # another candidate may match the digest
            candidates.append(msgspec.json.decode(limits_file.read_bytes(), type=Limits))
    digest = digest_file.read_text(errors="replace").strip()
    for limits in candidates:
        if hash_limits(limits).hex() == digest:
            return limits, None
    raise BackupError(
        f"the log in {source} was written under `limits` or `quotas` that the directory does not store; run "
        "`holdfast backup --data-dir` with --config and the cluster.yml that the node ran with. If that fails too, "
        f"{digest_file} is damaged: repeat it on a copy of the directory without that file"
    )


def _copy_store(
    directory: StoppedDirectory, manifest: attachments.Manifest, target: Path, on_progress: Progress
) -> None:
    """Copy the snapshot's RocksDB files to `target`, without hard links, and verify them. Damaged event history is tolerated."""
    assert directory.snapshot is not None  # noqa: S101 - the manifest is that of the snapshot
    name = snapshots.attachments_name(snapshots.file_name(directory.snapshot.info.index))
    source = directory.files.path / name
    attachments.extract_attachments(source, manifest, target, on_progress, rescue=True)


def _copy_stream(
    read: Callable[[int, int], bytes],
    write: Callable[[bytes], Any],
    total: int,
    on_progress: Progress,
) -> None:
    done = 0
    while piece := read(done, attachments.PIECE_BYTES):
        write(piece)
        done += len(piece)
        on_progress(done, total)


def _summarize(
    directory: StoppedDirectory, wall_ms: int, limits_warning: str | None
) -> SourceSummary:
    node, last = directory.node, directory.last_index
    at = datetime.fromtimestamp(wall_ms // 1000, UTC).isoformat() if wall_ms else None
    unconfirmed = max(last - directory.commit_index, 0)
    committed = [each.committed for each in evidence.read_evidence(directory.files).values()]
    missing = max([last, *committed]) - last
    when = "" if at is None else f", written at about {at}"
    warnings = [
        f"The data of {node} ends at log entry {last}{when}. Whatever the other nodes acknowledged without {node} is missing: "
        "later grants, and done records, whose keys can be granted again. Reconcile later payments before starting workers.",
        "If another node's directory survives, use the one with the highest last term, and then the highest last index.",
    ]
    if missing:
        warnings.append(
            f"At least {missing:,} committed entries are missing: {node} was behind its peers."
        )
    if unconfirmed:
        warnings.append(
            f"The last {unconfirmed:,} entries were not known to be committed. They are included, because they may have been "
            "acknowledged; requests that got no response may therefore have taken effect."
        )
    if directory.is_vote_lost:
        warnings.append(
            "The `vote` file is missing or damaged. It has no records, but without it a lost end of the journal goes unnoticed."
        )
    if rollback.MARKER_FILE in directory.files.list_files():
        warnings.append(
            "This directory was rolled back to an older copy; prefer that of any other node."
        )
    if limits_warning is not None:
        warnings.append(limits_warning)
    return SourceSummary(node, last, directory.last_term, at, unconfirmed, missing, tuple(warnings))
