"""A health check that warns if importing records has pushed fencing tokens past the epoch (`incarnation`) set in cluster.yml."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.monitoring.health.finding import Finding
from holdfast.results.reports import view_of

if TYPE_CHECKING:
    from holdfast.monitoring.health.cluster_poll import ClusterPoll


def check_incarnation(poll: ClusterPoll) -> list[Finding]:
    """Warn if fencing tokens are past the configured epoch (`incarnation`). The next restore must then use a still higher epoch."""
    above = {
        report.node: found
        for report in poll.reports
        if (found := view_of(report).incarnation).of_tokens > found.configured
    }
    if not above:
        return []
    reached, configured = max((each.of_tokens, each.configured) for each in above.values())
    seen = f"an import has raised the fencing tokens to incarnation {reached}, while cluster.yml has {configured}"
    advice = (
        f"the next restore, also of an older backup or without one, needs `incarnation: {reached + 1}` or higher, "
        "or fences would fall. Note that in a comment in cluster.yml, leave the setting until then, and make a new backup"
    )
    return [Finding("incarnation", "warning", tuple(sorted(above)), seen, advice)]
