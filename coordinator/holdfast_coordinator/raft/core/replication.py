"""The leader's side of log replication: proposals, appends, acknowledgements and snapshot offers.

pysyncobj decides which entries each peer needs and which are committed. This module adds:

* Flow control: sending pauses for a peer that has a full buffer, has used its budget for this tick, or needs a
  snapshot.
* An acknowledgement counts only in its own term, only for entries that were sent, and only from an admitted data
  directory (D3, D20, D37).
* A peer that lacks entries that it has acknowledged is refused, because its data directory was rolled back.
* A quorum of followers can commit entries that the leader's disk still lacks. An append states their number, because followers keep
  evidence of that disk (`membership.rollback`).
* An entry is taken from the host in the same step that appends it (D35).
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from holdfast_coordinator.raft.core import message_filter
from holdfast_coordinator.raft.core.messages import (
    ENTRY_APPLICATION,
    ENTRY_NO_OP,
    Ack,
    Append,
    RepairRequest,
    SnapshotResponse,
)
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.snapshot.snapshot_transfer import SnapshotSender

if TYPE_CHECKING:
    from collections.abc import Collection

    from holdfast_coordinator.raft.core.confirmation import ReadConfirmation
    from holdfast_coordinator.raft.core.leadership_transfer import LeadershipTransfer
    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.membership.new_directories import NewDirectories
    from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore

REPLICATION_BYTES_PER_TICK = 4 * 2**20
"""Maximum bytes queued for one peer per tick, so that a lagging peer's backlog is not in memory at once."""

COMMIT_NOTICE_DELAY_SECONDS = 0.01
"""Maximum time that the leader delays a commit notification in order to combine it with the next append.

This is several times what a nearby client needs for its next request, even on a slow disk. Only clients that watch
events on a follower notice the delay.
"""


class Replication:
    """The leader's component that proposes entries, paces appends and validates acknowledgements.

    `snapshots` is None if the node keeps no snapshots.
    """

    def __init__(
        self,
        replica: Replica,
        new_directories: NewDirectories,
        transfer: LeadershipTransfer,
        snapshots: SnapshotStore | None,
        reads: ReadConfirmation,
    ) -> None:
        self._replica = replica
        self._new_directories = new_directories
        self._transfer = transfer
        self._reads = reads
        self._snapshots = (
            None if snapshots is None else SnapshotSender(snapshots, replica.config.heartbeat_s)
        )
        self._appends: list[tuple[str, Append]] = []
        self._append_bytes: Counter[str] = Counter()
        self._paused: set[str] = set()
        """Peers that have used their replication budget for this tick."""
        self._blocked: set[str] = set()
        """Peers whose send buffers are full."""
        self._deferred: set[str] = set()
        """Peers that wait for a snapshot, or for the commit of their own removal."""
        self._reset_stamp: dict[str, int] = {}
        self._probe_stamp: dict[str, int] = {}
        """For each peer that asked for entries that it had acknowledged: the stamp of the next append that it must accept, or 0."""
        self.commit_notice_deadline = float("inf")
        """The time by which the leader must send its new commit index to the followers."""
        self._is_commit_notice_due = False
        """Whether this tick must send the followers a commit index that advanced in an earlier tick."""
        self._peers_awaiting_commit: Collection[str] = ()
        """Peers at which clients wait for entries committed since the last append."""

    # Appends.

    def queue_append(self, peer: str, message: dict[str, Any]) -> None:
        """Queue an append or heartbeat from pysyncobj, subject to flow control."""
        entries, replica = message["entries"], self._replica
        if entries and replica.is_entry_withheld(peer, entries[-1][1]):
            entries = [entry for entry in entries if not replica.is_entry_withheld(peer, entry[1])]
            replica.raft.next_index[replica.peers[peer]] = replica.configuration.index
            self._deferred.add(peer)
            replica.port.mark_disconnected(peer)
        sent = tuple([(term, command) for command, _, term in entries])
        append = self._build_append(message["prevLogIdx"], message["prevLogTerm"], sent)
        self._appends.append((peer, append))
        if self._probe_stamp.get(peer) == 0 and (
            append.prev_index <= replica.raft.match_index[replica.peers[peer]]
        ):
            self._probe_stamp[peer] = append.stamp
        self._append_bytes[peer] += sum([len(entry[0]) for entry in entries])
        if self._append_bytes[peer] > REPLICATION_BYTES_PER_TICK:
            # pysyncobj keeps queueing appends for as long as it considers the peer connected.
            self._paused.add(peer)
            replica.port.mark_disconnected(peer)

    @property
    def is_idle(self) -> bool:
        """Whether there is nothing to drain and no peer to resume, as in most rounds."""
        return not (self._appends or self._append_bytes or self._paused or self._deferred)

    def drain_queued_appends(self) -> list[tuple[str, Append]]:
        """Return and clear the queued appends, and reset each peer's replication budget."""
        appends, self._appends = self._appends, []
        self._append_bytes.clear()
        return appends

    def resume_paused_peers(self) -> None:
        """Resume replication to the peers paused in this tick, after their appends were sent."""
        replica = self._replica
        for peer in self._paused - self._blocked:
            replica.port.mark_connected(peer)
            replica.raft.replicate_soon()
        self._paused.clear()
        for peer in self._deferred - self._blocked:
            # Wait for the next heartbeat or proposal: the peer can accept no entries yet.
            replica.port.mark_connected(peer)
        self._deferred.clear()

    def pause_peer(self, peer: str) -> None:
        """Pause replication to a peer whose send buffer is full."""
        self._blocked.add(peer)
        self._replica.port.mark_disconnected(peer)

    def resume_peer(self, peer: str) -> bool:
        """Resume replication to a peer whose send buffer has drained; return False if it was not blocked."""
        if peer not in self._blocked:
            return False
        self._blocked.discard(peer)
        self._replica.port.mark_connected(peer)
        self._replica.raft.replicate_soon()
        return True

    def on_peer_disconnected(self, peer: str) -> None:
        """Discard a disconnected peer's queued appends, snapshot transfer and flow control state."""
        for peers in (self._paused, self._blocked, self._deferred, self._replica.damaged_peers):
            peers.discard(peer)
        self._probe_stamp.pop(peer, None)
        if self._snapshots is not None:
            self._snapshots.cancel(peer)
        self._appends = [item for item in self._appends if item[0] != peer]

    # Acknowledgements.

    def on_ack(self, peer: str, ack: Ack) -> None:
        """Validate a follower's acknowledgement, pass it to pysyncobj, and backtrack if the append was rejected."""
        replica, raft = self._replica, self._replica.raft
        if ack.term > raft.term:
            return replica.adopt_term(peer, ack.term)
        if ack.term < raft.term or not raft.is_leader:
            return replica.count_dropped_message("ack of an older term")
        last_index = message_filter.last_index(replica.journal)
        if ack.stamp > replica.stamp or (ack.success and ack.next_index > last_index + 1):
            return replica.count_dropped_message("ack of what was never sent")
        node, next_index, heard_at = replica.peers[peer], raft.next_index, raft.heard_at
        match_index = raft.match_index[node]
        if ack.reset and self._probe_stamp.get(peer) == ack.stamp > 0:
            return self._new_directories.on_acknowledged_entries_lost(peer)
        # After a gap, a follower rejects every append in flight. Only the first rejection moves the leader back.
        reset = ack.reset and ack.stamp > self._reset_stamp.get(peer, -1)
        counts = self._new_directories.can_count_ack(
            peer, ack.next_index - 1 if ack.success else match_index
        )
        if ack.success and not counts:
            # The peer keeps receiving appends, but counts towards neither commits nor the leader's lease (D37).
            next_index[node] = max(next_index[node], ack.next_index)
            return self._finish_snapshot_transfer(peer, ack.next_index - 1)
        next_before, heard_before = next_index[node], heard_at[node]
        message = {"next_node_idx": ack.next_index, "reset": False, "success": ack.success}
        replica.port.deliver(peer, {"type": "next_node_idx", **message})
        # pysyncobj rewinds to the acknowledged entry, which would resend the appends in flight.
        next_index[node] = max(next_before, next_index[node])
        # pysyncobj also treats every response as fresh, even one that was buffered for minutes (D20).
        sent_at = ack.stamp / 1_000_000 if counts else heard_before
        heard_at[node] = max(heard_before, sent_at)
        if ack.success:
            self._finish_snapshot_transfer(peer, ack.next_index - 1)
            self._reads.on_ack(peer, ack.stamp)
        if reset:
            self._reset_stamp[peer] = replica.stamp
            matches = raft.match_index[node]
            next_index[node] = message_filter.next_index_after_rejection(ack, matches, last_index)
            if ack.next_index <= matches:
                # Not yet proof of a loss: a follower with a conflict also asks for a whole term again (D22).
                self._probe_stamp[peer] = 0
            raft.replicate_soon()
        return None

    def on_became_leader(self) -> None:
        """Forget the append rejections of earlier terms when this node becomes leader."""
        self._reset_stamp.clear()
        self._probe_stamp.clear()
        self._replica.damaged_peers.clear()

    # Snapshots, for peers that are damaged, or whose next entry the log no longer has.

    @property
    def wanted_snapshot_index(self) -> int:
        """The log index that this leader's next snapshot must reach to serve a waiting peer, or 0 if no peer is waiting."""
        return 0 if self._snapshots is None else self._snapshots.wanted_index

    def offer_snapshot(self, peer: str) -> None:
        """Offer a snapshot to a peer whose next entry was compacted away.

        The peer is marked as disconnected for the rest of the tick; otherwise pysyncobj would repeat the request in a
        loop.
        """
        self._deferred.add(peer)
        self._replica.port.mark_disconnected(peer)
        self._send_offer_if_due(peer, 0)

    def on_repair_request(self, peer: str, request: RepairRequest) -> None:
        """Offer a snapshot to a damaged follower, or end the transfer if `request` is a cancellation. Log replication goes on."""
        replica, raft = self._replica, self._replica.raft
        if request.term > raft.term:
            return replica.adopt_term(peer, request.term)
        if not request.index_min:
            if peer in replica.damaged_peers:
                replica.damaged_peers.remove(peer)
                self._finish_snapshot_transfer(peer, raft.commit_index)
            return None
        if request.term < raft.term or not raft.is_leader:
            return replica.count_dropped_message("request for a repair of an older term")
        replica.damaged_peers.add(peer)
        return self._send_offer_if_due(peer, request.index_min)

    def _send_offer_if_due(self, peer: str, index_min: int) -> None:
        replica, sender = self._replica, self._snapshots
        if sender is None or replica.damage is not None:
            return replica.count_dropped_message("outgoing")
        offer = sender.next_offer(
            peer,
            term=replica.raft.term,
            index_min=index_min,
            now=replica.clock(),
            new_stamp=replica.next_timestamp,
        )
        if offer is not None:
            replica.send(peer, offer)
        elif message_filter.last_index(replica.journal) + 1 == sender.wanted_index:
            replica.append_internal_entry(ENTRY_NO_OP)  # a quiet log has no later snapshot
        return None

    def on_snapshot_response(self, peer: str, response: SnapshotResponse) -> None:
        """Handle a follower's snapshot progress report by sending the next chunks."""
        replica, raft = self._replica, self._replica.raft
        if response.term > raft.term:
            return replica.adopt_term(peer, response.term)
        if response.term < raft.term or not raft.is_leader or self._snapshots is None:
            return replica.count_dropped_message("answer about a snapshot of an older term")
        if response.stamp > replica.stamp:
            return replica.count_dropped_message("ack of what was never sent")
        # The peer is alive, although it acknowledges nothing yet (D20).
        node = replica.peers[peer]
        if self._new_directories.can_count_ack(peer, raft.match_index[node]):
            raft.heard_at[node] = max(raft.heard_at[node], response.stamp / 1_000_000)
        if response.refused:
            return self._snapshots.on_refusal(peer, response.index, replica.clock())
        for chunk in self._snapshots.next_chunks(
            peer, response, term=raft.term, new_stamp=replica.next_timestamp
        ):
            replica.send(peer, chunk)
        return None

    def is_joining(self, peer: str) -> bool:
        """Return whether a peer is actively receiving this leader's snapshot, or has just installed it."""
        return self._snapshots is not None and self._snapshots.is_joining(
            peer, self._replica.clock()
        )

    def cancel_stalled_transfers(self) -> None:
        """Cancel stalled transfers of outdated snapshots, so that the disk space of those snapshots is freed."""
        if self._snapshots is not None:
            self._snapshots.cancel_stalled_transfers(self._replica.clock())

    def cancel_snapshot_transfers(self) -> None:
        """Cancel all outgoing snapshot transfers, which are valid for only one leader and term."""
        if self._snapshots is not None:
            self._snapshots.cancel_all_transfers()

    def _finish_snapshot_transfer(self, peer: str, index: int) -> None:
        """End the snapshot transfer to `peer` if its log, now at `index`, has caught up. A transfer to a damaged peer continues."""
        if peer in self._replica.damaged_peers:
            return
        if self._snapshots is not None and self._snapshots.finish_if_caught_up(peer, index):
            self._replica.stats.snapshots_sent += 1

    # Proposals, and the commit index.

    def append_pending_entries(self) -> None:
        """Append the host's pending entries to the leader's log, and replicate them."""
        replica, raft = self._replica, self._replica.raft
        config = replica.config
        last = last_before = message_filter.last_index(replica.journal)
        limit = raft.commit_index + config.max_uncommitted_entries
        while last < limit and not self._transfer.is_in_progress and replica.damage is None:
            payload = replica.host.next_entry_payload(raft.term)
            if payload is None:
                break
            if len(payload) > config.max_entry_bytes:
                raise EngineFailure(
                    f"an entry of {len(payload)} bytes was proposed; the limit is "
                    f"{config.max_entry_bytes}"
                )
            last = raft.append_command(ENTRY_APPLICATION + payload)
        if last > last_before or self._is_commit_notice_due:
            self.commit_notice_deadline = float("inf")
            raft.send_appends()
        elif self._peers_awaiting_commit:
            self._send_commit_notice()
        self._peers_awaiting_commit = ()

    def _build_append(
        self, prev_index: int, prev_term: int, entries: tuple[tuple[int, bytes], ...]
    ) -> Append:
        """Build an append, which also says how many committed entries this leader has not stored."""
        replica, raft = self._replica, self._replica.raft
        commit_index, durable_index = raft.commit_index, replica.journal.durable_index
        unstored, stamp = max(commit_index - durable_index, 0), replica.next_timestamp()
        wants_ack = self._reads.is_awaited
        return Append(
            raft.term, commit_index, prev_index, prev_term, stamp, entries, unstored, wants_ack
        )

    def _send_commit_notice(self) -> None:
        """Send the commit index to the up-to-date peers at which clients are waiting."""
        replica, raft = self._replica, self._replica.raft
        _, last, last_term = replica.journal[-1]
        for name in sorted(self._peers_awaiting_commit):
            peer = replica.peers.get(name)
            if peer is not None and peer in raft.connected and raft.next_index[peer] == last + 1:
                self._appends.append((name, self._build_append(last, last_term, ())))
        self.commit_notice_deadline = replica.clock() + COMMIT_NOTICE_DELAY_SECONDS

    def schedule_commit_notice(self, awaited_at: Collection[str]) -> None:
        """Schedule the notification of followers about newly committed entries.

        A client often sends its next request right after a response, so the leader briefly waits for the next append,
        which carries the commit index anyway. That halves the messages. The peers in `awaited_at` have waiting clients
        and are notified in this round; if the round is already over, all peers are notified in the next.
        """
        self._peers_awaiting_commit = awaited_at
        by = self._replica.clock() + (0.0 if awaited_at else COMMIT_NOTICE_DELAY_SECONDS)
        self.commit_notice_deadline = min(self.commit_notice_deadline, by)

    def update_commit_notice_due(self) -> None:
        """Decide whether this tick must send a delayed commit notification."""
        self._is_commit_notice_due = self.commit_notice_deadline <= self._replica.clock()
