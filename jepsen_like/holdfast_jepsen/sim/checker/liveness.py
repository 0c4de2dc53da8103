"""Checks Raft's liveness: a healthy majority elects a leader, commits entries, and keeps that leader.

A node is *healthy* since its last start, or its last pause longer than half the minimum election timeout. A link is healthy since
it was connected, or last dropped, delayed or corrupted a message. Both are read from the simulated nodes and network, not from
the fault schedule.

* If a majority and its links have been healthy for `PROGRESS_TIMEOUT`, and all other nodes have been down or partitioned away for
  as long, then one of the majority leads. It has committed an entry of its own term, and all that it appended that long ago.
* A leader that has been healthy and connected to a majority for `STABLE_PERIOD` stays leader, whatever the other nodes do, unless
  it transfers the leadership.

The checker only observes. Nodes with replaced disks count for neither side, because they may not vote for a while.
"""

from __future__ import annotations

from itertools import combinations
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from holdfast_jepsen.sim.node.server import Server
    from holdfast_jepsen.sim.nodes import Nodes

POLL_INTERVAL: Final = 250 * MILLISECOND
PROGRESS_TIMEOUT: Final = 4 * SECOND
"""The time a healthy majority has to elect a leader and commit. It allows about five elections, as any may be a split vote."""
STABLE_PERIOD: Final = 2 * SECOND


class LivenessChecker:
    """Reports a healthy majority that elects no leader, stops committing, or deposes its leader.

    All periods are multiplied by the run's time scale (`sim.pace`).
    """

    def __init__(self, cluster: Nodes) -> None:
        self._cluster = cluster
        self._pace = cluster.world.pace
        self._pending: dict[str, tuple[int, int]] = {}
        """For each leader: the log index that it must commit next, and the time at which that was its last index."""
        self.is_founded = False
        """Whether all nodes have connected once. Until then, the cluster needs every node."""

    def start(self) -> None:
        """Schedule the next liveness check. Each check schedules another."""
        self._cluster.world.after(POLL_INTERVAL * self._pace, self._poll)

    def find_healthy_majority(self, period: int) -> list[Server]:
        """Return the largest set of nodes that have been healthy and fully connected for `period`.

        The list is empty if no such set is a majority of the committed and of each pending configuration. `period` is in
        nanoseconds, before time scaling (`sim.pace`).
        """
        network, invariants = self._cluster.network, self._cluster.invariants
        since = self._cluster.world.now - period * self._pace
        healthy = [each for each in self._cluster.servers if each.is_healthy_since(since)]
        voter_sets = invariants.configurations.list_voter_sets(invariants.highest_committed)
        for size in range(len(healthy), 0, -1):
            for subset in combinations(healthy, size):
                names = [each.name for each in subset]
                if any(2 * len(voters.intersection(names)) <= len(voters) for voters in voter_sets):
                    continue
                if all(network.is_healthy_since(*pair, since) for pair in combinations(names, 2)):
                    return list(subset)
        return []

    def _poll(self) -> None:
        self.start()
        self.is_founded = self.is_founded or all(
            each.is_bootstrapped for each in self._cluster.servers
        )
        majority = self.find_healthy_majority(PROGRESS_TIMEOUT)
        since = self._cluster.world.now - PROGRESS_TIMEOUT * self._pace
        if not majority or not all(
            each in majority or self._is_down_or_partitioned(each, majority, since)
            for each in self._cluster.servers
        ):
            self._pending.clear()
            return
        kernels = {each.name: each.engine.kernel for each in majority if each.engine is not None}
        leaders = {name: it for name, it in kernels.items() if it and it.has_own_term_commit}
        if leaders:
            name, kernel = max(leaders.items(), key=lambda each: each[1].term)
            self._check_commit_progress(name, kernel.last_index, kernel.commit_index)
        elif not any(each.transfer_requested_at > since for each in self._cluster.servers):
            names = ", ".join(kernels)
            self._cluster.invariants.report_violation(
                f"{names} are a majority, and well, and have had no leader that serves for {PROGRESS_TIMEOUT / SECOND:.0f} s"
            )

    def _check_commit_progress(self, leader: str, last: int, commit: int) -> None:
        """Check that the leader commits the entries in its log within `PROGRESS_TIMEOUT`."""
        now = self._cluster.world.now
        waits_for, since = self._pending.setdefault(leader, (last, now))
        if commit >= waits_for:
            self._pending[leader] = last, now
        elif now - since > PROGRESS_TIMEOUT * self._pace:
            self._cluster.invariants.report_violation(
                f"{leader} leads a majority that is well, and has not committed entry {waits_for} since"
            )

    def _is_down_or_partitioned(self, server: Server, majority: list[Server], since: int) -> bool:
        """Return whether `server` has been down, or partitioned from every node of `majority`, since the time `since`."""
        if server.actor is None:
            return server.disturbed_at <= since
        network = self._cluster.network
        return all(network.is_cut_since(server.name, each.name, since) for each in majority)

    def on_deposed(self, server: Server, led_since: int) -> None:
        """Report a violation if `server` lost the leadership although it was healthy and connected to a majority."""
        world, network = self._cluster.world, self._cluster.network
        since = world.now - STABLE_PERIOD * self._pace
        if (
            led_since > since
            or not server.is_healthy_since(since)
            or server.transfer_requested_at > since
            or (server.node is not None and server.node._throttle.status.state == "paused")
        ):
            return
        followers = [
            each.name
            for each in self._cluster.servers
            if each is not server
            and each.is_healthy_since(since)
            and network.is_healthy_since(server.name, each.name, since)
        ]
        if 2 * (len(followers) + 1) > len(self._cluster.servers):
            self._cluster.invariants.report_violation(
                f"{server.name} was deposed, though it was well and {', '.join(followers)} heard it"
            )
