"""Measurement of how much of each replicated limit, each quota and the history budget is in use.

Measuring runs at every metrics scrape and never reads the disk. A quota is named `quota.<kind>:<tenant>`, as in refusals;
`label_quotas` gives the labels that hide the tenant in metrics, reports and logs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.protocol.cluster.node_report import HistoryUsage
from holdfast.table.limits.definitions import LIMIT_NAMES
from holdfast.table.once.attempts import KEPT_BYTES_MIN, KEPT_BYTES_PER_KEY

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from holdfast.table.limits.definitions import Limits, Quota
    from holdfast.table.machine import Machine
    from holdfast_coordinator.config import HistorySettings

QUOTA_LIMIT_PREFIX: Final = "quota."
"""Prefix of the limit names that denote tenant quotas, as in `quota.<kind>:<tenant>`."""

QUOTA_ORDER: Final = "order of quotas"
"""The difference reported when two sets of limits differ only in the order of quotas, which decides the quota a refusal names."""

QUOTA_KINDS: Final = ("sessions", "holds", "waiters")
"""The fields of a replicated quota that set a limit."""


def format_quota_limit(kind: str, tenant: str) -> str:
    """Return the name of one limit of a quota, given the tenant's name or label."""
    return f"{QUOTA_LIMIT_PREFIX}{kind}:{tenant}"


def list_limit_values(limits: Limits) -> dict[str, int]:
    """Return the value of every replicated limit and of every limit that a quota sets, by name."""
    values = {name: getattr(limits, name) for name in LIMIT_NAMES}
    for quota in limits.quotas:
        for kind in QUOTA_KINDS:
            if (value := getattr(quota, kind)) is not None:
                values[format_quota_limit(kind, quota.name)] = value
    return values


def list_differing_limits(one: Limits, other: Limits) -> list[str]:
    """Return the names of the limits that differ between `one` and `other`, or `QUOTA_ORDER` if only the quotas' order differs."""
    first, second = list_limit_values(one), list_limit_values(other)
    names = [name for name in first | second if first.get(name) != second.get(name)]
    return names if names or one == other else [QUOTA_ORDER]


def label_quotas(quotas: Iterable[Quota], configured: Mapping[str, str]) -> dict[str, str]:
    """Map each tenant to its metrics label. A tenant without a `configured` label gets its position in `quotas`, such as `@2`."""
    return {each.name: f"@{number}" for number, each in enumerate(quotas, 1)} | dict(configured)


def hide_tenant(limit: str, labels: Mapping[str, str]) -> str:
    """Return a limit's name with a quota's prefix or owner replaced by its label."""
    if not limit.startswith(QUOTA_LIMIT_PREFIX):
        return limit
    kind, _, tenant = limit.partition(":")
    return f"{kind}:{labels.get(tenant, 'unknown')}"


def measure_table_usage(machine: Machine) -> dict[str, int]:
    """Return the current usage of each cluster-wide limit and each tenant quota, keyed by the name of the limit.

    Limits on a single request, such as `ttl_ms_max`, are left out. `in_doubt_max` limits both a number of keys and the size of
    their stored arguments. Whichever is nearer its limit is reported, scaled to a number of keys.
    """
    state = machine.state
    usage, tally = machine.usage() | machine.cache_usage(), state.tally
    if "in_doubt_max" in usage:
        keys_max = state.limits.in_doubt_max
        bytes_max = max(KEPT_BYTES_MIN, KEPT_BYTES_PER_KEY * keys_max)
        usage["in_doubt_max"] = max(usage["in_doubt_max"], tally.kept_bytes * keys_max // bytes_max)
    counts = (tally.quota_sessions, tally.quota_holds, tally.quota_waiters)
    for kind, used_by_quota in zip(QUOTA_KINDS, counts, strict=True):
        for quota, used in zip(state.limits.quotas, used_by_quota, strict=True):
            usage[format_quota_limit(kind, quota.name)] = used
    return usage


def measure_history(machine: Machine, settings: HistorySettings) -> HistoryUsage:
    """Return the size of the history on disk, and the size that it needs to reach back for the whole retention time."""
    archive = machine.event_log.archive
    size = needed = 0 if archive is None else archive.size_bytes
    if archive is not None and (oldest_ms := archive.oldest_wall_ms) is not None:
        span_ms = max(1, machine.state.wall_ms - oldest_ms)
        needed = min(size * settings.retention_ms // span_ms, wire.INTEGER_MAX)
    budget = (
        settings.bytes_max if archive is None else min(settings.bytes_max, archive.disk_cap_bytes)
    )
    is_damaged = archive is not None and archive.damage is not None
    gaps = tuple(machine.event_log.gaps)
    return HistoryUsage(size, budget, needed, settings.retention_ms, is_damaged, gaps)
