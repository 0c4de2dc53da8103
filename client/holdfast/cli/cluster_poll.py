"""Derives membership and quorum from one poll of a cluster's nodes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from holdfast.errors import HoldfastError
from holdfast.results.reports import NodeReport


@dataclass(frozen=True, slots=True)
class ClusterPoll:
    """The result of polling every node once: the status reports, and the errors of nodes that sent none."""

    reports: tuple[NodeReport, ...]
    errors_by_url: Mapping[str, HoldfastError] = field(default_factory=dict)

    @property
    def by_node(self) -> dict[str, NodeReport]:
        """The status reports, keyed by node name."""
        return {report.node: report for report in self.reports}


def find_members(poll: ClusterPoll) -> set[str]:
    """Return the names of the cluster's members.

    Nodes that know a leader have the current membership. If none does, every reported name counts.
    """
    informed = [report for report in poll.reports if report.leader is not None] or poll.reports
    peers: set[str] = {peer["name"] for report in informed for peer in report.raw["peers"]}
    return peers | {report.node for report in informed}


def find_non_members(poll: ClusterPoll) -> set[str]:
    """Return the responding nodes that were removed from the cluster or not yet added."""
    return poll.by_node.keys() - find_members(poll)


def find_unadmitted_nodes(poll: ClusterPoll) -> set[str]:
    """Return the nodes whose new data directory the cluster has not admitted yet.

    Their term is 0, whereas a bootstrapped or admitted node has heard from a leader.
    """
    if all(report.leader is None for report in poll.reports):
        return set()  # perhaps all of them are new
    return {
        report.node for report in poll.reports if report.leader is None and report.raw["term"] == 0
    }


def has_never_had_leader(poll: ClusterPoll) -> bool:
    """Return whether all members respond but none has ever seen a leader, which means that bootstrap failed."""
    return find_members(poll) <= poll.by_node.keys() and all(
        report.leader is None and report.raw["term"] == 0 for report in poll.reports
    )


def find_live_members(poll: ClusterPoll) -> set[str]:
    """Return the admitted members that respond or are connected to a responding node."""
    up = {report.node for report in poll.reports}
    for report in poll.reports:
        up |= {peer["name"] for peer in report.raw["peers"] if peer["connected"]}
    return (up & find_members(poll)) - find_unadmitted_nodes(poll)


def has_quorum(poll: ClusterPoll) -> bool:
    """Return whether a majority of the members is up, so that locks can be granted."""
    return 2 * len(find_live_members(poll)) > len(find_members(poll))


def collect_reports(responses: Mapping[str, NodeReport | HoldfastError]) -> ClusterPoll:
    """Split the nodes' responses into status reports and errors."""
    return ClusterPoll(
        tuple(each for each in responses.values() if isinstance(each, NodeReport)),
        {url: each for url, each in responses.items() if isinstance(each, HoldfastError)},
    )
