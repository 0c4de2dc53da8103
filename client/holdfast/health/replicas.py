"""The `holdfast doctor` check for nodes whose lock tables differ after the same log entry."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.health.finding import Finding

if TYPE_CHECKING:
    from holdfast.health.cluster_poll import ClusterPoll


def check_replicas(poll: ClusterPoll) -> list[Finding]:
    """Report each node that has found a peer's lock table different from its own."""
    advice = "stop the node that differs from all others, keep a copy of its data directory, and replace it: holdfast replace-node"
    return [
        Finding(
            "replicas", "bad", (each.node,), f"its lock table differs from that of {peers}", advice
        )
        for each in poll.views
        if (peers := " and ".join(peer.name for peer in each.peers if peer.differs))
    ]
