"""Tests of one node's election rules, with exact timing: when it starts an election, and when it grants a vote."""

from __future__ import annotations

import pytest
from one_node import HEARTBEAT, JUST, LONGEST, SHORTEST, Node, follower, leader
from raft_schedules import append, own

from holdfast_coordinator.raft.core.election import (
    EARLY_ELECTION_TIMEOUT_FRACTIONS,
    EARLY_RETRY_TIMEOUT_FRACTIONS,
    LEADER_LEASE_FRACTION,
)
from holdfast_coordinator.raft.core.messages import (
    Ack,
    Append,
    PreVote,
    PreVoteRequest,
    TermNotice,
    TimeoutNow,
    Vote,
    VoteRequest,
)
from holdfast_coordinator.raft.core.timeouts import BACKOFF_FACTOR_MAX, AdaptiveTimeouts


class TestWhenItStarts:
    def test_pre_vote_starts_only_after_election_deadline(self) -> None:
        node = follower()
        assert node.after(SHORTEST) == []
        assert node.kernel.leader == "n2"
        assert node.after(JUST) == [
            ("n2", PreVoteRequest(2, 2, 1)),
            ("n3", PreVoteRequest(2, 2, 1)),
        ]
        assert (node.kernel.term, node.kernel.leader) == (1, None)
        assert node.host.leaders[-1] == (None, 1)

    @pytest.mark.parametrize("falls", [0.0, 0.25, 1.0])
    def test_election_timeout_is_randomized_between_min_and_max(self, falls: float) -> None:
        node = follower()
        node.dice.falls = falls
        node.hears("n2", Append(1, 1, 2, 1, 2, ()))
        wait = SHORTEST + falls * (LONGEST - SHORTEST)
        assert node.kernel.next_deadline() == node.clock.now + wait
        assert node.after(wait + JUST) != []
        assert node.kernel.next_deadline() == node.clock.now + wait

    @pytest.mark.parametrize("falls", [0.0, 0.5, 1.0])
    def test_follower_starts_election_early_when_leader_disconnects(self, falls: float) -> None:
        node = follower()
        node.dice.falls = falls
        node.kernel.on_peer_disconnected("n2")
        low, high = EARLY_ELECTION_TIMEOUT_FRACTIONS
        first = node.kernel.next_deadline()
        assert first == pytest.approx(node.clock.now + low + falls * (high - low))
        assert node.after(first - node.clock.now) == []
        assert node.after(JUST) == [("n3", PreVoteRequest(2, 2, 1))]
        low, high = EARLY_RETRY_TIMEOUT_FRACTIONS
        assert node.kernel.next_deadline() == pytest.approx(
            node.clock.now + low + falls * (high - low)
        )
        node.clock.now = 1000 + SHORTEST
        node.after(0)
        node.kernel.postpone_election()
        usual = SHORTEST + falls * (LONGEST - SHORTEST)
        assert node.kernel.next_deadline() == node.clock.now + usual

    def test_deadline_from_a_slow_disk_is_shortened_when_a_peer_with_an_older_log_campaigns(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        node = follower()
        with monkeypatch.context() as slow_disk:
            slow_disk.setattr(AdaptiveTimeouts, "election_factor", BACKOFF_FACTOR_MAX)
            node.kernel.postpone_election()
        assert node.after(LONGEST + JUST) == []
        assert node.hears("n3", PreVoteRequest(2, 1, 1)) == []
        assert ("n3", PreVoteRequest(2, 2, 1)) in node.after(LONGEST + JUST)

    def test_isolated_follower_forgets_leader(self) -> None:
        node = follower()
        for peer in ("n2", "n3"):
            node.kernel.on_peer_disconnected(peer)
        deadline = node.kernel.next_deadline()
        assert deadline is not None
        assert node.after(deadline - node.clock.now + JUST) == []
        assert node.host.leaders[-1] == (None, 1)
        assert (node.kernel.term, node.kernel.next_deadline()) == (1, None)

    def test_leader_reconnect_restores_full_election_timeout(self) -> None:
        """A follower plans an early election when its connection to the leader closes, and must cancel it on a reconnect.

        The reconnect shows that the leader's process is still alive.
        """
        node = follower()
        node.kernel.on_peer_disconnected("n2")
        node.kernel.on_peer_connected("n2")
        assert node.kernel.next_deadline() == node.clock.now + SHORTEST
        node.clock.now += SHORTEST / 2
        node.kernel.on_peer_connected("n3")
        assert node.kernel.next_deadline() == 1000 + SHORTEST

    def test_non_leader_disconnect_does_not_trigger_early_election(self) -> None:
        node = follower()
        node.kernel.on_peer_disconnected("n3")
        assert node.kernel.next_deadline() == node.clock.now + SHORTEST

    def test_leader_keeps_leading_when_peer_disconnects(self) -> None:
        node = leader()
        node.kernel.on_peer_disconnected("n2")
        assert [peer for peer, _ in node.after(HEARTBEAT + JUST)] == ["n3"]
        assert node.kernel.is_leader

    def test_postponing_election_never_moves_deadline_earlier(self) -> None:
        node = follower()
        node.dice.falls = 1.0
        node.kernel.postpone_election()
        assert node.kernel.next_deadline() == node.clock.now + LONGEST
        node.dice.falls = 0.0
        node.kernel.postpone_election()
        assert node.kernel.next_deadline() == node.clock.now + LONGEST

    def test_election_timeout_returns_to_normal_under_next_leader(self) -> None:
        node = follower()
        node.kernel.on_peer_disconnected("n2")
        node.hears("n3", append(2, 3, term=2, prev_term=1))
        assert node.kernel.next_deadline() == node.clock.now + SHORTEST

    def test_single_node_cluster_elects_itself_after_one_timeout(self) -> None:
        node = Node()
        assert node.kernel.next_deadline() == node.clock.now + SHORTEST
        node.after(SHORTEST + JUST)
        node.after(0)
        assert (node.kernel.is_leader, node.kernel.term) == (True, 1)

    @pytest.mark.parametrize("reads", range(1, 12))
    def test_clock_jump_within_tick_does_not_skip_pre_vote(self, reads: int) -> None:
        """A follower must ask its peers for support (Raft's pre-vote) before it starts an election, even if its clock jumps.

        Here the election timeout expires between two clock reads within a single processing step.
        """
        node = follower()
        for _ in range(2):
            node.clock.jump_after(reads)
            said = [message for _, message in node.after(0)]
            assert not any(isinstance(each, VoteRequest) for each in said)
            assert node.kernel.term == 1

    def test_isolated_node_sends_no_pre_vote_and_sets_no_election_timer(self) -> None:
        node = follower()
        node.kernel.on_peer_disconnected("n2")
        node.kernel.on_peer_disconnected("n3")
        assert node.after(10 * LONGEST) == []
        assert node.kernel.term == 1
        assert node.kernel.next_deadline() is None


class TestPreVotes:
    def test_pre_vote_quorum_starts_election(self) -> None:
        node = follower("n2", "n3", "n4", "n5")
        node.after(SHORTEST + JUST)
        node.hears("n3", PreVote(2))
        node.hears("n3", PreVote(2))
        assert node.after(0) == []
        node.hears("n4", PreVote(2))
        said = node.after(0)
        assert sorted(peer for peer, _ in said) == ["n2", "n3", "n4", "n5"]
        assert {message for _, message in said} == {VoteRequest(2, 2, 1, is_transfer=False)}
        assert node.kernel.term == 2
        assert node.kernel.stats.elections == 1

    def test_unrequested_pre_votes_and_pre_votes_for_another_term_are_ignored(self) -> None:
        node = follower()
        assert node.hears("n3", PreVote(2)) == []
        node.after(SHORTEST + JUST)
        node.hears("n3", PreVote(1))
        node.hears("n3", PreVote(3))
        assert node.after(0) == []
        assert node.dropped("pre-vote without a question") == 3

    def test_leader_heartbeat_cancels_pending_pre_vote(self) -> None:
        node = follower()
        node.after(SHORTEST + JUST)
        node.hears("n2", Append(1, 1, 2, 1, 2, ()))
        node.hears("n3", PreVote(2))
        assert node.dropped("pre-vote without a question") == 1
        assert node.after(HEARTBEAT) == []
        assert (node.kernel.term, node.kernel.leader) == (1, "n2")

    def test_pre_vote_count_resets_after_each_election_timeout(self) -> None:
        node = follower("n2", "n3", "n4", "n5")
        node.after(SHORTEST + JUST)
        node.hears("n3", PreVote(2))
        assert len(node.after(SHORTEST + JUST)) == 4
        node.hears("n4", PreVote(2))
        assert node.after(0) == []
        node.hears("n3", PreVote(2))
        assert len(node.after(0)) == 4
        assert node.kernel.term == 2


class TestTheLeaderLease:
    LEASE = SHORTEST * LEADER_LEASE_FRACTION

    def test_follower_refuses_votes_during_leader_lease(self) -> None:
        node = follower()
        node.clock.now += self.LEASE - JUST
        assert node.hears("n3", PreVoteRequest(2, 2, 1)) == []
        assert node.hears("n3", VoteRequest(2, 2, 1, is_transfer=False)) == []
        assert node.dropped("pre-vote against a live leader") == 1
        assert node.dropped("vote request against a live leader") == 1
        assert node.kernel.term == 1
        node.clock.now += JUST
        assert node.hears("n3", PreVoteRequest(2, 2, 1)) == [("n3", PreVote(2))]
        assert node.kernel.term == 1
        assert node.hears("n3", VoteRequest(2, 2, 1, is_transfer=False)) == [("n3", Vote(2))]
        assert node.kernel.term == 2

    def test_empty_heartbeat_renews_leader_lease(self) -> None:
        node = follower()
        node.clock.now += self.LEASE
        node.hears("n2", Append(1, 1, 2, 1, 2, ()))
        node.clock.now += self.LEASE - JUST
        assert node.hears("n3", PreVoteRequest(2, 2, 1)) == []

    def test_follower_grants_a_pre_vote_to_its_current_leader_despite_the_lease(self) -> None:
        node = follower()
        assert node.hears("n2", PreVoteRequest(2, 2, 1)) == [("n2", PreVote(2))]

    def test_leader_lease_ends_when_leader_connection_closes(self) -> None:
        """A follower normally refuses to support an election while it has recently heard from the leader.

        Once its connection to the leader closes, it must give its support at once, because the leader has probably died.
        """
        node = follower()
        node.kernel.on_peer_disconnected("n2")
        assert node.hears("n3", PreVoteRequest(2, 2, 1)) == [("n3", PreVote(2))]

    def test_leadership_transfer_bypasses_leader_lease(self) -> None:
        node = follower()
        assert node.hears("n3", VoteRequest(2, 2, 1, is_transfer=True)) == [("n3", Vote(2))]

    def test_leader_with_recent_quorum_acks_refuses_votes(self) -> None:
        """A leader refuses to support an election for a short time after a majority has acknowledged its heartbeats.

        That time must count from when it sent the heartbeats, not from when the acknowledgements arrived.
        """
        node = leader("n2", "n3", "n4", "n5")
        sent = {
            peer: each for peer, each in node.after(HEARTBEAT + JUST) if isinstance(each, Append)
        }
        asked_at = node.clock.now
        node.clock.now += self.LEASE / 2
        for peer in ("n2", "n3"):
            last = sent[peer].prev_index + len(sent[peer].entries)
            node.hears(peer, Ack(1, last + 1, True, False, sent[peer].stamp))
        node.clock.now = asked_at + self.LEASE - JUST
        assert node.hears("n4", PreVoteRequest(2, 9, 1)) == []
        node.clock.now = asked_at + self.LEASE + JUST
        assert node.hears("n4", PreVoteRequest(2, 9, 1)) == [("n4", PreVote(2))]


class TestAsAVoter:
    @pytest.mark.parametrize(
        ("last", "last_term", "is_given"),
        [(2, 1, False), (3, 1, True), (4, 1, True), (2, 2, True), (9, 0, False)],
    )
    def test_vote_requires_up_to_date_candidate_log(
        self, last: int, last_term: int, is_given: bool
    ) -> None:
        """A node votes only for a candidate whose Raft log is at least as up to date as its own.

        Logs are compared by the term of their last entry, then by length. Here the voter's log ends with entry 3 of term 1.
        """
        node = follower(entries=2)
        node.clock.now += SHORTEST
        answer = [("n3", PreVote(3))] if is_given else []
        assert node.hears("n3", PreVoteRequest(3, last, last_term)) == answer
        votes = [("n3", Vote(3))] if is_given else []
        assert node.hears("n3", VoteRequest(3, last, last_term, is_transfer=False)) == votes
        assert node.kernel.term == 3

    @pytest.mark.parametrize(("term", "is_given"), [(0, False), (1, False), (2, True)])
    def test_candidate_with_stale_term_receives_current_term(
        self, term: int, is_given: bool
    ) -> None:
        """A node must answer an election candidate whose Raft term is outdated with the current term.

        Otherwise the candidate would keep asking for support forever.
        """
        node = follower()
        node.clock.now += SHORTEST
        answer = PreVote(2) if is_given else TermNotice(1)
        assert node.hears("n3", PreVoteRequest(term, 9, 1)) == [("n3", answer)]

    def test_vote_request_from_older_term_is_refused(self) -> None:
        node = follower()
        node.clock.now += SHORTEST
        assert node.hears("n3", VoteRequest(0, 9, 0, is_transfer=True)) == [("n3", TermNotice(1))]
        assert node.dropped("vote request of an older term") == 1

    def test_voter_grants_one_vote_per_term(self) -> None:
        node = follower()
        node.clock.now += SHORTEST
        request = VoteRequest(2, 2, 1, is_transfer=False)
        assert node.hears("n3", request) == [("n3", Vote(2))]
        assert node.hears("n2", request) == []
        assert node.hears("n2", VoteRequest(3, 2, 1, is_transfer=False)) == [("n2", Vote(3))]


class TestAsACandidate:
    def candidate(self) -> Node:
        """Return a candidate in term 2 of a five-node cluster."""
        node = follower("n2", "n3", "n4", "n5")
        node.after(SHORTEST + JUST)
        for peer in ("n3", "n4"):
            node.hears(peer, PreVote(2))
        node.after(0)
        assert (node.kernel.term, node.kernel.is_leader) == (2, False)
        return node

    @pytest.mark.parametrize("reads", range(1, 12))
    def test_timed_out_candidate_does_not_start_a_new_term_without_a_pre_vote(
        self, reads: int
    ) -> None:
        node = self.candidate()
        node.clock.now += SHORTEST + JUST
        node.clock.jump_after(reads)
        assert not any(isinstance(message, VoteRequest) for _, message in node.after(0))
        assert node.kernel.term == 2

    def test_candidate_counts_each_voter_once_in_current_term_only(self) -> None:
        node = self.candidate()
        for peer, term in (("n3", 2), ("n3", 2), ("n4", 1), ("n4", 3)):
            node.hears(peer, Vote(term))
            node.after(0)
            assert not node.kernel.is_leader
        assert node.dropped("second vote of one node") == 1
        assert node.dropped("vote without a candidate") == 2
        node.hears("n5", Vote(2))
        node.after(0)
        assert node.kernel.is_leader
        assert node.host.leaders[-1] == ("n1", 2)

    def test_vote_is_ignored_after_candidate_steps_down(self) -> None:
        node = self.candidate()
        node.hears("n3", Vote(2))
        node.hears("n4", Append(2, 1, 2, 1, 1, own(3, 3, term=2)))
        node.hears("n5", Vote(2))
        node.after(0)
        assert (node.kernel.leader, node.kernel.is_leader) == ("n4", False)
        assert node.dropped("vote without a candidate") == 1


class TestACallToStartAnElection:
    def test_transfer_request_starts_election_without_pre_vote(self) -> None:
        node = follower()
        node.hears("n2", TimeoutNow(1))
        node.hears("n2", Append(1, 1, 2, 1, 2, ()))
        assert [each for _, each in node.after(0)] == [VoteRequest(2, 2, 1, is_transfer=True)] * 2
        assert [each for _, each in node.after(SHORTEST + JUST)] == [PreVoteRequest(3, 2, 1)] * 2

    def test_transfer_target_delays_its_election_while_its_send_buffers_are_full(self) -> None:
        """A follower that is asked to take over as leader must postpone its election while it cannot send to any peer.

        It must wait for its normal election timeout or for a connection to drain, instead of retrying in a busy loop.
        """
        node = follower()
        node.hears("n2", TimeoutNow(1))
        for peer in ("n2", "n3"):
            node.kernel.pause_peer(peer)
        assert node.after(0) == []
        assert node.kernel.next_deadline() == node.clock.now + SHORTEST
        node.kernel.resume_peer("n3")
        assert [each for _, each in node.after(0)] == [VoteRequest(2, 2, 1, is_transfer=True)] * 2

    @pytest.mark.parametrize(("peer", "term"), [("n3", 1), ("n2", 0), ("n2", 2)])
    def test_transfer_request_is_accepted_only_from_current_leader(
        self, peer: str, term: int
    ) -> None:
        node = follower()
        node.hears(peer, TimeoutNow(term))
        assert node.after(0) == []
        assert node.dropped("call to stand by another than the leader") == 1


class TestALeaderOfAnotherTerm:
    def test_leader_of_older_term_is_rejected_with_current_term(self) -> None:
        node = follower()
        node.hears("n3", TermNotice(4))
        assert (node.kernel.term, node.kernel.leader) == (4, None)
        assert node.hears("n2", append(2, 3, term=3, prev_term=1)) == [("n2", TermNotice(4))]
        assert node.dropped("append of an older term") == 1
        assert node.kernel.leader is None
        assert node.kernel.last_index == 2

    def test_follower_keeps_its_leader_when_a_peer_announces_the_same_term(self) -> None:
        node = follower()
        node.hears("n3", TermNotice(1))
        assert (node.kernel.term, node.kernel.leader) == (1, "n2")
        assert node.dropped("notice of an older term") == 1
