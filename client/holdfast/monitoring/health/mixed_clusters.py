"""Detects endpoints that lead to more than one cluster. Clients with such a list can get two holders of one lock.

Names do not suffice, because most clusters keep the default name. Two nodes are of different clusters only on evidence:

* Their clusters have different names or incarnations.
* Both report a cluster id, and the ids differ.
* Both are ready, and know no data directory in common. A cluster has no id before its first session, but each of its ready
  nodes knows the directory of its leader.

A node that has not joined is therefore compared by its cluster's name alone.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.monitoring.health.finding import Finding

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.protocol.cluster.node_report import NodeReportView

CHECK: Final = "cluster"
_MIXED_ADVICE: Final = (
    "give the addresses of one cluster. Check the endpoints of the workers too: with this list, two of them can hold the "
    "same lock"
)
_INCARNATION_ADVICE: Final = (
    "if a restore is unfinished, restore the remaining nodes from the same file. If the restored cluster serves, write "
    "its `incarnation` into the cluster.yml of the other nodes and of the operator, and replace those nodes"
)


def find_mixed_clusters(views: Sequence[NodeReportView]) -> Finding | None:
    """Return the finding that the reports come from different clusters, or None if nothing shows that."""
    involved = [one for one in views if any(are_of_different_clusters(one, each) for each in views)]
    if not involved:
        return None
    nodes = tuple(dict.fromkeys(view.node for view in involved))
    names = {view.cluster for view in involved}
    if len(names) > 1 and len({name.partition("#")[0] for name in names}) == 1:
        listed = ", ".join(f"{view.node} has {view.cluster}" for view in involved)
        seen = f"the nodes have different incarnations (the number after #): {listed}"
        return Finding(CHECK, "bad", nodes, seen, _INCARNATION_ADVICE)
    clusters = "; ".join(map(_describe_cluster, _group_by_cluster(involved)))
    seen = f"the addresses belong to different clusters: {clusters}"
    return Finding(CHECK, "bad", nodes, seen, _MIXED_ADVICE)


def format_mixed_clusters(finding: Finding) -> str:
    """Return the result of `find_mixed_clusters` as the error message of a command."""
    return f"{finding.seen}. Remedy: {finding.advice}"


def are_of_different_clusters(one: NodeReportView, other: NodeReportView) -> bool:
    """Return whether two reports prove that their nodes belong to different clusters."""
    if one.cluster != other.cluster:
        return True
    if one.cluster_id is not None and other.cluster_id is not None:
        return one.cluster_id != other.cluster_id
    can_compare = all(view.ready and view.directories for view in (one, other))
    return can_compare and set(one.directories).isdisjoint(other.directories)


def _group_by_cluster(views: Sequence[NodeReportView]) -> list[list[NodeReportView]]:
    groups: list[list[NodeReportView]] = []
    for view in views:
        for group in groups:
            if not any(are_of_different_clusters(view, each) for each in group):
                group.append(view)
                break
        else:
            groups.append([view])
    return groups


def _describe_cluster(views: Sequence[NodeReportView]) -> str:
    cluster_id = next((view.cluster_id for view in views if view.cluster_id), None)
    known_as = "" if cluster_id is None else f" (id {cluster_id})"
    return f"{views[0].cluster}{known_as} has {', '.join(map(_describe_node, views))}"


def _describe_node(view: NodeReportView) -> str:
    url = next((member.http for member in view.members if member.name == view.node), None)
    return f"{view.node} at {url}" if url else view.node
