"""Checks the rules of elections, leadership transfers and commit notices in the messages that nodes send.

* A candidate is a voter, and has the pre-votes of a quorum or has received `TimeoutNow` from the leader of the previous term.
* A node votes only for a candidate whose log is at least as up to date as its own.
* A leader sends `TimeoutNow` only to a voter that has the leader's whole log.
* A leader tells its followers how many commits its own disk lacks.

Breaking one of these rules only rarely loses an entry or deposes a leader, so checking them directly finds a bug much sooner.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core.messages import Append, PreVote, TimeoutNow, Vote, VoteRequest

if TYPE_CHECKING:
    from holdfast_coordinator.raft.core.kernel import Kernel
    from holdfast_coordinator.raft.core.messages import Message
    from holdfast_coordinator.raft.storage.journal import Journal
    from holdfast_jepsen.sim.nodes import Nodes


class ElectionChecker:
    """Reports a vote request, vote or transfer that the election rules forbid."""

    def __init__(self, cluster: Nodes) -> None:
        self._cluster = cluster
        self._report = cluster.invariants.report_violation
        self._find_voters = cluster.invariants.configurations.voters_in_log
        self._pre_voters: dict[tuple[str, int], set[str]] = {}
        """The nodes that granted a pre-vote, by candidate and term."""
        self._transfers: set[tuple[str, int]] = set()
        """Each node that a leader has asked to start an election, with the term of that election."""
        self._requests: dict[tuple[str, int], VoteRequest] = {}

    def start(self) -> None:
        """Start observing the messages that nodes send."""
        self._cluster.invariants.on_message = self._check_message

    def _check_message(
        self, name: str, kernel: Kernel, log: Journal, peer: str, message: Message
    ) -> None:
        match message:
            case Append():
                self._check_announced_commit(name, log, peer, message)
            case PreVote():
                self._pre_voters.setdefault((peer, message.term), set()).add(name)
            case TimeoutNow():
                self._transfers.add((peer, message.term + 1))
                if kernel.is_leader and kernel.term == message.term:
                    self._check_transfer(name, kernel, log, peer)
            case VoteRequest():
                self._requests[name, message.term] = message
                if _is_undecided(kernel, message.term):
                    self._check_candidate(name, log, message)
            case Vote() if _is_undecided(kernel, message.term):
                self._check_vote(name, log, peer, message.term)

    def _check_announced_commit(self, leader: str, log: Journal, peer: str, append: Append) -> None:
        stored = append.commit_index - append.unstored_commits
        if stored > log.durable_index:
            self._report(f"{leader} lets {peer} take entry {stored} for stored on its disk")

    def _check_transfer(self, leader: str, kernel: Kernel, log: Journal, target: str) -> None:
        if target not in self._find_voters(log):
            self._report(f"{leader} transfers leadership to {target}, which is no voter")
        elif kernel.match_index[target] < kernel.last_index:
            self._report(f"{leader} transfers leadership to {target}, which lacks entries")

    def _check_candidate(self, name: str, log: Journal, request: VoteRequest) -> None:
        term, voters = request.term, self._find_voters(log)
        supporters = {name, *self._pre_voters.get((name, term), ())}
        if name not in voters:
            self._report(f"{name} stands in term {term}, although it is no voter")
        elif request.is_transfer:
            if (name, term) not in self._transfers:
                self._report(f"{name} claims a transfer for term {term} that no leader requested")
        elif 2 * len(supporters & voters) <= len(voters):
            self._report(f"{name} stands in term {term} without the pre-votes of a quorum")

    def _check_vote(self, name: str, log: Journal, candidate: str, term: int) -> None:
        _, last_index, last_term = log[-1]
        request = self._requests.get((candidate, term))
        if request is None:
            self._report(f"{name} voted for {candidate}, which does not stand in term {term}")
        elif (request.last_term, request.last_index) < (last_term, last_index):
            self._report(f"{name} voted for the older log of {candidate} in term {term}")


def _is_undecided(kernel: Kernel, term: int) -> bool:
    """Return whether a node is in `term` and knows no leader, so that its log cannot have changed since it voted in that term."""
    return kernel.term == term and kernel.leader is None
