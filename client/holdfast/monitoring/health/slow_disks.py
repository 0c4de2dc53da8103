"""The findings of `holdfast doctor` about persistently slow disks and backed-off timeouts."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.monitoring.health.cluster_poll import find_members
from holdfast.monitoring.health.finding import Finding, Severity
from holdfast.protocol.cluster.node_report import TimingStatus
from holdfast.results.reports import view_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from holdfast.monitoring.health.cluster_poll import ClusterPoll
    from holdfast.results.reports import NodeReport


BAD_SYNC_MS: Final = 100
"""The sync duration above which a slow disk is critical, because it reaches the heartbeat interval."""

_MOVE_ADVICE: Final = "look for other writers and an exhausted I/O quota, or move data_dir to a faster, dedicated disk"
_SYMPTOM_CHECKS: Final = frozenset({"disk", "stalls", "lag"})
"""The checks that a slow disk also triggers, with advice that would then mislead."""


def explain_slow_disks(findings: Sequence[Finding], poll: ClusterPoll) -> list[Finding]:
    """Add findings about slow disks and raised election timeouts, and drop the findings that are only symptoms of a slow disk."""
    slow = {view.node: ms for view in poll.views if (ms := view.timing.slow_sync_ms)}
    remaining = [each for each in findings if not _is_symptom(each, slow, poll)]
    return [*_check_slow_disks(poll, slow), *_check_timeouts(poll, slow), *remaining]


def _is_symptom(finding: Finding, slow: Mapping[str, int], poll: ClusterPoll) -> bool:
    if finding.severity == "ok":
        return finding.check == "disk" and bool(slow)
    if finding.check not in _SYMPTOM_CHECKS or not set(finding.nodes) <= slow.keys():
        return False
    return finding.check != "lag" or all(poll.by_node[name].ready for name in finding.nodes)


def _check_slow_disks(poll: ClusterPoll, slow: Mapping[str, int]) -> list[Finding]:
    members = find_members(poll)
    if len(slow) < 2 or 2 * len(slow) < len(members):
        return [_describe_slow_disk(poll.by_node[name], ms) for name, ms in sorted(slow.items())]
    which = "all disks are slow" if members <= slow.keys() else "every quorum includes a slow disk"
    durations = ", ".join(f"{name} {ms} ms" for name, ms in sorted(slow.items()))
    seen = f"{which} (fsync takes {durations}): every grant and renewal waits for about two syncs"
    advice = (
        f"check the storage that these nodes share: {_MOVE_ADVICE}. A change of leader does not help. "
        f"Until then, use TTLs above {max(10, max(slow.values()) * 5 // 1000)} s"
    )
    return [Finding("disk", _rate(max(slow.values())), tuple(sorted(slow)), seen, advice)]


def _rate(sync_ms: int) -> Severity:
    return "bad" if sync_ms > BAD_SYNC_MS else "warning"


def _describe_slow_disk(report: NodeReport, sync_ms: int) -> Finding:
    if report.leader != report.node:
        seen = f"the disk is slow: fsync takes {sync_ms} ms, which delays requests at this node"
        if view_of(report).timing.slow_disk_transfers:
            seen += "; it has transferred its leadership to a faster node"
        return Finding("disk", _rate(sync_ms), (report.node,), seen, _MOVE_ADVICE)
    seen = f"the leader's disk is slow: fsync takes {sync_ms} ms, which can delay every grant"
    advice = (
        f"{_MOVE_ADVICE}. The node transfers its leadership once its followers commit three times as fast; "
        "to transfer it now, run: holdfast step-down"
    )
    return Finding("disk", _rate(sync_ms), (report.node,), seen, advice)


def _check_timeouts(poll: ClusterPoll, slow: Mapping[str, int]) -> list[Finding]:
    """Report the nodes whose timeouts have backed off, grouped by cause."""
    by_cause: dict[tuple[str, str], dict[str, int]] = {}
    for report in poll.reports:
        if (timing := view_of(report).timing).backoff_ms:
            timeouts_ms = by_cause.setdefault(_find_backoff_cause(report, timing, slow), {})
            timeouts_ms[report.node] = timing.quorum_check_ms
    findings = []
    for (cause, remedy), timeouts_ms in by_cause.items():
        seconds = max(timeouts_ms.values()) / 1000
        seen = f"election timeouts have backed off to as much as {seconds:.1f} s because {cause}"
        advice = f"{remedy}; the timeouts then recover by themselves. Until then a failover can take longer"
        findings.append(Finding("timeouts", "warning", tuple(timeouts_ms), seen, advice))
    return findings


def _find_backoff_cause(
    report: NodeReport, timing: TimingStatus, slow: Mapping[str, int]
) -> tuple[str, str]:
    """Return why a node's timeouts have backed off, and the remedy."""
    is_only_quorum_check = timing.quorum_check_ms > timing.election_ms_max
    if report.node in slow or (slow and is_only_quorum_check):
        return "disks are slow", "repair the slow disks"
    network_remedy = (
        "check the delay and packet loss between the nodes, and their disks and CPU load"
    )
    if report.leader is None and timing.elections_without_leader:
        return "several elections had no winner", network_remedy
    if is_only_quorum_check:
        return "a quorum responds slowly to the leader", network_remedy
    return "a recent fsync was slow", f"if this recurs, {_MOVE_ADVICE}"
