"""The health checks that warn before a limit, the history budget or a disk is full.

Advice that includes a command ends with it, so that it can be copied. Older nodes report less, and are checked as far as
their reports allow.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Final

from holdfast.health.finding import Finding, Severity
from holdfast.results.records import parse_history_gap

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast.health.cluster_poll import ClusterPoll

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
    reports = [report.raw for report in poll.reports if "limits" in report.raw]
    if not reports:
        return []
    newest = max(reports, key=lambda raw: ("usage" in raw, raw["applied_index"]))
    replicated = [each for each in _list_usage(newest) if each["kind"] == "replicated"]
    findings = [
        _warn_of_replicated_limit(each, changeable=newest["limits"].get("changeable", False))
        for each in replicated
        if _is_nearly_full(each["used"], each["maximum"])
    ]
    findings += [
        _warn_of_node_limit(raw["node"], each)
        for raw in reports
        for each in _list_usage(raw)
        if each["kind"] == "node" and _is_nearly_full(each["used"], each["maximum"])
    ]
    seen = f"every limit is less than {USAGE_PERCENT_WARNING} % used"
    return findings or [Finding("limits", "ok", tuple(raw["node"] for raw in reports), seen)]


def check_history_budget(poll: ClusterPoll) -> list[Finding]:
    """Warn of each node on which the disk budget, and not the retention time, will end the history."""
    findings = []
    for report in poll.reports:
        history = report.raw.get("history")
        if history is None or not _is_nearly_full(history["bytes"], history["bytes_max"]):
            continue
        needed, budget = history["needed_bytes"], history["bytes_max"]
        if needed <= budget:
            continue
        days = history["retention_ms"] / DAY_MS
        seen = (
            f"the history uses {history['bytes'] * 100 // budget} % of its {budget >> 20:,} MiB "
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
        history = report.raw.get("history") or {}
        if history.get("damaged"):
            seen = "the history is damaged; locks and done records are not affected"
            advice = "the node salvages it with its next snapshot. If this persists, read its log; check its disk"
            findings.append(Finding("history", "warning", (report.node,), seen, advice))
        for gap in history.get("gaps", ()):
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
        storage = report.raw["storage"]
        free, used = storage["free_bytes"], storage.get("used_bytes")
        if free is None:
            continue
        if free >= FREE_BYTES_WARNING and not (used and _is_nearly_full(used, used + free)):
            continue
        seen = f"only {free / 2**30:.2f} GiB are free on the data disk"
        if used:
            seen += (
                f", which is {used * 100 // (used + free)} % full; "
                f"the store takes {storage['store_bytes'] / 2**30:.2f} GiB"
            )
        severity: Severity = "bad" if free < FREE_BYTES_BAD else "warning"
        advice = "free up disk space or enlarge the disk: a node stops when its disk is full"
        findings.append(Finding("disk space", severity, (report.node,), seen, advice))
    return findings


def _is_nearly_full(used: int, maximum: int) -> bool:
    return used * 100 >= maximum * USAGE_PERCENT_WARNING


def _list_usage(raw: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the `usage` of a node's report, or derive it from the counts of an older node."""
    if "usage" in raw:
        return list(raw["usage"])
    locks, limits = raw["locks"], raw["limits"]
    counts = {
        "done_max": locks["done"] + locks["attempts"],
        "done_bytes_max": locks["done_bytes"],
        "redis_keys_max": locks.get("redis_keys"),
        "redis_bytes_max": locks.get("redis_bytes"),
    }
    return [
        {"limit": name, "kind": "replicated", "used": used, "maximum": limits[name]}
        for name, used in counts.items()
        if name in limits
    ]


def _warn_of_replicated_limit(usage: Mapping[str, Any], *, changeable: bool) -> Finding:
    name = usage["limit"]
    check = _CHECK_BY_LIMIT.get(name, "limits")
    effect = _EFFECT_BY_LIMIT.get(name, _EFFECT_BY_CHECK[check])
    advice = "raise the limit" if changeable else "upgrade every node and then raise the limit"
    if name in _ALTERNATIVE_BY_LIMIT:
        advice = f"{_ALTERNATIVE_BY_LIMIT[name]}, or {advice}"
    advice += f": holdfast limits set {name}={_suggest_maximum(usage)}"
    return Finding(check, "warning", (), f"{_describe(usage)}; at the limit, {effect}", advice)


def _warn_of_node_limit(node: str, usage: Mapping[str, Any]) -> Finding:
    name, value = usage["limit"], _suggest_maximum(usage)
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


def _describe(usage: Mapping[str, Any]) -> str:
    used, maximum = usage["used"], usage["maximum"]
    return f"{usage['limit']} is {used * 100 // maximum} % used ({used:,} of {maximum:,})"


def _suggest_maximum(usage: Mapping[str, Any]) -> int:
    """Return twice the limit, or twice the usage if the limit was lowered below it; the alerts suggest the same."""
    return 2 * int(max(usage["used"], usage["maximum"]))
