"""At a start: finds the snapshot from which the journal continues, and repairs what a crash left half done.

What a crash can leave behind, and what the start does with it (D1, D8, D16):

    taking      time 0  a compactor fills a temporary file         -> removed
                time 1  the file gets its final name               -> used; the journal still reaches back
                time 2  the journal is cut                         -> used
                time 3  the older snapshot is removed              -> removed here
    installing  time 0  pieces arrive in a temporary file          -> removed
                time 1  the file gets its final name               -> the journal ends before it, or
                                                                      contradicts it: reset to it here
                time 2  the journal is reset to it                 -> used
                time 3  the leader gets the acknowledgement

So the last entry of a snapshot that was taken from this journal is always in the journal. For a snapshot from a leader it may be
missing; the snapshot then determines what is committed. Anything else is a loss, and the node does not start.

This module does not know the peers, nor what the state means.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from holdfast_coordinator.raft.core import message_filter as shield
from holdfast_coordinator.raft.core.messages import ENTRY_NO_OP
from holdfast_coordinator.raft.errors import SnapshotError
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotFileError, SnapshotInfo

if TYPE_CHECKING:
    from holdfast_coordinator.raft.snapshot.snapshots import Header, SnapshotStore

log = logging.getLogger("holdfast_coordinator.raft.recovery")

_ADVICE = (
    "Nothing was changed. Restore the data directory from a copy made after this node last ran, or put "
    "the node back as a new one with an empty data directory"
)


@dataclass(frozen=True, slots=True)
class Restored:
    """The state that the journal continues from."""

    info: SnapshotInfo
    payload: bytes


def recover(journal: Any, store: SnapshotStore) -> Restored | None:
    """Make journal and snapshots agree, durably; None: the journal has the whole history.

    An invalid snapshot is skipped only if an older one, or none, together with an unbroken journal gives the same state. Raises
    SnapshotError otherwise, and changes nothing then.
    """
    damaged: list[str] = []
    for index in store.indices():
        try:
            header, payload = store.load(index)
        except SnapshotFileError as unreadable:
            damaged.append(f"{store.path(index)}: {unreadable}")
            continue
        _reconcile(journal, store, header, damaged)
        _tell(damaged)
        store.use(header.info)
        store.drop_older()
        store.drop_temporaries()
        return Restored(header.info, payload)
    if damaged and not (len(journal) and journal[0][1] == 1):
        raise SnapshotError(f"{damaged[0]}; the journal does not reach back before it. {_ADVICE}")
    if len(journal) and journal[0][1] > 1:
        raise SnapshotError(
            f"the journal in {store.path(1).parent} begins at entry {journal[0][1]}, and the snapshot of "
            f"what was before is missing. {_ADVICE}"
        )
    _tell(damaged)
    store.drop_temporaries()
    return None


def reset(journal: Any, info: SnapshotInfo) -> None:
    """Reset the log to the end of the snapshot. A placeholder represents it, which is never sent and never applied; pysyncobj
    reads only its index and term. Durable when this returns."""
    journal.clear()
    journal.add(ENTRY_NO_OP, info.index, info.term)
    journal.setRaftCommitIndex(info.index)
    journal.sync()


def _reconcile(journal: Any, store: SnapshotStore, header: Header, damaged: list[str]) -> None:
    info = header.info
    where = store.path(info.index)
    because = f" ({damaged[0]})" if damaged else ""
    if not len(journal):
        raise SnapshotError(
            f"{where} is there, but the journal beside it is not, and with it this node's vote. {_ADVICE}"
        )
    first, last = journal[0][1], shield.last_index(journal)
    if first > info.index:
        raise SnapshotError(
            f"the journal begins at entry {first}, but the newest usable snapshot, {where}, ends at "
            f"entry {info.index}{because}. {_ADVICE}"
        )
    if info.index <= last and shield.term_at(journal, info.index) == info.term:
        return
    if not header.installed or damaged:
        found = f"ends at entry {last}" if info.index > last else "contradicts its last entry"
        raise SnapshotError(
            f"{where} was made of this journal, which now {found}{because}. {_ADVICE}"
        )
    log.info("finishing the interrupted installation of %s", where)
    reset(journal, info)


def _tell(damaged: list[str]) -> None:
    for what in damaged:
        log.error("a damaged snapshot is passed over, because the journal reaches back: %s", what)
