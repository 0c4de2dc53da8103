"""What a follower does when the leader's snapshot does not fit on its disk.

The follower stops the transfer and ignores snapshot offers, so the leader sends no data. It waits for background file deletions to
finish, and then takes one of two actions:

* If deleting the node's own RocksDB files (the record store) would make enough room, the node deletes them. They are outdated or
  damaged, and no quorum depends on them. The node keeps its journal and its vote, and waits for the snapshot as a damaged node does
  (repair.py), even after a crash.
* Otherwise the record store stays, and the node says how much space it needs. It continues once that space is free.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.ports import RepairableHost
from holdfast_coordinator.raft.storage import disk

if TYPE_CHECKING:
    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.snapshot.received_parts import ReceivedParts
    from holdfast_coordinator.raft.snapshot.repair import StoreRepair
    from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore

log = logging.getLogger("holdfast_coordinator.raft.transfer")

LOOK_SECONDS: Final = 1.0
"""The interval at which a follower that lacks room for the leader's snapshot measures its free disk space."""

RETRY_SECONDS: Final = 60.0
"""The initial, doubling delay until a follower without room retries the transfer, since a snapshot may shrink or a quota rise."""
RETRY_SECONDS_MAX: Final = 600.0

SLACK_BYTES: Final = 512 << 10
"""The tolerance in comparisons of free disk space, which is needed because files occupy whole blocks."""

GIVEN_UP: Final = "the outdated store was removed to make room for the leader's snapshot"


@dataclass(slots=True)
class _Shortage:
    """A lack of disk space for a snapshot of `length` bytes.

    `unusable_bytes` is the space that was reported as free when a write failed, for example because of a quota.
    """

    length: int
    unusable_bytes: int
    look_at: float
    retry_at: float
    free_bytes: int
    is_logged: bool = False


class DiskRoom:
    """The follower's component that frees disk space for the leader's snapshot, or waits until there is enough space."""

    def __init__(
        self, replica: Replica, repair: StoreRepair, store: SnapshotStore, parts: ReceivedParts
    ) -> None:
        self.problem: str | None = None
        """A message that says how much disk space an operator must free, or None if no operator is needed."""
        self._replica = replica
        self._repair = repair
        self._store = store
        self._parts = parts
        self._shortage: _Shortage | None = None
        self._retry_seconds = RETRY_SECONDS

    def begin_waiting(self, length: int, *, has_write_failed: bool) -> None:
        """Note that the transfer of a snapshot of `length` bytes was stopped for lack of space."""
        if not self._parts.is_prepared:
            self._parts.clear()  # they take the room of the payload, and may all be useless
        now, free = self._replica.clock(), self._store.free_bytes()
        unusable = free if has_write_failed else 0
        retry_at = now + self._retry_seconds
        self._shortage = _Shortage(length, unusable, now + LOOK_SECONDS, retry_at, free - unusable)

    def reset(self) -> None:
        """Stop waiting for disk space, because the node no longer needs a snapshot."""
        self._shortage, self.problem, self._retry_seconds = None, None, RETRY_SECONDS

    def may_receive(self) -> bool:
        """Return whether a snapshot offer may be accepted now. If disk space is still short, try to free some."""
        shortage, now = self._shortage, self._replica.clock()
        if shortage is None:
            return True
        if now < shortage.look_at:
            return False
        shortage.look_at = now + LOOK_SECONDS
        before = shortage.free_bytes
        free = shortage.free_bytes = max(0, self._store.free_bytes() - shortage.unusable_bytes)
        needed = shortage.length - self._parts.measure_kept_bytes() + disk.SPARE_BYTES + SLACK_BYTES
        missing = needed - free
        if missing <= 0 or now >= shortage.retry_at:
            if missing > 0:
                self._retry_seconds = min(2 * self._retry_seconds, RETRY_SECONDS_MAX)
            self._shortage = self.problem = None
            return True
        if free < before + SLACK_BYTES:
            self._make_room(shortage, missing)
        return False

    def _make_room(self, shortage: _Shortage, missing_bytes: int) -> None:
        can_give_up = isinstance(self._replica.host, RepairableHost)
        outdated_bytes = self._parts.measure_outdated_bytes() if can_give_up else 0
        if outdated_bytes >= missing_bytes:
            self._repair.begin(GIVEN_UP, is_voluntary=True)
            self._store.remove_all_attachments()
            self.problem = None
            fields = {"bytes": outdated_bytes, "missing_bytes": missing_bytes}
            log.warning("store_removed_to_make_room", extra=fields)
            return
        if shortage.free_bytes < disk.SPARE_BYTES:
            self._parts.clear()  # the journal comes first
        missing_bytes -= outdated_bytes
        self.problem = (
            f"the leader's snapshot needs {-(-missing_bytes >> 20)} MiB more on the disk of {self._store.parts_path.parent}; "
            "enlarge that disk or remove other programs' files from it, and the node continues by itself. Keep its data "
            "directory, which holds its journal and its vote"
        )
        if not shortage.is_logged:
            shortage.is_logged = True
            fields = {"bytes": shortage.length, "missing_bytes": missing_bytes}
            log.error("snapshot_does_not_fit", extra={**fields, "reason": self.problem})
