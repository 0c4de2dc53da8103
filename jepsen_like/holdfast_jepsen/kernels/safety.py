"""Checks Raft's safety invariants, and the local rules that imply them, on one node's messages and state changes.

A broken local rule is reported at once. Waiting for the resulting data loss would need several more faults in the right order,
which few runs have.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NoReturn

from holdfast_coordinator.raft.core import messages
from holdfast_coordinator.raft.core.messages import (
    Ack,
    Append,
    Message,
    PreVote,
    PreVoteRequest,
    SnapshotChunk,
    SnapshotOffer,
    SnapshotResponse,
    TermNotice,
    TimeoutNow,
    Vote,
    VoteRequest,
)
from holdfast_jepsen.kernels.history import History, Prefix, Situation, Violation

if TYPE_CHECKING:
    from collections.abc import Iterable

    from holdfast_jepsen.kernels.node import Node

FROM_LEADER = (Append, SnapshotOffer, SnapshotChunk)
_WITH_BINDING_TERM = (*FROM_LEADER, Ack, TermNotice, SnapshotResponse)
_WITH_STORED_TERM = (*_WITH_BINDING_TERM, Vote, VoteRequest)


def is_quorum(names: Iterable[str], log: Prefix) -> bool:
    """Return whether `names` include a majority of the voters of `log`, without relying on the product's arithmetic."""
    voters = log.membership.voters
    return len(voters.intersection(names)) > len(voters) // 2


def is_up_to_date(request: VoteRequest | PreVoteRequest, log: Prefix) -> bool:
    """Return whether a candidate's log is at least as up to date as `log`."""
    return (request.last_term, request.last_index) >= (log.term, log.index)


class SafetyChecker:
    """Checks Raft's safety rules on one node, by comparing its state changes and sent messages with what it has received."""

    def __init__(self, node: Node, history: History) -> None:
        self._node = node
        self._history = history
        self._log = node.journal.log
        self._vote = node.journal.stored_vote
        self._commit_index = 0
        self._is_leader = False
        self._led_term = -1
        self._called_term = -1
        """The term for which a leader has asked this node to start an election."""
        self._pre_voters: defaultdict[int, set[str]] = defaultdict(set)
        self._voters: defaultdict[int, set[str]] = defaultdict(set)
        self._acknowledged: dict[tuple[str, str], int] = {}
        """The last index that each peer and data directory has acknowledged in the term that this node last led."""
        if node.kernel.term != self._vote[0]:
            self._fail("monotonic term", f"starts in term {node.kernel.term}, not {self._vote[0]}")
        self.after_step()

    # Inputs.

    def after_receive(self, peer: str, directory: str, message: Message) -> None:
        """Record a message that the kernel has just handled, and check its effect."""
        term, kernel = self._vote[0], self._node.kernel
        expected = max(term, message.term) if isinstance(message, _WITH_BINDING_TERM) else term
        if kernel.term != expected and not isinstance(message, VoteRequest):
            self._fail("term", f"went from term {term} to {kernel.term} after {message}")
        if expected > term and not isinstance(message, FROM_LEADER):
            self._history.situations[Situation.TERM_ADOPTED_WITHOUT_VOTE] += 1
        match message:
            case Ack():
                self._after_ack(peer, directory, message)
            case Append() if message.term >= term:
                self._pre_voters.clear()
                if kernel.leader != peer:
                    self._fail("leader", f"follows {kernel.leader} after an append from {peer}")
                verified = min(message.commit_index, message.prev_index + len(message.entries))
                if kernel.commit_index > max(self._commit_index, verified):
                    self._fail("commit rule", f"committed beyond the verified entry {verified}")
            case PreVote():
                self._pre_voters[message.term].add(peer)
            case Vote():
                is_repeated = peer in self._voters[message.term]
                self._history.situations[Situation.REPEATED_VOTE] += is_repeated
                self._voters[message.term].add(peer)
            case TimeoutNow():
                self._called_term = max(self._called_term, message.term + 1)
        is_electable = (
            isinstance(message, VoteRequest)
            and message.term == kernel.term
            and is_up_to_date(message, self._log)
        )
        self.after_step(peer if is_electable else None)

    def _after_ack(self, peer: str, directory: str, ack: Ack) -> None:
        kernel, situations = self._node.kernel, self._history.situations
        known = self._acknowledged.get((peer, directory), 0)
        if ack.success and ack.term == kernel.term == self._led_term:
            known = self._acknowledged[peer, directory] = max(known, ack.next_index - 1)
        elif ack.term < kernel.term:
            situations[Situation.LATE_ACK_IN_A_LATER_TERM] += 1
            situations[Situation.OLD_ACK_AT_REELECTED_LEADER] += kernel.is_leader
        if (counted := kernel.match_index.get(peer, 0)) > known:
            self._fail("match index", f"counts entry {counted} for {peer} after {ack}")

    def after_step(self, candidate: str | None = None) -> None:
        """Check how the last call into the node's Raft state machine changed its vote, role, commit index and log.

        `candidate` is the only other node for which that call was allowed to vote, if any.
        """
        kernel, journal = self._node.kernel, self._node.journal
        vote, is_leader = (kernel.term, journal.getVotedForNodeId()), kernel.is_leader
        if vote != self._vote:
            self._check_vote(vote, candidate)
        if is_leader and not (self._is_leader and vote[0] == self._led_term):
            self._check_new_leader(vote[0])
        if kernel.commit_index != self._commit_index:
            self._check_commit(kernel.commit_index)
        if journal.log is not self._log:
            self._check_log_change(journal.log)
        self._vote, self._is_leader, self._log = vote, is_leader, journal.log

    def after_round(self) -> None:
        """Check the indexes, membership and voting right that the node reports after a round."""
        node, kernel, log = self._node, self._node.kernel, self._log
        if kernel.applied_index > kernel.commit_index:
            self._fail("state machine safety", f"applied uncommitted entry {kernel.applied_index}")
        # A node that joined later takes the initial members from a cluster.yml of its own.
        is_known = log.membership.index or node.storage.is_founder
        if is_known and kernel.latest_membership != log.membership:
            self._fail("membership", f"uses {kernel.latest_membership}, not {log.membership}")
        if not self._has_stored_committed(node.rollback_detector.stored_commit_index):
            self._fail("durability", "would report a committed entry that it has not stored")
        if not node.storage.is_founder and node.registry.may_vote(self._find_admit_term()):
            self._fail("admitting", "may vote in a term that is not after its admit entry")
        if self._is_leader and log.index > self._commit_index:
            copies = {**kernel.match_index, node.name: node.journal.durable_index}
            holders = [name for name, index in copies.items() if index == log.index]
            if is_quorum(holders, log) and (kernel.next_deadline() or 0) > node.now:
                self._fail("commit rule", f"waits although a quorum has stored {log}")
        reported = kernel.leader_commit_index
        if reported is not None and reported <= log.index:
            required = self._history.committed_before(kernel.term).index
            if reported < required:
                self._fail("leader's commit index", f"reports {reported}, below {required}")

    # Outputs.

    def on_send(self, peer: str, message: Message) -> None:
        """Check that the node's durable state and its role allow it to send `message`, for example that a vote was synced first."""
        node, history = self._node, self._history
        stored_term, stored_log = node.journal.stored_vote[0], node.journal.stored_log
        if isinstance(message, _WITH_STORED_TERM) and message.term > stored_term:
            self._fail("durability", f"sent {message} with term {stored_term} on disk")
        match message:
            case Append():
                if history.leaders.get(message.term) != node.name:
                    self._fail("election safety", f"sent {message} without leading that term")
                self._check_announced_commit(message)
                self._check_removal_is_withheld(peer, message)
            case Ack() if message.term < stored_term:
                self._fail("acknowledgement", f"sent {message} in term {stored_term}")
            case Ack(success=True):
                index = message.next_index - 1
                entry = history.newest_of_term[message.term].up_to(index)
                if entry.index != index or not stored_log.contains(entry):
                    self._fail("durability", f"sent {message} with {stored_log} on disk")
                key = node.directory.id, message.term
                history.acknowledged[key] = max(history.acknowledged[key], index)
            case Vote():
                self._check_vote_is_stored(message.term, peer)
            case VoteRequest():
                self._check_vote_is_stored(message.term, node.name)
                if message.is_transfer and message.term > self._called_term:
                    self._fail("leader lease", f"sent {message} without a transfer")
            case TimeoutNow() if message.term == self._led_term:
                if peer not in self._find_holders(history.newest_of_term[message.term].index):
                    self._fail("transfer", f"called {peer}, which lacks entries, to stand")

    # Rules.

    def _check_vote(self, vote: tuple[int, str | None], candidate: str | None) -> None:
        node, history = self._node, self._history
        (term, choice), (term_before, choice_before) = vote, self._vote
        if term < term_before or (term == term_before and choice_before is not None):
            self._fail("one vote per term", f"changed its vote from {self._vote} to {vote}")
        if choice is None:
            return
        if choice == node.name:
            self._check_candidacy(term)
        elif choice != candidate:
            self._fail("election restriction", f"voted for {choice}, whose log may be stale")
        if not node.storage.is_founder:
            if term <= self._find_admit_term():
                self._fail("admitting", f"voted in term {term}, which is not after its admit entry")
            history.situations[Situation.VOTE_OF_ADMITTED_DIRECTORY] += 1

    def _find_admit_term(self) -> int:
        """Return the term in which the entry admitting this node's data directory was committed, or else the next term."""
        node, history = self._node, self._history
        index, directory = history.committed.admitted.get(node.name, (0, ""))
        is_admitted = directory == node.directory.id
        return history.commit_terms[index] if is_admitted else node.kernel.term + 1

    def _check_candidacy(self, term: int) -> None:
        node, history = self._node, self._history
        if node.name not in node.kernel.latest_membership.voters:
            self._fail("membership", f"stands in term {term} without being a voter")
        if term == self._called_term:
            history.situations[Situation.TRANSFER] += 1
        elif not is_quorum({node.name, *self._pre_voters[term]}, self._log):
            self._fail("pre-vote", f"stands in term {term} without a quorum of pre-votes")
        history.candidates[term] += 1
        history.situations[Situation.ELECTION] += 1
        history.situations[Situation.SPLIT_VOTE] += history.candidates[term] == 2

    def _check_vote_is_stored(self, term: int, candidate: str) -> None:
        node = self._node
        stored = node.journal.stored_vote
        if stored[0] == term and stored[1] != candidate:
            self._fail("durability", f"voted for {candidate} with the vote {stored} on disk")
        first = self._history.votes.setdefault((node.directory.id, term), candidate)
        if first != candidate:
            self._fail("one vote per term", f"voted for {first} and {candidate} in term {term}")

    def _check_new_leader(self, term: int) -> None:
        name, history = self._node.name, self._history
        if term == self._led_term:
            self._pre_voters.clear()
            history.situations[Situation.RESUMED_LEADERSHIP] += 1
            if max(history.candidates) > term:
                history.situations[Situation.RESUMED_BELOW_A_HIGHER_TERM] += 1
            return
        if term in history.leaders:
            self._fail("election safety", f"leads term {term}, which {history.leaders[term]} won")
        if not is_quorum({name, *self._voters[term]}, self._log):
            self._fail("election safety", f"leads term {term} without a quorum of votes")
        if not self._log.contains(required := history.committed_before(term)):
            self._fail("leader completeness", f"leads term {term} without the committed {required}")
        history.leaders[term], self._led_term = name, term
        self._acknowledged.clear()

    def _check_commit(self, index: int) -> None:
        node, history = self._node, self._history
        log, term = node.journal.log.up_to(index), node.kernel.term
        if index < self._commit_index or index != log.index:
            self._fail("commit index", f"went from {self._commit_index} to {index} with {log}")
        self._commit_index = index
        if index <= history.committed.index:
            if not history.committed.contains(log):
                self._fail("state machine safety", f"committed {log} in the place of another")
            return
        if not term == log.term == self._led_term:
            self._fail("commit rule", f"committed {log} in term {term}")
        holders = self._find_holders(index)
        if not is_quorum(holders, self._log):
            self._fail("durability", f"committed {log}, which only {sorted(holders)} have stored")
        history.situations[Situation.COMMIT_WITHOUT_LEADER] += node.name not in holders
        history.record_commit(log, term)

    def _has_stored_committed(self, index: int) -> bool:
        """Return whether the entries up to `index` are committed, and are the ones on this node's disk."""
        entry = self._history.committed.up_to(index)
        return entry.index >= index and self._node.journal.stored_log.contains(entry)

    def _find_holders(self, index: int) -> set[str]:
        """Return the nodes that have synced this leader's log up to `index`, ignoring acknowledgements from replaced disks."""
        node = self._node
        is_stored = node.journal.stored_log.contains(node.journal.log.up_to(index))
        holders = {node.name} if is_stored else set()
        for (peer, directory), acknowledged in self._acknowledged.items():
            admitted_at, admitted = self._log.admitted.get(peer, (0, directory))
            if admitted == directory and acknowledged >= max(index, admitted_at):
                holders.add(peer)
        return holders

    def _check_log_change(self, log: Prefix) -> None:
        node, before = self._node, self._log
        is_own = node.kernel.term == self._led_term
        if not log.contains(before):
            lost = before.up_to(self._history.committed.index)
            is_committed = self._history.committed.contains(lost) and not log.contains(lost)
            is_newer = self._history.commit_terms[lost.index] <= node.kernel.term
            if is_own or before.contains(log) or (is_committed and is_newer):
                self._fail("truncation", f"replaced {before} with {log}")
        elif is_own:
            self._check_own_entries(log)

    def _check_own_entries(self, log: Prefix) -> None:
        """Check the entries that this node has just appended as the leader."""
        node, before = self._node, self._log
        if log.membership is not before.membership:
            committed = log.up_to(self._commit_index)
            is_settled = committed.membership is before.membership
            if not is_settled or committed.admitted != before.admitted:
                self._fail("membership", f"appended {log} before the previous change was committed")
            if committed.term != log.term:
                self._fail("membership", f"appended {log} before a commit in its own term")
            changed = log.membership.voters ^ before.membership.voters
            if len(changed) > 1 or node.name in changed or changed - before.membership.names:
                self._fail("membership", f"changed the voters {sorted(changed)} with {log}")
        elif log.admitted is not before.admitted:
            if log.membership.index > self._commit_index:
                self._fail("membership", f"appended {log} before the previous change was committed")
        elif log.command[:1] == messages.ENTRY_APPLICATION:
            room = node.config.max_uncommitted_entries - (log.index - self._commit_index)
            self._history.situations[Situation.FULL_WINDOW] += room == 0
            if room < 0:
                self._fail("window", f"proposed {log} with commit index {self._commit_index}")

    def _check_announced_commit(self, append: Append) -> None:
        """Check that an append's evidence of this node's disk is true."""
        if not self._has_stored_committed(append.commit_index - append.unstored_commits):
            self._fail("durability", f"announced commit index {append.commit_index} in {append}")
        if append.commit_index > self._history.committed.index:
            self._fail("commit rule", f"announced the uncommitted entry {append.commit_index}")

    def _check_removal_is_withheld(self, peer: str, append: Append) -> None:
        membership = self._history.newest_of_term[append.term].membership
        is_sent = append.prev_index < membership.index <= append.prev_index + len(append.entries)
        if is_sent and self._commit_index < membership.index and peer not in membership.names:
            self._fail("membership", f"sent {peer} its removal before the commit")

    def _fail(self, rule: str, detail: str) -> NoReturn:
        raise Violation(f"{rule}: {self._node.name} {detail}")
