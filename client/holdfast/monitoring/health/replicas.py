"""The `holdfast doctor` check for nodes whose lock tables differ after the same log entry."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.monitoring.health.finding import Finding

if TYPE_CHECKING:
    from holdfast.monitoring.health.cluster_poll import ClusterPoll


def check_replicas(poll: ClusterPoll) -> list[Finding]:
    """Report the pairs of nodes whose lock tables differ, and name the node that is in all of them, if there is only one."""
    pairs = {
        frozenset((each.node, peer.name))
        for each in poll.views
        for peer in each.peers
        if peer.differs
    }
    if not pairs:
        return []
    suspects = sorted(frozenset.intersection(*pairs) or frozenset.union(*pairs))
    seen = "the lock tables differ between " + ", and between ".join(
        sorted(" and ".join(sorted(each)) for each in pairs)
    )
    advice = "start all nodes, and repeat this check to see which one differs from all others"
    if len(suspects) == 1:
        advice = f"stop {suspects[0]}, keep a copy of its data directory, and replace that node (docs/operations/members.md)"
    return [Finding("replicas", "bad", tuple(suspects), seen, advice)]
