"""The health checks of `holdfast doctor` that one node can run without contacting its peers.

Checks that compare nodes (clocks, settings, versions) are skipped, and passed checks are not reported.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from holdfast.health.cluster_poll import ClusterPoll
from holdfast.health.diagnosis import diagnose
from holdfast.health.finding import Finding
from holdfast.results.reports import parse_node_report

if TYPE_CHECKING:
    from collections.abc import Mapping

SINGLE_NODE_CHECKS: Final = frozenset(
    {
        *("majority", "data directory", "members", "lag", "disk", "certificates", "cluster.yml"),
        *("disk space", "limits", "done records", "redis keys", "history", "timeouts", "doubts"),
        *("incarnation", "store", "reconcilers"),
    }
)
"""Names of the health checks that need only one node's report."""


def diagnose_node(report: Mapping[str, Any], now_ms: int) -> list[Finding]:
    """Return the health problems found in a node's report, most severe first.

    `now_ms` is the Unix time in milliseconds, for checking certificate expiry.
    """
    sample = ClusterPoll((parse_node_report(report, 0.0, 0.0),))
    found = [
        each
        for each in diagnose(sample, sample, now_ms=now_ms)
        if each.severity != "ok" and each.check in SINGLE_NODE_CHECKS
    ]
    if sample.reports[0].leader is not None:
        return found
    # The peers look down from here, but may have a quorum without this node.
    rest = [each for each in found if each.check not in ("majority", "lag")]
    return [_build_no_leader_finding(report), *rest]


def _build_no_leader_finding(report: Mapping[str, Any]) -> Finding:
    node = str(report["node"])
    unreachable = [peer["name"] for peer in report["peers"] if not peer["connected"]]
    seen = "this node knows no leader and cannot grant locks"
    if not unreachable:
        advice = "a leader election is in progress; if it does not finish, check the nodes' logs"
        return Finding("leader", "bad", (node,), seen, advice)
    advice = (
        f"open the console of {' or '.join(unreachable)}. If the cluster works there, repair the network of {node}; "
        "otherwise start the nodes that are down"
    )
    seen = f"{seen}. It cannot reach {', '.join(unreachable)}"
    return Finding("leader", "bad", (node,), seen, advice)
