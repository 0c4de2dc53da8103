"""Read-only access to the snapshot and the log in the data directory of a stopped node.

Nothing in the directory is written, created or linked, so it may be on a read-only file system. The checks are those of a node's
startup, and a torn tail is left out as it would be there.
"""

from __future__ import annotations

import fcntl
import os
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.errors import AttachmentsDamaged, EngineFailure, SnapshotError
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore
from holdfast_coordinator.raft.storage import datadir, recovery, verification
from holdfast_coordinator.raft.storage.disk import ReadOnlyDirectory

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from holdfast_coordinator.raft.storage.segments import Entry


@dataclass(frozen=True, slots=True)
class StoppedDirectory:
    """The contents of a stopped node's data directory.

    Attributes:
        files: The directory.
        cluster: The cluster's name, including its incarnation (a number that rises with each restore from a backup).
        node: The node's name.
        snapshot: The snapshot from which the node would start, if any.
        entries: All log entries after the snapshot.
        last_index: The index of the last entry, in the log or the snapshot.
        last_term: The term of that entry.
        commit_index: The last entry that the node has recorded as committed, which lags behind the true one.
        is_vote_lost: Whether the vote file is unusable.
    """

    files: ReadOnlyDirectory
    cluster: str
    node: str
    snapshot: recovery.RestoredSnapshot | None
    entries: Sequence[Entry]
    last_index: int
    last_term: int
    commit_index: int
    is_vote_lost: bool


@contextmanager
def open_stopped_directory(path: Path) -> Iterator[StoppedDirectory]:
    """Read the data directory at `path`, and keep a node from starting in it until the block ends.

    Raises:
        AttachmentsDamaged: Only the snapshot or its record store is damaged, so a peer could repair the node.
        EngineFailure: The directory is in use or otherwise damaged, or is not a data directory.
        OSError: A file cannot be read.
    """
    with ExitStack() as stack:
        lock_file = path / datadir.LOCK_FILE
        if path.is_dir():
            has_file = lock_file.exists()  # a copy may lack it, or a cleaner has removed it
            lock = os.open(lock_file if has_file else path, os.O_RDONLY)
            stack.callback(os.close, lock)
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                pid = os.read(lock, 64).decode("ascii", "replace").strip() if has_file else ""
                raise EngineFailure(
                    f"data directory {path} is in use by a running node (pid {pid or 'unknown'}); stop that node first"
                ) from None
        yield _read_contents(ReadOnlyDirectory(path))


def _read_contents(files: ReadOnlyDirectory) -> StoppedDirectory:
    journal = verification.read_verified_journal(files.path, rescue=True)
    store = SnapshotStore(files, cluster=journal.cluster, life=0)
    try:
        snapshot = recovery.select_snapshot(journal.entries, store)
    except SnapshotError as error:
        if (damaged := recovery.find_repairable_damage(journal.entries, store)) is None:
            raise
        raise AttachmentsDamaged(damaged.reason) from error
    index, term = (0, 0) if snapshot is None else (snapshot.info.index, snapshot.info.term)
    commit_index = index
    entries: list[Entry] = []
    if snapshot is None or not snapshot.replaces_journal:
        entries = [entry for entry in journal.entries if entry[1] > index]
        commit_index = max(index, journal.commit_index)
    if entries:
        _, index, term = entries[-1]
    return StoppedDirectory(
        files,
        journal.cluster,
        journal.node,
        snapshot,
        entries,
        index,
        term,
        commit_index,
        journal.is_vote_lost,
    )
