"""The snapshot of a running node of release 0.4.0 or earlier, whose installed program has been replaced by this one.

Such a node hands over no state, so its subprocess replays the journal onto the previous snapshot. It replays a bounded amount of
log, so its snapshot may end before the job's last entry.
"""

from __future__ import annotations

import math
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, cast, runtime_checkable

from holdfast_coordinator.raft.core.messages import (
    ENTRY_ADMIT,
    ENTRY_APPLICATION,
    ENTRY_MEMBERS,
    ENTRY_NO_OP,
    ENTRY_OVERHEAD_BYTES,
    MessageError,
    decode_members_entry,
)
from holdfast_coordinator.raft.errors import AttachmentsDamaged, SnapshotError
from holdfast_coordinator.raft.membership.configuration import (
    Configuration,
    build_snapshot_payload,
    split_snapshot_payload,
)
from holdfast_coordinator.raft.snapshot import attachments
from holdfast_coordinator.raft.snapshot.job import SnapshotJob
from holdfast_coordinator.raft.snapshot.snapshots import (
    SnapshotFileError,
    SnapshotInfo,
    SnapshotStore,
    file_name,
    write_snapshot,
)
from holdfast_coordinator.raft.storage.disk import DIRECTORY_MODE
from holdfast_coordinator.raft.storage.journal_reader import (
    EntriesUnavailable,
    read_committed_entries,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.raft.storage.disk import Directory
    from holdfast_coordinator.raft.storage.segments import Entry

STEP_PARAMETER = "step"
"""The job parameter that holds the snapshot's `bytes_max`. The oldest nodes omit it."""


class Replayer(Protocol):
    """The state machine onto which log entries are replayed to build a snapshot."""

    def apply(self, index: int, term: int, payload: bytes) -> None:
        """Apply one committed log entry to the state."""

    def snapshot(self) -> bytes:
        """Serialize the state canonically, so that equal states give equal bytes."""


@runtime_checkable
class AttachingReplayer(Protocol):
    """A `Replayer` that keeps part of its state in attachments (attachments.py).

    It may add, replace and remove files in the directory that it is given, but must not modify one or reuse its name. Its methods
    raise `AttachmentsDamaged` if an existing file is corrupt.
    """

    def open_attachments(self, directory: Path) -> None:
        """Use a copy of the previous snapshot's attachments; called before the replay, if there are any."""

    @property
    def needs_attachments(self) -> bool:
        """Whether the snapshot of the current state has attachments."""

    @property
    def unstored_bytes(self) -> int:
        """The bytes of memory that `write_attachments` would free by moving state to disk."""

    def write_attachments(self, directory: Path, index: int) -> None:
        """Bring the attachments up to date and close them; called after the replay and before `snapshot`."""


def build_snapshot(
    files: Directory,
    job: SnapshotJob,
    new_replayer: Callable[[dict[str, Any], bytes | None], Replayer],
) -> SnapshotInfo:
    """Build the job's snapshot in a temporary file, raising `SnapshotError` on failure."""
    try:
        store = SnapshotStore(files, cluster=job.cluster, life=0)
        # The entries come first, so that the state reuses the memory in which whole segments were read.
        entries = read_committed_entries(
            files,
            bytes.fromhex(job.directory_id),
            # Without a snapshot, `base` is 0 and the replay starts at entry 1.
            after=job.base,
            through=job.index,
            through_term=job.term,
        )
        manifest, members, state = _load_base(store, job, new_replayer)
        index, term, members = _replay_step(job, state, entries, members)
        if isinstance(state, AttachingReplayer) and state.needs_attachments:
            directory = store.attachments_path(job.output)
            directory.mkdir(DIRECTORY_MODE, exist_ok=True)
            state.write_attachments(directory, index)
            manifest = attachments.seal_directory(directory, manifest)
        payload = build_snapshot_payload(members, state.snapshot())
        payload = attachments.prepend_manifest(manifest, payload)
        return write_snapshot(
            files, job.output, cluster=job.cluster, index=index, term=term, payload=payload
        )
    except (EntriesUnavailable, MessageError, SnapshotFileError, OSError, ValueError) as error:
        raise SnapshotError(f"no snapshot of entry {job.index} could be taken: {error}") from error


def _replay_step(
    job: SnapshotJob, state: Replayer, entries: list[Entry], members: Configuration | None
) -> tuple[int, int, Configuration | None]:
    """Apply and remove `entries` until the job's memory budget is used. Return the resulting log index, term and membership."""
    room = job.parameters.get(STEP_PARAMETER, {}).get("bytes_max", math.inf)
    attaching = state if isinstance(state, AttachingReplayer) else None
    index, term = job.index, job.term
    entries.reverse()
    while entries:
        command, index, term = entries.pop()
        if command[:1] == ENTRY_APPLICATION:
            state.apply(index, term, command[1:])
        elif command[:1] == ENTRY_MEMBERS:
            members = decode_members_entry(index, command)
        elif command != ENTRY_NO_OP and command[:1] != ENTRY_ADMIT:
            raise EntriesUnavailable(f"log entry {index} is of an unknown type")
        room -= len(command) + ENTRY_OVERHEAD_BYTES
        if attaching is not None and attaching.unstored_bytes >= room:
            entries.clear()
    return index, term, members


def _load_base(
    store: SnapshotStore,
    job: SnapshotJob,
    new_replayer: Callable[[dict[str, Any], bytes | None], Replayer],
) -> tuple[attachments.Manifest, Configuration | None, Replayer]:
    """Load the job's previous snapshot, with a copy of its attachments in the temporary directory."""
    if not job.base:
        return (), None, new_replayer(job.parameters, None)
    try:
        manifest, payload = attachments.split_manifest(store.load(job.base)[1])
    except SnapshotFileError as error:
        raise AttachmentsDamaged.because(f"{store.path(job.base)}: {error}") from error
    members, payload = split_snapshot_payload(payload)
    state = new_replayer(job.parameters, payload)
    if manifest:
        directory = store.attachments_path(job.output)
        attachments.clone_directory(
            store.attachments_path(file_name(job.base)), manifest, directory
        )
        cast("AttachingReplayer", state).open_attachments(directory)
    return manifest, members, state
