"""The checks of `holdfast doctor` on whether a quorum can serve: data directories, learners, leader, connections and lag.

A node that is refused, joining, damaged or starting gets one finding that says so. The other checks leave it out, because their
advice would be wrong for it.
"""

from __future__ import annotations

from itertools import combinations
from typing import Final

from holdfast.cli.cluster_poll import (
    ClusterPoll,
    find_best_informed,
    find_connected_nodes,
    find_learners,
    find_live_voters,
    find_member_details,
    find_refused_nodes,
    find_rolled_back_nodes,
    find_unadmitted_nodes,
    find_voters,
    has_never_had_leader,
    has_quorum,
)
from holdfast.cli.damaged_stores import find_damaged_nodes
from holdfast.cli.finding import Finding
from holdfast.protocol.advice import LOST_QUORUM_ADVICE, advise_on_unreachable_learner

LAG_MS_BAD: Final = 1_000


def check_availability(first: ClusterPoll, second: ClusterPoll) -> list[Finding]:
    """Return the findings on the cluster's ability to serve, given two polls of its members."""
    explained = find_refused_nodes(second) | find_learners(second) | find_damaged_nodes(second)
    starting = _find_starting_nodes(first, second) - explained
    explained |= starting
    seen, advice = "the node started during the check and is not ready yet", "run this check again"
    return [
        *_check_data_directories(second),
        *_check_learners(first, second),
        *(Finding("lag", "warning", (node,), seen, advice) for node in sorted(starting)),
        *_check_leader(second, explained),
        *_check_quorum(second),
        *_check_peer_connections(second, explained),
        *_check_lag(second, explained),
    ]


def _find_starting_nodes(first: ClusterPoll, second: ClusterPoll) -> set[str]:
    boots = {report.node: report.raw["boot"] for report in first.reports}
    return {
        report.node
        for report in second.reports
        if not report.ready and boots.get(report.node) != report.raw["boot"]
    }


def _check_data_directories(poll: ClusterPoll) -> list[Finding]:
    """Report the nodes whose data directory is lost or rolled back."""
    findings = []
    needs_quorum = "" if has_quorum(poll) else "; that needs a quorum of the other nodes"
    for node in sorted(find_unadmitted_nodes(poll)):
        seen = "the node lost its data directory, so its peers reject it"
        advice = f"restore the old data directory; if it is lost, run: holdfast replace-node {node}"
        findings.append(Finding("data directory", "bad", (node,), seen, advice + needs_quorum))
    for node in sorted(find_rolled_back_nodes(poll)):
        seen = "the data directory was rolled back to an older copy, such as a VM snapshot, so its peers reject the node"
        advice = f"stop {node}, move its data directory away, start it with an empty one, and run: holdfast replace-node {node}"
        findings.append(Finding("data directory", "bad", (node,), seen, advice + needs_quorum))
    return findings


def _check_learners(first: ClusterPoll, second: ClusterPoll) -> list[Finding]:
    """Report each node that is being added, with its Raft address if it was disconnected in both polls."""
    findings = []
    stuck = find_learners(first) - _find_peers_of_leader(first) - _find_peers_of_leader(second)
    for node in sorted(find_learners(second)):
        if node in stuck:
            seen = f"the learner is not connected at its Raft address {find_member_details(second)[node]['raft']}"
            advice = advise_on_unreachable_learner(node)
            findings.append(Finding("members", "bad", (node,), seen, advice))
        else:
            seen = "the node is being added, and counts in no quorum until it has caught up"
            advice = "wait; `holdfast members` shows its progress"
            findings.append(Finding("members", "warning", (node,), seen, advice))
    return findings


def _find_peers_of_leader(poll: ClusterPoll) -> set[str]:
    """Return the nodes that are connected to the leader, or to any polled node if the leader was not polled."""
    best = find_best_informed(poll)
    is_leader_polled = best is not None and best.leader == best.node
    return find_connected_nodes(ClusterPoll((best,)) if best and is_leader_polled else poll)


def _check_leader(poll: ClusterPoll, explained: set[str]) -> list[Finding]:
    leaders = sorted({report.leader for report in poll.reports if report.leader is not None})
    lost = tuple(
        report.node
        for report in poll.reports
        if report.leader is None and report.node not in explained
    )
    if has_never_had_leader(poll):
        seen = "the cluster has never had a leader"
        advice = (
            "the first start of all nodes needs --bootstrap. If a node was started without it, and this cluster never ran: stop "
            "all nodes, remove their data directories, and start them with it. Otherwise see the other findings"
        )
        return [Finding("leader", "bad", lost, seen, advice)]
    if not leaders:
        advice = "a majority of the nodes must be running and connected; see the other findings"
        return [
            Finding(
                "leader", "bad", lost, "no node knows a leader: locks cannot be granted", advice
            )
        ]
    if lost:
        advice = "the node is cut off from the leader: check the raft addresses and the network"
        return [
            Finding(
                "leader", "bad", lost, "the node knows no leader, although other nodes do", advice
            )
        ]
    if len(leaders) > 1:
        seen = f"nodes report different leaders: {', '.join(leaders)}"
        advice = "a leader election is in progress; retry, and check the network if this persists"
        return [Finding("leader", "warning", tuple(poll.by_node), seen, advice)]
    return [Finding("leader", "ok", (leaders[0],), f"{leaders[0]} is the leader")]


def _check_quorum(poll: ClusterPoll) -> list[Finding]:
    """Check that a quorum of the voters is up and can survive another failure."""
    voters, up = find_voters(poll), find_live_voters(poll)
    down, everyone = tuple(sorted(voters - up)), tuple(poll.by_node)
    needed = len(voters) // 2 + 1
    spare = len(up) - needed
    stopped = sorted(set(down) - find_refused_nodes(poll))
    remedy = f"start {', '.join(stopped)}" if stopped else "see the findings on the data directory"
    if spare < 0:
        seen = f"{len(up)} of {len(voters)} nodes are up, and a quorum needs {needed}: locks cannot be granted"
        return [Finding("majority", "bad", down, seen, f"{remedy}. {LOST_QUORUM_ADVICE}")]
    if spare == 0 and not down:
        count = "one node" if len(voters) == 1 else f"{len(voters)} voters"
        seen = f"the cluster has {count} and cannot tolerate any failure"
        return [Finding("majority", "warning", everyone, seen, "run three nodes in production")]
    if spare == 0:
        seen = f"{len(up)} of {len(voters)} nodes are up: the loss of one more stops the cluster"
        advice = f"{remedy} before making any other change to the cluster"
        return [Finding("majority", "bad", down, seen, advice)]
    if down:
        seen = "the node is down; the cluster still has a quorum"
        return [Finding("majority", "bad", down, seen, remedy)]
    failures = "one node failure" if spare == 1 else f"{spare} node failures"
    return [Finding("majority", "ok", everyone, f"the cluster tolerates {failures}")]


def _check_peer_connections(poll: ClusterPoll, explained: set[str]) -> list[Finding]:
    """Report pairs of running nodes that have no Raft connection to each other."""
    cut = []
    by_node = poll.by_node
    for one, other in combinations(sorted(by_node.keys() - explained), 2):
        links = {peer["name"]: peer["connected"] for peer in by_node[one].raw["peers"]}
        if not links.get(other, True):
            cut.append(f"{one} and {other}")
    if not cut:
        return []
    advice = (
        "check the raft addresses, the firewall, the cluster secret and the certificates; "
        "holdfast_raft_frames_rejected_total and the nodes' logs say why one refuses the other"
    )
    seen = f"no Raft connection between {'; '.join(cut)}"
    return [Finding("connections", "bad", tuple(cut), seen, advice)]


def _check_lag(poll: ClusterPoll, explained: set[str]) -> list[Finding]:
    if all(report.leader is None for report in poll.reports):
        return []  # the leader check reports the cause
    behind = []
    for report in poll.reports:
        lag_ms = report.raw["lag_ms"]
        if report.node in explained:
            continue
        if not report.ready or lag_ms is None or lag_ms > LAG_MS_BAD:
            detail = "has not caught up since it was started" if lag_ms is None else f"{lag_ms} ms"
            behind.append(
                Finding(
                    "lag",
                    "bad",
                    (report.node,),
                    f"the node lags behind the leader: {detail}",
                    "wait if the node has just started; otherwise check its disk, CPU and network",
                )
            )
    if behind or explained:
        return behind
    return [Finding("lag", "ok", tuple(poll.by_node), "every node is up to date")]
