"""One round of reports from all nodes of a cluster. Pure; `diagnosis` says what is wrong."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from holdfast.errors import HoldfastError
from holdfast.results.reports import NodeReport


@dataclass(frozen=True, slots=True)
class Round:
    """One look at all nodes. `errors_by_url`: address to why there was no report."""

    reports: tuple[NodeReport, ...]
    errors_by_url: Mapping[str, HoldfastError] = field(default_factory=dict)

    @property
    def by_node(self) -> dict[str, NodeReport]:
        return {report.node: report for report in self.reports}


def find_members(poll: Round) -> set[str]:
    """The log says who belongs, and a node that knows a leader knows the log. If none does, all that they name count."""
    informed = [report for report in poll.reports if report.leader is not None] or poll.reports
    peers: set[str] = {peer["name"] for report in informed for peer in report.raw["peers"]}
    return peers | {report.node for report in informed}


def find_non_members(poll: Round) -> set[str]:
    """Nodes that answer, and do not belong to the cluster: removed, or not added yet."""
    return poll.by_node.keys() - find_members(poll)


def find_unadmitted_nodes(poll: Round) -> set[str]:
    """Those with a new data directory, which the others refuse until it is admitted. Their term is 0: a node that has founded a
    cluster, or was admitted, has heard of a leader."""
    if all(report.leader is None for report in poll.reports):
        return set()  # perhaps all of them are new
    return {
        report.node for report in poll.reports if report.leader is None and report.raw["term"] == 0
    }


def has_never_had_leader(poll: Round) -> bool:
    """Whether all members answer, and none has ever heard of a leader: the first start did not succeed."""
    return find_members(poll) <= poll.by_node.keys() and all(
        report.leader is None and report.raw["term"] == 0 for report in poll.reports
    )


def find_live_members(poll: Round) -> set[str]:
    """The members that answer, and those that are connected with one that does; without those who have no vote."""
    up = {report.node for report in poll.reports}
    for report in poll.reports:
        up |= {peer["name"] for peer in report.raw["peers"] if peer["connected"]}
    return (up & find_members(poll)) - find_unadmitted_nodes(poll)


def has_quorum(poll: Round) -> bool:
    """Whether enough nodes are up for locks to be granted."""
    return 2 * len(find_live_members(poll)) > len(find_members(poll))


def collect_reports(responses: Mapping[str, NodeReport | HoldfastError]) -> Round:
    """One look."""
    return Round(
        tuple(each for each in responses.values() if isinstance(each, NodeReport)),
        {url: each for url, each in responses.items() if isinstance(each, HoldfastError)},
    )
