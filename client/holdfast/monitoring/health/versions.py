"""The check of `holdfast doctor` that all nodes run the same software.

The check also compares the highest log format level that each node supports, because `format_level_max` can lower that level.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from holdfast._version import __version__
from holdfast.monitoring.health.cluster_poll import find_members
from holdfast.monitoring.health.finding import Finding
from holdfast.protocol.cluster.releases import OLDER_RELEASE_ADVICE, is_before_previous_release
from holdfast.results.reports import view_of
from holdfast.table.formats.levels import LOWEST_SERVED_LEVEL

if TYPE_CHECKING:
    from holdfast.monitoring.health.cluster_poll import ClusterPoll


class Build(NamedTuple):
    """A node's software version and highest usable log format level. The `format_level_max` setting can lower that level."""

    version: str
    level_max: int

    @property
    def is_too_old(self) -> bool:
        """Whether a node of this release refuses a peer with this build."""
        return is_before_previous_release(self.version) or self.level_max < LOWEST_SERVED_LEVEL


def find_builds(poll: ClusterPoll) -> dict[str, Build]:
    """Return the software build of each node by name. For a node that did not respond, use what its connected peers report."""
    builds = {
        peer.name: Build(peer.version, peer.format_level_max)
        for report in poll.reports
        for peer in view_of(report).peers
        if peer.connected and peer.version and peer.format_level_max
    }
    return builds | {
        report.node: Build(report.version, view_of(report).format_levels.max)
        for report in poll.reports
    }


def check_versions(poll: ClusterPoll) -> list[Finding]:
    """Warn if the nodes differ in version or highest format level. Otherwise name any nodes whose version is unknown."""
    builds = find_builds(poll)
    nodes = tuple(sorted(builds))
    distinct = sorted(set(builds.values()))
    versions = sorted({build.version for build in distinct})
    if len(distinct) == 1:
        seen = f"version {versions[0]} and support format level {distinct[0].level_max}"
        if unknown := sorted(find_members(poll) - builds.keys()):
            seen = f"the version of {', '.join(unknown)} is unknown; the others run {seen}"
        else:
            seen = f"all nodes run {seen}"
        return [Finding("versions", "ok", nodes, seen)]
    groups = "; ".join(
        f"{', '.join(node for node in nodes if builds[node] == build)}: "
        f"{build.version} up to level {build.level_max}"
        for build in distinct
    )
    if __version__ in versions and any(build.is_too_old for build in distinct):
        seen = f"nodes of {__version__} refuse an older release, so stop no further node ({groups})"
        return [Finding("versions", "bad", nodes, seen, OLDER_RELEASE_ADVICE)]
    advice = "finish the rolling upgrade, one node at a time (docs/operations/upgrading.md)"
    if len(versions) > 1:
        seen = f"nodes run different versions: {', '.join(versions)} ({groups})"
    else:
        seen = (
            f"nodes run different builds of one version, or differ in format_level_max ({groups})"
        )
        advice += ", and give all nodes the same format_level_max"
    return [Finding("versions", "warning", nodes, seen, advice)]
