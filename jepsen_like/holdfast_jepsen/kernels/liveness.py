"""Liveness checks: a Raft cluster must recover once its faults have ended, and a healthy one must handle a single fault in time.

The time limits assume the default timeouts, and leave room for a few split votes.
"""

from __future__ import annotations

import math
from operator import methodcaller
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.kernels.history import Situation, Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from holdfast_jepsen.kernels.cluster import KernelCluster, Process

RECOVERY_SECONDS: Final = 12.0
"""The time in which a healed cluster must converge, in addition to the timeouts that slow syncs have caused."""

RECOVERY_SYNCS: Final = 30
"""The extra time that a healed cluster gets to converge, in sync durations: three election timeouts of ten syncs each."""

BACKOFF_EXPIRY_SECONDS: Final = 10.0
"""The time in which the back-off of an experiment ends: twelve fast syncs, or two election timeouts and four slow responses."""

COMMIT_SECONDS: Final = 0.05
"""The time in which all members of a calm cluster apply a proposal; half a heartbeat."""

FAILOVER_SECONDS: Final = 3.0
TRANSFER_SECONDS: Final = 0.09
SLOW_DISK_TRANSFER_SECONDS: Final = 4.0


def converge(cluster: KernelCluster) -> Process:
    """Heal the cluster, check that all members become voters and apply a new entry in time, and return the leader."""
    cluster.heal()
    nodes = [process.node for process in cluster.running.values()]
    slowest = max(max(node.sync_durations, default=0.0) for node in nodes)
    ends = [at for node in nodes for at in (node.now, node.journal.write_ends_at) if at < math.inf]
    blocked = max(ends) - cluster.now
    goal = cluster.history.committed.index + 1

    def is_converged(process: Process) -> bool:
        kernel, committed = process.kernel, cluster.history.committed
        if kernel.applied_index < goal or (leader := cluster.leader) is None:
            return False
        return (
            leader.node.journal.log is committed
            and committed.membership.learner is None
            and cluster.replaced is None
            and all(
                (each.kernel.applied_index, each.kernel.leader) == (committed.index, leader.name)
                and (each is leader or cluster.are_connected(each.name, leader.name))
                for each in cluster.members
            )
        )

    seconds = RECOVERY_SECONDS + RECOVERY_SYNCS * slowest + max(blocked, 0.0)
    _await(cluster, is_converged, seconds, "the healed cluster has not converged")
    assert cluster.leader is not None
    return cluster.leader


def calm_down(cluster: KernelCluster) -> None:
    """Heal the cluster, and check that every member soon returns to its configured timeouts and stops reporting a slow disk."""
    converge(cluster)
    ends = [process.node.journal.write_ends_at for process in cluster.members]
    if hang_ends := [at for at in ends if cluster.now < at < math.inf]:
        # A node converges without waiting for its write.
        cluster.run_for(max(hang_ends) - cluster.now)
    for _ in range(int(BACKOFF_EXPIRY_SECONDS)):
        timings = [process.kernel.timing for process in cluster.members]
        if not any(timing.backoff_ms or timing.slow_sync_ms for timing in timings):
            return
        cluster.run_for(1.0)
    raise Violation(f"liveness: the timeouts have not recovered: {timings}")


# Experiments. Each takes a calm cluster of at least three voters, and its leader.


def propose_to_calm_cluster(cluster: KernelCluster, leader: Process) -> None:
    """Propose entries to a healthy cluster, and check that every member applies each without waiting for a heartbeat."""
    for _ in range(3):
        goal = leader.kernel.last_index + 1
        cluster.propose(1)
        cluster.run_for(COMMIT_SECONDS)
        if late := [each.name for each in cluster.members if each.kernel.applied_index < goal]:
            raise Violation(f"liveness: {late} have not applied entry {goal} in {COMMIT_SECONDS} s")


def isolate_follower(cluster: KernelCluster, leader: Process) -> None:
    """Partition one follower briefly, and check that it does not depose the leader when it returns."""
    if len(cluster.members) >= 3 and not leader.kernel.is_transferring_leadership:
        cluster.isolate(_list_followers(cluster, leader)[0].name, 0.85)
        _check_leader_stays(cluster, leader, 0.9, "the return of a follower")


def disconnect_follower(cluster: KernelCluster, leader: Process) -> None:
    """Close one follower's connection to the leader, and check that the leader is not deposed."""
    cluster.cut_link(leader.name, _list_followers(cluster, leader)[0].name, 0.5)
    _check_leader_stays(cluster, leader, 0.7, "one closed connection")


def kill_leader(cluster: KernelCluster, leader: Process) -> None:
    """Kill the leader, and check that a follower starts an election before its election timeout, and that a new leader commits."""
    elections = cluster.history.situations[Situation.ELECTION]
    cluster.crash(leader, FAILOVER_SECONDS, is_kill=True)
    _await(
        cluster,
        lambda _: cluster.history.situations[Situation.ELECTION] > elections,
        0.2,
        "no follower of a killed leader has stood",
    )
    _await_successor(cluster, leader, FAILOVER_SECONDS, "a kill")


def isolate_leader(cluster: KernelCluster, leader: Process) -> None:
    """Partition the leader, and check that it steps down within its configured timeout and that a new leader is elected."""
    cluster.isolate(leader.name, FAILOVER_SECONDS)
    cluster.run_for(leader.node.config.election_s[1] + 2 * leader.node.config.heartbeat_s)
    if leader.kernel.is_leader:
        raise Violation(f"liveness: {leader.name} still leads a second after it was cut off")
    _await_successor(cluster, leader, FAILOVER_SECONDS, "a partition")


def deliver_stale_acks(cluster: KernelCluster, leader: Process) -> None:
    """Deliver old acknowledgements from followers that have since been paused, and check that the leader still steps down in time.

    The leader must date each acknowledgement by when it sent the append, not by when the acknowledgement arrived.
    """
    cluster.isolate(leader.name, 0.65, outbound=False)
    cluster.run_for(0.11)
    for process in _list_followers(cluster, leader):
        cluster.freeze(process, 2.2)
    cluster.run_for(2.15)  # three response times, and two heartbeats
    if leader.kernel.is_leader:
        raise Violation(f"liveness: {leader.name} still leads on stale acknowledgements")


def transfer_leadership(cluster: KernelCluster, leader: Process) -> None:
    """Transfer leadership under load while one follower lags, and check that this takes less than a heartbeat interval."""
    cluster.isolate(_list_followers(cluster, leader)[0].name, 0.2)
    cluster.propose(1)
    cluster.run_for(COMMIT_SECONDS)
    cluster.propose(20)
    cluster.call(leader, lambda process: process.kernel.transfer_leadership())
    _await_successor(cluster, leader, TRANSFER_SECONDS, "a transfer")


def abandon_transfer(cluster: KernelCluster, leader: Process) -> None:
    """Start a leadership transfer to an unreachable follower, and check that the cluster soon commits new entries again."""
    cluster.isolate(_list_followers(cluster, leader)[0].name, 2.0)  # the first of equals
    cluster.call(leader, lambda process: process.kernel.transfer_leadership())
    goal = cluster.history.committed.index + 1
    _await(cluster, lambda _: cluster.history.committed.index > goal, 1.9, "nothing is committed")


def slow_down_leader(cluster: KernelCluster, leader: Process) -> None:
    """Slow down the disks of the largest minority that includes the leader, and check that leadership moves to a fast disk."""
    slow = [leader, *_list_followers(cluster, leader)][: len(cluster.members) // 2]
    _set_disks(slow, 0.08)
    _check_slow_disk_transfer(cluster, leader, SLOW_DISK_TRANSFER_SECONDS)
    if cluster.leader in slow:
        raise Violation(f"liveness: {leader.name} handed over to a node that is as slow")


def stall_leader(cluster: KernelCluster, leader: Process) -> None:
    """Make each of the leader's disk syncs take 0.32 s, and check that it transfers leadership once its disk counts as slow.

    Meanwhile it must commit without waiting for its own disk, and afterwards follow its successor while it stores the new term.
    """
    leader.node.storage.sync_seconds = 0.32
    cluster.run_for(0.6, until=lambda _: leader.node.journal.write_in_flight)
    _await_commit(cluster, leader, leader.kernel.last_index + 1, COMMIT_SECONDS)
    _check_slow_disk_transfer(cluster, leader, 2.5)
    cluster.run_for(COMMIT_SECONDS)
    if leader.kernel.leader in (None, leader.name) or leader.node.journal.is_vote_durable:
        raise Violation(f"liveness: {leader.name} stored the new term before it knew its successor")


def hang_leader(cluster: KernelCluster, leader: Process) -> None:
    """Let one of the leader's writes hang, and check that a successor commits as soon as after a partition."""
    leader.node.hang_seconds = 30.0
    cluster.propose(1)
    _await_successor(cluster, leader, 1.0, "a hung write")


def hang_leader_among_slow_disks(cluster: KernelCluster, leader: Process) -> None:
    """Let a write of the leader hang while all disks are slow, and check that one election suffices to replace it."""
    _set_disks(cluster.members, 0.3)
    cluster.run_for(2.0)
    leader.node.hang_seconds, elections = 10.0, cluster.history.situations[Situation.ELECTION]
    _await_successor(cluster, leader, 5.0, "a hung write")
    if cluster.history.situations[Situation.ELECTION] > elections + 1:
        raise Violation(f"liveness: {leader.name} has called several followers to stand")


def hang_all_once(cluster: KernelCluster, leader: Process) -> None:
    """Make one write take long on every disk, and longest on the leader's, and check that the leader does not change."""
    for process in cluster.members:
        process.node.hang_seconds = 0.55 if process is leader else 0.5
    _check_leader_stays(cluster, leader, 1.5, "one long write on every disk")


def slow_down_every_leader(cluster: KernelCluster, leader: Process) -> None:
    """Slow down the disk of each new leader in turn, and check that the nodes eventually stop transferring leadership."""
    for _ in range(len(cluster.members) + 1):
        _set_disks(cluster.members, cluster.settings.sync_seconds)
        leader.node.storage.sync_seconds = 0.32
        successor = cluster.run_for(2.5, until=methodcaller("leads_after", leader.kernel.term))
        if successor is None:
            return
        leader = successor
    raise Violation("liveness: the leadership keeps moving")


def slow_down_leader_of_distant_followers(cluster: KernelCluster, leader: Process) -> None:
    """Check that a leader with a slow disk keeps leading if network latency makes its followers respond just as slowly."""
    leader.node.storage.sync_seconds, cluster.latency_seconds = 0.09, 0.055
    _check_leader_stays(cluster, leader, 5.0, "a slow disk and a slow network")


def stall_quorum(cluster: KernelCluster, leader: Process) -> None:
    """Slow down all disks but one follower's, and check that no leadership transfer starts, as it would need slow voters."""
    _set_disks((leader, *_list_followers(cluster, leader)[1:]), 1.0)
    cluster.run_for(8.0)
    if any(process.kernel.stats.slow_disk_transfers for process in cluster.members):
        raise Violation("liveness: a leader handed over without a quorum of fast voters")


def hang_leader_once(cluster: KernelCluster, leader: Process) -> None:
    """Make one of the leader's disk syncs take long, and check that the leader does not change."""
    leader.node.hang_seconds = 0.28
    _check_leader_stays(cluster, leader, 1.5, "one long sync")


def slow_down_all(cluster: KernelCluster, leader: Process) -> None:
    """Slow down all disks equally, and check that the leader stays, reports its slow disk, and commits in about two sync times."""
    _set_disks(cluster.members, 0.3)
    _check_leader_stays(cluster, leader, 4.0, "equally slow disks")
    if not 250 < (reported := leader.kernel.timing.slow_sync_ms) < 350:
        raise Violation(f"liveness: {leader.name} reports syncs of {reported} ms, not of 300 ms")
    for _ in range(6):
        _await_commit(cluster, leader, leader.kernel.last_index + 1, 3.0 * 0.3)


def stall_followers(cluster: KernelCluster, leader: Process) -> None:
    """Make all followers' disk syncs take longer than the leader's quorum check timeout, and check that the term does not change.

    The leader may step down and resume within its term at first, but must soon adapt its timeout and stay the leader.
    """
    _set_disks(_list_followers(cluster, leader), 1.0)
    _check_leader_stays(cluster, leader, 2.5, "slow followers")
    if cluster.run_for(2.0, until=lambda _: not leader.kernel.is_leader):
        raise Violation(f"liveness: {leader.name} keeps stepping down for slow followers")


def fail_over_on_slow_disks(cluster: KernelCluster, leader: Process) -> None:
    """Kill the leader, and check that a new one is elected although syncing a vote outlasts the configured election timeout."""
    _set_disks(cluster.members, 0.5)
    cluster.run_for(2.0)
    cluster.crash(cluster.leader or leader, 60.0, is_kill=True)
    _await_successor(cluster, leader, 60 * 0.5, "a kill on slow disks")


def fail_over_on_slow_network(cluster: KernelCluster, leader: Process) -> None:
    """Check that a leader is elected although a round trip takes as long as the minimum election timeout."""
    cluster.latency_seconds = 0.2
    cluster.crash(leader, 60.0, is_kill=True)
    _await_successor(cluster, leader, 20.0, "a kill on a slow network")


EXPERIMENTS: Final = (
    propose_to_calm_cluster,
    isolate_follower,
    disconnect_follower,
    kill_leader,
    isolate_leader,
    deliver_stale_acks,
    transfer_leadership,
    abandon_transfer,
    slow_down_leader,
    stall_leader,
    hang_leader,
    hang_leader_among_slow_disks,
    hang_all_once,
    slow_down_every_leader,
    slow_down_leader_of_distant_followers,
    stall_quorum,
    hang_leader_once,
    slow_down_all,
    stall_followers,
    fail_over_on_slow_disks,
    fail_over_on_slow_network,
)


def _await(
    cluster: KernelCluster, condition: Callable[[Process], bool], seconds: float, failure: str
) -> None:
    if cluster.run_for(seconds, until=condition) is None:
        states = {
            name: (each.kernel.term, each.kernel.leader, each.kernel.applied_index)
            for name, each in sorted(cluster.running.items())
        }
        raise Violation(
            f"liveness: {failure} within {seconds:.2f} s; term, leader and applied index are {states}"
        )


def _await_commit(cluster: KernelCluster, leader: Process, index: int, seconds: float) -> None:
    cluster.propose(1)
    failure = f"entry {index} was not committed"
    _await(cluster, lambda _: leader.kernel.commit_index >= index, seconds, failure)


def _await_successor(cluster: KernelCluster, leader: Process, seconds: float, cause: str) -> None:
    _await(
        cluster,
        lambda process: process is not leader and process.kernel.has_own_term_commit,
        seconds,
        f"after {cause}, no successor of {leader.name} has committed",
    )


def _check_slow_disk_transfer(cluster: KernelCluster, leader: Process, seconds: float) -> None:
    _await_successor(cluster, leader, seconds, "its disk became slow")
    if not leader.kernel.stats.slow_disk_transfers:
        raise Violation(f"liveness: the slow {leader.name} was deposed, instead of handing over")


def _check_leader_stays(
    cluster: KernelCluster, leader: Process, seconds: float, cause: str
) -> None:
    term, index = leader.kernel.term, cluster.history.committed.index
    if cluster.run_for(seconds, until=lambda process: process.kernel.term > term):
        raise Violation(f"liveness: {leader.name} was deposed after {cause}")
    if cluster.history.committed.index == index:
        raise Violation(f"liveness: {leader.name} has committed nothing after {cause}")


def _set_disks(processes: Iterable[Process], sync_seconds: float) -> None:
    for process in processes:
        process.node.storage.sync_seconds = sync_seconds


def _list_followers(cluster: KernelCluster, leader: Process) -> list[Process]:
    return [process for process in cluster.members if process is not leader]
