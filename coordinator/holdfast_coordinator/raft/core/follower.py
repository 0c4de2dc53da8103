"""The follower's side of log replication: receiving appends and acknowledging durable entries.

An acknowledgement describes the log on disk in one term (D3). Each append is first compared with the local log, so that
pysyncobj receives only missing or conflicting entries (D2).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from holdfast_coordinator.raft.core import message_filter
from holdfast_coordinator.raft.core.messages import ENTRY_ADMIT, ENTRY_MEMBERS, Ack, Append

if TYPE_CHECKING:
    from holdfast_coordinator.raft.core.election import Election
    from holdfast_coordinator.raft.core.messages import Message
    from holdfast_coordinator.raft.core.replica import Damage, Replica
    from holdfast_coordinator.raft.membership.new_directories import NewDirectories
    from holdfast_coordinator.raft.membership.reconfiguration import Membership

SKIPPED_BYTES_MAX = 128 << 20
"""The total size of unapplied entries above which a damaged node stops accepting entries, because it cannot compact its log."""


@dataclass(eq=False, repr=False)
class Follower:
    """Handler of the leader's appends and of the acknowledgements sent in response."""

    _replica: Replica
    _election: Election
    _new_directories: NewDirectories
    _membership: Membership

    def __post_init__(self) -> None:
        self._append_stamp = 0
        """Timestamp of the append that is being acknowledged."""
        self._last_ack: tuple[str, Ack, float] = ("", Ack(-1, 1, True, False, 0), 0.0)
        """Recipient, content and time of the last successful acknowledgement that was queued."""
        self._leader_commit: tuple[int, str, int] = (-1, "", 0)
        """Term, leader and commit index of the last append on the current connection."""

    @property
    def leader_commit_index(self) -> int | None:
        """The commit index reported by the current leader, or None if it is unknown or may be too low.

        A new leader's commit index is reliable only once an entry of its own term is committed:

            time 0  L commits entry 9 and dies
            time 1  N, which has entry 9, is elected with commit index 8
        """
        raft, log = self._replica.raft, self._replica.journal
        term, _, index = self._leader_commit
        if term != raft.term or raft.leader_node is None:
            return None
        if index > message_filter.last_index(log):
            return index  # this node is certainly behind
        return index if index >= log[0][1] and message_filter.term_at(log, index) == term else None

    def on_append(self, peer: str, append: Append) -> None:
        """Compare the leader's entries or heartbeat with the local log, and pass the new part to pysyncobj."""
        if not self._election.accept_leader_message(peer, append.term):
            return
        replica = self._replica
        commit_index = replica.raft.commit_index
        self._append_stamp = append.stamp
        self._leader_commit = append.term, peer, append.commit_index
        message: dict[str, Any] = {"type": "append_entries", "term": append.term}
        if _is_log_full(replica.damage, append) or replica.config.node in replica.paused:
            # A rejection would make the leader send its whole backlog again.
            replica.port.deliver(peer, message | {"commit_index": commit_index})
            replica.count_dropped_message("append to a node with a full log")
            return
        plan = message_filter.compare_append_with_log(append, replica.journal, commit_index)
        match plan:
            case message_filter.NewEntries():
                message |= {
                    "commit_index": min(append.commit_index, plan.verified),
                    "entries": plan.entries,
                    "prevLogIdx": plan.prev_index,
                    "prevLogTerm": plan.prev_term,
                }
                replica.port.deliver(peer, message)
                if replica.configuration.index > plan.prev_index:
                    self._membership.on_log_truncated(plan.prev_index)
                for command, index, _ in plan.entries:
                    kind = command[:1]
                    if kind == ENTRY_ADMIT:
                        self._new_directories.on_entry_appended(index, command)
                    elif kind == ENTRY_MEMBERS:
                        self._membership.on_entry_appended(index, command)
            case message_filter.NoNewEntries():
                message["commit_index"] = min(append.commit_index, plan.verified)
                replica.port.deliver(peer, message)
                is_awaited = append.entries or append.wants_ack
                if is_awaited or not self._is_recently_acknowledged(peer, plan.verified):
                    ack = Ack(replica.raft.term, plan.verified + 1, True, False, append.stamp)
                    self._send_ack(peer, ack)
            case message_filter.LogMismatch():
                message["commit_index"] = commit_index
                replica.port.deliver(peer, message)
                ack = Ack(replica.raft.term, plan.next_index, False, True, append.stamp)
                replica.send(peer, ack)

    def queue_ack(self, peer: str, message: dict[str, Any]) -> None:
        """Queue pysyncobj's acknowledgement of an append, adding the term and the append's timestamp."""
        term, next_index = self._replica.raft.term, message["next_node_idx"]
        success, reset = bool(message["success"]), bool(message["reset"])
        self._send_ack(peer, Ack(term, next_index, success, reset, self._append_stamp))

    def _send_ack(self, peer: str, ack: Ack) -> None:
        self._replica.send(peer, ack)
        if ack.success:
            self._last_ack = peer, ack, self._replica.clock()

    def is_valid_to_send(self, peer: str, message: Message) -> bool:
        """Return whether a queued message is still valid to send after the journal's write.

        Only an acknowledgement can become invalid (D3):

            time 0  entry E of leader L (term 1) is appended, and its acknowledgement is queued
            time 1  before the write ends, a message of term 2 truncates E
            time 2  the queue is sent, and L would count an entry that this node no longer has
        """
        if not isinstance(message, Ack):
            return True
        replica = self._replica
        if message.term != replica.raft.term:
            replica.count_dropped_message("ack of an older term")
            return False
        if message.success and message.next_index > replica.journal.durable_index + 1:
            replica.count_dropped_message("ack beyond what is durable")
            return False
        return True

    def on_peer_disconnected(self, peer: str) -> None:
        """Forget the commit index and acknowledgement last exchanged with a disconnected peer."""
        if peer == self._leader_commit[1]:
            self._leader_commit = -1, "", 0
        if peer == self._last_ack[0]:
            self._last_ack = "", self._last_ack[1], 0.0

    def _is_recently_acknowledged(self, peer: str, verified: int) -> bool:
        """Return whether the log up to `verified` was acknowledged to this leader within half a heartbeat.

        Most empty appends only announce a commit right after an acknowledgement, and need no response. Every heartbeat
        is still acknowledged, so the leader knows which followers are alive.
        """
        replica = self._replica
        last_peer, last, at = self._last_ack
        return (
            last_peer == peer
            and last.term == replica.raft.term
            and last.next_index > verified
            and replica.clock() - at < replica.config.heartbeat_s / 2
        )


def _is_log_full(damage: Damage | None, append: Append) -> bool:
    """Return whether a follower with a damaged snapshot must reject new log entries for lack of memory or disk space.

    Entries are always accepted until `damage.index_min` is committed, because the replacement snapshot must reach that index.
    """
    if damage is None or append.commit_index < damage.index_min:
        return False
    return damage.is_disk_full or damage.skipped_bytes > SKIPPED_BYTES_MAX
