"""A follower's log: take appends of the leader, and acknowledge what is on disk.

Rule: an acknowledgement is a promise about the log as it is on disk, in one term (D3). What an append says is held against the
own log first (`shield.normalise`), so that pysyncobj gets only entries that are missing here, or in conflict (D2).

Not known here: when the journal is synced (`kernel`), and what an entry means.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from holdfast_coordinator.raft.core import message_filter as shield
from holdfast_coordinator.raft.core.messages import ENTRY_ADMIT, ENTRY_MEMBERS, Ack, Append

if TYPE_CHECKING:
    from holdfast_coordinator.raft.core.election import Election
    from holdfast_coordinator.raft.core.messages import Message
    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.membership.admission import Admission
    from holdfast_coordinator.raft.membership.reconfiguration import Membership


class Follower:
    """See the module's docstring."""

    def __init__(
        self, replica: Replica, election: Election, admission: Admission, membership: Membership
    ) -> None:
        self._replica = replica
        self._election = election
        self._admission = admission
        self._membership = membership
        self._append_stamp = 0
        """Of the append that is being answered."""
        self._last_ack: tuple[str, Ack, float] = ("", Ack(-1, 1, True, False, 0), 0.0)
        """To whom, what, and when."""
        self.leader_commit: tuple[int, str, int] = (-1, "", 0)
        """What a leader last said of its commit index on the present connection: term, leader, index."""

    @property
    def leader_commit_index(self) -> int | None:
        """How far the leader of this term says that the log is committed, heard on the present connection with
        it; None: not heard yet, or what it says may be too little.

        Time 0: L commits entry 9 and dies. Time 1: N, which has entry 9, is elected and knows of 8 only. Its
        commit index is complete only once an entry of its own term is committed.
        """
        raft, log = self._replica.raft, self._replica.journal
        term, _, index = self.leader_commit
        if term != raft.term or raft.leader_node is None:
            return None
        if index > shield.last_index(log):
            return index  # that this node is behind is certain
        return index if index >= log[0][1] and shield.term_at(log, index) == term else None

    def on_append(self, peer: str, append: Append) -> None:
        """Entries of the leader, or a heartbeat."""
        if not self._election.heard_leader(peer, append.term):
            return
        replica = self._replica
        commit_index = replica.raft.commit_index
        self._append_stamp = append.stamp
        self.leader_commit = append.term, peer, append.commit_index
        plan = shield.normalise(append, replica.journal, commit_index)
        message: dict[str, Any] = {"type": "append_entries", "term": append.term}
        match plan:
            case shield.Fresh():
                message |= {
                    "commit_index": min(append.commit_index, plan.verified),
                    "entries": plan.entries,
                    "prevLogIdx": plan.prev_index,
                    "prevLogTerm": plan.prev_term,
                }
                replica.port.deliver(peer, message)
                if replica.configuration.index > plan.prev_index:
                    self._membership.cut(plan.prev_index)
                for command, index, _ in plan.entries:
                    kind = command[:1]
                    if kind == ENTRY_ADMIT:
                        self._admission.appended(index, command)
                    elif kind == ENTRY_MEMBERS:
                        self._membership.appended(index, command)
            case shield.Present():
                message["commit_index"] = min(append.commit_index, plan.verified)
                replica.port.deliver(peer, message)
                if append.entries or not self.is_acknowledged(peer, plan.verified):
                    ack = Ack(replica.raft.term, plan.verified + 1, True, False, append.stamp)
                    replica.send(peer, ack)
            case shield.Gap():
                message["commit_index"] = commit_index
                replica.port.deliver(peer, message)
                ack = Ack(replica.raft.term, plan.next_index, False, True, append.stamp)
                replica.send(peer, ack)

    def acknowledge(self, peer: str, message: dict[str, Any]) -> None:
        """pysyncobj has appended what it was given."""
        term, next_index = self._replica.raft.term, message["next_node_idx"]
        success, reset = bool(message["success"]), bool(message["reset"])
        self._replica.send(peer, Ack(term, next_index, success, reset, self._append_stamp))

    def may_leave(self, peer: str, message: Message) -> bool:
        """After the sync, right before it is sent: whether an acknowledgement still holds (D3).

        Time 0: entry E of leader L (term 1) is appended here and its acknowledgement queued.
        Time 1, same tick: a message of term 2 cuts E away. Time 2: the queue is released; L would
        count an entry that this node no longer has.
        """
        if not isinstance(message, Ack):
            return True
        replica = self._replica
        if message.term != replica.raft.term:
            replica.drop("ack of an older term")
            return False
        if message.success and message.next_index > replica.journal.durable_index + 1:
            replica.drop("ack beyond what is durable")
            return False
        if message.success:
            self._last_ack = peer, message, replica.clock()
        return True

    def peer_disconnected(self, peer: str) -> None:
        """What was sent last may have been lost."""
        if peer == self.leader_commit[1]:
            self.leader_commit = -1, "", 0
        if peer == self._last_ack[0]:
            self._last_ack = "", self._last_ack[1], 0.0

    def is_acknowledged(self, peer: str, verified: int) -> bool:
        """Whether the leader received as much a moment ago, in this term. Most empty appends only
        say how far the log is committed, right behind an acknowledgement; every heartbeat is still
        answered, so the leader always knows which followers are there."""
        replica = self._replica
        last_peer, last, at = self._last_ack
        return (
            last_peer == peer
            and last.term == replica.raft.term
            and last.next_index > verified
            and replica.clock() - at < replica.config.heartbeat_s / 2
        )
