"""What a cluster must achieve once its faults have ended, and how a calm cluster must respond to a single fault.

The bounds hold for the default timeouts, and leave room for a few split votes.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.kernels.history import Situation, Violation
from holdfast_jepsen.kernels.node import FAST_SYNC_SECONDS

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.kernels.cluster import KernelCluster, Process

RECOVERY_SECONDS: Final = 12.0
"""The time in which a healed cluster must converge, in addition to the timeouts that slow syncs have caused."""

RECOVERY_SYNCS: Final = 30
"""Three election timeouts of ten syncs each."""

BACKOFF_EXPIRY_SECONDS: Final = 10.0
"""The time in which the back-off of an experiment ends: twelve fast syncs, or two election timeouts and four slow responses."""

COMMIT_SECONDS: Final = 0.05
"""The time in which all members of a calm cluster apply a proposal; half a heartbeat."""

FAILOVER_SECONDS: Final = 3.0
TRANSFER_SECONDS: Final = 0.09
SLOW_DISK_TRANSFER_SECONDS: Final = 4.0


def converge(cluster: KernelCluster) -> Process:
    """Heal the cluster, check that every member votes and applies a new entry in time, and return the leader."""
    cluster.heal()
    nodes = [process.node for process in cluster.running.values()]
    slowest = max(max(node.sync_durations, default=0.0) for node in nodes)
    blocked = max(node.now for node in nodes) - cluster.now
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
                and (each is leader or cluster.are_connected(each, leader))
                for each in cluster.members
            )
        )

    seconds = RECOVERY_SECONDS + RECOVERY_SYNCS * slowest + max(blocked, 0.0)
    _await(cluster, is_converged, seconds, "the healed cluster has not converged")
    return _find_leader(cluster)


def calm_down(cluster: KernelCluster) -> None:
    """Heal the cluster, and check that it soon regains the configured timeouts and finds no disk slow."""
    converge(cluster)
    for _ in range(int(BACKOFF_EXPIRY_SECONDS)):
        timings = [process.kernel.timing for process in cluster.members]
        if not any(timing.backoff_ms or timing.slow_sync_ms for timing in timings):
            return
        cluster.run(1.0)
    raise Violation(f"liveness: the timeouts have not recovered: {timings}")


# Experiments. Each takes a calm cluster of at least three voters, and its leader.


def propose_to_calm_cluster(cluster: KernelCluster, leader: Process) -> None:
    """Check that every member applies a proposal without waiting for a heartbeat."""
    for _ in range(3):
        goal = leader.kernel.last_index + 1
        cluster.propose(1)
        cluster.run(COMMIT_SECONDS)
        if late := [each.name for each in cluster.members if each.kernel.applied_index < goal]:
            raise Violation(f"liveness: {late} have not applied entry {goal} in {COMMIT_SECONDS} s")


def isolate_follower(cluster: KernelCluster, leader: Process) -> None:
    """Check that a follower that returns from a partition does not depose the leader."""
    if len(cluster.members) >= 3 and not leader.kernel.is_transferring_leadership:
        cluster.isolate(_list_followers(cluster, leader)[0].name, 0.85)
        _check_leader_stays(cluster, leader, 0.9, "the return of a follower")


def disconnect_follower(cluster: KernelCluster, leader: Process) -> None:
    """Check that a follower that has lost only its connection to the leader does not depose it."""
    cluster.disconnect(leader.name, _list_followers(cluster, leader)[0].name, 0.5)
    _check_leader_stays(cluster, leader, 0.7, "one closed connection")


def kill_leader(cluster: KernelCluster, leader: Process) -> None:
    """Check that the followers of a killed leader stand before an election timeout, and elect another."""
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
    """Check that a silent leader is replaced, and steps down within its configured timeout."""
    cluster.isolate(leader.name, FAILOVER_SECONDS)
    cluster.run(leader.node.config.election_s[1] + 2 * leader.node.config.heartbeat_s)
    if leader.kernel.is_leader:
        raise Violation(f"liveness: {leader.name} still leads a second after it was cut off")
    _await_successor(cluster, leader, FAILOVER_SECONDS, "a partition")


def deliver_stale_acks(cluster: KernelCluster, leader: Process) -> None:
    """Check that the delayed acknowledgements of frozen followers count from the time of their appends."""
    cluster.isolate(leader.name, 0.65, outbound=False)
    cluster.run(0.11)
    for process in _list_followers(cluster, leader):
        cluster.freeze(process, 2.2)
    cluster.run(2.15)  # three response times, and two heartbeats
    if leader.kernel.is_leader:
        raise Violation(f"liveness: {leader.name} still leads on stale acknowledgements")


def transfer_leadership(cluster: KernelCluster, leader: Process) -> None:
    """Check that a transfer under load takes less than a heartbeat, although one follower is behind."""
    cluster.isolate(_list_followers(cluster, leader)[0].name, 0.2)
    cluster.propose(1)
    cluster.run(COMMIT_SECONDS)
    cluster.propose(20)
    cluster.call(leader, lambda process: process.kernel.transfer_leadership())
    _await_successor(cluster, leader, TRANSFER_SECONDS, "a transfer")


def abandon_transfer(cluster: KernelCluster, leader: Process) -> None:
    """Check that the leader proposes again when the target of a transfer never stands."""
    cluster.isolate(_list_followers(cluster, leader)[0].name, 2.0)  # the first of equals
    cluster.call(leader, lambda process: process.kernel.transfer_leadership())
    goal = cluster.history.committed.index + 1
    _await(cluster, lambda _: cluster.history.committed.index > goal, 1.9, "nothing is committed")


def slow_down_leader(cluster: KernelCluster, leader: Process) -> None:
    """Check that a leader with a slow disk hands over to a follower with a fast one."""
    slow_follower = _list_followers(cluster, leader)[0]
    leader.node.storage.sync_seconds = slow_follower.node.storage.sync_seconds = 0.08
    _check_slow_disk_transfer(cluster, leader, SLOW_DISK_TRANSFER_SECONDS)
    if cluster.leader is slow_follower:
        raise Violation(f"liveness: {leader.name} handed over to {slow_follower.name}, as slow")


def stall_leader(cluster: KernelCluster, leader: Process) -> None:
    """Check that a leader whose syncs take 0.32 s hands over after three, and follows its successor before it stores the term."""
    leader.node.storage.sync_seconds = 0.32
    _check_slow_disk_transfer(cluster, leader, 2.0)
    cluster.run(COMMIT_SECONDS)
    if leader.kernel.leader in (None, leader.name) or not leader.node.is_handing_over:
        raise Violation(f"liveness: {leader.name} stored the new term before it knew its successor")


def slow_down_every_leader(cluster: KernelCluster, leader: Process) -> None:
    """Check that the leadership comes to rest when the slow disk follows the leader."""
    for _ in range(len(cluster.members) + 1):
        for process in cluster.members:
            process.node.storage.sync_seconds = 0.32 if process is leader else FAST_SYNC_SECONDS
        term = leader.kernel.term
        successor = cluster.run(2.5, until=partial(_leads_after, term))
        if successor is None:
            return
        leader = successor
    raise Violation("liveness: the leadership keeps moving")


def slow_down_leader_of_distant_followers(cluster: KernelCluster, leader: Process) -> None:
    """Check that a slow leader stays if the network makes its followers just as slow."""
    leader.node.storage.sync_seconds, cluster.latency_seconds = 0.09, 0.055
    _check_leader_stays(cluster, leader, 5.0, "a slow disk and a slow network")


def stall_quorum(cluster: KernelCluster, leader: Process) -> None:
    """Check that a very slow leader does not hand over to a fast follower whose election would wait for slow voters."""
    for process in (leader, *_list_followers(cluster, leader)[1:]):
        process.node.storage.sync_seconds = 1.0
    cluster.run(8.0)
    if any(process.kernel.stats.slow_disk_transfers for process in cluster.members):
        raise Violation("liveness: a leader handed over without a quorum of fast voters")


def hang_leader_once(cluster: KernelCluster, leader: Process) -> None:
    """Check that a single long sync does not move the leadership."""
    leader.node.hang_seconds = 0.28
    _check_leader_stays(cluster, leader, 1.5, "one long sync")


def slow_down_all(cluster: KernelCluster, leader: Process) -> None:
    """Check that equally slow disks are reported and do not move the leadership, and that a commit takes about two syncs."""
    for process in cluster.members:
        process.node.storage.sync_seconds = 0.3
    _check_leader_stays(cluster, leader, 4.0, "equally slow disks")
    if not 250 < (reported := leader.kernel.timing.slow_sync_ms) < 350:
        raise Violation(f"liveness: {leader.name} reports syncs of {reported} ms, not of 300 ms")
    for _ in range(6):
        _await_commit(cluster, leader, leader.kernel.last_index + 1, 3.0 * 0.3)


def stall_followers(cluster: KernelCluster, leader: Process) -> None:
    """Check that a leader keeps its term, and soon stops stepping down, when all followers' syncs outlast its quorum check."""
    for process in _list_followers(cluster, leader):
        process.node.storage.sync_seconds = 1.0
    _check_leader_stays(cluster, leader, 2.5, "slow followers")
    if cluster.run(2.0, until=lambda _: not leader.kernel.is_leader):
        raise Violation(f"liveness: {leader.name} keeps stepping down for slow followers")


def fail_over_on_slow_disks(cluster: KernelCluster, leader: Process) -> None:
    """Check that a leader is elected although storing a vote outlasts the configured election timeout."""
    for process in cluster.members:
        process.node.storage.sync_seconds = 0.5
    cluster.run(2.0)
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
    if cluster.run(seconds, until=condition) is None:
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


def _leads_after(term: int, process: Process) -> bool:
    return process.kernel.is_leader and process.kernel.term > term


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
    if cluster.run(seconds, until=lambda process: process.kernel.term > term):
        raise Violation(f"liveness: {leader.name} was deposed after {cause}")
    if cluster.history.committed.index == index:
        raise Violation(f"liveness: {leader.name} has committed nothing after {cause}")


def _find_leader(cluster: KernelCluster) -> Process:
    leader = cluster.leader
    assert leader is not None
    return leader


def _list_followers(cluster: KernelCluster, leader: Process) -> list[Process]:
    return [process for process in cluster.members if process is not leader]
