"""Elections: pre-votes, votes, the leader lease check, and when this node starts an election.

pysyncobj holds the election itself: its deadline passes, it raises the term, votes for itself, asks the others, counts. Here is
what it lacks (D17, D19):

* A pre-vote comes first (Raft's thesis, 9.6): a node that was cut off must not depose a healthy leader with the high term
  that it reached on its own.
* A node that heard its leader a moment ago rejects candidates (the leader lease check, 4.2.3 there).
* Voters are counted, not votes; and only nodes whose disk was not replaced vote (`admission`).
* Who stands, and whose vote counts, is said by the own log (`Replica.electorate`). Who is asked for a vote gives it whatever the
  own log says of either: a new voter may not have the entry yet that gives it its vote (Raft's thesis, 4.1).
* A follower whose connection with the leader is closed starts early: most often the leader's process has ended.

Not known here: where the vote is written (pysyncobj gives it to the journal, which has it in `vote`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from holdfast_coordinator.raft.core import message_filter as shield
from holdfast_coordinator.raft.core import pysyncobj_adapter as library
from holdfast_coordinator.raft.core.messages import (
    PreVote,
    PreVoteRequest,
    TermNotice,
    TimeoutNow,
    Vote,
    VoteRequest,
)
from holdfast_coordinator.raft.errors import EngineFailure

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.membership.admission import Admission

LEADER_LEASE_PART = 0.75
"""Part of the shortest election time for which a node that heard its leader rejects candidates.
Less than one, or a candidate whose own time is the shortest possible would always ask too early."""

EARLY_ELECTION_PARTS = (0.05, 0.3)
"""Parts of the shortest election time between which a follower starts an election after it has lost the connection with
its leader: a dead process closes its sockets at once. Spread, so that two followers seldom collide. A leader that is
still there is safe: followers that hear it grant no pre-vote."""

EARLY_RETRY_PARTS = (0.2, 0.6)
"""The same for the next attempt, while the leader has been disconnected for less than the shortest election time:
should two followers have started at the same moment and split the votes."""


class Election:
    """`announce_leader` is called when the known leader may have changed."""

    def __init__(
        self, replica: Replica, admission: Admission, announce_leader: Callable[[], None]
    ) -> None:
        self._replica = replica
        self._admission = admission
        self._announce_leader = announce_leader
        self.leader_heard_at = float("-inf")
        self._early_until = float("-inf")
        """Until then elections start early: the leader is disconnected."""
        self._leader_of_term: tuple[int, str] = (-1, "")
        self._voters = shield.Voters()
        self._pre_voters = shield.Voters()
        self._pre_vote_term: int | None = None
        self._candidate_term = -1
        self._transfer_term = -1
        """The term in which the leader asked this node to start an election, if any."""
        self.may_start = False
        """Whether pysyncobj may start an election in this tick. It reads the clock after the kernel does. If the deadline passed in
        between, a node without a vote, or without pre-votes, would become a candidate."""

    # When.

    @property
    def is_due(self) -> bool:
        """Whether the next tick would begin an election."""
        replica, raft = self._replica, self._replica.raft
        return (
            raft.state != library.LEADER
            and raft.election_deadline < replica.clock()
            and replica.electorate.is_voter
            and bool(replica.connected or not replica.electorate.others)
        )

    def timeout(self) -> float:
        """A random election time, in seconds."""
        shortest, longest = self._replica.config.election_s
        if self._replica.clock() < self._early_until:
            shortest, longest = (part * shortest for part in EARLY_RETRY_PARTS)
        return shortest + (longest - shortest) * self._replica.rng.random()

    def postpone(self) -> None:
        """Start none for another election time."""
        raft = self._replica.raft
        raft.election_deadline = max(raft.election_deadline, self._replica.clock() + self.timeout())

    def leader_connected(self) -> None:
        """The connection with the leader is new: it is still there."""
        self._early_until = float("-inf")
        self.postpone()

    def leader_disconnected(self) -> None:
        """Start soon, and do not reject the first candidate for the lost leader's sake. Followers that still
        hear the leader reject this node (D19)."""
        replica, raft = self._replica, self._replica.raft
        if raft.is_leader:
            return
        shortest = replica.config.election_s[0]
        self.leader_heard_at = float("-inf")
        self._early_until = replica.clock() + shortest
        low, high = (part * shortest for part in EARLY_ELECTION_PARTS)
        at = replica.clock() + low + (high - low) * replica.rng.random()
        raft.election_deadline = min(raft.election_deadline, at)

    # The leader.

    def heard_leader(self, peer: str, term: int) -> bool:
        """Whether a message of `term` that only leaders send comes from the present one. Raises `EngineFailure` if two
        nodes lead one term."""
        replica = self._replica
        if term < replica.raft.term:
            # Without an answer the two would ignore each other for ever (D19).
            replica.send(peer, TermNotice(replica.raft.term))
            replica.drop("append of an older term")
            return False
        self._check_one_leader(peer, term)
        self.leader_heard_at = replica.clock()
        self._early_until = float("-inf")
        self._pre_vote_term = None
        return True

    def _check_one_leader(self, peer: str, term: int) -> None:
        raft = self._replica.raft
        known_term, known = self._leader_of_term
        if (term == raft.term and raft.is_leader) or (term == known_term and peer != known):
            other = self._replica.config.node if raft.is_leader else known
            raise EngineFailure(
                f"{peer} and {other} both lead term {term}; a node has lost its vote, or two nodes "
                "share a name"
            )
        self._leader_of_term = term, peer

    def has_leader_lease(self, candidate: str) -> bool:
        """The leader lease check: whether a leader other than the candidate was heard a moment ago; as a leader, whether a
        majority answered a moment ago (D19)."""
        replica, raft = self._replica, self._replica.raft
        recently = replica.clock() - replica.config.election_s[0] * LEADER_LEASE_PART
        if not raft.is_leader:
            return bool(self.leader_heard_at > recently and candidate != raft.leader)
        return replica.electorate.decides(replica.heard_since(recently))

    # As a candidate.

    def pre_vote_if_due(self) -> None:
        """Before pysyncobj's election, ask whether it could be won. Only then its deadline is let pass."""
        self.may_start = False
        replica, raft = self._replica, self._replica.raft
        is_alone = not replica.electorate.others
        can_stand = (
            (is_alone or replica.connected)
            and replica.electorate.is_voter
            and self._admission.may_vote(raft.term + 1)
        )
        if not raft.is_leader and not can_stand:
            if raft.election_deadline < replica.clock():
                raft.leader_node = None
                self.postpone()
            return
        if self._transfer_term == raft.term + 1 and not raft.is_leader and raft.connected:
            self.may_start = True
            raft.election_deadline = 0.0  # although heartbeats have come since (D36)
            return
        if is_alone or not self.is_due:
            self.may_start = is_alone
            return
        term = raft.term + 1
        if self._pre_vote_term == term and self._has_pre_votes(term):
            self._pre_vote_term = None
            self.may_start = True
            return
        raft.election_deadline = replica.clock() + self.timeout()
        raft.leader_node = None
        self._pre_vote_term = term
        self._pre_voters = shield.Voters()
        self._announce_leader()
        _, index, last_term = replica.journal[-1]
        for peer in sorted(replica.connected & replica.electorate.others):
            replica.send(peer, PreVoteRequest(term, index, last_term))

    def _has_pre_votes(self, term: int) -> bool:
        return self._replica.electorate.decides(self._pre_voters.names(term))

    def request_vote(self, peer: str, message: dict[str, Any]) -> None:
        """pysyncobj has started an election, and asks the peer for its vote."""
        term = message["term"]
        if term != self._candidate_term:
            self._candidate_term = term
            self._replica.stats.elections += 1
        last = message["last_log_index"], message["last_log_term"]
        self._replica.send(peer, VoteRequest(term, *last, term == self._transfer_term))

    def on_pre_vote(self, peer: str, vote: PreVote) -> None:
        """The peer would vote for this node."""
        raft = self._replica.raft
        if vote.term != self._pre_vote_term or vote.term != raft.term + 1 or raft.is_leader:
            return self._replica.drop("pre-vote without a question")
        self._pre_voters.add(vote.term, peer)
        if self._has_pre_votes(vote.term):
            raft.election_deadline = 0.0

    def on_vote(self, peer: str, vote: Vote) -> None:
        """The peer votes for this node."""
        raft = self._replica.raft
        if vote.term != raft.term or raft.state != library.CANDIDATE:
            return self._replica.drop("vote without a candidate")
        if peer not in self._replica.electorate.voters:
            return self._replica.drop("vote of a node that has none")
        if not self._voters.add(vote.term, peer):
            return self._replica.drop("second vote of one node")
        self._replica.port.deliver(peer, {"type": "response_vote", "term": vote.term})

    def on_timeout_now(self, peer: str, message: TimeoutNow) -> None:
        """The leader transfers its leadership to this node: start an election in the next tick."""
        raft = self._replica.raft
        if message.term != raft.term or peer != raft.leader or raft.is_leader:
            return self._replica.drop("call to stand by another than the leader")
        if not self._replica.electorate.is_voter:
            return self._replica.drop("call to stand to a node that has no vote")
        self._transfer_term = raft.term + 1

    # As a voter.

    def on_pre_vote_request(self, peer: str, request: PreVoteRequest) -> None:
        """Whether this node would vote for the peer. Changes nothing."""
        replica = self._replica
        if request.term <= replica.raft.term:
            replica.send(peer, TermNotice(replica.raft.term))
        elif self.has_leader_lease(peer):
            replica.drop("pre-vote against a live leader")
        elif not self._admission.may_vote(request.term):
            replica.drop("vote request to a node that must not vote")
        elif shield.up_to_date(replica.journal, request.last_index, request.last_term):
            replica.send(peer, PreVote(request.term))

    def on_vote_request(self, peer: str, request: VoteRequest) -> None:
        """pysyncobj decides about it, and has the vote written, if nothing here speaks against it."""
        replica = self._replica
        if request.term < replica.raft.term:
            replica.send(peer, TermNotice(replica.raft.term))
            return replica.drop("vote request of an older term")
        if not request.is_transfer and self.has_leader_lease(peer):
            return replica.drop("vote request against a live leader")
        if not self._admission.may_vote(request.term):
            replica.drop("vote request to a node that must not vote")
            return replica.adopt_term(peer, request.term)
        last = {"last_log_index": request.last_index, "last_log_term": request.last_term}
        return replica.port.deliver(peer, {"type": "request_vote", "term": request.term, **last})
