"""Repair of a node whose snapshot files are damaged, using the leader's snapshot or the node's own intact files.

The journal and the vote are intact, so the node stays a full member of the quorum ("Protocol-Aware Recovery for
Consensus-Based Storage", FAST 2018). Only its state machine is suspended:

    time 0  a read, the scrub (background checksum scan), a snapshot or startup finds damage; the state machine stops serving
    time 1  if the node leads, it proposes nothing more and hands its leadership to a node that is not damaged
    time 2  it asks the leader for a snapshot that is later than its own state, and keeps acknowledging entries
    time 3  the snapshot arrives as any other does (install_snapshot.py), but the journal is kept and replayed onto it

A damaged node waits much longer than healthy nodes before it starts an election. It may have to lead, because a healthy node with a
shorter log cannot get its vote. As the leader, it replicates its log and then transfers leadership.

The fault may be transient, and may have struck every node. So the scrub keeps verifying the node's own files during the repair. If
they are intact, or if the journal still begins at the first entry, the node rebuilds its state without a peer.

Damage is not recorded on disk. After a restart the node finds it again, and until then checksums protect every read.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final, cast

from holdfast_coordinator.raft.core import message_filter
from holdfast_coordinator.raft.core.messages import ENTRY_APPLICATION, RepairRequest
from holdfast_coordinator.raft.core.replica import Damage
from holdfast_coordinator.raft.errors import SnapshotError
from holdfast_coordinator.raft.membership.configuration import split_snapshot_payload
from holdfast_coordinator.raft.ports import RepairableHost
from holdfast_coordinator.raft.snapshot import attachments, snapshots

if TYPE_CHECKING:
    from collections.abc import Generator

    from holdfast_coordinator.raft.core.leadership_transfer import LeadershipTransfer
    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.membership.reconfiguration import Membership
    from holdfast_coordinator.raft.snapshot.snapshots import (
        SnapshotHeader,
        SnapshotInfo,
        SnapshotStore,
    )

log = logging.getLogger("holdfast_coordinator.raft.repair")

WAITING_AFTER_SECONDS: Final = 10.0
"""How long a damaged node receives no snapshot data before it reports that it is waiting for a healthy copy."""

RECHECK_SECONDS: Final = 3.0
"""The delay before a damaged node verifies its own files again, and the minimum pause between two such verifications."""

REMINDER_SECONDS: Final = 60.0
"""The interval at which a damaged node logs that it still waits for a healthy copy."""

WAITING_FOR_COPY: Final = (
    "no healthy copy is reachable. Check this node's disk, and start or reconnect the other nodes: the node resumes by "
    "itself once its own files or a peer's are intact. Keep it running with its data directory, whose journal the cluster needs"
)
_MEMBERS_UNKNOWN: Final = (
    ". The file `members` is unusable too, so this node cannot lead, and may reach only the nodes that its cluster.yml listed "
    "at its start"
)


class StoreRepair:
    """The component that suspends a damaged node's state machine and asks the leader for a snapshot."""

    def __init__(
        self,
        replica: Replica,
        transfer: LeadershipTransfer,
        membership: Membership,
        store: SnapshotStore | None,
    ) -> None:
        self._replica = replica
        self._transfer = transfer
        self._membership = membership
        self._store = store
        self._recheck_at = 0.0
        self._began_at = self._progress_at = self._remind_at = self._request_at = 0.0
        self._asked: set[str] = set()

    @property
    def is_waiting(self) -> bool:
        """Whether this node needs a snapshot to replace its damaged one, and no peer is sending one."""
        replica = self._replica
        silence = replica.clock() - self._progress_at
        return replica.damage is not None and silence >= WAITING_AFTER_SECONDS

    def begin(
        self,
        reason: str,
        *,
        after_index: int = 0,
        knows_members: bool = True,
        is_voluntary: bool = False,
    ) -> None:
        """Suspend the state machine and start repairing its damaged snapshot, unless a repair is in progress.

        Args:
            reason: What is damaged, for the log and for operators.
            after_index: The replacement snapshot must be later than this log index, and later than the last applied entry.
            knows_members: False if the membership was lost with the snapshot file, so that this node must not lead.
            is_voluntary: True if the node is deleting intact files to free disk space. This is not logged or counted as damage.

        Raises:
            SnapshotError: The state machine does not support repair, so the node must stop.
        """
        replica, host = self._replica, self._replica.host
        if replica.damage is not None:
            return
        if self._store is None or not isinstance(host, RepairableHost):
            raise SnapshotError(reason)
        applied = replica.raft.last_applied
        replica.damage = Damage(reason, max(applied, after_index) + 1, applied, knows_members)
        self._began_at = self._progress_at = self._remind_at = replica.clock()
        self.postpone_recheck()
        replica.damage.is_voluntary = is_voluntary
        if not is_voluntary:
            log.error("store_damaged", extra={"reason": reason})
        host.suspend(reason)

    def advance(self) -> None:
        """Transfer leadership if this damaged node leads, or else ask the leader for a snapshot again; called in every tick."""
        replica, now = self._replica, self._replica.clock()
        damage, leader = replica.damage, replica.raft.leader
        if damage is None or now < self._request_at:
            return
        self._request_at = now + replica.config.heartbeat_s
        if replica.raft.is_leader:
            self._transfer.begin()
        elif leader:
            self._asked.add(leader)
            replica.send(leader, RepairRequest(replica.raft.term, damage.index_min))
        if self.is_waiting and now >= self._remind_at:
            self._remind_at = now + REMINDER_SECONDS
            reason = WAITING_FOR_COPY + ("" if damage.knows_members else _MEMBERS_UNKNOWN)
            log.error("store_repair_waiting", extra={"reason": reason})

    def record_progress(self) -> None:
        """Note that a peer has sent a part of a snapshot."""
        self._progress_at = self._replica.clock()

    def on_peer_disconnected(self, peer: str) -> None:
        """Forget that `peer` was asked for a snapshot. A disconnected peer drops the request, and may return downgraded."""
        self._asked.discard(peer)

    def finish(self, peer: str, index: int) -> None:
        """End the repair after the state was restored up to log `index`. `peer` is the source node, possibly this node itself."""
        replica = self._replica
        damage, replica.damage = replica.damage, None
        for name in sorted(self._asked):
            replica.send(name, RepairRequest(replica.raft.term, 0))
        self._asked.clear()
        if damage is not None and damage.is_voluntary:
            return
        replica.stats.repairs += 1
        seconds = round(replica.clock() - self._began_at, 3)
        log.info("store_repaired", extra={"peer": peer, "index": index, "seconds": seconds})

    # Resuming from the node's own files.

    @property
    def damage_to_recheck(self) -> Damage | None:
        """The node's `Damage` record if it is time to check again whether the local files are really corrupt; otherwise None."""
        damage = self._replica.damage
        is_due = damage and not damage.is_voluntary and self._replica.clock() >= self._recheck_at
        return damage if is_due else None

    def postpone_recheck(self, seconds: float = 0.0) -> None:
        """Delay the next check of this damaged node's files by `seconds`, but by at least `RECHECK_SECONDS`."""
        self._recheck_at = self._replica.clock() + max(seconds, RECHECK_SECONDS)

    def can_resume_from(self, info: SnapshotInfo | None) -> bool:
        """Return whether the state can be rebuilt from the snapshot `info` and the local journal.

        If `info` is None, the journal must begin at index 1, and the node must have waited in vain for a peer's snapshot.
        """
        journal = self._replica.journal
        if info is None:
            return journal[0][1] == 1 and self.is_waiting
        return message_filter.has_entry(journal, info.index, info.term)

    def resume(self, snapshot: tuple[SnapshotHeader, bytes] | None) -> Generator[None]:
        """Rebuild the state machine from the verified local `snapshot`, if any, and the journal. Then end the repair.

        The caller must stop iterating this generator if a peer's snapshot ends the repair first.

        Raises:
            SnapshotError: The snapshot cannot be used after all.
        """
        replica, store = self._replica, cast("SnapshotStore", self._store)
        index, members, state, directory = 0, None, None, None
        if snapshot is not None:
            manifest, payload = attachments.split_manifest(snapshot[1])
            index, (members, state) = snapshot[0].info.index, split_snapshot_payload(payload)
            directory = store.attachments_path(snapshots.file_name(index)) if manifest else None
            store.set_newest(*snapshot)
        journal, applied = replica.journal, replica.raft.last_applied
        commands = [command for command, at, _ in journal[:] if index < at <= applied]
        entries = [each[1:] for each in commands if each[:1] == ENTRY_APPLICATION]
        yield from cast("RepairableHost", replica.host).rebuild(state, directory, entries)
        if snapshot is None:
            store.forget_newest()
        knew_members = cast("Damage", replica.damage).knows_members
        replica.raft.advance_to_snapshot(index)
        replica.bytes_since_snapshot = sum(map(len, commands))
        self.finish(replica.config.node, replica.raft.last_applied)
        if not knew_members:
            self._membership.load_from_log(members, journal[:])
