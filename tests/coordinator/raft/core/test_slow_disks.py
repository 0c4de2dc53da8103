"""Tests of slow disks and networks in virtual time: leadership transfer, and timeouts that back off and recover."""

from __future__ import annotations

import itertools
import logging

import pytest
from one_node import JUST, LONGEST, SHORTEST, Node, follower, leader
from slow_cluster import FAST, SlowCluster

from holdfast.protocol.cluster.node_report import TimingStatus
from holdfast_coordinator.raft.core.messages import (
    Ack,
    PreVote,
    TermNotice,
    Vote,
    VoteRequest,
)
from holdfast_coordinator.raft.core.slow_leader import COMMIT_PERIOD_SECONDS, HOLD_DOWN_SECONDS

pytestmark = pytest.mark.slow


class TestSlowLeader:
    @pytest.mark.sampled("seconds", "interval")
    @pytest.mark.parametrize("seconds", [0.05, 0.35])
    @pytest.mark.parametrize("interval", [0.01, 0.25, 2.0])
    def test_slow_disk_leader_logs_cause_and_transfers_leadership_once(
        self, seconds: float, interval: float, caplog: pytest.LogCaptureFixture
    ) -> None:
        cluster = SlowCluster(interval=interval)
        slow, term = cluster.roles()[0], cluster.term
        cluster.set_disks(seconds, slow)
        cluster.run_for(3.5 + 5 * interval)
        assert cluster.leader not in (slow, None)
        assert cluster.longest_latency(2) < 0.02
        assert cluster.term == term + 1
        assert sorted(each for each in caplog.messages if "disk" in each) == [
            "disk_slow",
            "leader_disk_slow",
        ]
        assert slow.kernel.timing.slow_disk_transfers == 1

    @pytest.mark.parametrize(
        ("seconds", "count", "transfers"), [(0.3, 3, 0), (0.3, 6, 1), (0.401, 1, 0)]
    )
    @pytest.mark.parametrize("healthy", [FAST, 0.002], ids=["in place", "on the thread"])
    def test_consecutive_slow_fsyncs_trigger_leadership_transfer(
        self, seconds: float, count: int, transfers: int, healthy: float
    ) -> None:
        cluster = SlowCluster()
        cluster.set_disks(healthy)
        cluster.run_for(2)
        node = cluster.roles()[0]
        durations = iter([seconds] * count)
        node.sync_seconds = lambda: next(durations, healthy)
        cluster.run_for(15)
        assert node.kernel.timing.slow_disk_transfers == transfers

    def test_node_that_regains_leadership_after_a_hung_fsync_serves_without_delay(self) -> None:
        cluster = SlowCluster(interval=0.05)
        hung = cluster.roles()[0]
        durations = iter([20.0])
        hung.sync_seconds = lambda: next(durations, FAST)
        cluster.run_for(22)
        leader, *followers = cluster.roles()
        assert leader is not hung
        cluster.held = {each.name for each in followers if each is not hung}
        cluster.run_for(0.2)  # only the former leader is up to date, and can take over
        leader.kernel.transfer_leadership()
        cluster.run_for(0.2)
        assert cluster.leader is hung
        assert cluster.longest_gap(2) < 0.2

    def test_slow_former_leader_applies_new_entries_before_it_persists_the_new_term(self) -> None:
        cluster = SlowCluster()
        old, term = cluster.roles()[0], cluster.term
        cluster.set_disks(0.3, old)
        for _ in range(300):
            cluster.run_for(0.01)
            if old.kernel.leader not in (old.name, None):
                break
        cluster.roles()[0].host.queue.append(b"0")
        cluster.run_for(0.06)
        assert b"0" in old.host.payloads
        assert old.journal.copy_after_crash().getCurrentTerm() == term
        cluster.run_for(4 * 0.3)  # the write in flight, and then the three syncs of a new term
        assert old.journal.copy_after_crash().getCurrentTerm() == term + 1

    def test_leadership_moves_when_occasional_slow_fsyncs_take_most_of_the_time(self) -> None:
        cluster = SlowCluster(interval=0.02)
        slow = cluster.roles()[0]
        slow.sync_seconds = lambda: 0.2 if slow.journal.sync_count % 10 == 0 else FAST
        cluster.run_for(8)
        assert cluster.leader not in (slow, None)

    @pytest.mark.parametrize("fault", ["slow", "lagging"])
    @pytest.mark.parametrize("unfit", [1, 4])
    def test_transfer_never_targets_slow_or_lagging_voter(self, fault: str, unfit: int) -> None:
        cluster = SlowCluster(5)
        nodes, term = cluster.roles(), cluster.term
        cluster.set_disks(0.09, nodes[0])
        if fault == "slow":
            cluster.set_disks(0.06, nodes[unfit])
        else:
            cluster.held.add(nodes[unfit].name)
        cluster.run_for(5)
        assert cluster.leader not in (nodes[0], nodes[unfit], None)
        assert cluster.term == term + 1

    @pytest.mark.sampled("first", "factor", "interval")
    @pytest.mark.parametrize("first", [0.002, 0.05, 0.33])
    @pytest.mark.parametrize("factor", [1.2, 2, 4, 30])
    @pytest.mark.parametrize("interval", [0.01, 0.25])
    def test_followers_of_a_leader_whose_disk_dies_gradually_keep_applying_entries(
        self, first: float, factor: float, interval: float
    ) -> None:
        cluster = SlowCluster(interval=interval)
        dying, healthy, _ = cluster.roles()
        durations = (first * factor**number for number in itertools.count())
        dying.sync_seconds = lambda: next(durations)
        applied_at, longest_gap = cluster.now, 0.0
        for _ in range(800):
            count = len(healthy.host.applied)
            cluster.run_for(0.02)
            if len(healthy.host.applied) > count:
                applied_at = cluster.now
            longest_gap = max(longest_gap, cluster.now - applied_at)
        assert cluster.leader not in (dying, None)
        assert longest_gap < 0.9

    def test_leader_whose_disk_has_just_recovered_does_not_hand_over(self) -> None:
        cluster = SlowCluster(interval=0.05)
        node, term = cluster.roles()[0], cluster.term
        cluster.set_disks(0.1)
        cluster.run_for(0.5)
        cluster.set_disks(FAST, *cluster.roles()[1:])
        cluster.run_for(node.kernel._slow_leader._period_ends_at - cluster.now)
        cluster.run_for(COMMIT_PERIOD_SECONDS - 1)  # the slow commits count for one more second
        cluster.set_disks(0.005, node)
        assert node.kernel.timing.slow_sync_ms == 100
        cluster.run_for(5)
        assert cluster.term == term

    def test_slow_leader_resumes_within_a_second_if_its_chosen_successor_falls_silent(self) -> None:
        cluster = SlowCluster(5, interval=0.05)
        slow, target, *_ = cluster.roles()
        cluster.set_disks(0.35, slow)
        target.kernel._election.on_timeout_now = lambda *_: None
        assert cluster.longest_gap(8) < 1.3
        assert (cluster.leader, slow.kernel.timing.slow_disk_transfers) == (slow, 1)

    @pytest.mark.parametrize("followers", [0.09, 0.045])
    def test_slow_leader_keeps_leadership_if_no_other_voter_is_much_faster(
        self, followers: float
    ) -> None:
        cluster = SlowCluster()
        term = cluster.term
        cluster.set_disks(followers)
        cluster.set_disks(0.09, cluster.roles()[0])
        cluster.run_for(15)
        assert cluster.term == term

    def test_slow_leader_keeps_leadership_if_every_quorum_includes_a_slow_disk(self) -> None:
        cluster = SlowCluster()
        term = cluster.term
        cluster.set_disks(2.0, *cluster.roles()[:2])
        assert cluster.longest_gap(30) < 5
        assert cluster.term == term

    def test_leader_keeps_leadership_when_all_disks_are_randomly_slow(self) -> None:
        cluster = SlowCluster()
        term = cluster.term
        for node in cluster.nodes.values():
            node.sync_seconds = lambda: 0.25 if cluster.random.random() < 0.3 else FAST
        cluster.run_for(60)
        assert cluster.term == term

    def test_leader_keeps_leadership_after_isolated_slow_fsyncs(
        self, caplog: pytest.LogCaptureFixture
    ) -> None:
        cluster = SlowCluster()
        node, term = cluster.roles()[0], cluster.term
        node.sync_seconds = lambda: 0.25 if node.journal.sync_count % 8 == 0 else FAST
        cluster.run_for(20)
        assert cluster.term == term
        assert "disk_slow" not in caplog.messages

    def test_transfers_back_off_when_every_new_leader_turns_slow(self) -> None:
        cluster = SlowCluster()
        for node in cluster.nodes.values():
            node.sync_seconds = lambda node=node: 0.08 if node.kernel.is_leader else FAST
        cluster.run_for(8 * HOLD_DOWN_SECONDS[0])
        transfers = [node.kernel.timing.slow_disk_transfers for node in cluster.nodes.values()]
        assert 2 <= max(transfers) <= 4  # after 0, 10, 30 and 70 s


class TestBackoff:
    @pytest.mark.sampled("seconds", "count")
    @pytest.mark.parametrize("seconds", [0.3, 0.5, 1.0, 2.0])
    @pytest.mark.parametrize("count", [3, 5])
    def test_uniformly_slow_disks_keep_the_leader_and_add_about_two_fsyncs_of_latency(
        self, seconds: float, count: int
    ) -> None:
        cluster = SlowCluster(count)
        term = cluster.term
        cluster.set_disks(seconds)
        cluster.run_for(5 * seconds)
        assert cluster.longest_latency(8 * seconds) < 2.5 * seconds
        assert cluster.term == term

    @pytest.mark.parametrize("seed", range(4))
    def test_term_is_unchanged_when_one_followers_disk_turns_slow_later_than_the_others(
        self, seed: int
    ) -> None:
        """Disks that become slow at different times must not cause a leader election.

        Nodes lengthen their election timeouts when they notice slow disks. Here one follower's disk slows down half a second
        after the other two, when that follower still has a short timeout.
        """
        cluster = SlowCluster(seed=seed)
        (old, slow, late), term = cluster.roles(), cluster.term
        cluster.run_for(0.1)
        cluster.set_disks(0.9, old, slow)
        cluster.run_for(0.5)
        cluster.set_disks(0.9, late)
        cluster.run_for(8)
        assert cluster.term == term

    def test_leader_deposed_by_a_candidate_with_a_stale_log_is_soon_reelected(self) -> None:
        cluster = SlowCluster()
        cluster.set_disks(0.5)
        cluster.run_for(3)
        old, stale, _ = cluster.roles()
        cluster.inject(stale, old, VoteRequest(cluster.term + 1, 1, 0, is_transfer=True))
        assert cluster.longest_gap(10) < 7.5
        assert cluster.leader is old

    def test_leader_that_ignored_the_stale_candidate_and_then_learns_its_term_is_soon_reelected(
        self,
    ) -> None:
        cluster = SlowCluster()
        cluster.set_disks(0.5)
        cluster.run_for(3)
        old, stale, _ = cluster.roles()
        cluster.inject(stale, old, VoteRequest(cluster.term + 1, 1, 0))
        cluster.inject(stale, old, TermNotice(cluster.term + 1))
        assert cluster.longest_gap(15) < 7.5
        assert cluster.leader is old

    @pytest.mark.parametrize("seconds", [0.5, 2.0])
    def test_cluster_with_slow_disks_elects_leader(self, seconds: float) -> None:
        cluster = SlowCluster()
        cluster.set_disks(seconds)
        cluster.run_for(3 * seconds)
        cluster.silence(cluster.roles()[0])
        assert cluster.longest_gap(22 * seconds) < 19 * seconds

    @pytest.mark.parametrize("seconds", [0.5, 2.0])
    def test_a_fast_leader_keeps_its_term_with_slow_followers(self, seconds: float) -> None:
        cluster = SlowCluster()
        term = cluster.term
        cluster.set_disks(seconds, *cluster.roles()[1:])
        assert cluster.longest_gap(8 * seconds) < 1.5 * seconds
        assert cluster.term == term

    @pytest.mark.parametrize("latency", [0.3, 1.0])
    def test_a_slow_network_keeps_its_leader_and_can_elect_another(self, latency: float) -> None:
        cluster = SlowCluster()
        cluster.latency_seconds = latency
        assert cluster.longest_gap(10) < 2 * latency
        cluster.silence(cluster.roles()[0])
        assert cluster.longest_gap(25 * latency) < 20 * latency

    def test_election_timeouts_return_to_normal_when_slow_disks_recover(
        self, caplog: pytest.LogCaptureFixture
    ) -> None:
        caplog.set_level(logging.INFO)
        cluster = SlowCluster()
        cluster.set_disks(0.5)
        cluster.run_for(5)
        for node in cluster.nodes.values():
            timing = node.kernel.timing
            assert (timing.election_ms_min, timing.slow_sync_ms) == (2500, 500)
        cluster.set_disks(FAST)
        cluster.run_for(8)
        assert {node.kernel.timing for node in cluster.nodes.values()} == {TimingStatus()}
        for event in ("disk_slow", "timeouts_backed_off", "disk_recovered", "timeouts_recovered"):
            assert caplog.messages.count(event) == 3
        cluster.silence(cluster.roles()[0])
        assert cluster.longest_gap(3) < 1.3

    def test_one_slow_follower_delays_neither_the_quorum_check_nor_a_failover(self) -> None:
        cluster = SlowCluster(5)
        old, slow, *_ = cluster.roles()
        cluster.set_disks(1.0, slow)
        cluster.run_for(5)
        assert old.kernel.timing.backoff_ms == 0
        cluster.silence(old)
        assert cluster.longest_gap(3) < 1.3

    def test_elections_without_a_winner_double_the_timeout(self) -> None:
        node, timeouts = Node("n2", "n3"), []
        for term in range(1, 8):
            node.hears("n2", TermNotice(term))
            timeouts.append(node.kernel.timing.election_ms_min / 1000 / SHORTEST)
        assert timeouts == [1, 1, 1, 2, 4, 8, 8]


class TestLateResponses:
    def test_late_ack_reinstates_a_stepped_down_leader_only_if_the_term_is_unchanged(self) -> None:
        for has_successor in (False, True):
            node = leader()
            stamp = node.stamps["n2"]
            node.after(LONGEST - JUST)
            node.after(2 * JUST)
            assert not node.kernel.is_leader
            if has_successor:
                node.hears("n3", TermNotice(2))
            node.hears("n2", Ack(1, 3, True, False, stamp))
            assert node.kernel.is_leader is not has_successor

    def test_ack_does_not_make_follower_leader(self) -> None:
        node = follower()
        node.hears("n3", Ack(1, 3, True, False, 0))
        assert node.kernel.leader == "n2"

    def test_candidate_resends_vote_request_after_reconnect(self) -> None:
        node = Node("n2", "n3")
        node.after(SHORTEST + JUST)
        node.hears("n2", PreVote(1))
        request = next(message for peer, message in node.after(0) if peer == "n2")
        node.kernel.on_peer_connected("n2")
        assert isinstance(request, VoteRequest)
        assert ("n2", request) in node.after(0)

    def test_a_voter_repeats_its_vote_only_to_the_same_candidate(self) -> None:
        node, request = Node("n2", "n3"), VoteRequest(1, 1, 0)
        assert node.hears("n2", request) == [("n2", Vote(1))]
        assert node.hears("n2", request) == [("n2", Vote(1))]
        assert node.hears("n3", request) == []
