"""Tests of Raft elections, failover times and leadership transfer, in virtual time with the default timeouts."""

from __future__ import annotations

import pytest
from raft_schedules import Shielded, append, kernel, say

from holdfast_coordinator.raft.core.messages import Append, TimeoutNow, VoteRequest
from holdfast_jepsen.doubles.raft_driver import VirtualClock

LATENCY = 0.001


def others(cluster: Shielded, leader: str) -> list[str]:
    return [name for name in cluster.names if name != leader]


def seconds_until_a_leader(cluster: Shielded, *, besides: str) -> float:
    """Run until a node other than `besides` has committed as leader, and return the virtual seconds that passed."""
    began = cluster.clock.now
    cluster.cluster.run_until(lambda: cluster.leader() not in (None, besides), within=10)
    return cluster.clock.now - began


class TestAClosedConnectionIsAReasonToStand:
    """A crashed leader's sockets close, which triggers an early election. A frozen leader is detected only by timeout."""

    @pytest.mark.parametrize("seed", range(40))
    def test_crashed_leader_is_replaced_within_min_election_timeout(self, seed: int) -> None:
        """After the leader's process crashes, its followers must elect a new leader within 0.4 seconds.

        This includes those random schedules in which both followers campaign at the same moment and split the vote.
        """
        three = Shielded(seed=seed)
        leader = three.elect()
        three.cluster.run_for(0.3)
        three.crash(leader)
        assert seconds_until_a_leader(three, besides=leader) < 0.4

    def test_median_failover_after_leader_crash_is_under_150_ms(self) -> None:
        times = []
        for seed in range(20):
            three = Shielded(seed=seed)
            leader = three.elect()
            three.cluster.run_for(0.3)
            three.crash(leader)
            times.append(seconds_until_a_leader(three, besides=leader))
        assert sorted(times)[10] < 0.15

    def test_disconnected_follower_does_not_depose_live_leader(self) -> None:
        three = Shielded()
        leader = three.elect()
        term = three.kernel(leader).term
        one, _ = others(three, leader)
        for _ in range(20):
            three.cluster.cut_link(leader, one)
            three.cluster.run_for(0.2)
            three.cluster.heal_link(leader, one)
            three.cluster.run_for(0.05)
        assert three.leader() == leader
        assert {three.kernel(name).term for name in three.names} == {term}

    def test_frozen_leader_is_replaced_within_election_timeout(self) -> None:
        """A frozen leader must be replaced within one election timeout.

        It closes no connections, so its followers can notice only that its heartbeats are missing.
        """
        three = Shielded()
        leader = three.elect()
        three.cluster.run_for(0.3)
        for other in others(three, leader):
            three.cluster.pause_link(leader, other)
            three.cluster.pause_link(other, leader)
        assert seconds_until_a_leader(three, besides=leader) < 0.95


def test_append_from_former_leader_does_not_delay_proposals() -> None:
    three = Shielded()
    leader = three.elect()
    three.cluster.run_for(0.3)
    node = three.kernel(leader)
    last = node.last_index
    three.hosts[leader].queue.append(b"x")
    node.receive(others(three, leader)[0], Append(0, 1, 1, 0, 1, ((0, b"\x10old"),)))
    node.tick()
    assert node.last_index == last + 1


class TestD20ALeaderWithoutAMajority:
    """Deviation D20: a leader without a quorum steps down within about an election timeout and serves no request."""

    def test_leader_without_quorum_steps_down_after_max_election_timeout(self) -> None:
        three = Shielded()
        leader = three.elect()
        three.cluster.isolate(leader)
        three.cluster.run_for(0.91)
        assert not three.kernel(leader).is_leader

    def test_partitioned_old_leader_cannot_serve_linearizable_read(self) -> None:
        """A leader that is cut off from the cluster must not answer reads from its outdated state.

        Each read goes through the Raft log, and such a leader cannot commit anything.

        time 0: the leader is cut off.
        time 1: the other nodes elect a new leader, which commits a write.
        time 2: the old leader, which still believes that it leads, receives a read.
        """
        three = Shielded(election_s=(0.4, 5.0))  # it goes on believing for 5 s
        old = three.elect()
        three.cluster.run_for(0.3)
        three.cluster.isolate(old)
        three.cluster.run_until(lambda: three.leader() not in (None, old), within=10)
        new = three.leader()
        assert new is not None
        assert three.kernel(old).is_leader
        assert three.kernel(new).is_leader
        three.propose(new, b"W")
        three.propose(old, b"read")
        three.cluster.run_for(0.5)
        assert three.hosts[new].payloads == [b"W"]
        assert three.hosts[old].payloads == []
        three.cluster.heal_all()
        three.cluster.run_for(3)
        assert three.hosts[old].payloads == [b"W"]


class TestD19ACutOffNodeReturns:
    """Deviation D19: a node rejoins the cluster after being cut off for a minute."""

    def test_rejoining_node_does_not_raise_term_or_depose_leader(self) -> None:
        """A node that was cut off from the cluster must not depose the leader when it returns.

        A node raises its Raft term only after a majority agrees to an election, so an isolated node's term stays the same.
        """
        five = Shielded(5)
        leader = five.elect()
        lonely = others(five, leader)[0]
        term = five.kernel(leader).term
        five.cluster.isolate(lonely)
        five.cluster.run_for(60)
        five.cluster.heal_all()
        five.cluster.run_for(2)
        assert five.leader() == leader
        assert {five.kernel(name).term for name in five.names} == {term}


class TestD22Backtracking:
    """Deviation D22: repair of a follower whose log diverges from the leader's, or lags far behind it."""

    def _append_requests(self, three: Shielded, peer: str, leader: str) -> list[Append]:
        return [m for m in three.cluster.messages_in_flight(leader, peer) if isinstance(m, Append)]

    def test_200_divergent_entries_are_repaired_in_few_round_trips(self) -> None:
        three = Shielded()
        old = three.elect()
        three.cluster.run_for(0.3)
        three.cluster.isolate(old)
        for number in range(200):
            three.propose(old, b"lost %d" % number)
        assert three.kernel(old).last_index > 200
        three.cluster.run_until(lambda: three.leader() not in (None, old), within=5)
        new = three.leader()
        assert new is not None
        for number in range(300):
            three.propose(new, b"kept %d" % number)
        three.cluster.run_for(1)
        three.cluster.heal_all()
        began = three.clock.now
        three.cluster.run_until(
            lambda: three.hosts[old].payloads == three.hosts[new].payloads, within=1
        )
        assert three.clock.now - began < 0.25

    @pytest.mark.slow
    def test_follower_100000_entries_behind_catches_up_in_large_batches(self) -> None:
        three = Shielded(max_uncommitted_entries=5000)
        leader = three.elect()
        late = others(three, leader)[0]
        three.crash(late)
        for _ in range(20):
            three.hosts[leader].queue.extend([b"x"] * 5000)
            three.cluster.run_round_on_node(leader)
            three.cluster.run_for(0.2)
        assert three.kernel(leader).commit_index > 100_000
        three.cluster.start(late)
        began = three.clock.now
        three.cluster.run_until(lambda: len(three.hosts[late].applied) == 100_000, within=3)
        assert three.clock.now - began < 1


class TestD36LeadershipTransfer:
    """Deviation D36: leadership transfer.

    The leader stops proposing, waits until one peer has its whole log, and asks that peer to start an election.
    """

    def test_leadership_transfer_completes_in_few_round_trips(self) -> None:
        """A deliberate handover of leadership must take only a few network round trips.

        The successor starts its election at once, and its peers vote although they have just heard from the old leader.
        """
        three = Shielded()
        leader = three.elect()
        three.cluster.run_for(0.3)
        assert three.kernel(leader).transfer_leadership()
        assert seconds_until_a_leader(three, besides=leader) < 12 * LATENCY

    def test_leadership_transfer_under_load_loses_no_proposal(self) -> None:
        three = Shielded()
        leader = three.elect()
        three.cluster.run_for(0.3)
        for number in range(50):
            three.propose(leader, b"%d" % number)
        three.kernel(leader).transfer_leadership()
        three.propose(leader, b"later")
        assert seconds_until_a_leader(three, besides=leader) < 14 * LATENCY
        three.cluster.run_for(0.5)
        assert list(three.hosts[leader].queue) == [b"later"]
        for name in three.names:
            assert three.hosts[name].payloads == [b"%d" % number for number in range(50)]

    def test_lagging_transfer_target_catches_up_before_election(self) -> None:
        """To hand over leadership, a leader must send its successor the whole Raft log before requesting an election.

        A successor with an incomplete log could be refused the votes that it needs.
        """
        three = Shielded()
        leader = three.elect()
        three.cluster.run_for(0.3)
        for other in others(three, leader):
            three.cluster.pause_link(leader, other)
        three.propose(leader, b"x")
        three.kernel(leader).transfer_leadership()
        three.cluster.run_for(0.05)
        sent = [three.cluster.messages_in_flight(leader, other) for other in others(three, leader)]
        assert not any(isinstance(m, TimeoutNow) for messages in sent for m in messages)
        for other in others(three, leader):
            three.cluster.resume_link(leader, other)
        assert seconds_until_a_leader(three, besides=leader) < 0.3

    def test_leader_resumes_one_second_after_failed_transfer(self) -> None:
        three = Shielded()
        leader = three.elect()
        three.cluster.run_for(0.3)
        node = three.kernel(leader)
        for other in others(three, leader):
            three.kernel(other)._election.on_timeout_now = lambda peer, message: None  # type: ignore[method-assign]
        node.transfer_leadership()
        three.propose(leader, b"x")
        three.cluster.run_for(0.9)
        assert node.is_transferring_leadership
        three.cluster.run_for(0.5)
        assert not node.is_transferring_leadership
        assert three.leader() == leader
        assert three.hosts[leader].payloads == [b"x"]

    def test_only_current_leader_can_request_transfer_election(self) -> None:
        clock = VirtualClock()
        follower = kernel("n1", ("n2", "n3"), clock=clock)
        follower.receive("n2", append(1, 2))
        say(follower)
        follower.receive("n3", TimeoutNow(1))
        follower.receive("n2", TimeoutNow(0))
        follower.tick()
        assert follower.term == 1
        follower.receive("n2", TimeoutNow(1))
        follower.tick()
        assert [m for _, m in say(follower)] == [VoteRequest(2, 2, 1, is_transfer=True)] * 2

    def test_transfer_is_refused_without_connected_peer(self) -> None:
        three = Shielded()
        leader = three.elect()
        for other in others(three, leader):
            three.crash(other)
        assert not three.kernel(leader).transfer_leadership()
