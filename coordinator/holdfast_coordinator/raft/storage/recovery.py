"""Crash recovery at startup: selects a snapshot and reconciles the journal with it.

Each point at which a crash can occur, and how startup handles it (D1, D8 and D16 in docs/internals/engine.md):

    taking      time 0  a compactor fills a temporary file         -> removed
                time 1  the file gets its final name               -> used; the journal is untrimmed
                time 2  the journal is trimmed                     -> used
                time 3  the older snapshot is removed              -> removed here
    installing  time 0  chunks arrive in a temporary file          -> removed
                time 1  the file gets its final name               -> the journal ends before it, or
                                                                      contradicts it: reset to it here
                time 2  the journal is reset to it                 -> used
                time 3  the leader gets the acknowledgement

The last entry of a locally taken snapshot is therefore always in the journal. That of a leader's snapshot may be
missing, in which case the snapshot determines what is committed. Any other state means data loss, and stops startup.

If only the snapshot is damaged or missing, the journal and the vote are still this node's whole Raft state. The node may then
start, and fetch a snapshot from a peer (snapshot/repair.py).
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from holdfast_coordinator.raft.core import message_filter
from holdfast_coordinator.raft.core.messages import ENTRY_NO_OP
from holdfast_coordinator.raft.errors import REPLACEMENT_ADVICE, SnapshotError
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotFileError, SnapshotInfo

if TYPE_CHECKING:
    from holdfast_coordinator.raft.snapshot.snapshots import SnapshotHeader, SnapshotStore

log = logging.getLogger("holdfast_coordinator.raft.recovery")

_RECOVERY_ADVICE = (
    "Nothing was changed. Restore the data directory from a copy made after this node last ran. Or, "
    + REPLACEMENT_ADVICE
)


@dataclass(frozen=True, slots=True)
class RestoredSnapshot:
    """The snapshot loaded at startup, from which the journal continues."""

    header: SnapshotHeader
    payload: bytes
    replaces_journal: bool = False
    """Whether the snapshot's installation was interrupted, so that the journal still holds the superseded log."""

    @property
    def info(self) -> SnapshotInfo:
        """The snapshot's log position, length and digest."""
        return self.header.info


@dataclass(frozen=True, slots=True)
class DamagedSnapshot:
    """A description of a snapshot that startup found damaged or missing, while the log after the snapshot is intact."""

    index: int
    """The index of the snapshot's last entry or, if the snapshot file is missing, of the journal's first entry."""
    reason: str
    payload: bytes | None
    """The whole payload if only attachments are damaged; otherwise a payload with just the membership, or None if that is lost."""


def find_repairable_damage(journal: Any, store: SnapshotStore) -> DamagedSnapshot | None:
    """Check the snapshot that precedes `journal`, and describe any damage that a peer's snapshot could repair. Change no file.

    Returns:
        None if that snapshot is intact, or if the journal has lost entries, which no peer's snapshot can make up for.
    """
    index = next(iter(store.snapshot_indices()), 0)
    if not len(journal) or index > message_filter.last_index(journal):
        return None
    if index < (first := journal[0][1]):
        return (
            DamagedSnapshot(first, _describe_missing_snapshot(store, first), None)
            if first > 1
            else None
        )
    payload = None
    try:
        payload = store.load(index, checks_attachments=False)[1]
        store.load(index)
    except SnapshotFileError as error:
        return DamagedSnapshot(index, f"{store.path(index)}: {error}", payload)
    return None


def recover_from_snapshot(journal: Any, store: SnapshotStore) -> RestoredSnapshot | None:
    """Load the snapshot that `select_snapshot` chooses, durably reconcile the journal with it, and remove unused files."""
    restored = select_snapshot(journal, store)
    if restored is not None:
        store.set_newest(restored.header, restored.payload)
        if restored.replaces_journal:
            log.info(
                "finishing the interrupted installation of %s", store.path(restored.info.index)
            )
            reset_log_to_snapshot(journal, restored.info)
    store.remove_temporary_files()
    store.remove_orphaned_attachments()
    store.remove_older_snapshots()
    return restored


def select_snapshot(journal: Any, store: SnapshotStore) -> RestoredSnapshot | None:
    """Load the newest usable snapshot and check it against the journal, without changing any file.

    A damaged snapshot is skipped only if the journal can rebuild the same state from an older snapshot or from entry 1.

    Returns:
        The snapshot, or None if the journal holds the whole history.

    Raises:
        SnapshotError: The state cannot be rebuilt. No file was changed.
    """
    damaged: list[str] = []
    for index in store.snapshot_indices():
        try:
            header, payload = store.load(index)
        except SnapshotFileError as unreadable:
            damaged.append(f"{store.path(index)}: {unreadable}")
            continue
        is_continued = _is_continued_by_journal(journal, store, header, damaged)
        _log_damaged_snapshots(damaged)
        return RestoredSnapshot(header, payload, replaces_journal=not is_continued)
    if damaged and not (len(journal) and journal[0][1] == 1):
        raise SnapshotError(
            f"{damaged[0]}; the journal no longer has the entries needed to rebuild this snapshot. {_RECOVERY_ADVICE}"
        )
    if len(journal) and journal[0][1] > 1:
        raise SnapshotError(
            f"{_describe_missing_snapshot(store, journal[0][1])}. {_RECOVERY_ADVICE}"
        )
    _log_damaged_snapshots(damaged)
    return None


def reset_log_to_snapshot(journal: Any, info: SnapshotInfo) -> None:
    """Replace the whole log, durably, with one placeholder for the snapshot's last entry.

    The placeholder is never sent or applied; pysyncobj reads only its index and term.
    """
    journal.clear()
    journal.add(ENTRY_NO_OP, info.index, info.term)
    journal.setRaftCommitIndex(info.index)
    journal.sync()


def _is_continued_by_journal(
    journal: Any, store: SnapshotStore, header: SnapshotHeader, damaged: list[str]
) -> bool:
    """Return whether the journal has the snapshot's last entry; raise `SnapshotError` if no crash explains its absence."""
    info = header.info
    where = store.path(info.index)
    because = f" ({damaged[0]})" if damaged else ""
    if not len(journal):
        raise SnapshotError(
            f"snapshot {where} exists, but the journal is missing, and with it this node's vote. {_RECOVERY_ADVICE}"
        )
    first, last = journal[0][1], message_filter.last_index(journal)
    if first > info.index:
        raise SnapshotError(
            f"the journal begins at entry {first}, but the newest usable snapshot, {where}, ends at "
            f"entry {info.index}{because}. {_RECOVERY_ADVICE}"
        )
    if message_filter.has_entry(journal, info.index, info.term):
        return True
    if not header.installed or damaged:
        found = f"ends at entry {last}" if info.index > last else "contradicts its last entry"
        raise SnapshotError(
            f"snapshot {where} was taken from this journal, which now {found}{because}. {_RECOVERY_ADVICE}"
        )
    return False


def _describe_missing_snapshot(store: SnapshotStore, first_index: int) -> str:
    return (
        f"the journal in {store.path(1).parent} begins at entry {first_index}, and the snapshot of the earlier entries is "
        "missing"
    )


def _log_damaged_snapshots(damaged: list[str]) -> None:
    for problem in damaged:
        log.error("skipping a damaged snapshot and replaying the journal instead: %s", problem)
