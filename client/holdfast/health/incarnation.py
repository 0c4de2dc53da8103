"""The health check for fencing tokens that an import has raised above the `incarnation` of cluster.yml."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.health.finding import Finding
from holdfast.results.reports import view_of

if TYPE_CHECKING:
    from holdfast.health.cluster_poll import ClusterPoll


def check_incarnation(poll: ClusterPoll) -> list[Finding]:
    """Warn if an import has raised the fencing tokens, so that the next restore needs a higher incarnation to stay above them."""
    above = {
        report.node: found
        for report in poll.reports
        if (found := view_of(report).incarnation) and found.of_tokens > found.configured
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
