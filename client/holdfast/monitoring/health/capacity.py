"""The health checks that warn before a limit, the history budget or a disk is full.

Advice that includes a command ends with it, so that it can be copied.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from holdfast.monitoring.health.finding import Finding, Severity
from holdfast.protocol.cluster.node_report import LimitUsage
from holdfast.results.history import parse_history_gap
from holdfast.results.reports import view_of

if TYPE_CHECKING:
    from holdfast.monitoring.health.cluster_poll import ClusterPoll

USAGE_PERCENT_WARNING: Final = 80
"""Usage of a limit, the history budget or a disk, in percent, that triggers a warning."""
FREE_BYTES_WARNING: Final = 2 << 30
FREE_BYTES_BAD: Final = 512 << 20
"""Free disk space that is critically low: room for a journal and two snapshots at the default limits."""
DAY_MS: Final = 86_400_000

_CHECK_BY_LIMIT: Final = {
    **dict.fromkeys(("done_max", "done_bytes_max"), "done records"),
    **dict.fromkeys(("redis_keys_max", "redis_bytes_max"), "redis keys"),
}
"""The limits whose findings have a check name other than `limits`."""

_EFFECT_BY_CHECK: Final = {
    "done records": "once() is refused before its work and complete() after it",
    "redis keys": "the Redis port refuses new locks",
    "limits": "requests for more are refused",
}
_EFFECT_BY_LIMIT: Final = {
    "in_doubt_max": "once() and locks with on_unclean are refused",
    "unclean_max": "the oldest unclean ends are forgotten",
}
_ALTERNATIVE_BY_LIMIT: Final = {
    "done_max": "shorten retain",
    "done_bytes_max": "shorten retain or store smaller results",
    "in_doubt_max": "resolve keys in doubt or keep fewer arguments",
    "redis_keys_max": "shorten the TTLs",
    "redis_bytes_max": "shorten the TTLs",
}
"""Ways to lower the usage of a limit instead of raising it."""


def check_limits(poll: ClusterPoll) -> list[Finding]:
    """Warn of each replicated limit, quota and node limit that is nearly reached. Caches never warn."""
    if not (reports := poll.views):
        return []
    newest = max(reports, key=lambda view: view.applied_index)
    findings = [
        _warn_of_replicated_limit(each)
        for each in newest.usage
        if each.kind == "replicated" and _is_nearly_full(each.used, each.maximum)
    ]
    findings += [
        _warn_of_node_limit(view.node, each)
        for view in reports
        for each in view.usage
        if each.kind == "node" and _is_nearly_full(each.used, each.maximum)
    ]
    limit = "quota of your prefixes" if newest.caller.tenant else "limit"
    seen = f"every {limit} is less than {USAGE_PERCENT_WARNING} % used"
    return findings or [Finding("limits", "ok", tuple(view.node for view in reports), seen)]


def check_history_budget(poll: ClusterPoll) -> list[Finding]:
    """Warn of each node whose history will reach its size limit, and so drop events before their retention time ends."""
    findings = []
    for report in poll.reports:
        history = view_of(report).history
        if not _is_nearly_full(history.bytes, history.bytes_max):
            continue
        needed, budget = history.needed_bytes, history.bytes_max
        if needed <= budget:
            continue
        days = history.retention_ms / DAY_MS
        seen = (
            f"the history uses {history.bytes * 100 // budget} % of its {budget >> 20:,} MiB "
            f"(history.size_mib_max, or half of the disk), "
            f"which at the present rate hold {days * budget / needed:.3g} of the {days:g} days to be kept"
        )
        size_mib = math.ceil(needed * 100 / USAGE_PERCENT_WARNING / 2**20)
        advice = (
            f"in cluster.yml, set history.size_mib_max to at least {size_mib} on a disk of twice that size, or lower "
            "history.retention_days; then restart the nodes one at a time"
        )
        findings.append(Finding("history", "warning", (report.node,), seen, advice))
    return findings


def check_history_damage(poll: ClusterPoll) -> list[Finding]:
    """Warn of each node whose history is damaged, or has lost events to damage."""
    findings = []
    for report in poll.reports:
        history = view_of(report).history
        if history.damaged:
            seen = "the history is damaged; locks and done records are not affected"
            advice = "the node salvages it with its next snapshot. If this persists, read its log; check its disk"
            findings.append(Finding("history", "warning", (report.node,), seen, advice))
        for gap in history.gaps:
            advice = (
                "check this node's disk. The gap stays until the retention passes; to keep its events, "
                "export them from a node without it: holdfast history export FILE --endpoints URL"
            )
            seen = str(parse_history_gap(gap))
            findings.append(Finding("history", "warning", (report.node,), seen, advice))
    return findings


def check_disk_space(poll: ClusterPoll) -> list[Finding]:
    """Report each node whose data disk has little free space, in bytes or in percent."""
    findings = []
    for report in poll.reports:
        storage = view_of(report).storage
        free, used = storage.free_bytes, storage.used_bytes
        if free is None:
            continue
        if free >= FREE_BYTES_WARNING and not (used and _is_nearly_full(used, used + free)):
            continue
        seen = f"only {free / 2**30:.2f} GiB are free on the data disk"
        if used:
            seen += (
                f", which is {used * 100 // (used + free)} % full; "
                f"the store takes {storage.store_bytes / 2**30:.2f} GiB"
            )
        severity: Severity = "bad" if free < FREE_BYTES_BAD else "warning"
        advice = "free up disk space or enlarge the disk: a node stops when its disk is full"
        findings.append(Finding("disk space", severity, (report.node,), seen, advice))
    return findings


def _is_nearly_full(used: int, maximum: int) -> bool:
    return used * 100 >= maximum * USAGE_PERCENT_WARNING


def _warn_of_replicated_limit(usage: LimitUsage) -> Finding:
    name = usage.limit
    check = _CHECK_BY_LIMIT.get(name, "limits")
    effect = _EFFECT_BY_LIMIT.get(name, _EFFECT_BY_CHECK[check])
    advice = "raise the limit"
    if name in _ALTERNATIVE_BY_LIMIT:
        advice = f"{_ALTERNATIVE_BY_LIMIT[name]}, or {advice}"
    advice += f": holdfast limits set {name}={_suggest_maximum(usage)}"
    return Finding(check, "warning", (), f"{_describe(usage)}; at the limit, {effect}", advice)


def _warn_of_node_limit(node: str, usage: LimitUsage) -> Finding:
    name, value = usage.limit, _suggest_maximum(usage)
    setting, _, quota = name.removeprefix("quota.").partition(":")
    if quota:
        advice = (
            f"in cluster.yml, set {setting} of quota {quota} to {value}, then run: holdfast reload"
        )
    else:
        advice = (
            f"in cluster.yml, set limits.{name} to {value}, then restart the nodes one at a time"
        )
    if name.startswith("connections_"):
        advice += (
            ". A node lowers this limit to fit its open files (LimitNOFILE), so raise those too"
        )
    seen = f"{_describe(usage)}; at the limit, this node refuses more"
    return Finding("limits", "warning", (node,), seen, advice)


def _describe(usage: LimitUsage) -> str:
    used, maximum = usage.used, usage.maximum
    return f"{usage.limit} is {used * 100 // maximum} % used ({used:,} of {maximum:,})"


def _suggest_maximum(usage: LimitUsage) -> int:
    """Suggest a higher value for a limit: twice the current limit or twice the current usage, whichever is greater."""
    return 2 * max(usage.used, usage.maximum)
