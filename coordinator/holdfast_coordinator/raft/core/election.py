"""Leader election rules that Holdfast adds to pysyncobj: pre-vote, leader lease and voter checks.

pysyncobj runs the election itself: it increments the term, requests votes, counts them, and stores its own vote in the
journal. This module adds (D17, D19):

* A pre-vote (Raft thesis, 9.6), so that a partitioned node cannot depose a healthy leader with an inflated term.
* The leader lease check (4.2.3): a node that recently heard from its leader rejects candidates.
* One vote per voter, and no vote from a replaced disk until it has caught up (`membership.new_directories`).
* The local log decides whether this node may be a candidate and whose votes it counts. A node grants votes regardless
  of the membership in its log, because a new voter may not yet have the entry that promotes it (4.1).
* An early election when the connection to the leader closes, which usually means that the leader's process has exited.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from holdfast_coordinator.raft.core import message_filter, messages, pysyncobj_adapter
from holdfast_coordinator.raft.errors import EngineFailure

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.core.timeouts import AdaptiveTimeouts
    from holdfast_coordinator.raft.membership.new_directories import NewDirectories

LEADER_LEASE_FRACTION = 0.75
"""Fraction of the minimum election timeout for which a node rejects candidates after a heartbeat.

The value is below 1; otherwise a candidate that drew the minimum timeout would always be too early.
"""

EARLY_ELECTION_TIMEOUT_FRACTIONS = (0.05, 0.3)
"""Range of the election delay after the leader disconnects, as fractions of the minimum election timeout.

The spread makes split votes rare. A live leader is safe, because followers that still hear it grant no pre-vote.
"""

EARLY_RETRY_TIMEOUT_FRACTIONS = (0.2, 0.6)
"""Range of the retry delay after a failed early election, as fractions of the minimum election timeout.

The range applies until the leader has been disconnected for one minimum election timeout.
"""

STAND_AGAIN_SYNCS = 2
"""Number of syncs after which a leader with a slow disk stands again if a candidate with an older log deposed it.

That candidate probably loses. If it wins, its first entry takes one sync.
"""

DAMAGED_TIMEOUT_FACTOR = 5
"""The multiplier of a damaged node's election timeout, so that the node leads only if no other node can (snapshot/repair.py)."""

YIELD_DELAYS = 6
"""Number of message delays for which a candidate yields after a split vote: enough for a pre-vote and a vote request."""


class Election:
    """One node's pre-vote, voting and election timing logic.

    `announce_leader` is called whenever the known leader may have changed.
    """

    def __init__(
        self,
        replica: Replica,
        new_directories: NewDirectories,
        timeouts: AdaptiveTimeouts,
        announce_leader: Callable[[], None],
    ) -> None:
        self._replica = replica
        self._timeouts = timeouts
        self._new_directories = new_directories
        self._notify_host_of_leader_change = announce_leader
        self._leader_heard_at = float("-inf")
        self._early_election_until = float("-inf")
        """Time until which election timeouts are shortened because the leader disconnected."""
        self._leader_of_term: tuple[int, str] = (-1, "")
        self._voters = message_filter.VoteTally()
        self._pre_voters = message_filter.VoteTally()
        self._pre_vote_term: int | None = None
        self._vote_request: messages.VoteRequest | None = None
        """This node's vote request of the last term in which it was a candidate."""
        self._votes_requested_at = 0.0
        self._led_term = -1
        """The last term that this process has led, or -1."""
        self._deposed_by_stale_log_in = -1
        """The last term that followed this node's own, and whose candidate lacked some of its entries; or -1."""
        self._transfer_term = -1
        """The term for which the leader handed its leadership to this node, or -1."""
        self.may_start = False
        """Whether pysyncobj may start an election in this tick.

        pysyncobj reads the clock after the kernel does. Without this flag, a deadline that passed in between would turn
        a learner, or a node without pre-votes, into a candidate.
        """

    # Election timing.

    @property
    def is_election_due(self) -> bool:
        """Whether the next tick would begin an election."""
        replica, raft = self._replica, self._replica.raft
        return (
            raft.state != pysyncobj_adapter.LEADER
            and raft.election_deadline < replica.clock()
            and replica.voter_set.is_voter
            and bool(replica.connected or not replica.voter_set.other_voters)
        )

    def random_timeout(self) -> float:
        """Return a random election timeout, in seconds."""
        shortest, longest = self._replica.config.election_s
        if self._replica.damage is not None:
            shortest, longest = DAMAGED_TIMEOUT_FACTOR * shortest, DAMAGED_TIMEOUT_FACTOR * longest
        elif self._replica.clock() < self._early_election_until:
            shortest, longest = (fraction * shortest for fraction in EARLY_RETRY_TIMEOUT_FRACTIONS)
        timeout = shortest + (longest - shortest) * self._replica.rng.random()
        return timeout * self._timeouts.election_factor

    def postpone_election(self) -> None:
        """Postpone the next election until at least one election timeout from now."""
        raft = self._replica.raft
        raft.election_deadline = max(
            raft.election_deadline, self._replica.clock() + self.random_timeout()
        )

    def on_long_write(self, blocked_seconds: float, sync_seconds: float) -> None:
        """Keep a long write, for which this node's messages have waited, from causing or prolonging an election.

        Any time for which it blocked the node does not count as silence of the leader, whose disk may have been just as slow.
        """
        raft, now = self._replica.raft, self._replica.clock()
        self._leader_heard_at = min(self._leader_heard_at + blocked_seconds, now)
        if self._deposed_by_stale_log_in == raft.term and raft.leader_node is None:
            raft.election_deadline = now + STAND_AGAIN_SYNCS * sync_seconds
        elif not raft.is_leader:
            self.postpone_election()

    def on_leader_connected(self) -> None:
        """Cancel an early election, because the leader has reconnected."""
        self._early_election_until = float("-inf")
        self.postpone_election()

    def on_leader_disconnected(self) -> None:
        """Schedule an early election and end the disconnected leader's lease.

        Followers that still hear the leader reject this node's pre-vote (D19).
        """
        replica, raft = self._replica, self._replica.raft
        if raft.is_leader:
            return
        shortest = replica.config.election_s[0] * self._timeouts.leader_lease_factor
        self._leader_heard_at = float("-inf")
        if replica.damage is not None:
            return
        self._early_election_until = replica.clock() + shortest
        low, high = (fraction * shortest for fraction in EARLY_ELECTION_TIMEOUT_FRACTIONS)
        at = replica.clock() + low + (high - low) * replica.rng.random()
        raft.election_deadline = min(raft.election_deadline, at)

    # Tracking the leader.

    def accept_leader_message(self, peer: str, term: int) -> bool:
        """Record a message from a leader, and return False if its term is out of date.

        Raises:
            EngineFailure: Two nodes lead the same term.
        """
        replica = self._replica
        if term < replica.raft.term:
            # Without a response, the two nodes would ignore each other indefinitely (D19).
            replica.send(peer, messages.TermNotice(replica.raft.term))
            replica.count_dropped_message("append of an older term")
            return False
        self._check_one_leader_per_term(peer, term)
        self._leader_heard_at = replica.clock()
        self._early_election_until = float("-inf")
        self._pre_vote_term = None
        return True

    def _check_one_leader_per_term(self, peer: str, term: int) -> None:
        raft = self._replica.raft
        known_term, known = self._leader_of_term
        if (term == raft.term and raft.is_leader) or (term == known_term and peer != known):
            other = self._replica.config.node if raft.is_leader else known
            raise EngineFailure(
                f"{peer} and {other} both lead term {term}; a node has lost its stored vote, "
                "or two nodes share a name"
            )
        self._leader_of_term = term, peer

    def is_other_leader_active(self, candidate: str) -> bool:
        """Return whether a leader other than `candidate` was active recently.

        A follower must have heard from the leader, and a leader from a quorum (D19).
        """
        replica, raft = self._replica, self._replica.raft
        timeouts = self._timeouts
        factor = timeouts.election_factor if raft.is_leader else timeouts.leader_lease_factor
        shortest = replica.config.election_s[0] * factor
        recently = replica.clock() - shortest * LEADER_LEASE_FRACTION
        if not raft.is_leader:
            return bool(self._leader_heard_at > recently and candidate != raft.leader)
        return replica.voter_set.has_quorum_with(replica.peers_responding_since(recently))

    def on_became_leader(self) -> None:
        """Remember the term that this node leads."""
        self._led_term = self._replica.raft.term

    def resume_leading_if_quorum_responds(self, peer: str, ack: messages.Ack) -> None:
        """Lead again if this node stepped down in this term, and a quorum turns out to be merely slow.

        The first slow sync of the followers looks like a partition, and an election would take several such syncs.
        Resuming is safe: this node won the term, and neither its term nor its log has changed since, as if it had only paused.
        A restarted node never resumes, because a crash can lose entries that it has sent.
        """
        replica, raft = self._replica, self._replica.raft
        if not ack.term == raft.term == self._led_term or ack.stamp > replica.stamp:
            return
        node = replica.peers[peer]
        if not self._new_directories.can_count_ack(peer, raft.match_index[node]):
            return
        raft.heard_at[node] = max(raft.heard_at[node], ack.stamp / 1_000_000)
        since = replica.clock() - self._timeouts.quorum_check_seconds
        voter_set = replica.voter_set
        if voter_set.is_voter and voter_set.has_quorum_with(replica.peers_responding_since(since)):
            self._pre_vote_term = None
            raft.resume_leading()

    # As a candidate.

    def pre_vote_if_due(self) -> None:
        """Start a pre-vote when the election timeout expires, and allow an election only after winning it."""
        self.may_start = False
        replica, raft = self._replica, self._replica.raft
        is_alone = not replica.voter_set.other_voters
        can_campaign = (
            (is_alone or replica.connected)
            and replica.voter_set.is_voter
            and replica.journal.is_vote_durable  # or else no peer has seen the last vote yet
            and self._new_directories.may_vote(raft.term + 1)
            and (replica.damage is None or replica.damage.knows_members)
        )
        if not raft.is_leader and not can_campaign:
            if raft.election_deadline < replica.clock():
                raft.leader_node = None
                self.postpone_election()
            return
        if self._transfer_term == raft.term + 1 and not raft.is_leader and raft.connected:
            self.may_start = True
            raft.election_deadline = 0.0  # overrides heartbeats received since the request (D36)
            return
        if is_alone or not self.is_election_due:
            self.may_start = is_alone
            return
        term = raft.term + 1
        if self._pre_vote_term == term and self._has_pre_vote_quorum(term):
            self._pre_vote_term = None
            self.may_start = True
            return
        raft.election_deadline = replica.clock() + self.random_timeout()
        raft.leader_node = None
        self._pre_vote_term = term
        self._pre_voters = message_filter.VoteTally()
        self._notify_host_of_leader_change()
        _, index, last_term = replica.journal[-1]
        for peer in sorted(replica.connected & replica.voter_set.other_voters):
            replica.send(peer, messages.PreVoteRequest(term, index, last_term))

    def _has_pre_vote_quorum(self, term: int) -> bool:
        return self._replica.voter_set.has_quorum_with(self._pre_voters.voter_names(term))

    def request_vote(self, peer: str, message: dict[str, Any]) -> None:
        """Send pysyncobj's vote request to a peer."""
        term = message["term"]
        if self._vote_request is None or term != self._vote_request.term:
            last = message["last_log_index"], message["last_log_term"]
            self._vote_request = messages.VoteRequest(term, *last, term == self._transfer_term)
            self._votes_requested_at = self._replica.clock()
            self._replica.stats.elections += 1
        self._replica.send(peer, self._vote_request)

    def repeat_vote_request(self, peer: str) -> None:
        """Repeat a candidate's vote request to a voter that has reconnected.

        Storing a vote on a very slow disk can take so long that the peer closes the silent connection.
        """
        replica, request = self._replica, self._vote_request
        is_candidate = replica.raft.state == pysyncobj_adapter.CANDIDATE
        if request is not None and is_candidate and peer in replica.voter_set.other_voters:
            replica.send(peer, request)

    def on_pre_vote(self, peer: str, vote: messages.PreVote) -> None:
        """Count a granted pre-vote, and trigger the election once a quorum has granted one."""
        raft = self._replica.raft
        if vote.term != self._pre_vote_term or vote.term != raft.term + 1 or raft.is_leader:
            return self._replica.count_dropped_message("pre-vote without a question")
        self._pre_voters.record_vote(vote.term, peer)
        if self._has_pre_vote_quorum(vote.term):
            raft.election_deadline = 0.0

    def on_vote(self, peer: str, vote: messages.Vote) -> None:
        """Pass a granted vote to pysyncobj, at most once per voter and term."""
        raft = self._replica.raft
        if vote.term != raft.term or raft.state != pysyncobj_adapter.CANDIDATE:
            return self._replica.count_dropped_message("vote without a candidate")
        if peer not in self._replica.voter_set.voters:
            return self._replica.count_dropped_message("vote of a node that has none")
        if not self._voters.record_vote(vote.term, peer):
            return self._replica.count_dropped_message("second vote of one node")
        self._timeouts.record_response_time(peer, self._replica.clock() - self._votes_requested_at)
        self._replica.port.deliver(peer, {"type": "response_vote", "term": vote.term})

    def on_timeout_now(self, peer: str, message: messages.TimeoutNow) -> None:
        """Accept a leadership transfer by starting an election in the next tick."""
        raft = self._replica.raft
        if message.term != raft.term or peer != raft.leader or raft.is_leader:
            return self._replica.count_dropped_message("call to stand by another than the leader")
        if not self._replica.voter_set.is_voter:
            return self._replica.count_dropped_message("call to stand to a node that has no vote")
        if self._replica.damage is not None:
            return self._replica.count_dropped_message("call to stand to a damaged node")
        self._transfer_term = raft.term + 1

    # As a voter.

    def on_pre_vote_request(self, peer: str, request: messages.PreVoteRequest) -> None:
        """Grant a pre-vote if this node would vote for the peer, without changing its term or vote."""
        replica = self._replica
        if request.term <= replica.raft.term:
            replica.send(peer, messages.TermNotice(replica.raft.term))
        elif self.is_other_leader_active(peer):
            replica.count_dropped_message("pre-vote against a live leader")
        elif not self._new_directories.may_vote(request.term):
            replica.count_dropped_message("vote request to a node that must not vote")
        elif message_filter.is_candidate_up_to_date(
            replica.journal, request.last_index, request.last_term
        ):
            replica.send(peer, messages.PreVote(request.term))
        elif self._timeouts.election_factor > 1 and replica.raft.leader_node is not None:
            # The peer has lost the leader too, but cannot win. This node may be the only one that can.
            at = replica.clock() + replica.config.election_s[0] * replica.rng.random()
            replica.raft.election_deadline = min(replica.raft.election_deadline, at)
        elif (
            self._timeouts.election_factor == 1
            and replica.raft.state != pysyncobj_adapter.CANDIDATE
        ):
            # The deadline may have been drawn while this node's disk was slow, and be half a minute away.
            factor = 1 if replica.damage is None else DAMAGED_TIMEOUT_FACTOR
            at = replica.clock() + replica.config.election_s[1] * factor
            replica.raft.election_deadline = min(replica.raft.election_deadline, at)

    def _yield_to_rival_if_slow(self, peer: str, rival: messages.VoteRequest) -> None:
        """Leave the next election to a rival candidate with a better log or name, if its request was slow to arrive.

        Random timeouts separate candidates only if they differ by more than a round trip.
        """
        replica, own = self._replica, self._vote_request
        if own is None or not own.term == rival.term == replica.raft.term:
            return
        now, (shortest, longest) = replica.clock(), replica.config.election_s
        delay = now - self._votes_requested_at
        own_rank = own.last_term, own.last_index, replica.config.node
        if delay > shortest / 4 and (rival.last_term, rival.last_index, peer) > own_rank:
            self._pre_vote_term = None
            pause = YIELD_DELAYS * min(delay, 2 * longest)
            replica.raft.election_deadline = max(replica.raft.election_deadline, now + pause)

    def on_vote_request(self, peer: str, request: messages.VoteRequest) -> None:
        """Pass a vote request to pysyncobj, unless it is stale, a leader is active, or this node may not vote."""
        replica = self._replica
        if request.term < replica.raft.term:
            replica.send(peer, messages.TermNotice(replica.raft.term))
            return replica.count_dropped_message("vote request of an older term")
        # A leader that ignores this request still learns the term, from the response to its next append.
        if self._led_term == request.term - 1 and not message_filter.is_candidate_up_to_date(
            replica.journal, request.last_index, request.last_term
        ):
            self._deposed_by_stale_log_in = request.term
        if not request.is_transfer and self.is_other_leader_active(peer):
            return replica.count_dropped_message("vote request against a live leader")
        if not self._new_directories.may_vote(request.term):
            replica.count_dropped_message("vote request to a node that must not vote")
            return replica.adopt_term(peer, request.term)
        if request.term == replica.raft.term and replica.journal.getVotedForNodeId() == peer:
            return replica.send(peer, messages.Vote(request.term))  # pysyncobj responds only once
        self._yield_to_rival_if_slow(peer, request)
        last = {"last_log_index": request.last_index, "last_log_term": request.last_term}
        return replica.port.deliver(peer, {"type": "request_vote", "term": request.term, **last})
