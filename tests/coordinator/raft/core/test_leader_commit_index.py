"""Tests that a node trusts a leader's commit index only if it is reliable and arrived on the current connection."""

from __future__ import annotations

from raft_schedules import Shielded

from holdfast_coordinator.raft.core.messages import Append


def settled() -> tuple[Shielded, str, str]:
    """Return a three-node cluster with five entries committed everywhere, its leader, and one follower."""
    three = Shielded()
    leader = three.elect()
    for number in range(5):
        three.propose(leader, b"%d" % number)
    three.cluster.run_for(0.5)
    return three, leader, next(name for name in three.names if name != leader)


def test_all_nodes_learn_commit_index_once_leader_commits_in_its_term() -> None:
    three, leader, _ = settled()
    end = three.kernel(leader).commit_index
    assert [three.kernel(name).leader_commit_index for name in three.names] == [end] * 3


def test_restarted_node_takes_leader_commit_index_from_leader_not_disk() -> None:
    three, leader, away = settled()
    three.crash(away)
    for number in range(5):
        three.propose(leader, b"meanwhile %d" % number)
        three.cluster.run_for(0.05)
    end = three.kernel(leader).commit_index
    three.cluster.start(away)
    node = three.kernel(away)
    assert node.term == three.kernel(leader).term
    node.tick()
    assert node.applied_index == node.commit_index < end
    assert node.leader_commit_index is None
    three.cluster.run_until(lambda: node.leader_commit_index is not None, within=1)
    assert node.leader_commit_index == end


def test_leader_commit_index_from_earlier_connection_is_discarded() -> None:
    three, leader, follower = settled()
    assert three.kernel(follower).leader_commit_index is not None
    three.cluster.cut_link(leader, follower)
    assert three.kernel(follower).leader_commit_index is None
    three.cluster.heal_link(leader, follower)
    three.cluster.run_until(
        lambda: three.kernel(follower).leader_commit_index is not None, within=1
    )


def test_follower_ignores_leader_commit_index_until_the_leader_commits_in_its_own_term() -> None:
    """A follower must not judge whether it has caught up by the commit index of a leader that was only just elected.

    That index can be too low until the new leader has committed an entry of its own Raft term.

    time 0: a leader commits an entry, and dies before its followers learn of the commit.
    time 1: a new leader is elected. Until its first entry is acknowledged, its commit index omits the older entry.
    """
    three, leader, _ = settled()
    others = [name for name in three.names if name != leader]
    three.propose(leader, b"the last")
    three.cluster.run_until(
        lambda: all(three.journals[name][-1][0].endswith(b"the last") for name in others), within=1
    )
    for other in others:
        three.cluster.pause_link(leader, other)
    three.cluster.run_until(
        lambda: three.kernel(leader).commit_index == three.kernel(leader).last_index, within=0.2
    )
    committed = three.kernel(leader).commit_index
    three.crash(leader)
    heard_too_little = False
    while three.leader() is None:
        three.cluster.run_for(0)
        three.clock.now += 0.001
        for name in others:
            node = three.kernel(name)
            if node.term > 1 and node.leader is not None and node.commit_index < committed:
                heard_too_little = True
                assert node.leader_commit_index is None or node.leader_commit_index > committed
    assert heard_too_little
    three.cluster.run_for(0.2)
    assert all(three.kernel(name).leader_commit_index for name in others)


def test_commit_index_from_older_term_is_ignored() -> None:
    three, leader, follower = settled()
    node = three.kernel(follower)
    before = node.leader_commit_index
    node.receive(leader, Append(node.term - 1, 1, 1, 0, 1, ()))
    assert node.leader_commit_index == before
