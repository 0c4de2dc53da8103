"""Deterministic tests of whole Raft clusters in virtual time: elections, partitions and crashes."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest
from raft_schedules import Shielded
from stock_pysyncobj import StockNode

from holdfast_coordinator.raft.core.messages import Append, VoteRequest
from holdfast_jepsen.doubles.memory_cluster import Cluster, MemoryJournal
from holdfast_jepsen.doubles.raft_driver import VirtualClock


def test_three_nodes_elect_leader_and_apply_same_entries_in_order() -> None:
    three = Shielded()
    leader = three.elect()
    for number in range(50):
        three.propose(leader, b"%d" % number)
    three.cluster.run_for(1)
    assert [three.hosts[n].payloads for n in three.names] == [[b"%d" % i for i in range(50)]] * 3
    assert len({tuple(three.hosts[n].applied) for n in three.names}) == 1


def test_simulated_cluster_is_deterministic_for_a_given_seed() -> None:
    def run() -> list[Any]:
        three = Shielded(seed=7)
        leader = three.elect()
        three.propose(leader, b"x")
        three.crash(leader)
        three.cluster.run_for(3)
        return [three.clock.now, three.leader(), three.journals["n2"][:], three.hosts["n3"].leaders]

    assert run() == run()


def test_leader_crash_elects_new_leader_and_keeps_applied_entries() -> None:
    three = Shielded()
    first = three.elect()
    three.propose(first, b"kept")
    three.cluster.run_until(lambda: bool(three.hosts[first].payloads), within=1)
    three.crash(first)
    three.cluster.run_until(lambda: three.leader() is not None, within=2)
    second = three.leader()
    assert second is not None
    three.propose(second, b"next")
    three.cluster.start(first)
    three.cluster.run_for(1)
    assert [three.hosts[n].payloads for n in three.names] == [[b"kept", b"next"]] * 3


def test_restart_reapplies_committed_entries_once_before_new_ones() -> None:
    three = Shielded()
    leader = three.elect()
    three.propose(leader, b"a")
    three.cluster.run_for(1)
    for name in three.names:
        three.crash(name)
    for name in three.names:
        three.cluster.start(name)
    three.elect()
    three.cluster.run_for(1)
    assert [three.hosts[n].payloads for n in three.names] == [[b"a"]] * 3


class TestD19Elections:
    """Deviation D19: pysyncobj has no pre-vote and no leader stickiness, and its rejections carry no term."""

    def test_rejoining_partitioned_node_does_not_depose_leader(self) -> None:
        three = Shielded()
        leader = three.elect()
        term = three.kernel(leader).term
        other = next(n for n in three.names if n != leader)
        third = next(n for n in three.names if n not in (leader, other))
        three.cluster.cut_link(
            leader, other
        )  # but not from the third, through which it could disturb
        three.cluster.run_for(10)
        assert three.leader() == leader
        three.cluster.heal_link(leader, other)
        three.cluster.run_for(1)
        assert three.leader() == leader
        assert {three.kernel(n).term for n in three.names} == {term}
        assert three.kernel(other).leader == three.kernel(third).leader == leader

    def test_cluster_recovers_when_node_rejoins_with_higher_term(self) -> None:
        three = Shielded()
        leader = three.elect()
        other = next(n for n in three.names if n != leader)
        three.crash(other)
        three.journals[other].setCurrentTerm(50, other)
        three.journals[other].sync()
        three.cluster.start(other)
        three.cluster.run_until(
            lambda: (
                three.leader() is not None and all(three.kernel(n).term > 50 for n in three.names)
            ),
            within=5,
        )
        leader = three.elect()
        three.propose(leader, b"alive")
        three.cluster.run_for(1)
        assert all(three.hosts[n].payloads[-1:] == [b"alive"] for n in three.names)

    def test_leader_without_quorum_steps_down_within_election_timeout(self) -> None:
        three = Shielded()
        leader = three.elect()
        three.cluster.isolate(leader)
        three.cluster.run_for(0.9)
        assert not three.kernel(leader).is_leader
        three.cluster.run_for(1)
        assert three.leader() not in (None, leader)

    def test_vote_request_is_ignored_while_leader_is_active(self) -> None:
        three = Shielded()
        leader = three.elect()
        term = three.kernel(leader).term
        follower, other = (n for n in three.names if n != leader)
        three.kernel(follower).receive(other, VoteRequest(term + 1, 99, term))
        three.kernel(leader).receive(other, VoteRequest(term + 1, 99, term))
        assert three.kernel(follower).term == three.kernel(leader).term == term


def test_followers_elect_a_new_leader_early_when_the_leaders_connections_close() -> None:
    waits = []
    for seed in range(20):
        three = Shielded(seed=seed)
        leader = three.elect()
        three.cluster.run_for(0.5)
        three.crash(leader)
        begun = three.clock.now
        three.elect()
        waits.append(three.clock.now - begun)
    assert sorted(waits)[len(waits) // 2] < 0.15


def test_one_follower_losing_leader_connection_does_not_change_leader() -> None:
    """A follower that loses only its own connection to the leader must not cause a leader change.

    Before an election it asks for support (Raft's pre-vote), which the other follower denies while it hears the leader.
    """
    three = Shielded()
    leader = three.elect()
    term = three.kernel(leader).term
    follower = next(n for n in three.names if n != leader)
    for _ in range(10):
        three.cluster.cut_link(leader, follower)
        three.cluster.run_for(0.3)
        three.cluster.heal_link(leader, follower)
        three.cluster.run_for(0.2)
    assert (three.leader(), three.kernel(leader).term) == (leader, term)


class TestD20OldAnswersAreNoNews:
    """Deviation D20: a paused leader resumes and finds old acknowledgements waiting in its sockets."""

    def test_holdfast_leader_steps_down_after_a_long_pause_despite_buffered_acks(self) -> None:
        """A leader that resumes after a long pause must step down, even if acknowledgements are waiting in its sockets.

        They answer messages from before the pause, so they do not prove that a majority still follows this leader.
        """
        three = Shielded()
        leader = three.elect()
        others = [n for n in three.names if n != leader]
        three.cluster.run_for(0.3)
        for other in others:
            three.cluster.pause_link(other, leader)
        three.cluster.run_for(0.15)
        three.clock.now += 5  # nobody ran; the answers are on their way
        node = three.kernel(leader)
        assert all(three.cluster.messages_in_flight(other, leader) for other in others)
        for other in others:
            for message in three.cluster.messages_in_flight(other, leader):
                node.receive(other, message)
        node.tick()
        assert not node.is_leader


TOLD = 24
"""Items 0 to 23: all that is in the first copy."""


class TestD2InAWholeCluster:
    """Deviation D2 in a whole cluster: duplicated appends and a single crash can lose acknowledged entries.

    The cluster has a leader L, a follower F, and a node G that is cut off.

    time 0: entries that L sent to F are lost with a connection.
    time 1: L keeps sending later entries, so F requests the backlog more than once.
    time 2: F receives the backlog, and L answers its clients.
    time 3: F receives the start of the second copy, and L is killed.
    """

    def test_stock_pysyncobj_loses_acknowledged_entries_after_duplicated_appends(self) -> None:
        """The unpatched Raft library pysyncobj can lose committed entries when a leader sends the same entries twice.

        A follower truncates its log when the second copy arrives. If the leader then crashes, that follower can be elected
        without the entries that it dropped.
        """
        clock = VirtualClock()
        names = ["n1", "n2", "n3"]
        cluster = Cluster(
            names,
            lambda name: StockNode(
                name,
                [n for n in names if n != name],
                clock=clock,
                seed=int(name[1]),
                appendEntriesBatchSizeBytes=300,
            ),
            clock=clock,
        )

        def node(name: str) -> StockNode:
            found = cluster.nodes[name]
            assert isinstance(found, StockNode)
            return found

        cluster.run_until(lambda: any(node(n).is_leader for n in names), within=5)
        leader = next(n for n in names if node(n).is_leader)
        cluster.run_for(0.3)
        told: list[str] = []

        def put(item: int) -> None:
            text = f"item {item}, " + "x" * 60
            node(leader).put(text, lambda result, error: error or told.append(result))
            cluster.run_round_on_node(leader)

        follower = _open_a_gap(cluster, leader, put)
        while len(told) < TOLD:
            _deliver_next(cluster, leader, follower)
        while node(follower).log[-1][1] > 20:
            cluster.deliver_one(leader, follower)
        cluster.crash(leader)
        cluster.heal_all()
        cluster.run_for(3)
        survivors = [node(n).applied for n in names if n != leader]
        assert set(told) - set(survivors[0]) - set(survivors[1])

    @pytest.mark.parametrize("more", range(6))
    def test_holdfast_keeps_acknowledged_entries_after_duplicated_appends(self, more: int) -> None:
        three = Shielded(max_entry_bytes=150)
        leader = three.elect()
        three.cluster.run_for(0.3)
        follower = _open_a_gap(
            three.cluster, leader, lambda item: three.propose(leader, b"%d" % item + bytes(50))
        )
        told = three.hosts[leader].payloads
        while len(told) < TOLD:
            _deliver_next(three.cluster, leader, follower)
            told = three.hosts[leader].payloads
        for _ in range(min(more, len(three.cluster.messages_in_flight(leader, follower)))):
            three.cluster.deliver_one(leader, follower)
        three.crash(leader)
        three.cluster.heal_all()
        three.cluster.run_for(3)
        assert len(told) >= TOLD
        for name in three.cluster.nodes:
            assert three.hosts[name].payloads[: len(told)] == told


def _open_a_gap(cluster: Cluster, leader: str, put: Callable[[int], None]) -> str:
    """Make one follower miss some of the leader's entries, and return that follower's name.

    Further messages from the leader to that follower are held back.
    """
    follower, third = (n for n in cluster.names if n != leader)
    cluster.cut_link(leader, third)
    cluster.cut_link(follower, third)
    cluster.pause_link(leader, follower)
    for item in range(20):
        put(item)
    cluster.cut_link(leader, follower)
    cluster.resume_link(leader, follower)
    cluster.heal_link(leader, follower)
    for item in range(20, 23):
        put(item)
        cluster.run_for(0.0005)
    while not any(cluster.messages_in_flight(follower, leader)):
        cluster.run_for(0.0001)
    cluster.pause_link(leader, follower)
    for item in range(23, 26):
        cluster.run_for(0.0005)
        put(item)  # after each of these requests
    return follower


def _deliver_next(cluster: Cluster, leader: str, follower: str) -> None:
    while not cluster.messages_in_flight(leader, follower):
        cluster.run_for(0.01)
    cluster.deliver_one(leader, follower)
    cluster.run_for(0.002)


def _disturb(cluster: Cluster, chance: random.Random, journals: dict[str, MemoryJournal]) -> None:
    """Inject or repair at most one randomly chosen fault."""
    dice = chance.random()
    one, other = chance.sample(cluster.names, 2)
    if dice < 0.06:
        cluster.cut_link(one, other)
    elif dice < 0.10:
        cluster.pause_link(one, other)
    elif dice < 0.20:
        cluster.heal_all()
        for pair in ((one, other), (other, one)):
            cluster.resume_link(*pair)
    elif dice < 0.23 and len(cluster.nodes) == len(cluster.names):
        cluster.crash(one)
        journals[one] = journals[one].copy_after_crash()
    elif dice < 0.35:
        for name in cluster.names:
            if name not in cluster.nodes:
                cluster.start(name)


def _shielded_run(seed: int, *, seconds: int = 30) -> tuple[int, int]:
    """Run a cluster under random faults and power losses, checking every applied entry.

    Return the number of applied entries and the number of leaders seen.
    """
    three = Shielded(seed=seed)
    chance = random.Random(seed)  # noqa: S311 - a seeded run
    applied: dict[int, tuple[int, bytes]] = {}
    seen = dict.fromkeys(three.names, 0)
    leaders: dict[int, str] = {}
    number = 0
    for _ in range(10 * seconds):
        for name in sorted(three.cluster.nodes):
            if three.kernel(name).is_leader:
                assert leaders.setdefault(three.kernel(name).term, name) == name
                number += 1
                three.propose(name, b"%d" % number * 20)
        _disturb(three.cluster, chance, three.journals)
        three.cluster.run_for(0.1)
        for name in three.names:
            entries = three.hosts[name].applied
            if len(entries) < seen[name]:
                seen[name] = 0  # restarted: it applies everything again
            previous = entries[seen[name] - 1][0] if seen[name] else 0
            for index, term, payload in entries[seen[name] :]:
                assert index > previous
                assert applied.setdefault(index, (term, payload)) == (term, payload)
                previous = index
            seen[name] = len(entries)
    three.cluster.heal_all()
    for name in three.names:
        if name not in three.cluster.nodes:
            three.cluster.start(name)
    three.cluster.run_for(2)  # whoever led when it was cut off knows by now that another does
    leader = three.elect()
    three.propose(leader, b"last")
    three.cluster.run_for(3)
    assert len({tuple(three.hosts[n].applied) for n in three.names}) == 1
    assert set(applied) <= {index for index, _, _ in three.hosts[leader].applied}
    assert three.hosts[leader].payloads[-1] == b"last"
    return len(applied), len(leaders)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(each, marks=pytest.mark.release) for each in range(4, 12))]
)
def test_applied_entries_survive_random_partitions_delays_and_power_losses(seed: int) -> None:
    """Under random partitions, delays and power losses, all nodes must apply the same sequence of Raft log entries.

    No term may have two leaders. Afterwards the cluster must recover, with every entry that any node has applied.
    """
    applied, leaders = _shielded_run(seed)
    assert applied > 50
    assert leaders > 1


def test_lagging_peer_receives_backlog_in_bounded_batches() -> None:
    three = Shielded(max_entry_bytes=512 * 1024)
    leader = three.elect()
    other = next(n for n in three.names if n != leader)
    three.cluster.isolate(other)
    for number in range(60):
        three.propose(leader, b"%03d" % number + bytes(400_000))
        three.cluster.run_for(0.01)
    three.cluster.heal_all()
    three.cluster.run_for(0.004)
    waiting = sum(
        len(command)
        for message in three.cluster.messages_in_flight(leader, other)
        if isinstance(message, Append)
        for _, command in message.entries
    )
    assert waiting < 10 * 2**20
    three.cluster.run_for(1.5)
    assert three.hosts[other].payloads == three.hosts[leader].payloads
    assert len(three.hosts[other].payloads) == 60


def test_leader_without_quorum_bounds_uncommitted_entries() -> None:
    three = Shielded(max_uncommitted_entries=8)
    leader = three.elect()
    three.cluster.isolate(leader)
    three.hosts[leader].queue.extend(b"%d" % number for number in range(100))
    three.cluster.run_round_on_node(leader)
    node = three.kernel(leader)
    assert node.last_index - node.commit_index == 8
    assert len(three.hosts[leader].queue) == 92


def test_single_node_cluster_elects_itself_and_applies_entries() -> None:
    one = Shielded(1)
    leader = one.elect()
    one.propose(leader, b"x")
    one.cluster.run_for(0.5)
    assert one.hosts[leader].payloads == [b"x"]


def test_five_node_cluster_survives_two_node_failures() -> None:
    five = Shielded(5)
    leader = five.elect()
    five.crash(leader)
    five.crash(next(n for n in five.names if n != leader))
    five.cluster.run_for(3)
    survivor = five.elect()
    five.propose(survivor, b"x")
    five.cluster.run_for(1)
    assert sum(five.hosts[n].payloads == [b"x"] for n in five.cluster.nodes) == 3
