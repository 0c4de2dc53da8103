"""The health checks for a node's record store (RocksDB): detected corruption, and an overdue background checksum scan."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.monitoring.health.finding import Finding
from holdfast.results.reports import view_of

if TYPE_CHECKING:
    from holdfast.monitoring.health.cluster_poll import ClusterPoll
    from holdfast.results.reports import NodeReport

SCRUB_AGE_SECONDS_MAX: Final = 86_400


def find_damaged_nodes(poll: ClusterPoll) -> set[str]:
    """Return the nodes that are waiting for a peer's copy to replace their damaged RocksDB store. Such nodes report no locks."""
    return {each.node for each in poll.reports if view_of(each).storage.damage}


def check_stores(poll: ClusterPoll) -> list[Finding]:
    """Report the nodes whose RocksDB store is damaged, was removed to free disk space, or has had no checksum scan for a day."""
    return [finding for each in poll.reports if (finding := _check_store(each)) is not None]


def _check_store(report: NodeReport) -> Finding | None:
    storage, nodes = view_of(report).storage, (report.node,)
    if damage := storage.damage:
        cause = "enlarge its disk" if storage.removed_for_room else "check its disk"
        advice = f"wait: the node votes, and is fetching a copy from the leader. Then {cause}"
        if storage.waiting_for_copy:
            advice = (
                "no healthy node sends it a copy. Fix its disk or mount: it resumes by itself if its files are intact. Then "
                "start, reconnect or upgrade the other nodes. Keep this node and its data directory, because it still votes. If "
                "all stay damaged, try `holdfast backup --data-dir DIR FILE` on each stopped node. An older backup loses "
                "records, so restore it last"
            )
        return Finding("store", "bad", nodes, f"the node serves no clients: {damage}", advice)
    if (age := storage.scrub_age_seconds) > SCRUB_AGE_SECONDS_MAX:
        seen = f"the store has not been verified for {age // 3600} hours"
        return Finding("store", "warning", nodes, seen, "see scrub_failed in the node's log")
    return None
