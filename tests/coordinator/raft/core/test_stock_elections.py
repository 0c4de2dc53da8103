"""Tests that show the election and clock faults of unmodified pysyncobj.

test_elections.py and other modules show that Holdfast corrects these faults.
"""

from __future__ import annotations

from pysyncobj import FAIL_REASON
from raft_schedules import stock, stock_append
from stock_pysyncobj import StockNode

from holdfast_jepsen.doubles.memory_cluster import Cluster, VirtualClock

NAMES = ("n1", "n2", "n3")


class Three:
    """A cluster of three unmodified pysyncobj nodes in virtual time."""

    def __init__(self, **conf: float) -> None:
        self.clock = VirtualClock()
        self.cluster = Cluster(
            NAMES,
            lambda name: StockNode(
                name,
                [each for each in NAMES if each != name],
                clock=self.clock,
                seed=int(name[1]),
                **conf,
            ),
            clock=self.clock,
        )

    def node(self, name: str) -> StockNode:
        found = self.cluster.nodes[name]
        assert isinstance(found, StockNode)
        return found

    def leaders(self) -> list[str]:
        return [name for name in NAMES if self.node(name).is_leader]

    def elect(self) -> str:
        self.cluster.run_until(lambda: bool(self.leaders()), within=5)
        self.cluster.run_for(0.3)
        return self.leaders()[0]


def test_d19_stock_pysyncobj_node_cut_off_from_the_leader_raises_the_term_of_its_peer() -> None:
    """A node that cannot reach the leader keeps starting elections, and its rising term spreads to the other nodes."""
    three = Three()
    leader = three.elect()
    term = three.node(leader).term
    away, third = (name for name in NAMES if name != leader)
    three.cluster.cut_link(leader, away)  # but not from the third, through which it disturbs
    three.cluster.run_for(5)
    assert three.node(third).term > term


def test_d20_stock_pysyncobj_resumed_leader_counts_stale_acks_as_quorum() -> None:
    """Acks that waited in a paused leader's sockets make it believe that it still has a quorum.

    time 0: the leader is paused.
    time 1: five seconds pass, in which another leader could be elected.
    time 2: the leader resumes and reads the buffered acks.
    """
    three = Three()
    leader = three.elect()
    others = [name for name in NAMES if name != leader]
    for other in others:
        three.cluster.pause_link(other, leader)
    three.cluster.run_for(0.1)
    three.clock.now += 5
    node = three.node(leader)
    for other in others:
        for message in three.cluster.messages_in_flight(other, leader):
            node.receive(other, message)
    node.tick()
    assert node.is_leader


def test_d25_stock_pysyncobj_starts_election_with_unread_heartbeat() -> None:
    """pysyncobj's tick checks the election deadline before it reads a heartbeat that may be waiting."""
    clock = VirtualClock()
    follower = stock("n1", ("n2", "n3"), clock=clock)
    follower.receive("n2", stock_append(1, 3))
    follower.take()
    clock.now += 1
    follower.tick()
    said = [message["type"] for _, message in follower.take()]
    assert "request_vote" in said


def test_d27_stock_pysyncobj_omits_prev_log_index_when_next_index_is_beyond_its_log() -> None:
    """A follower with a longer log than the leader's can move the leader's next index beyond the end of its log."""
    three = Three()
    leader = three.elect()
    follower = next(name for name in NAMES if name != leader)
    node = three.node(leader)
    node.receive(
        follower, {"type": "next_node_idx", "next_node_idx": 500, "reset": True, "success": False}
    )
    three.clock.now += 0.2
    node.tick()
    probes = [
        message
        for peer, message in node.take()
        if peer == follower and message["type"] == "append_entries"
    ]
    assert probes
    assert all(message.get("prevLogIdx") is None for message in probes)


def test_d36_stock_pysyncobj_does_not_transfer_leadership_with_unacked_entries() -> None:
    """A leader under load always has unacknowledged entries, so pysyncobj's transfer would never succeed there."""
    three = Three()
    leader = three.elect()
    node = three.node(leader)
    node.put("one more")
    node.tick()
    follower = next(name for name in NAMES if name != leader)
    answers: list[int] = []
    node.raft.transferLeadership(node.peers[follower], lambda _result, error: answers.append(error))
    assert answers == [FAIL_REASON.REQUEST_DENIED]
