"""A follower's download of the leader's snapshot: responses to the leader, verification, progress logs and disk space checks.

snapshot_transfer.py has the protocol, and install_snapshot.py decides which snapshots are needed and installs them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core.messages import SnapshotChunk, SnapshotOffer, SnapshotResponse
from holdfast_coordinator.raft.errors import NoRoomError, SnapshotFileError
from holdfast_coordinator.raft.ports import COPYING
from holdfast_coordinator.raft.snapshot.disk_room import DiskRoom
from holdfast_coordinator.raft.snapshot.snapshot_transfer import (
    NEEDS_STORE,
    NEEDS_TRIMMED_ENTRIES,
    SnapshotReceiver,
)
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotInfo
from holdfast_coordinator.raft.snapshot.transfer_log import TransferLog
from holdfast_coordinator.raft.storage import disk, journal_files

if TYPE_CHECKING:
    from holdfast_coordinator.raft.core.replica import Damage, Replica
    from holdfast_coordinator.raft.snapshot.repair import StoreRepair
    from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore, SnapshotWriter


class SnapshotDownload:
    """A follower's download of snapshots from the leader. `peer`, `term` and `stamp` are copied from the leader's last message."""

    def __init__(self, replica: Replica, repair: StoreRepair, store: SnapshotStore) -> None:
        self.peer, self.term, self.stamp = "", 0, 0
        self._replica = replica
        self._store = store
        self._receiver = SnapshotReceiver(store)
        self._room = DiskRoom(replica, repair, store, self._receiver.parts)
        self._log: TransferLog | None = None
        self._known_damage: Damage | None = None
        self._stuck_at: int | None = None
        """The commit index when this node last needed a snapshot, or None after cleanup. Passing it makes kept files obsolete."""
        self._is_starting = True

    @property
    def is_checking(self) -> bool:
        """Whether any local file that the download reuses still awaits its checksum check in `check_reused_files`."""
        return self._receiver.parts.is_checking

    @property
    def status(self) -> str | None:
        """A message that gives the download's progress or the disk space that it lacks; None if there is no download."""
        if (log := self._log) is None:
            return self._room.problem
        text = f"{COPYING}: {log.done_bytes / 2**20:.1f} of {log.info.length / 2**20:.1f} MiB"
        checked = self._receiver.parts.checked_bytes
        return (
            f"{text}, and {checked / 2**20:.1f} MiB of reused files verified" if checked else text
        )

    def on_message(
        self, peer: str, message: SnapshotOffer | SnapshotChunk
    ) -> SnapshotWriter | None:
        """Process and answer the leader's snapshot offer or chunk. Return the snapshot once it is complete and verified."""
        replica = self._replica
        self._stuck_at = replica.raft.commit_index
        self._notice_damage()
        try:
            received = (
                self._on_offer(peer, message)
                if isinstance(message, SnapshotOffer)
                else self._on_chunk(message)
            )
            if received is None or self._log is None:
                return None
            self.peer, self.term, self.stamp = peer, message.term, message.stamp
            self._log.record_progress(received, replica.clock())
            complete = self._finish_if_complete()
        except NoRoomError as error:
            self._wait_for_room(error)
            return None
        if complete is not None or self._log is not None:
            self._respond(message.index, received)
        return complete

    def check_reused_files(self) -> SnapshotWriter | None:
        """Hash the next chunk of the local files that the transfer reuses, and return the snapshot once it is fully verified."""
        self._notice_damage()
        try:
            if self.is_checking and (wrong := self._receiver.check_reused_files()):
                self.abandon(f"this node's own copy of {wrong[0]} is wrong, and will be replaced")
            return self._finish_if_complete()
        except NoRoomError as error:
            self._wait_for_room(error)
            return None

    def abandon(self, reason: str) -> None:
        """Abort the snapshot download in progress, if any, and keep the received files for the next download."""
        log, self._log = self._log, None
        if log is not None:
            log.record_interruption(reason)
        self._receiver.discard()

    def distrust(self, reason: str) -> None:
        """End the transfer in progress, and require every local file to be hashed again before a transfer reuses it."""
        self.abandon(reason)
        self._receiver.parts.distrust()

    def on_installed(self) -> None:
        """Clear the cache of downloaded files after their snapshot is installed, unless another download has begun."""
        self._stuck_at = self._replica.raft.commit_index
        if self._log is None:
            self._clean_up()

    def run_housekeeping(self) -> None:
        """Cancel the download if this node has caught up from the log. On a damaged node, check whether the disk is nearly full."""
        damage, commit_index = self._replica.damage, self._replica.raft.commit_index
        if self._is_starting:
            self._is_starting, self._stuck_at = False, commit_index
        if damage is not None:
            needed = self._receiver.remaining_bytes + disk.SPARE_BYTES + journal_files.RESERVE_BYTES
            damage.is_disk_full = self._store.free_bytes() < needed
        elif self._stuck_at is not None and commit_index > self._stuck_at:
            self.abandon("this node has caught up from the leader's journal")
            self._clean_up()

    def close(self) -> None:
        """Close the files of a partly received snapshot."""
        self._receiver.close()

    def _on_offer(self, peer: str, offer: SnapshotOffer) -> int | None:
        info = SnapshotInfo(offer.index, offer.last_term, offer.length, offer.digest)
        if self._log is not None and self._log.info != info:
            who = "the leader" if peer == self.peer else "a new leader"
            self.abandon(f"{who} offers another snapshot; the files that both share are kept")
        if self._log is None:
            if not self._room.may_receive():
                return None
            reason = NEEDS_TRIMMED_ENTRIES if self._replica.damage is None else NEEDS_STORE
            self._log = TransferLog("in", peer, info, self._replica.clock(), reason)
        return self._receiver.accept_offer(info)

    def _on_chunk(self, chunk: SnapshotChunk) -> int | None:
        received = self._receiver.receive_chunk(chunk.index, chunk.offset, chunk.data)
        if received is None and not self._receiver.has_skipped(chunk.index, chunk.offset):
            self._replica.count_dropped_message("piece of a snapshot out of order")
        return received

    def _finish_if_complete(self) -> SnapshotWriter | None:
        if (log := self._log) is None:
            return None
        try:
            complete = self._receiver.finish_if_complete()
        except SnapshotFileError as error:
            self.abandon(str(error))
            self._replica.count_dropped_message("snapshot that is not what was offered")
            self._respond(log.info.index, 0, refused=True)
            return None
        if complete is not None:
            self._log = None
            log.record_end(self._replica.clock(), self._receiver.copied_bytes)
        return complete

    def _respond(self, index: int, received: int, *, refused: bool = False) -> None:
        response = SnapshotResponse(self.term, self.stamp, index, received, refused)
        self._replica.send(self.peer, response)

    def _wait_for_room(self, error: NoRoomError) -> None:
        if self._log is not None:
            has_write_failed = error.__cause__ is not None
            self._room.begin_waiting(self._log.info.length, has_write_failed=has_write_failed)
        self.abandon(str(error))

    def _notice_damage(self) -> None:
        damage = self._replica.damage
        if damage is not None and damage is not self._known_damage and not damage.is_voluntary:
            self._known_damage = damage
            self.distrust("this node's store is damaged")

    def _clean_up(self) -> None:
        self._stuck_at = None
        self._receiver.discard_everything()
        self._room.reset()
