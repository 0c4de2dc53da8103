"""Replication, the leader's side: propose entries, send appends or a snapshot, take in acknowledgements.

pysyncobj decides what each peer needs and what is committed. Here is what it lacks:

* Flow control: nothing more is sent to a peer whose connection is full, that got its share of this tick, or that needs a snapshot.
* An acknowledgement counts only in the term in which it was made, only for what was sent, and only from a data
  directory that belongs to the cluster (D3, D20, D37).
* Entries are taken from the host in the step that appends them (D35).

Not known here: what a follower does with an append (`follower`), or with a snapshot (`install_snapshot`).
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from holdfast_coordinator.raft.core import message_filter as shield
from holdfast_coordinator.raft.core.messages import (
    ENTRY_OWN,
    Ack,
    Append,
    SnapshotAnswer,
)
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.snapshot.snapshot_transfer import SnapshotSender

if TYPE_CHECKING:
    from collections.abc import Collection

    from holdfast_coordinator.raft.core.leadership_transfer import LeadershipTransfer
    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.membership.admission import Admission
    from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore

REPLICATION_BYTES_PER_TICK = 4 * 2**20
"""What may be queued for one peer in one tick. A peer that is far behind gets the rest when this
much has left, instead of its whole backlog in memory at once."""

COMMIT_TOLD_WITHIN_SECONDS = 0.01
"""Several times what a caller on the same network needs to ask again, also on a slow disk. Only those who watch events at another
node wait for it."""


class Replication:
    """`snapshots`: None if none are kept."""

    def __init__(
        self,
        replica: Replica,
        admission: Admission,
        transfer: LeadershipTransfer,
        snapshots: SnapshotStore | None,
    ) -> None:
        self._replica = replica
        self._admission = admission
        self._transfer = transfer
        self._snapshots = (
            None if snapshots is None else SnapshotSender(snapshots, replica.config.heartbeat_s)
        )
        self.appends: list[tuple[str, Append]] = []
        self._append_bytes: Counter[str] = Counter()
        self.paused: set[str] = set()
        """They got their share of this tick."""
        self._blocked: set[str] = set()
        """Their connections are full."""
        self.behind: set[str] = set()
        """They need a snapshot, or an entry that is not committed is kept from them."""
        self._reset_stamp: dict[str, int] = {}
        self.tells_commit_by = float("inf")
        """When the leader says, at the latest, what it has committed and not told yet."""
        self.tells_commit = False
        """Whether it does so in this tick: it committed it in an earlier one."""
        self._awaited_at: Collection[str] = ()
        """The peers at which callers wait for what was committed since the last append."""

    # Appends.

    def send_append(self, peer: str, message: dict[str, Any]) -> None:
        """pysyncobj replicates entries, or sends a heartbeat."""
        entries, replica = message["entries"], self._replica
        if entries and replica.is_withheld(peer, entries[-1][1]):
            entries = [entry for entry in entries if not replica.is_withheld(peer, entry[1])]
            replica.raft.next_index[replica.peers[peer]] = replica.configuration.index
            self.behind.add(peer)
            replica.port.disconnected(peer)
        append = Append(
            message["term"],
            message["commit_index"],
            message["prevLogIdx"],
            message["prevLogTerm"],
            replica.new_stamp(),
            tuple([(term, command) for command, _, term in entries]),
        )
        self.appends.append((peer, append))
        self._append_bytes[peer] += sum([len(entry[0]) for entry in entries])
        if self._append_bytes[peer] > REPLICATION_BYTES_PER_TICK:
            # The library goes on filling the queue as long as it takes the peer for connected.
            self.paused.add(peer)
            replica.port.disconnected(peer)

    def take_appends(self) -> list[tuple[str, Append]]:
        """What is to be sent now; the peers that got their share may have the next one."""
        appends, self.appends = self.appends, []
        self._append_bytes.clear()
        return appends

    def resume_paused(self) -> None:
        """After the appends have left."""
        replica = self._replica
        for peer in self.paused - self._blocked:
            replica.port.connected(peer)
            replica.raft.replicate_soon()
        self.paused.clear()
        for peer in self.behind - self._blocked:
            # No sooner than the next heartbeat or proposal: until the snapshot is there, nothing else
            # can be sent to it.
            replica.port.connected(peer)
        self.behind.clear()

    def block(self, peer: str) -> None:
        """The connection's buffer is full: nothing is replicated to the peer until it has room."""
        self._blocked.add(peer)
        self._replica.port.disconnected(peer)

    def unblock(self, peer: str) -> bool:
        """The connection has room again. False: it was not full."""
        if peer not in self._blocked:
            return False
        self._blocked.discard(peer)
        self._replica.port.connected(peer)
        self._replica.raft.replicate_soon()
        return True

    def peer_disconnected(self, peer: str) -> None:
        """What was queued for it is void."""
        for peers in (self.paused, self._blocked, self.behind):
            peers.discard(peer)
        if self._snapshots is not None:
            self._snapshots.cancel(peer)
        self.appends = [item for item in self.appends if item[0] != peer]

    # Acknowledgements.

    def on_ack(self, peer: str, ack: Ack) -> None:
        """A follower has everything up to an entry on its disk; or it names where to go on."""
        replica, raft = self._replica, self._replica.raft
        if ack.term > raft.term:
            return replica.adopt_term(peer, ack.term)
        if ack.term < raft.term or not raft.is_leader:
            return replica.drop("ack of an older term")
        last_index = shield.last_index(replica.journal)
        if ack.stamp > replica.stamp or (ack.success and ack.next_index > last_index + 1):
            return replica.drop("ack of what was never sent")
        node, next_index, heard_at = replica.peers[peer], raft.next_index, raft.heard_at
        match_index = raft.match_index[node]
        # One gap makes a follower answer every append behind it with a reset. The first one moves
        # the leader back; the others are about appends from before that and say nothing new.
        reset = ack.reset and ack.stamp > self._reset_stamp.get(peer, -1)
        counts = self._admission.counts(peer, ack.next_index - 1 if ack.success else match_index)
        if ack.success and not counts:
            # It goes on receiving appends, but neither commits nor keeps this leader in its place (D37).
            next_index[node] = max(next_index[node], ack.next_index)
            return self.has_up_to(peer, ack.next_index - 1)
        went_on_to, heard_before = next_index[node], heard_at[node]
        message = {"next_node_idx": ack.next_index, "reset": False, "success": ack.success}
        replica.port.deliver(peer, {"type": "next_node_idx", **message})
        # The library goes back to the acknowledged entry under the appends that are on their way.
        next_index[node] = max(went_on_to, next_index[node])
        # It also takes any answer for fresh news, even one that lay in a buffer for minutes (D20).
        answered_at = ack.stamp / 1_000_000 if counts else heard_before
        heard_at[node] = max(heard_before, answered_at)
        if ack.success:
            self.has_up_to(peer, ack.next_index - 1)
        if reset:
            self._reset_stamp[peer] = replica.stamp
            matches = raft.match_index[node]
            next_index[node] = shield.next_index_after_reset(ack, matches, last_index)
            raft.replicate_soon()
        return None

    def became_leader(self) -> None:
        """Resets of an earlier term say nothing about this one."""
        self._reset_stamp.clear()

    # Snapshots, for peers whose next entry the log no longer has.

    def offer_snapshot(self, peer: str) -> None:
        """The log begins behind what the peer needs. pysyncobj would say so again and again in one tick, as long as it
        takes the peer for connected."""
        replica = self._replica
        self.behind.add(peer)
        replica.port.disconnected(peer)
        if self._snapshots is None:
            return replica.drop("outgoing")
        offer = self._snapshots.needed(
            peer,
            term=replica.raft.term,
            first_index=replica.journal[0][1],
            now=replica.clock(),
            new_stamp=replica.new_stamp,
        )
        if offer is not None:
            replica.send(peer, offer)
        return None

    def on_snapshot_answer(self, peer: str, answer: SnapshotAnswer) -> None:
        """The peer has so much of the snapshot: send the next pieces."""
        replica, raft = self._replica, self._replica.raft
        if answer.term > raft.term:
            return replica.adopt_term(peer, answer.term)
        if answer.term < raft.term or not raft.is_leader or self._snapshots is None:
            return replica.drop("answer about a snapshot of an older term")
        if answer.stamp > replica.stamp:
            return replica.drop("ack of what was never sent")
        # The peer is there, although it acknowledges nothing yet (D20).
        node = replica.peers[peer]
        if self._admission.counts(peer, raft.match_index[node]):
            raft.heard_at[node] = max(raft.heard_at[node], answer.stamp / 1_000_000)
        for chunk in self._snapshots.answered(
            peer, answer, term=raft.term, new_stamp=replica.new_stamp
        ):
            replica.send(peer, chunk)
        return None

    def cancel_snapshots(self) -> None:
        """Offers are of one leader in one term."""
        if self._snapshots is not None:
            self._snapshots.close()

    def has_up_to(self, peer: str, index: int) -> None:
        """The peer's log reaches up to `index`: it may have been a snapshot that brought it there."""
        if self._snapshots is not None and self._snapshots.acknowledged(peer, index):
            self._replica.stats.snapshots_sent += 1

    # Proposals, and the commit index.

    def propose(self) -> None:
        """A leader takes what the host has, stamped now, and appends it in the same step (D35); and sends it."""
        replica, raft = self._replica, self._replica.raft
        config = replica.config
        last = last_before = shield.last_index(replica.journal)
        limit = raft.commit_index + config.max_uncommitted_entries
        while last < limit and not self._transfer.is_under_way:
            payload = replica.host.next_batch(raft.term)
            if payload is None:
                break
            if len(payload) > config.max_entry_bytes:
                raise EngineFailure(
                    f"an entry of {len(payload)} bytes was proposed; the limit is "
                    f"{config.max_entry_bytes}"
                )
            last = raft.append_command(ENTRY_OWN + payload)
        if last > last_before or self.tells_commit:
            self.tells_commit_by = float("inf")
            raft.send_appends()
        elif self._awaited_at:
            self._tell_commit()
        self._awaited_at = ()

    def _tell_commit(self) -> None:
        """To those who wait for it, if they were sent all of the log."""
        replica, raft = self._replica, self._replica.raft
        _, last, last_term = replica.journal[-1]
        append = Append(raft.term, raft.commit_index, last, last_term, replica.new_stamp(), ())
        for name in sorted(self._awaited_at):
            peer = replica.peers.get(name)
            if peer is not None and peer in raft.connected and raft.next_index[peer] == last + 1:
                self.appends.append((name, append))
        self.tells_commit_by = replica.clock() + COMMIT_TOLD_WITHIN_SECONDS

    def committed(self, awaited_at: Collection[str]) -> None:
        """Entries were committed and applied, of which the followers do not know yet. A caller who was answered often asks again
        right away, so a leader waits a moment for what it proposes then, which says it too: half of the frames, and of the rounds
        of its peers. Only those at which callers wait are told in this round, or all in the next one if this one is over."""
        self._awaited_at = awaited_at
        by = self._replica.clock() + (0.0 if awaited_at else COMMIT_TOLD_WITHIN_SECONDS)
        self.tells_commit_by = min(self.tells_commit_by, by)

    def begin_tick(self) -> None:
        """What was committed in an earlier tick is told in this one, if it is time."""
        self.tells_commit = self.tells_commit_by <= self._replica.clock()
