"""Creation of data directories from a backup, for the nodes of a restored cluster.

* Only an empty, locked directory is written. `identity.json` comes last and no node starts without it, so an
  interrupted restore leaves nothing that could run.
* The log starts at the state's last entry, as it does after installing a leader's snapshot.
* The nodes bootstrap as a new cluster (membership/peers.py): they agree on every node's data directory before voting,
  and reject the directories of the previous cluster.
"""

from __future__ import annotations

import hashlib
import secrets
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.membership.peers import PeerRegistry
from holdfast_coordinator.raft.snapshot import attachments, snapshots
from holdfast_coordinator.raft.storage import datadir, recovery
from holdfast_coordinator.raft.storage.disk import Directory, Disk, OsDisk
from holdfast_coordinator.raft.storage.journal import Journal

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

IGNORED_FILE_NAMES = frozenset({datadir.LOCK_FILE, "lost+found"})
"""File names that are ignored when checking that a data directory is empty."""

START_INDEX_MIN = 2
"""The lowest log index at which a restored cluster may start.

Every new journal has a committed entry 1. A different entry 1 would conflict with it, and no empty node could join.
"""


@dataclass(frozen=True, slots=True)
class InitialState:
    """The initial state of a restored cluster, as of log entry `index` in `term`.

    An index below `START_INDEX_MIN` is raised to that value.
    """

    cluster: str
    index: int
    term: int
    payload: bytes
    write_attachments: Callable[[Path], bytes] | None = None
    """A function that creates a directory with the state's attachments. It returns the payload, which replaces `payload`."""


def seed_data_directories(
    seed: InitialState,
    directories: Mapping[str, Path],
    members: Sequence[str],
    *,
    disk: Disk | None = None,
    new_id: Callable[[int], str] = secrets.token_hex,
) -> snapshots.SnapshotInfo:
    """Write the initial state into each node's data directory and return the snapshot's metadata.

    Its digest leaves out the attachments, whose files differ between nodes that have the same state.

    `directories` maps some or all `members` to paths. All are locked and checked before any is written.

    Raises:
        EngineFailure: A directory is in use, not empty or not writable.
    """
    seed = replace(seed, index=max(seed.index, START_INDEX_MIN))
    with ExitStack() as stack:
        opened: dict[str, Directory] = {}
        for node, path in directories.items():
            opened[node] = _open_empty_directory(disk or OsDisk(), path)
            stack.callback(opened[node].close)
        for node, files in opened.items():
            try:
                info = _write_initial_state(seed, files, node, members, new_id(datadir.ID_BYTES))
            except OSError as error:
                raise EngineFailure(
                    f"data directory {files.path} cannot be written ({error}), so no node can start from it. Empty it and "
                    "restore again"
                ) from error
    return info


def _open_empty_directory(disk: Disk, path: Path) -> Directory:
    try:
        files = disk.open_directory(path)
    except OSError as error:
        raise EngineFailure(
            f"data directory {path} cannot be used: {error}; check the path and its permissions"
        ) from error
    try:
        datadir.lock_directory(files)
        others = sorted(set(files.list_files()) - IGNORED_FILE_NAMES)
        if others:
            raise EngineFailure(
                f"data directory {path} is not empty ({others[0]}); a restore needs an empty directory. Move the old one"
                " away, and keep it until the restored cluster is serving"
            )
    except BaseException:
        files.close()
        raise
    return files


def _write_initial_state(
    seed: InitialState,
    files: Directory,
    node: str,
    members: Sequence[str],
    directory_id: str,
) -> snapshots.SnapshotInfo:
    directory = datadir.DataDirectory(files, seed.cluster, node, directory_id, boot=0)
    store = snapshots.SnapshotStore(files, cluster=seed.cluster, life=0)
    name, payload = store.new_temporary_name(seed.index), seed.payload
    if seed.write_attachments is not None:
        payload = seed.write_attachments(store.attachments_path(name))
    info = snapshots.compute_snapshot_info(seed.index, seed.term, payload)
    header = snapshots.SnapshotHeader(info, seed.cluster, installed=True)
    writer = snapshots.SnapshotWriter(files, name, header)
    writer.write_all(payload)
    writer.skip_attachments()
    writer.verify_and_close()
    store.commit_temporary(writer.name, info)
    store.load(info.index)  # read back to verify
    info = replace(info, digest=hashlib.sha256(attachments.split_manifest(payload)[1]).digest())
    journal = Journal(directory)
    recovery.reset_log_to_snapshot(journal, info)
    journal._destroy()
    PeerRegistry.create_for_restore(
        files, node=node, directory=directory_id, members=members, start=info.digest
    )
    datadir.write_boot_counter(files, 0)
    datadir.write_identity(files, cluster=seed.cluster, node=node, identity=directory_id)
    return info
