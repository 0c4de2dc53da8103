"""The availability checks of `holdfast doctor`: quorum, data directories, learners, leader, peer connections and lag.

A node that is rejected by its peers, joining, damaged or starting gets one finding. The other checks skip that node, as their
advice would be wrong for it.
"""

from __future__ import annotations

from itertools import combinations
from typing import Final

from holdfast.monitoring.health.cluster_poll import (
    ClusterPoll,
    find_best_informed,
    find_connected_nodes,
    find_leader_report,
    find_learners,
    find_live_voters,
    find_member_details,
    find_members,
    find_refused_nodes,
    find_rolled_back_nodes,
    find_silent_leader,
    find_unadmitted_nodes,
    find_voters,
    has_never_had_leader,
    has_quorum,
)
from holdfast.monitoring.health.damaged_stores import find_damaged_nodes
from holdfast.monitoring.health.finding import Finding
from holdfast.protocol.cluster.advice import LOST_QUORUM_ADVICE, advise_on_unreachable_learner
from holdfast.results.reports import view_of

LAG_MS_BAD: Final = 1_000

EMPTY_NODES_ADVICE: Final = (
    "if this cluster ever ran, do not found it again, which would repeat payments: check that the data volumes are mounted, "
    "and restart the nodes on their old directories. Only if all data is lost, restore the newest backup (`install.sh --restore "
    "FILE` or `holdfast restore FILE`). If it never ran, run: holdfast found"
)


def check_availability(first: ClusterPoll, second: ClusterPoll) -> list[Finding]:
    """Return the findings on the cluster's ability to serve, given two polls of its members."""
    if has_never_had_leader(second):
        seen = "all nodes wait with empty data directories, and have never had a leader"
        return [Finding("leader", "bad", tuple(second.by_node), seen, EMPTY_NODES_ADVICE)]
    explained = find_refused_nodes(second) | find_learners(second) | find_damaged_nodes(second)
    starting = _find_starting_nodes(first, second) - explained
    explained |= starting
    seen, advice = "the node started during the check and is not ready yet", "run this check again"
    return [
        *_check_data_directories(second),
        *_check_learners(first, second),
        *(Finding("lag", "warning", (node,), seen, advice) for node in sorted(starting)),
        *_check_leader(second, explained),
        *_check_quorum(first, second),
        *_check_peer_connections(second, explained),
        *_check_lag(second, explained),
    ]


def _find_starting_nodes(first: ClusterPoll, second: ClusterPoll) -> set[str]:
    boots = {report.node: view_of(report).boot for report in first.reports}
    return {
        report.node
        for report in second.reports
        if not report.ready and boots.get(report.node) != view_of(report).boot
    }


def _check_data_directories(poll: ClusterPoll) -> list[Finding]:
    """Report the nodes whose data directory is lost or rolled back."""
    findings = []
    needs_quorum = "" if has_quorum(poll) else "; that needs a quorum of the other nodes"
    for node in sorted(find_unadmitted_nodes(poll)):
        seen = "the node lost its data directory, so its peers reject it"
        advice = f"mount or put back the old data directory; if it is lost, run: holdfast replace-node {node}"
        findings.append(Finding("data directory", "bad", (node,), seen, advice + needs_quorum))
    for node in sorted(find_rolled_back_nodes(poll)):
        seen = "the data directory was rolled back to an older copy, such as a VM snapshot, so its peers reject the node"
        advice = f"stop {node}, move its data directory away, start it with an empty one, and run: holdfast replace-node {node}"
        if needs_quorum:
            advice = f"put back the newest data directory if it exists. Only with a quorum of the other nodes: {advice}"
        else:
            advice = f"if the newest data directory exists, run {node} only on that one. Otherwise {advice}"
        findings.append(Finding("data directory", "bad", (node,), seen, advice))
    return findings


def _check_learners(first: ClusterPoll, second: ClusterPoll) -> list[Finding]:
    """Report each node that is being added, with its Raft address if it was disconnected in both polls."""
    findings = []
    stuck = find_learners(first) - _find_peers_of_leader(first) - _find_peers_of_leader(second)
    for node in sorted(find_learners(second)):
        if node in stuck:
            seen = f"the learner is not connected at its Raft address {find_member_details(second)[node].raft}"
            advice = advise_on_unreachable_learner(node)
            findings.append(Finding("members", "bad", (node,), seen, advice))
        else:
            seen = "the node is being added, and counts in no quorum until it has caught up"
            advice = "wait; `holdfast members` shows its progress"
            findings.append(Finding("members", "warning", (node,), seen, advice))
    return findings


def _find_peers_of_leader(poll: ClusterPoll) -> set[str]:
    """Return the nodes that are connected to the leader, or to any polled node if the leader was not polled."""
    leader = find_leader_report(poll)
    return find_connected_nodes(poll if leader is None else ClusterPoll((leader,)))


def _check_leader(poll: ClusterPoll, explained: set[str]) -> list[Finding]:
    leaders = sorted({report.leader for report in poll.reports if report.leader is not None})
    lost = tuple(
        report.node
        for report in poll.reports
        if report.leader is None and report.node not in explained
    )
    if not leaders:
        advice = "a majority of the nodes must be running and connected; see the other findings"
        seen = "no node knows a leader: locks cannot be granted"
        return [Finding("leader", "bad", lost, seen, advice)]
    if lost:
        advice = "the node is cut off from the leader: check the raft addresses and the network"
        seen = "the node knows no leader, although other nodes do"
        return [Finding("leader", "bad", lost, seen, advice)]
    if len(leaders) > 1:
        seen = f"nodes report different leaders: {', '.join(leaders)}"
        advice = "a leader election is in progress; retry, and check the network if this persists"
        return [Finding("leader", "warning", tuple(poll.by_node), seen, advice)]
    if (silent := find_silent_leader(poll)) is not None:
        seen = "the node does not respond, although other nodes name it as their leader"
        advice = "if they elect no other leader within seconds, check the node's HTTP address and the firewall"
        return [Finding("leader", "bad", (silent,), seen, advice)]
    return [Finding("leader", "ok", (leaders[0],), f"{leaders[0]} is the leader")]


def _find_uncounted_voters(first: ClusterPoll, second: ClusterPoll) -> set[str]:
    """Return the voters that are running but do not count toward the leader's quorum, judging by two successive polls.

    Such a voter is disconnected from the leader, has a match index of 0, or has left entries unacknowledged since `first`.
    """
    if (leader := find_leader_report(second)) is None:
        return set()
    followers = find_live_voters(second) - {leader.node}
    matches = _find_match_indexes(second)
    uncounted = followers - _find_peers_of_leader(second)
    uncounted |= {name for name in followers if matches.get(name) == 0}
    earlier = find_leader_report(first)
    if earlier is not None and (leader.asked_at - earlier.answered_at) * 1000 >= LAG_MS_BAD:
        uncounted |= {
            name
            for name, match in _find_match_indexes(first).items()
            if matches.get(name) == match < view_of(earlier).commit_index
        }
    return uncounted & followers


def _find_match_indexes(poll: ClusterPoll) -> dict[str, int]:
    members = find_member_details(poll).items()
    return {name: match for name, each in members if (match := each.match_index) is not None}


def _check_quorum(first: ClusterPoll, poll: ClusterPoll) -> list[Finding]:
    """Check that the leader replicates to a quorum of the voters, and that the cluster can survive another failure."""
    uncounted = _find_uncounted_voters(first, poll)
    voters, up = find_voters(poll), find_live_voters(poll) - uncounted
    down, everyone = tuple(sorted(voters - up)), tuple(poll.by_node)
    needed = len(voters) // 2 + 1
    spare = len(up) - needed
    state = "count in the leader's quorum" if uncounted else "can be reached"
    remedies = []
    if unreachable := sorted(set(down) - find_refused_nodes(poll) - uncounted):
        remedies.append(_advise_on_unreachable_nodes(unreachable))
    if starting := uncounted & _find_starting_nodes(first, poll):
        remedies.append(f"wait for {', '.join(sorted(starting))}")
    if names := ", ".join(sorted(uncounted - starting)):
        remedies.append(
            f"check the Raft address, firewall, disk and log of {names} (running, but not replicating)"
        )
    remedy = ", and ".join(remedies) or "see the findings on the data directory"
    if spare < 0 and (leader := _find_unpolled_leader(poll)) is not None:
        seen = f"{len(up)} of {len(voters)} nodes {state} from here; the leader {leader} may reach more"
        return [Finding("majority", "bad", down, seen, remedy)]
    if spare < 0:
        seen = f"{len(up)} of {len(voters)} nodes {state}, and a quorum needs {needed}: locks cannot be granted"
        return [Finding("majority", "bad", down, seen, f"{remedy}. {LOST_QUORUM_ADVICE}")]
    if spare == 0 and not down:
        count = "one node" if len(voters) == 1 else f"{len(voters)} voters"
        seen = f"the cluster has {count} and cannot tolerate any failure"
        return [Finding("majority", "warning", everyone, seen, "run three nodes in production")]
    if spare == 0:
        seen = f"{len(up)} of {len(voters)} nodes {state}: the loss of one more stops the cluster"
        advice = f"{remedy}; until then, make no other change to the cluster"
        return [Finding("majority", "bad", down, seen, advice)]
    if down:
        seen = f"{len(up)} of {len(voters)} nodes {state}; the cluster still has a quorum"
        return [Finding("majority", "bad", down, seen, remedy)]
    return _check_tolerance(poll, spare)


def _advise_on_unreachable_nodes(names: list[str]) -> str:
    """Return the advice for nodes that are silent, which a stopped process and a firewall cause alike."""
    if len(names) == 1:
        return (
            f"check the firewall and the Raft address of {names[0]}, or start it if it is stopped"
        )
    return f"check the firewall and the Raft addresses of {', '.join(names)}, or start any that is stopped"


def _find_unpolled_leader(poll: ClusterPoll) -> str | None:
    """Return the name of a leader that a responding node is connected to, but that sent no report itself."""
    best = find_best_informed(poll)
    return None if best is None or best.leader in poll.by_node else best.leader


def _check_tolerance(poll: ClusterPoll, spare: int) -> list[Finding]:
    """Report whether a cluster whose voters are all up would survive the failure of `spare` voters."""
    voters, best = find_voters(poll), find_best_informed(poll)
    if best is None or best.leader is None:
        return []  # the leader check reports it
    failures = "one node failure" if spare == 1 else f"{spare} node failures"
    reports = [each for each in poll.reports if each.node in voters]
    cut = {peer.name for each in reports for peer in view_of(each).peers if not peer.connected}
    if find_leader_report(poll) is None:
        reason = f"only the leader knows which nodes replicate, and {best.leader} sent no report"
        advice = "give the addresses of all nodes in --endpoints"
    elif cut & voters:
        reason = f"another follower cannot reach {', '.join(sorted(cut & voters))}"
        advice = "check the Raft addresses and the firewall before you stop the leader"
    elif len(voters - find_damaged_nodes(poll)) <= spare:
        reason, advice = "too few nodes have an intact store", "stop no node before the repair"
    else:
        return [Finding("majority", "ok", tuple(poll.by_node), f"the cluster tolerates {failures}")]
    seen = f"the cluster may not survive {failures}: {reason}"
    return [Finding("tolerance", "warning", (), seen, advice)]


def _check_peer_connections(poll: ClusterPoll, explained: set[str]) -> list[Finding]:
    """Report pairs of running nodes that have no Raft connection to each other."""
    cut = []
    by_node = poll.by_node
    for one, other in combinations(sorted(by_node.keys() - explained), 2):
        links = {peer.name: peer.connected for peer in view_of(by_node[one]).peers}
        if not links.get(other, True):
            cut.append(f"{one} and {other}")
    if not cut:
        return []
    advice = (
        "check the raft addresses, the firewall, the cluster secret and the certificates; "
        "the nodes' logs say if one refuses the other, and holdfast_raft_connection_timeouts_total points to the network"
    )
    seen = f"no Raft connection between {'; '.join(cut)}"
    return [Finding("connections", "bad", tuple(cut), seen, advice)]


def _check_lag(poll: ClusterPoll, explained: set[str]) -> list[Finding]:
    if all(report.leader is None for report in poll.reports):
        return []  # the leader check reports the cause
    behind = []
    for report in poll.reports:
        lag_ms = view_of(report).lag_ms
        if report.node in explained:
            continue
        if not report.ready or lag_ms is None or lag_ms > LAG_MS_BAD:
            detail = "has not caught up since it was started" if lag_ms is None else f"{lag_ms} ms"
            seen = f"the node lags behind the leader: {detail}"
            advice = "wait if the node has just started; otherwise check its disk, CPU and network"
            behind.append(Finding("lag", "bad", (report.node,), seen, advice))
    if behind or explained:
        return behind
    which = "node" if find_members(poll) <= poll.by_node.keys() else "responding node"
    return [Finding("lag", "ok", tuple(poll.by_node), f"every {which} is up to date")]
