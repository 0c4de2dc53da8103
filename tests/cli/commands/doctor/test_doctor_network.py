"""Tests that the health checks do not take network trouble for an election or a stopped node."""

from __future__ import annotations

from holdfast.monitoring.health.cluster_poll import ClusterPoll
from holdfast.protocol.cluster.advice import LOST_QUORUM_ADVICE

from .test_doctor import cut_off, report, wrong


def find_majority(*reports):
    (found,) = (each for each in wrong(ClusterPoll(reports)) if each.check == "majority")
    return found


def test_silent_peer_is_called_unreachable_and_the_advice_names_the_firewall():
    found = find_majority(report("n1", 0.0, **cut_off("n1", "n3")))
    assert found.seen.startswith("2 of 3 nodes can be reached")
    assert "the firewall and the Raft address of n3, or start it if it is stopped" in found.advice


def test_follower_that_reaches_only_its_leader_does_not_claim_a_lost_quorum():
    peers = [{"name": name, "connected": name == "n1"} for name in ("n1", "n3", "n4", "n5")]
    found = find_majority(report("n2", 0.0, peers=peers))
    assert found.seen == "2 of 5 nodes can be reached from here; the leader n1 may reach more"
    assert LOST_QUORUM_ADVICE not in found.advice
