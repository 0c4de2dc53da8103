"""Tests that show the election and clock faults of unmodified pysyncobj.

test_elections.py and other modules show that Holdfast corrects these faults.
"""

from __future__ import annotations

from pysyncobj import FAIL_REASON
from raft_schedules import stock, stock_append
from stock_pysyncobj import StockNode

from holdfast_jepsen.doubles.memory_cluster import Cluster
from holdfast_jepsen.doubles.raft_driver import VirtualClock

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
    """In the unpatched Raft library pysyncobj, a node that cannot reach the leader disturbs the rest of the cluster.

    It keeps starting elections, and its rising term spreads to the nodes that it can still reach.
    """
    three = Three()
    leader = three.elect()
    term = three.node(leader).term
    away, third = (name for name in NAMES if name != leader)
    three.cluster.cut_link(leader, away)  # but not from the third, through which it disturbs
    three.cluster.run_for(5)
    assert three.node(third).term > term


def test_d20_stock_pysyncobj_resumed_leader_counts_stale_acks_as_quorum() -> None:
    """In the unpatched Raft library pysyncobj, a leader that resumes after a pause takes old acknowledgements as fresh.

    time 0: the leader is paused while acknowledgements from its followers are on their way.
    time 1: five seconds pass, in which another leader could be elected.
    time 2: the leader resumes, reads the acknowledgements, and believes that a majority still follows it.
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
    """In the unpatched Raft library pysyncobj, a follower that resumes after a pause starts a needless election.

    It checks its election timeout before it reads the leader's heartbeats that may be waiting in its socket.
    """
    clock = VirtualClock()
    follower = stock("n1", ("n2", "n3"), clock=clock)
    follower.receive("n2", stock_append(1, 3))
    follower.take()
    clock.now += 1
    follower.tick()
    said = [message["type"] for _, message in follower.take()]
    assert "request_vote" in said


def test_d27_stock_pysyncobj_omits_prev_log_index_when_next_index_is_beyond_its_log() -> None:
    """In the unpatched Raft library pysyncobj, a follower can ask for entries beyond the end of the leader's log.

    This can happen if the follower's log is longer. The leader then omits the preceding entry's index from its messages,
    although the follower needs that index to compare their logs.
    """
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
    """The unpatched Raft library pysyncobj refuses to hand over leadership while the successor lacks a log entry.

    A leader under load always has entries on their way, so its handover would never succeed.
    """
    three = Three()
    leader = three.elect()
    node = three.node(leader)
    node.put("one more")
    node.tick()
    follower = next(name for name in NAMES if name != leader)
    answers: list[int] = []
    node.raft.transferLeadership(node.peers[follower], lambda _result, error: answers.append(error))
    assert answers == [FAIL_REASON.REQUEST_DENIED]
