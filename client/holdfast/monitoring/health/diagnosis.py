"""The cluster health checks behind `holdfast doctor`.

Pure functions turn two polls of the nodes into findings. Anything that cannot be observed is reported as unknown, never
as healthy. Clocks are compared only by rate, as precisely as the round-trip times allow.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, replace
from itertools import combinations
from typing import Any, Final

from holdfast.errors import HoldfastError, Refused, Unsuitable
from holdfast.monitoring.health.availability import check_availability
from holdfast.monitoring.health.backup_age import check_backups
from holdfast.monitoring.health.capacity import (
    DAY_MS,
    check_disk_space,
    check_history_budget,
    check_history_damage,
    check_limits,
)
from holdfast.monitoring.health.cluster_poll import (
    ClusterPoll,
    find_best_informed,
    find_connected_nodes,
    find_foreign_urls,
    find_learners,
    find_members,
    find_non_members,
    find_refused_nodes,
    has_never_had_leader,
    is_refused_duplicate,
)
from holdfast.monitoring.health.config_concerns import check_config_concerns
from holdfast.monitoring.health.damaged_stores import check_stores, find_damaged_nodes
from holdfast.monitoring.health.denials import classify_denial, find_denial
from holdfast.monitoring.health.doubts import check_doubts
from holdfast.monitoring.health.finding import Finding, Severity
from holdfast.monitoring.health.incarnation import check_incarnation
from holdfast.monitoring.health.mixed_clusters import find_mixed_clusters
from holdfast.monitoring.health.reconcilers import check_reconcilers
from holdfast.monitoring.health.replicas import check_replicas
from holdfast.monitoring.health.slow_disks import explain_slow_disks
from holdfast.monitoring.health.snapshot_backlog import check_snapshots
from holdfast.monitoring.health.stalled_nodes import find_stalls
from holdfast.monitoring.health.versions import check_versions, find_builds
from holdfast.results.reports import NodeReport, view_of
from holdfast.wire import Code

SYNC_US_WARNING: Final = 20_000
"""Fsync latency that triggers a warning, because every lock grant waits for an fsync on a quorum."""
SYNC_US_BAD: Final = 100_000
"""Fsync latency that is critical, because it reaches the heartbeat interval and causes elections."""
CERTIFICATE_DAYS_WARNING: Final = 30
CERTIFICATE_DAYS_BAD: Final = 7
CLOCK_DRIFT_WARNING: Final = 0.002
"""Relative clock drift that triggers a warning; healthy hardware drifts by 0.0001 at most."""
CLOCK_DRIFT_BAD: Final = 0.01
"""Relative clock drift that exceeds the client's safety margin, so that a client may outlive its lease."""
_RELOADED_SETTINGS: Final = frozenset({"access", "rates"})
"""The compared settings that a node applies without a restart."""
_FOREIGN_URL_ADVICE: Final = (
    "if its node was removed, drop it from --endpoints or HOLDFAST_ENDPOINTS, and from cluster.yml. If it is a proxy or "
    "another name of a member, check that route"
)


def diagnose(first: ClusterPoll, second: ClusterPoll, *, now_ms: int) -> list[Finding]:
    """Run every health check on two polls of the cluster and return the findings, most severe first.

    `now_ms` is Unix time in milliseconds, used only for certificate expiry. If the nodes belong to different clusters, that
    is the only finding, because every other check would give wrong advice.
    """
    if (mixed := find_mixed_clusters(second.views)) is not None:
        return [mixed]
    findings = _check_nodes_respond(second)
    findings += _check_duplicates(second)
    first = _exclude_duplicates(first)
    second = _exclude_duplicates(second)
    non_members = find_non_members(second)
    findings += map(_warn_of_non_member, sorted(non_members))
    first, second = _exclude_nodes(first, non_members), _exclude_nodes(second, non_members)
    if second.reports:
        findings += check_availability(first, second)
        findings += check_stores(second)
        undamaged = _exclude_nodes(second, find_damaged_nodes(second))
        for check in _CHECKS:
            findings += check(second)
        for check in _LOCK_TABLE_CHECKS if undamaged.reports else ():
            findings += check(undamaged)
        findings += _check_clock_drift(first, second)
        findings += _check_certificates(second, now_ms)
        findings += _check_leader_changes_and_stalls(first, second)
        findings = explain_slow_disks(findings, second)
    return sort_by_severity(findings)


def sort_by_severity(findings: Sequence[Finding]) -> list[Finding]:
    """Return the findings with the most severe first, and otherwise in their order."""
    order = {"bad": 0, "warning": 1, "ok": 2}
    return sorted(findings, key=lambda finding: order[finding.severity])


def _check_nodes_respond(poll: ClusterPoll) -> list[Finding]:
    foreign = find_foreign_urls(poll) - find_stalls(poll).keys()
    findings = [
        Finding(
            "answers",
            "warning",
            (url,),
            f"no member has this address: {error}",
            _FOREIGN_URL_ADVICE,
        )
        if url in foreign and not isinstance(error, Refused) and classify_denial(error) is None
        else Finding("answers", "bad", (url,), str(error), _advise_on_error(error))
        for url, error in poll.errors_by_url.items()
    ]
    if not poll.reports and find_denial(poll.errors_by_url) is None:
        advice = "check --endpoints and that the nodes are running"
        return [*findings, Finding("answers", "bad", (), "no node responded", advice)]
    seen = "every polled node responded"
    if others := sorted(find_members(poll) - poll.by_node.keys()):
        seen += f"; --endpoints omits {', '.join(others)}"
    return findings or _build_ok_finding(poll, "answers", seen)


def _check_duplicates(poll: ClusterPoll) -> list[Finding]:
    names = {each.node for each in poll.reports if is_refused_duplicate(poll, each)}
    seen = "two processes run as this node, as after cloning a machine; its peers accept one and reject the other"
    advice = (
        "keep both data directories. While the other nodes form a quorum, stop the process that is not at the member's "
        "address (`holdfast members`), and run this check again (docs/operations/runbook.md#a-node-was-cloned)"
    )
    return [Finding("members", "bad", (name,), seen, advice) for name in sorted(names)]


def _exclude_duplicates(poll: ClusterPoll) -> ClusterPoll:
    reports = tuple(each for each in poll.reports if not is_refused_duplicate(poll, each))
    return replace(poll, reports=reports)


def _warn_of_non_member(name: str) -> Finding:
    seen = "the node is running but is not a cluster member"
    advice = f"stop a removed node and drop it from --endpoints; add a new node with: holdfast members add {name}"
    return Finding("members", "warning", (name,), seen, advice)


def _exclude_nodes(poll: ClusterPoll, names: set[str]) -> ClusterPoll:
    return replace(poll, reports=tuple(each for each in poll.reports if each.node not in names))


def _advise_on_error(error: HoldfastError) -> str:
    """Return advice for a node whose status request failed."""
    if (denial := classify_denial(error)) is not None:
        return f"the node may be healthy, but {denial.summary}: {denial.remedy}"
    is_unknown_path = isinstance(error, Refused) and error.code == Code.NOT_FOUND
    if is_unknown_path or isinstance(error, Unsuitable):
        return "check that the address leads to a node, and that it runs this release or the previous one"
    return "check the node's log; start the node or fix its network connection"


def _check_format_levels(poll: ClusterPoll) -> list[Finding]:
    current = max(view_of(report).format_levels.current for report in poll.reports)
    known = {node: build.level_max for node, build in find_builds(poll).items()}
    common, highest = min(known.values()), max(known.values())
    if has_never_had_leader(poll):
        return []  # there is no log
    if highest == current:
        return _build_ok_finding(poll, "format level", f"the log uses format level {current}")
    if common <= current:
        blockers = tuple(sorted(name for name, level in known.items() if level <= current))
        seen = f"the log uses format level {current}; these nodes support no higher level"
        advice = (
            "once you no longer need to roll back, upgrade these nodes or remove format_level_max from their "
            "configuration"
        )
    else:
        blockers = tuple(sorted(find_members(poll) - find_connected_nodes(poll)))
        seen = f"the log uses format level {current}, but the polled nodes support level {common}"
        advice = "the format level rises by itself once every member is connected to the leader"
    return [Finding("format level", "warning", blockers, seen, advice)]


def _check_disks(poll: ClusterPoll) -> list[Finding]:
    findings = []
    for report in poll.reports:
        syncs = view_of(report).syncs
        slow = syncs.p99_us
        is_outside = report.node in find_refused_nodes(poll) | find_learners(poll)
        if syncs.count == 0 and (is_outside or has_never_had_leader(poll)):
            continue  # it receives nothing to write
        if syncs.count == 0:
            seen = "no fsync has been measured yet"
            advice = "retry after the node has written to its journal"
            findings.append(Finding("disk", "warning", (report.node,), seen, advice))
        elif slow > SYNC_US_WARNING:
            seen = (
                f"fsync is slow: p99 {slow / 1000:.1f} ms (median {syncs.median_us / 1000:.1f} ms, maximum "
                f"{syncs.longest_us / 1000:.1f} ms)"
            )
            advice = "move data_dir to a faster, dedicated disk; network and shared disks are a common cause"
            severity: Severity = "bad" if slow > SYNC_US_BAD else "warning"
            findings.append(Finding("disk", severity, (report.node,), seen, advice))
    slowest = max(view_of(report).syncs.p99_us for report in poll.reports)
    seen = f"p99 fsync latency is at most {slowest / 1000:.1f} ms on every node"
    return findings or _build_ok_finding(poll, "disk", seen)


def _check_redis_port(poll: ClusterPoll) -> list[Finding]:
    """Warn if Redis databases are not isolated as their users may expect."""
    reports = poll.views
    newest = max(reports, key=lambda view: view.applied_index, default=None)
    if newest is None:
        return []
    findings, mode = [], newest.redis_databases.mode
    in_use = sorted({number for view in reports for number in view.redis_databases.in_use})
    if mode == "shared" and len(in_use) > 1:
        seen = (
            f"Redis databases {', '.join(map(str, in_use))} are in use and share one set of locks"
        )
        advice = (
            "unless that is intended, set `redis_databases: separate` (docs/guide/redis-port.md)"
        )
        findings.append(Finding("redis databases", "warning", (), seen, advice))
    differing = [
        view.node
        for view in reports
        if view.settings.get("redis_databases", "-") not in ("-", mode)
    ]
    if differing and (in_use or any(view.locks.redis_keys for view in reports)):
        seen = f"Redis databases are {mode}, although cluster.yml says otherwise"
        advice = "the mode changes once no lock under redis-db/ is held; see the node's log"
        findings.append(Finding("redis databases", "warning", tuple(differing), seen, advice))
    return findings


def _check_settings_match(poll: ClusterPoll) -> list[Finding]:
    """Report each setting whose value differs between nodes. A node that does not report a setting is not compared."""
    findings = []
    for name in _list_compared_settings(poll):
        nodes_by_value = _group_nodes_by_value(poll, name)
        if len(nodes_by_value) == 1:
            continue
        if name == "nodes" and _differ_only_in_members(poll, nodes_by_value):
            continue
        groups = [f"{', '.join(nodes)}: {value}" for value, nodes in sorted(nodes_by_value.items())]
        seen = f"{name} differs: {'; '.join(groups)}"
        severity, advice = _judge_differing_setting(poll, name)
        findings.append(Finding("settings", severity, _node_names(poll), seen, advice))
    return findings or _build_ok_finding(poll, "settings", "all nodes have the same settings")


def _list_compared_settings(poll: ClusterPoll) -> list[str]:
    """Return the sorted names of the reported settings that should be equal on all nodes."""
    names = {name for report in poll.reports for name in view_of(report).settings}
    names.discard("format_level_max")  # it differs during every upgrade, and has its own check
    return sorted(names)


def _group_nodes_by_value(poll: ClusterPoll, setting: str) -> dict[str, list[str]]:
    nodes_by_value: dict[str, list[str]] = {}
    for report in poll.reports:
        settings = view_of(report).settings
        if setting in settings:
            nodes_by_value.setdefault(settings[setting], []).append(report.node)
    return nodes_by_value


def _judge_differing_setting(poll: ClusterPoll, setting: str) -> tuple[Severity, str]:
    """Return the severity and the advice for a setting that differs between nodes."""
    if _differs_only_between_versions(poll, setting):
        advice = "the versions may have different defaults; finish the upgrade, then compare again"
        return "warning", advice
    if setting in _RELOADED_SETTINGS:
        return "warning", "give all nodes the same cluster.yml, then run: holdfast reload"
    return "warning", "give all nodes the same cluster.yml, and restart those whose file changed"


def _differ_only_in_members(poll: ClusterPoll, node_lists: Iterable[str]) -> bool:
    """Return whether the cluster.yml files differ only in which nodes they list. That is harmless once a leader was elected."""
    nodes = {node for node_list in node_lists for node in node_list.split("; ")}
    names = {node.partition(" ")[0] for node in nodes}
    return len(names) == len(nodes) and find_best_informed(poll) is not None


def _differs_only_between_versions(poll: ClusterPoll, setting: str) -> bool:
    """Return whether `setting` has the same value on all nodes that run the same software build."""
    builds = find_builds(poll)
    pairs = {
        (builds[report.node], view_of(report).settings[setting])
        for report in poll.reports
        if setting in view_of(report).settings
    }
    return len(pairs) == len({build for build, _ in pairs})


def _check_config_files(poll: ClusterPoll) -> list[Finding]:
    """Report nodes whose cluster.yml is outdated or was refused, and note a secret rotation in progress."""
    configs = {each.node: view_of(each).config for each in poll.reports}
    nodes_by_limits: dict[str, list[str]] = {}
    for node, config in configs.items():
        if config.outdated_limits:
            nodes_by_limits.setdefault(", ".join(config.outdated_limits), []).append(node)
    findings = [
        Finding(
            "cluster.yml",
            "warning",
            tuple(nodes),
            f"the file differs from the replicated limits, which are in force, in {names}",
            "if the file is right, run `holdfast limits apply`. Otherwise write the values that `holdfast limits` shows "
            "into the file, then run: holdfast reload",
        )
        for names, nodes in nodes_by_limits.items()
    ]
    if refused := tuple(node for node, config in configs.items() if config.reload_refused):
        seen = "the last reload was refused, so the previous settings are in force"
        advice = "correct the file as the node's log says, then run: holdfast reload"
        findings.append(Finding("cluster.yml", "warning", refused, seen, advice))
    if rotating := tuple(node for node, config in configs.items() if config.secondary_secret):
        seen = f"a rotation is in progress: a second secret is valid on {', '.join(rotating)}"
        advice = "the old secret stays valid until the rotation is finished (docs/operations/security.md)"
        findings.append(Finding("secret", "ok", rotating, seen, advice))
    return findings


def relative_clock_rate_bounds(
    one: tuple[NodeReport, NodeReport], other: tuple[NodeReport, NodeReport]
) -> tuple[float, float]:
    """Return lower and upper bounds on one node's clock rate relative to another's, from two reports each.

    A node reads its clock at some point between request and response. Its clock therefore advanced by a known amount
    during an interval whose length is known up to the round-trip times.
    """
    slow, fast = _clock_rate_bounds(*one)
    other_slow, other_fast = _clock_rate_bounds(*other)
    return slow / other_fast, fast / other_slow


def _clock_rate_bounds(first: NodeReport, second: NodeReport) -> tuple[float, float]:
    advanced = second.clock - first.clock
    longest = second.answered_at - first.asked_at
    shortest = second.asked_at - first.answered_at
    return advanced / longest, advanced / shortest


def _check_clock_drift(first: ClusterPoll, second: ClusterPoll) -> list[Finding]:
    before, after = first.by_node, second.by_node
    pairs = {
        name: (before[name], after[name])
        for name in sorted(before.keys() & after.keys())
        if view_of(after[name]).boot == view_of(before[name]).boot
        and after[name].asked_at > before[name].answered_at
        and after[name].clock > before[name].clock
    }
    findings: list[Finding] = []
    widest = 0.0
    for one, other in combinations(pairs, 2):
        slow, fast = relative_clock_rate_bounds(pairs[one], pairs[other])
        widest = max(widest, fast - 1, 1 - slow)
        # Only the bound nearer to 1 is proven drift.
        drift = max(slow - 1, 1 - fast)
        if drift > CLOCK_DRIFT_WARNING:
            seen = f"the nodes' clock rates differ by at least {drift:.2%}"
            advice = (
                f"fix the faulty machine's clock (check chronyc tracking and the clock source). Above {CLOCK_DRIFT_BAD:.0%} "
                "drift, holders may rely on an expired lease: take the machine out of the cluster"
            )
            severity: Severity = "bad" if drift > CLOCK_DRIFT_BAD else "warning"
            findings.append(Finding("clocks", severity, (one, other), seen, advice))
    if findings or len(pairs) < 2:
        return findings
    seen = f"clock rates differ by at most {widest:.2%}"
    if widest > CLOCK_DRIFT_BAD:
        seen += ", which is inconclusive because the responses were slow"
        advice = "measure for longer (--seconds)"
        return [Finding("clocks", "warning", tuple(pairs), seen, advice)]
    return [Finding("clocks", "ok", tuple(pairs), seen)]


def _check_certificates(poll: ClusterPoll, now_ms: int) -> list[Finding]:
    findings, seen_any = [], False
    for report in poll.reports:
        for certificate in view_of(report).certificates:
            seen_any = True
            what = f"{certificate.use} ({certificate.file})"
            if certificate.not_after_ms is None:
                seen, advice = f"{what}: {certificate.error}", "restore the certificate file"
                findings.append(Finding("certificates", "bad", (report.node,), seen, advice))
                continue
            days = (certificate.not_after_ms - now_ms) / DAY_MS
            if days < CERTIFICATE_DAYS_WARNING:
                detail = "has expired" if days < 0 else f"expires in {days:.1f} days"
                severity: Severity = "bad" if days < CERTIFICATE_DAYS_BAD else "warning"
                advice = "replace the certificate file (holdfast init --renew); new connections use it without a restart"
                findings.append(
                    Finding("certificates", severity, (report.node,), f"{what} {detail}", advice)
                )
    if findings or not seen_any:
        return findings
    seen = f"no certificate expires within {CERTIFICATE_DAYS_WARNING} days"
    return _build_ok_finding(poll, "certificates", seen)


def _check_leader_changes_and_stalls(first: ClusterPoll, second: ClusterPoll) -> list[Finding]:
    """Report leader changes and process stalls that occurred between two polls."""
    findings = []
    before = first.by_node
    for report in second.reports:
        earlier = before.get(report.node)
        if earlier is None or view_of(earlier).boot != view_of(report).boot:
            continue
        if _has_seen_election(earlier, report):
            seen = "the leader changed during the check"
            advice = "if this recurs, check for slow disks, CPU overload and network problems"
            findings.append(Finding("leader changes", "warning", (report.node,), seen, advice))
        if view_of(report).stalls > view_of(earlier).stalls:
            seen = "the node's process stalled for half an election timeout"
            advice = "give the node a dedicated CPU core"
            findings.append(Finding("stalls", "warning", (report.node,), seen, advice))
    return findings


def _has_seen_election(earlier: NodeReport, later: NodeReport) -> bool:
    """Return whether a node has seen a new leader between two reports."""
    return view_of(later).leader_changes > view_of(earlier).leader_changes


def _build_ok_finding(poll: ClusterPoll, check: str, seen: str) -> list[Finding]:
    return [Finding(check, "ok", _node_names(poll), seen)]


def _node_names(poll: ClusterPoll) -> tuple[str, ...]:
    return tuple(report.node for report in poll.reports)


_CHECKS: Final[Sequence[Callable[[ClusterPoll], list[Finding]]]] = (
    check_versions,
    _check_disks,
    check_disk_space,
    check_snapshots,
    check_replicas,
    check_config_concerns,
)
_LOCK_TABLE_CHECKS: Final[Sequence[Callable[[ClusterPoll], list[Finding]]]] = (
    _check_format_levels,
    check_limits,
    check_doubts,
    check_reconcilers,
    check_backups,
    check_history_budget,
    check_history_damage,
    _check_redis_port,
    _check_settings_match,
    _check_config_files,
    check_incarnation,
)


def finding_to_json(finding: Finding) -> dict[str, Any]:
    """Convert a health check finding to its `--json` representation."""
    return asdict(finding) | {"nodes": list(finding.nodes), "advice": finding.advice or None}
