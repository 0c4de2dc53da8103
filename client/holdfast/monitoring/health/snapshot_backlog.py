"""The `holdfast doctor` check for Raft snapshots that fail or fall behind, and for nodes that throttle requests as a result."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.monitoring.health.finding import Finding
from holdfast.protocol.cluster.node_report import BacklogStatus, NodeReportView

if TYPE_CHECKING:
    from holdfast.monitoring.health.cluster_poll import ClusterPoll


def check_snapshots(poll: ClusterPoll) -> list[Finding]:
    """Report the nodes whose last snapshot failed, and the nodes that are throttling new requests."""
    reports = poll.views
    failing = {each.node: each.backlog for each in reports if each.backlog.failure is not None}
    findings = [_describe_failure(node, backlog) for node, backlog in failing.items()]
    by_cause: dict[tuple[str, str | None], list[NodeReportView]] = {}
    for report in reports:
        if (throttle := report.throttle).state != "none":
            by_cause.setdefault((throttle.state, throttle.cause), []).append(report)
    for (state, cause), throttling in by_cause.items():
        findings.append(_describe_throttle(state, cause, throttling, is_failing=cause in failing))
    if reports and not findings:
        nodes = tuple(each.node for each in reports)
        return [Finding("snapshots", "ok", nodes, "snapshots keep up")]
    return findings


def _describe_failure(node: str, backlog: BacklogStatus) -> Finding:
    seen = f"the last snapshot failed, with a backlog of {backlog.size_bytes >> 20} MiB: {backlog.failure}"
    advice = (
        "remove the cause; the node retries by itself. Until then its memory grows, and at its bound the node pauses, "
        "or new work is refused if a quorum needs the node"
    )
    return Finding("snapshots", "bad", (node,), seen, advice)


def _describe_throttle(
    state: str, cause: str | None, reports: list[NodeReportView], *, is_failing: bool
) -> Finding:
    nodes = tuple(each.node for each in reports)
    advice = f"give {cause} more CPU or a faster disk, or lower the load"
    if is_failing:
        advice = f"repair the snapshots of {cause}"
    advice += "; this ends by itself when they have caught up"
    if state == "delaying":
        delay_ms = max(each.throttle.delay_ms for each in reports)
        seen = f"new work is delayed by {delay_ms} ms, because the snapshots of {cause} are behind"
        return Finding("throttle", "warning", nodes, seen, advice)
    seen = f"new work is refused, because the snapshots of {cause} are too far behind; running work continues"
    if state == "paused":
        seen = "the node has paused, because its snapshots are too far behind: the others serve and replicate without it"
    return Finding("throttle", "bad", nodes, seen, advice)
