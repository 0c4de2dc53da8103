"""Tests of how nodes track learners, peers with replaced disks, and peers that are receiving a snapshot."""

from __future__ import annotations

from gated_cluster import Gated, directory_id
from snapshot_lives import Nodes
from test_membership import Changing

from holdfast_coordinator.raft.core.messages import Ack
from holdfast_coordinator.raft.membership.configuration import Configuration, Member
from holdfast_coordinator.raft.membership.peers import (
    DIRECTORY_MISMATCH,
    MEMBER,
    HandshakeIdentity,
    RegisteredDirectory,
)


def test_peer_with_a_replaced_disk_is_refused_based_on_the_snapshots_member_list() -> None:
    """After a peer's disk was replaced, a node must refuse that peer if it comes back with its old disk.

    This must hold even if the node never saw the replacement's Raft log entry, and knows of it only from a snapshot.
    """
    cluster = Gated()
    book = cluster.books["n1"]
    members = (
        Member("n1", directory=directory_id(44), admit_index=5),
        Member("n2", directory=directory_id(2)),
        Member("n3", directory=directory_id(33), admit_index=7),
    )
    cluster.kernel("n1")._new_directories.record_member_directories(Configuration(9, members))
    assert book.known["n2"] == RegisteredDirectory(directory_id(2), 0)
    assert book.known["n3"] == RegisteredDirectory(directory_id(33), 7)
    old = HandshakeIdentity(bytes.fromhex(directory_id(3)), state=MEMBER)
    assert book.check_peer("n3", old).code == DIRECTORY_MISMATCH


def test_learner_whose_disk_was_replaced_can_vote_after_promotion() -> None:
    """A joining node whose disk is replaced while it catches up must still become a working voter.

    Its earlier progress is lost, so the leader must wait until it stores a log entry written after the replacement.
    """
    cluster = Changing()
    leader = cluster.elect()
    kernel = cluster.kernel(leader)
    cluster.join("n4")
    cluster.change("n4", adds=True)
    cluster.knock()
    for _ in range(1_000):
        if kernel._membership._catch_up_round is not None:
            break
        cluster.run_for(0.001)
        cluster.knock()
    assert "n4" not in cluster.voters(leader)
    cluster.lose_disk("n4")
    cluster.start("n4")
    for _ in range(1_000):
        cluster.run_for(0.005)
        cluster.knock()
        if "n4" in cluster.voters(leader):
            break
    assert "n4" in cluster.voters(leader)
    assert cluster.books["n4"].may_vote(kernel.term + 1)


def test_snapshot_transfer_is_pending_until_peer_acks_its_last_index() -> None:
    nodes = Nodes(seed=1)
    leader = nodes.elect()
    peer = next(name for name in nodes.names if name != leader)
    nodes.propose(leader, b"state")
    nodes.settle(*nodes.names)
    life = nodes.lives[leader]
    last = life.take_snapshot().index
    replication = life.kernel._replication
    replication.offer_snapshot(peer)
    term, stamp = life.kernel.term, life.kernel._replica.stamp
    replication.on_ack(peer, Ack(term, last, True, False, stamp))
    assert peer in replication._snapshots.transfers
    replication.on_ack(peer, Ack(term, last + 1, True, False, stamp))
    assert peer not in replication._snapshots.transfers
