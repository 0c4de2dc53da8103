"""The findings of `holdfast doctor` about nodes that refuse requests because their disk or event loop hangs."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from holdfast.monitoring.health.finding import Finding
from holdfast.protocol.cluster.stalls import Stall, StallCause, parse_stall

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.monitoring.health.cluster_poll import ClusterPoll

_REMEDIES: Final = {
    StallCause.DISK: (
        "check the volume of its data directory and the kernel log (dmesg); the node resumes when the disk returns. "
        "If the disk is lost, start the node on a new one and run: holdfast replace-node {node}"
    ),
    StallCause.OTHER: (
        "check its machine for swapping and a lack of CPU time; node_stalled in its log names the blocked call. "
        "Restart the node if this lasts"
    ),
}
_CHECK_NAMES: Final = {StallCause.DISK: "disk", StallCause.OTHER: "stalls"}
_CHECKS_OF_ALL_NODES: Final = frozenset({"majority", "lag", "disk"})
"""The checks whose good result would contradict a stall, because a stalled node sends no report."""


def find_stalls(poll: ClusterPoll) -> dict[str, Stall]:
    """Return the stalls that the polled addresses reported, by address."""
    stalls = {url: parse_stall(str(error)) for url, error in poll.errors_by_url.items()}
    return {url: stall for url, stall in stalls.items() if stall is not None}


def explain_stalls(findings: Sequence[Finding], poll: ClusterPoll) -> list[Finding]:
    """Add a finding for each stalled node, and drop or correct the findings that mistake such a node for stopped or healthy."""
    by_url = find_stalls(poll)
    by_node = {stall.node: stall for stall in by_url.values()}
    if not by_node:
        return list(findings)
    explained = [_build_stall_finding(by_node[name]) for name in sorted(by_node)]
    for finding in findings:
        if finding.check == "answers" and set(finding.nodes) <= by_url.keys():
            continue
        if finding.severity == "ok" and finding.check in _CHECKS_OF_ALL_NODES:
            continue
        if finding.check == "majority" and set(finding.nodes) <= by_node.keys():
            advice = "end the stall before making any other change to the cluster"
            explained.append(replace(finding, advice=advice))
        else:
            explained.append(finding)
    return explained


def _build_stall_finding(stall: Stall) -> Finding:
    seen = f"its {stall.cause} hangs: a call has not returned for {stall.seconds:.1f} s, so the node refuses all requests"
    advice = _REMEDIES[stall.cause].format(node=stall.node)
    return Finding(_CHECK_NAMES[stall.cause], "bad", (stall.node,), seen, advice)
