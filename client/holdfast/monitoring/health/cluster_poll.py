"""Derives membership and quorum from one poll of a cluster's nodes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from holdfast.errors import HoldfastError
from holdfast.monitoring.health.denials import classify_denial
from holdfast.protocol.cluster.node_report import NodeReportView
from holdfast.protocol.views import MemberView
from holdfast.results.reports import NodeReport, view_of


@dataclass(frozen=True, slots=True)
class ClusterPoll:
    """The result of polling every node once: the status reports, and the errors of nodes that sent none."""

    reports: tuple[NodeReport, ...]
    errors_by_url: Mapping[str, HoldfastError] = field(default_factory=dict)

    @property
    def by_node(self) -> dict[str, NodeReport]:
        """The status reports, keyed by node name."""
        return {report.node: report for report in self.reports}

    @property
    def views(self) -> list[NodeReportView]:
        """The decoded body of each status report."""
        return [view_of(report) for report in self.reports]


def find_best_informed(poll: ClusterPoll) -> NodeReport | None:
    """Return the report with the most current membership, or None if no node has ever had a leader."""
    return max(
        (report for report in poll.reports if view_of(report).term > 0),
        key=lambda report: (
            report.leader is not None,
            view_of(report).term,
            report.leader == report.node,
            view_of(report).applied_index,
        ),
        default=None,
    )


def find_members(poll: ClusterPoll) -> set[str]:
    """Return the names of the cluster's voters and learners; before the first election, every reported name."""
    best = find_best_informed(poll)
    informed = poll.reports if best is None else (best,)
    peers: set[str] = {peer.name for report in informed for peer in view_of(report).peers}
    return peers | {report.node for report in informed}


def find_member_details(poll: ClusterPoll) -> dict[str, MemberView]:
    """Return each member's `http` and `raft` addresses and whether it `votes`."""
    best = find_best_informed(poll)
    return {} if best is None else {each.name: each for each in view_of(best).members}


def find_learners(poll: ClusterPoll) -> set[str]:
    """Return the members that are being added, and count in no quorum yet."""
    details = find_member_details(poll)
    return {name for name, member in details.items() if not member.votes}


def find_voters(poll: ClusterPoll) -> set[str]:
    """Return the members that count towards a quorum."""
    return find_members(poll) - find_learners(poll)


def find_non_members(poll: ClusterPoll) -> set[str]:
    """Return the responding nodes that were removed from the cluster or not yet added."""
    return poll.by_node.keys() - find_members(poll)


def find_connected_nodes(poll: ClusterPoll) -> set[str]:
    """Return the nodes to which a responding node has a Raft connection."""
    return {peer.name for view in poll.views for peer in view.peers if peer.connected}


def is_refused_duplicate(poll: ClusterPoll, report: NodeReport) -> bool:
    """Return whether a report comes from a refused process, while another process takes part under the same name."""
    view = view_of(report)
    if report.ready or any(peer.connected for peer in view.peers):
        return False
    cluster = ClusterPoll(
        tuple(each for each in poll.reports if view_of(each).cluster == view.cluster)
    )
    if report.node in _find_ready_nodes(cluster):
        return True
    return _has_excluded_itself(report) and report.node in find_connected_nodes(cluster)


def _has_excluded_itself(report: NodeReport) -> bool:
    return report.node in view_of(report).refused_directories


def _find_ready_nodes(poll: ClusterPoll) -> set[str]:
    return {each.node for each in poll.reports if each.ready and not _has_excluded_itself(each)}


def find_rolled_back_nodes(poll: ClusterPoll) -> set[str]:
    """Return the voters that are refused because their data directory is an older copy of itself.

    Such a node closes all its connections. If a node of that name is connected, the refusal concerned a clone.
    """
    reported = _find_refused(poll, "rolled back") & find_voters(poll)
    return reported - find_connected_nodes(poll) - find_unadmitted_nodes(poll)


def find_unadmitted_nodes(poll: ClusterPoll) -> set[str]:
    """Return the responding voters whose data directory was wiped or replaced, so that the cluster does not recognize it."""
    best = find_best_informed(poll)
    if best is None:
        return set()  # perhaps all of them are new
    reported = _find_refused(poll, "another data directory")
    accepted = {peer.name for peer in view_of(best).peers if peer.connected}
    return {
        report.node
        for report in poll.reports
        if report.leader is None and not _has_excluded_itself(report) and report.node in reported
    } & (find_voters(poll) - accepted)


def _find_refused(poll: ClusterPoll, verdict: str) -> set[str]:
    """Return the names that some node has refused with `verdict`, except those under which a process is serving."""
    refused = {
        name
        for report in poll.reports
        for name, reported in view_of(report).refused_directories.items()
        if reported == verdict
    }
    return refused - _find_ready_nodes(poll)


def find_refused_nodes(poll: ClusterPoll) -> set[str]:
    """Return the voters that cannot take part until their data directory is replaced."""
    return find_unadmitted_nodes(poll) | find_rolled_back_nodes(poll)


def has_never_had_leader(poll: ClusterPoll) -> bool:
    """Return whether all members respond but none has ever seen a leader, as when all data directories are empty."""
    return find_members(poll) <= poll.by_node.keys() and all(
        report.leader is None and view_of(report).term == 0 for report in poll.reports
    )


def find_leader_report(poll: ClusterPoll) -> NodeReport | None:
    """Return the current leader's own report, if it has responded."""
    best = find_best_informed(poll)
    return best if best is not None and best.leader == best.node else None


def find_silent_leader(poll: ClusterPoll) -> str | None:
    """Return the leader that the responding nodes name, if it was polled too and has not responded."""
    best = find_best_informed(poll)
    if best is None or best.leader is None or best.leader in poll.by_node:
        return None
    leader = find_member_details(poll).get(best.leader)
    error = None if leader is None else poll.errors_by_url.get(leader.http or "")
    return best.leader if error is not None and classify_denial(error) is None else None


def find_foreign_urls(poll: ClusterPoll) -> set[str]:
    """Return the failed URLs that match no cluster member. Return none if a member that is down may be behind one of those URLs."""
    urls = {name: each.http for name, each in find_member_details(poll).items()}
    down = urls.keys() - find_live_members(poll)
    if not urls or any(urls[name] not in poll.errors_by_url for name in down):
        return set()
    return {url for url in poll.errors_by_url if url not in urls.values()}


def find_live_members(poll: ClusterPoll) -> set[str]:
    """Return the accepted members that respond or are connected to a responding node."""
    up = poll.by_node.keys() | find_connected_nodes(poll)
    return (up & find_members(poll)) - find_refused_nodes(poll)


def find_live_voters(poll: ClusterPoll) -> set[str]:
    """Return the live members that count towards a quorum."""
    return find_live_members(poll) - find_learners(poll)


def has_quorum(poll: ClusterPoll) -> bool:
    """Return whether a majority of the voters is up, so that locks can be granted."""
    return 2 * len(find_live_voters(poll)) > len(find_voters(poll))


def has_leader(poll: ClusterPoll) -> bool:
    """Return whether the cluster has a quorum and a leader, so that it can serve a read."""
    return has_quorum(poll) and any(each.leader is not None for each in poll.reports)


def describe_doubt_about_leader(poll: ClusterPoll) -> str | None:
    """Return why the leader that the responding nodes name must not be shown as the leader, or None if there is no such reason."""
    if poll.reports and not has_quorum(poll):
        return "no majority of the nodes can be reached: locks cannot be granted"
    if (silent := find_silent_leader(poll)) is not None:
        return f"{silent} does not respond, although other nodes name it as their leader"
    return None


def find_reported_seal(poll: ClusterPoll) -> str | None:
    """Return why the cluster is sealed for a move according to its most up-to-date node, or None if it is not."""
    newest = max(poll.views, key=lambda view: view.applied_index, default=None)
    return None if newest is None else newest.seal


def collect_reports(responses: Mapping[str, NodeReport | HoldfastError]) -> ClusterPoll:
    """Split the nodes' responses into status reports and errors."""
    return ClusterPoll(
        tuple(each for each in responses.values() if isinstance(each, NodeReport)),
        {url: each for url, each in responses.items() if isinstance(each, HoldfastError)},
    )
