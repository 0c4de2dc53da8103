"""Checks the rules that bound a node's memory, on nodes that have been healthy and connected for a while.

* A snapshot that is due begins. One begins early only in its node's turn.
* A node whose backlog is full refuses new work. One whose backlog is urgent submits no `CleanUp`.
* A node knows its peers' backlogs, the ages of their snapshots, and their digests.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast_jepsen.sim.cluster import Cluster

POLL_INTERVAL: Final = 100 * MILLISECOND
PATIENCE: Final = 1_300 * MILLISECOND
"""The time for which a rule may appear broken. It exceeds the longest period of a node's housekeeping."""
URGENT_PERCENT, FULL_PERCENT = 112, 200


class BacklogChecker:
    """Polls a cluster whose nodes take snapshots and whose disks never fail."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._since: dict[str, int] = {}
        """The time since which each omission has lasted."""

    def poll(self) -> None:
        """Check all healthy nodes, and schedule the next poll."""
        cluster, world = self._cluster, self._cluster.world
        world.after(POLL_INTERVAL * world.pace, self.poll)
        nodes: list[Any] = [each.node for each in cluster.liveness.find_healthy_majority(PATIENCE)]
        for node in nodes:
            self._observe_cleanups(node)
        found = [f"{node.name} {it}" for node in nodes for it in self._list_omissions(node, nodes)]
        self._since = {each: self._since.get(each, world.now) for each in found}
        wrong = [it for it, at in self._since.items() if world.now - at > PATIENCE * world.pace]
        for violation in (*wrong, *self._list_wrong_turns(nodes)):
            cluster.invariants.report_violation(violation)

    def _observe_cleanups(self, node: Any) -> None:
        def submit(operation: object) -> object:
            if node.engine.backlog.percent >= URGENT_PERCENT or node._throttle.is_active:
                wrong = f"{node.name} submits a CleanUp, although the snapshots lag"
                self._cluster.invariants.report_violation(wrong)
            return node._forwarding.submit_internal_operation(operation)

        node._cleanup._forwarding = SimpleNamespace(submit_internal_operation=submit)

    def _list_omissions(self, node: Any, nodes: list[Any]) -> Iterator[str]:
        engine, age = node.engine, node.engine.snapshot_age
        if age and engine.backlog.percent >= 100 and engine.compactor._task is None:
            yield f"begins no snapshot, although one is due after entry {age.log_index}"
        if engine.backlog.percent >= FULL_PERCENT and node._throttle.refusal is None:
            yield "accepts new work, although its backlog is full"
        for peer in (each for each in nodes if each is not node):
            report = node._levels.get_report(peer.name)
            known = report and (report.backlog, report.snapshot_age, report.digest)
            if known != (
                peer._throttle.report,
                peer.engine.snapshot_age,
                peer._divergence.reported,
            ):
                yield f"still takes the condition of {peer.name} for {known}"

    def _list_wrong_turns(self, nodes: list[Any]) -> Iterator[str]:
        for node in nodes:
            if (own := node.engine.snapshot_age) and node.wants_snapshot != _has_turn(node, own):
                yield f"{node.name} mistakes its turn for a snapshot, at {own}"


def _has_turn(node: Any, own: Any) -> bool:
    """Return whether the rest of a period has no more than an equal part for each node that follows this one."""
    reports = node._levels.list_reports(node.engine.connected_peers)
    ages = [
        (age.log_index, name, age.percent)
        for name, it in reports.items()
        if (age := it.snapshot_age)
    ]
    following = sorted(each for each in ages if each[:2] > (own.log_index, node.name))
    return any(
        99 - min(own.percent, percent) < place * 100 / (len(ages) + 1)
        for place, (_, _, percent) in enumerate(following, 1)
    )
