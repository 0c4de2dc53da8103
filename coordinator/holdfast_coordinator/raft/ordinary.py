"""What happens most, in few calls: a leader appends entries, sends them, and counts acknowledgements; a follower takes them.

Rule: this works on pysyncobj's own state, and leaves it as pysyncobj would have, with the same news and the same answers:
`tests/raft/test_ordinary.py` runs both side by side. Whatever is not ordinary is left to pysyncobj, by saying no before anything
has changed: elections and new terms, a peer that lacks entries, gaps and conflicts, entries that are not the host's, snapshots,
changes of members, the heartbeats that a leader sends. And pysyncobj has a tick of its own once a heartbeat (`kernel`).

Not known here: when the journal is synced (`kernel`), and what an entry means.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core.messages import ENTRY_OWN, Ack, Append
from holdfast_coordinator.raft.core.pysyncobj_adapter import FOLLOWER, LEADER

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.raft.core.election import Election
    from holdfast_coordinator.raft.core.follower import Follower
    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.core.replication import Replication
    from holdfast_coordinator.raft.membership.admission import Admission


class Ordinary:
    """See the module's docstring."""

    def __init__(
        self,
        replica: Replica,
        *,
        admission: Admission,
        election: Election,
        follower: Follower,
        replication: Replication,
        apply_committed: Callable[[], None],
    ) -> None:
        self._replica = replica
        self._book = admission.book
        self._election = election
        self._follower = follower
        self._replication = replication
        self._apply_committed = apply_committed

    def leads_on(self, now: float) -> bool:
        """A leader's tick: count what is committed, apply it, append what the host has, and send it."""
        replica, replication = self._replica, self._replication
        raft = replica.raft
        if now > raft.heartbeat_at:
            return False
        voters = raft.voters
        needed = (len(voters) + 1) // 2
        """So many others make a majority with this node."""
        if not needed:
            return False
        heard_at = sorted(map(raft.heard_at.__getitem__, voters))[-needed]
        if heard_at <= now - replica.config.election_s[1]:
            return False
        committed = sorted(map(raft.match_index.__getitem__, voters))[-needed]
        if committed > raft.commit_index:
            log = replica.journal
            if log[committed - log[0][1]][2] != raft.term:
                return False
            raft.commit_index = committed
            log.setRaftCommitIndex(committed)
        replication.tells_commit = replication.tells_commit_by <= now
        if raft.commit_index > raft.last_applied:
            self._apply_committed()
        replication.propose()
        return True

    def takes_ack(self, peer: str, ack: Ack) -> bool:
        """A follower has on its disk what this leader sent."""
        replica = self._replica
        raft, book = replica.raft, self._book
        index = ack.next_index - 1
        if (
            not ack.success
            or ack.term != raft.term
            or raft.state != LEADER
            or ack.stamp > replica.stamp
            or index > replica.journal[-1][1]
            or not (book is None or book.counts(peer, index, raft.commit_index))
        ):
            return False
        node = replica.peers[peer]
        if index > raft.match_index[node]:
            raft.match_index[node] = index
            if index >= raft.next_index[node]:
                raft.next_index[node] = ack.next_index
        sent_at = ack.stamp / 1_000_000
        if sent_at > raft.heard_at[node]:
            raft.heard_at[node] = sent_at
        if self._replication.snapshots_to:
            self._replication.has_up_to(peer, index)
        return True

    def takes_append(self, peer: str, append: Append) -> bool:
        """The leader sends what comes next in the log, or says how far it is committed."""
        replica = self._replica
        raft, log = replica.raft, replica.journal
        _, last, last_term = log[-1]
        if (
            append.prev_index != last
            or append.prev_term != last_term
            or append.term != raft.term
            or raft.state != FOLLOWER
            or raft.leader_node is not replica.peers[peer]
        ):
            return False
        for _, command in append.entries:
            if command[:1] != ENTRY_OWN:
                return False
        election = self._election
        election.leader_heard_at = now = replica.clock()
        raft.election_deadline = now + election.timeout()
        for term, command in append.entries:
            last += 1
            log.add(command, last, term)
        if append.entries or not self._follower.is_acknowledged(peer, last):
            replica.outbox.append((peer, Ack(append.term, last + 1, True, False, append.stamp)))
        committed = min(last, append.commit_index)
        if committed > raft.commit_index:
            raft.commit_index = committed
        log.setRaftCommitIndex(raft.commit_index)
        self._follower.leader_commit = append.term, peer, append.commit_index
        return True
