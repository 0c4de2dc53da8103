"""Checks Raft's safety invariants after every event of a simulated run.

* Election safety, log matching, leader completeness, and the same state at the same index on every node.
* The term, the commit index and the applied index never decrease, and fencing tokens increase.
* A committed entry is on the disks of a majority, and is never truncated.
* An acknowledged entry is on the disk of the node that acknowledged it, and is still there after a restart.
* What the journal reports as durable would survive a power loss.
* A node casts one vote per term, also across restarts. A term or a vote is on its disk before any peer hears of it.

The checker only observes: it has hooks in the journal, the host and the outgoing messages. It collects messages in `violations`.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from holdfast.table.event_log import EventRecord
from holdfast.table.outcomes import Granted, Queued
from holdfast.table.redis.redis_keys import SESSION_PREFIX
from holdfast_coordinator.raft.core import message_filter as shield
from holdfast_coordinator.raft.core.messages import (
    ENTRY_ADMIT,
    ENTRY_APPLICATION,
    ENTRY_MEMBERS,
    Ack,
    Append,
    Vote,
    VoteRequest,
    decode_admit_entry,
)
from holdfast_coordinator.raft.core.pysyncobj_adapter import LEADER
from holdfast_jepsen.checker.previous_holds import PreviousHoldChecker
from holdfast_jepsen.checker.raft_membership import MembershipChecker
from holdfast_jepsen.history.violations import Violation
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast.table.operations import Origin
    from holdfast.table.outcomes import TableOutcome
    from holdfast_coordinator.raft.core.kernel import Kernel
    from holdfast_coordinator.raft.membership.configuration import Configuration
    from holdfast_coordinator.raft.storage.journal import Journal
    from holdfast_jepsen.checker.reference_model import ReferenceModelChecker
    from holdfast_jepsen.sim.node.interfaces import Engine, Machine

TERM_BINDING_MESSAGES = frozenset((Ack, Append, Vote, VoteRequest))
"""The message types whose term the sender must remember across a restart."""
VIOLATIONS_MAX = 20
FAILURE_DETECTION_TIME = 5 * SECOND
"""The time after which all peers know that a node is down. It exceeds the idle timeout of a peer connection."""
FIRST_INDEX = 1
"""The index of the initial entry, which every log has by construction and not through replication."""


@dataclass(frozen=True, slots=True)
class _DurableLog:
    """The durable part of a node's log: the terms of the entries from index `first` on, and a snapshot up to index `snapshot`."""

    first: int = 0
    terms: Sequence[int] = ()
    snapshot: int = 0

    @property
    def last_index(self) -> int:
        return max(self.snapshot, self.first + len(self.terms) - 1)

    def has(self, index: int, term: int) -> bool:
        """Return whether this log has the entry with this index and term, or a snapshot that covers the index."""
        is_in_log = self.first <= index <= self.last_index
        return index <= self.snapshot or (is_in_log and self.terms[index - self.first] == term)


@dataclass(slots=True)
class _NodeRecord:
    """The checker's record of one node, kept across restarts."""

    term: int = 0
    commit: int = 0
    applied: int = 0
    durable: _DurableLog = _DurableLog()
    """The log on the node's disk. It is current only while the node is down."""
    lost: _DurableLog = _DurableLog()
    """The log on the node's previous disk, kept until the replacement disk is admitted."""
    promised_term: int = 0
    """The highest term that the node has sent in a message."""
    acknowledged: tuple[int, int] = (0, 0)
    """The (term, index) of the newest entry that the node has acknowledged as durable."""
    was_leader_in: int = -1
    counts_in: int = -1
    """The term to which `matches` belongs."""
    led_since: int = 0
    replaced: set[str] = field(default_factory=set)
    """The peers that lost their disk since this node became leader. Its match indexes for them may be stale for a while."""
    matches: dict[str, int] = field(default_factory=dict)
    """The match index of each peer when this node last led."""
    counted: dict[Any, int] = field(default_factory=dict)
    """A copy of pysyncobj's match indexes. They are checked again only when they or the configuration (`counted_by`) change."""
    counted_by: Configuration | None = None
    voters: frozenset[str] = frozenset()
    """The voters according to the node's log when its commit index last advanced."""


class RaftInvariants:
    """Checks Raft's safety invariants during one run, and collects the violations that all online checkers report."""

    def __init__(self, names: Sequence[str], note: Any, now: Callable[[], int] = lambda: 0) -> None:
        self.violations: list[str] = []
        self.commands: dict[tuple[int, int], tuple[bytes, int]] = {}
        self.leaders: dict[int, str] = {}
        self.votes: dict[tuple[str, int], str] = {}
        """The candidate that each (node, term) voted for, for votes cast with the node's current disk."""
        self.lost_votes: dict[tuple[str, int], str] = {}
        """The candidate that each (node, term) voted for, for votes cast with a disk that was lost since."""
        self.admitted_in: dict[str, int] = {}
        """For each node, the term of the entry that admitted its current disk."""
        self.committed: dict[int, int] = {}
        """The term of every entry that any node has considered committed, by index."""
        self.highest_committed = 0
        self.states: dict[int, tuple[Any, ...]] = {}
        """For each log index, the state of the first node that applied it."""
        self.tokens: dict[int, tuple[str, tuple[str, ...]]] = {}
        self.session_creations: Counter[str] = Counter()
        """How often the log has created each explicit session."""
        self.reused_sessions: set[str] = set()
        """The sessions that were granted a lock after the log had created them a second time."""
        self.previous_holds = PreviousHoldChecker()
        self.last_token = 0
        self.waiting_since: dict[Origin, int] = {}
        """For each request that is queued for a lock, the time at which a node first applied it."""
        self.waited_since: dict[int, int] = {}
        """For each token that was granted after a wait, the time at which the wait began."""
        self.servers: dict[str, Machine] = {}
        self.model_checker: ReferenceModelChecker | None = None
        """The checker that compares the lock table with the reference model, or None. It needs an empty initial table."""
        self.on_deposed: Callable[[Any, int], None] = lambda server, since: None
        """Called with a node that has lost the leadership, and the time at which it became leader."""
        self.on_elected: Callable[[Any], None] = lambda server: None
        """Called with a node that has just become leader."""
        self.on_message: Callable[[str, Kernel, Journal, str, Any], None] | None = None
        """Called with a node's name, kernel and journal, a peer, and each message that the node sends to that peer."""
        self.on_proposed: Callable[[Any, int, int], None] = lambda server, index, term: None
        """Called when a leader appends an entry for the lock table."""
        self.on_first_applied: Callable[[Any, int], None] = lambda server, index: None
        """Called when the first node has applied an entry to its lock table."""
        self.resumptions: Counter[int] = Counter()
        """How often the leader of each term has resumed it after stepping down."""
        self._nodes = {name: _NodeRecord() for name in names}
        self.configurations = MembershipChecker(names, self.report_violation)
        self._note = note
        self._now = now

    def add_node(self, name: str) -> None:
        """Start tracking a node that is not one of the initial members."""
        self._nodes[name] = _NodeRecord()

    def report_violation(self, what: str) -> None:
        """Record a violation and note it in the trace, unless it is a duplicate or `VIOLATIONS_MAX` are already recorded."""
        if len(self.violations) < VIOLATIONS_MAX and what not in self.violations:
            self.violations.append(Violation(what, self._now()))
            self._note(f"VIOLATION {what}")

    # Process lifetimes.

    def on_process_start(self, server: Machine) -> None:
        """Reset the volatile state recorded for a node whose process starts. Its votes and acknowledgements stay binding."""
        known = self._nodes[server.name]
        known.term = known.commit = known.applied = 0
        known.was_leader_in = -1

    def after_start(self, server: Machine) -> None:
        """Check that a restarted node still has the term, the vote and the entries that it reported before."""
        assert server.engine is not None
        kernel, journal = server.engine.kernel, server.engine.journal
        if kernel is None or journal is None:
            return
        known = self._nodes[server.name]
        if kernel.term < known.promised_term:
            self.report_violation(
                f"{server.name} started in term {kernel.term}, and had spoken in {known.promised_term}"
            )
        vote = self.votes.get((server.name, journal.getCurrentTerm()))
        if vote is not None and journal.getVotedForNodeId() != vote:
            self.report_violation(
                f"{server.name} voted for {vote} in term {journal.getCurrentTerm()} and, after a "
                f"start, knows of {journal.getVotedForNodeId()}"
            )
        term, index = known.acknowledged
        if (journal[-1][2], kernel.last_index) < (term, index):
            self.report_violation(
                f"{server.name} acknowledged entry {index} and started with {kernel.last_index}"
            )
        elif index >= journal[0][1] and index <= kernel.last_index:
            found = shield.term_at(journal, index)
            if found < term:
                self.report_violation(
                    f"{server.name} acknowledged entry {index} of term {term}, has {found}"
                )

    def on_disk_lost(self, name: str) -> None:
        """Record that a node has lost its disk, and with it the term and the entries that it had acknowledged.

        The votes that it cast before are still checked against new ones, up to the term in which an operator readmits it.
        In later terms no candidate can win with a forgotten vote (raft/membership/peers.py has the proof).
        """
        self._nodes[name] = _NodeRecord(lost=self._nodes[name].durable)
        self.admitted_in.pop(name, None)
        for node, term in list(self.votes):
            if node == name:
                self.lost_votes[node, term] = self.votes.pop((node, term))
        for known in self._nodes.values():
            known.replaced.add(name)

    def on_process_end(self, server: Machine) -> None:
        """Record the durable log of a node whose process is about to die."""
        engine = server.engine
        if engine is not None and engine.journal is not None and engine.kernel is not None:
            self._nodes[server.name].durable = _read_durable_log(engine, 0)

    # Raft events.

    def on_append(
        self, node: str, index: int, term: int, command: bytes, previous: int | None
    ) -> None:
        """Check Raft's log matching: all entries with this index and term have the same command and the same preceding term."""
        if previous is None:
            return  # the first entry of a log, or the placeholder for a snapshot
        if (index, term) not in self.commands and command[:1] == ENTRY_APPLICATION:
            self.on_proposed(self.servers.get(node), index, term)
        known = self.commands.setdefault((index, term), (command, previous))
        if command[:1] == ENTRY_ADMIT:
            admitted, _ = decode_admit_entry(command)
            self.admitted_in.setdefault(admitted, term)
            self._nodes[admitted].lost = _DurableLog()
        if command[:1] == ENTRY_MEMBERS:
            self.configurations.on_append(index, term, command)
            self._check_membership_proposal(node, term)
        if known[0] != command:
            self.report_violation(
                f"{node} has another entry {index} of term {term} than somebody else"
            )
        elif known[1] != previous:
            self.report_violation(
                f"{node} has entry {index} of term {term} after one of term {previous}"
            )

    def _check_membership_proposal(self, name: str, term: int) -> None:
        engine = self.servers[name].engine
        if engine is None or engine.kernel is None or engine.journal is None:
            return
        kernel = engine.kernel
        if kernel.is_leader and kernel.term == term:
            stored = {each: self._find_durable_log(each, 0).last_index for each in self.servers}
            down = set(filter(self._is_down, self.servers))
            self.configurations.on_proposal(name, engine.journal, kernel.commit_index, stored, down)

    def _find_durable_log(self, name: str, first: int) -> _DurableLog:
        engine = self.servers[name].engine
        return self._nodes[name].durable if engine is None else _read_durable_log(engine, first)

    def _is_down(self, name: str) -> bool:
        """Return whether a node has been down long enough for all its peers to have noticed."""
        server = self.servers[name]
        return (
            server.actor is None
            and server.disturbed_at < server.world.now - FAILURE_DETECTION_TIME * server.world.pace
        )

    def on_commit_index(self, name: str, journal: Any) -> None:
        """Record the voters in a node's log just before its commit index advances, because later appends may change them."""
        self._nodes[name].voters = self.configurations.voters_in_log(journal)

    def on_truncate(self, node: str, index: int, term: int) -> None:
        """Check that a node that truncates its log from this entry on does not remove a committed entry."""
        if self.committed.get(index) == term:
            self.report_violation(
                f"{node} cut away entry {index} of term {term}, which was committed"
            )

    def report_unsynced_file(self, node: str, name: str) -> None:
        """Report that a node's journal considers the file `name` synced, although a power loss would change its contents."""
        self.report_violation(f"{node} takes {name} for synced, and its disk has something else")

    def on_send(self, server: Machine, peer: str, messages: Sequence[Any]) -> None:
        """Check and record the terms, votes and acknowledgements in the messages that `server` sends to `peer`."""
        engine = server.engine
        if engine is None or engine.journal is None or engine.kernel is None:
            return
        known = self._nodes[server.name]
        for message in messages:
            if self.on_message is not None:
                self.on_message(server.name, engine.kernel, engine.journal, peer, message)
            kind = type(message)
            if kind not in TERM_BINDING_MESSAGES:
                continue
            known.promised_term = max(known.promised_term, message.term)
            stored_term, stored_vote = engine.journal.files.vote
            if message.term > stored_term or (
                kind in (Vote, VoteRequest) and (stored_term, stored_vote) == (message.term, None)
            ):
                self.report_violation(
                    f"{server.name} sent {kind.__name__} in term {message.term} before storing that"
                )
            if kind is Ack:
                if message.success:
                    self._on_ack(server, engine.journal, message)
            elif kind is Append:
                self._on_leader(server.name, message.term)
            else:
                self._on_vote(server.name, message.term, peer if kind is Vote else server.name)

    def _on_ack(self, server: Machine, journal: Journal, ack: Ack) -> None:
        index = ack.next_index - 1
        if index > journal.durable_index:
            self.report_violation(
                f"{server.name} acknowledged entry {index}; its disk has {journal.durable_index}"
            )
        elif index >= journal[0][1]:
            known = self._nodes[server.name]
            known.acknowledged = max(known.acknowledged, (shield.term_at(journal, index), index))

    def _on_vote(self, node: str, term: int, candidate: str) -> None:
        before = self.votes.setdefault((node, term), candidate)
        if before != candidate:
            self.report_violation(f"{node} voted for {before} and for {candidate} in term {term}")
        lost = self.lost_votes.get((node, term), candidate)
        if lost != candidate and term <= self.admitted_in.get(node, term):
            self.report_violation(
                f"{node} voted for {lost}, lost its disk, and voted for {candidate} in term {term}"
            )

    def _on_leader(self, node: str, term: int) -> None:
        before = self.leaders.setdefault(term, node)
        if before != node:
            self.report_violation(f"{before} and {node} lead term {term}")

    def after_event(self, server: Machine) -> None:
        """Check a node's term, indexes, leadership and new commits after it has handled an event."""
        engine = server.engine
        if engine is None or engine.kernel is None or engine.failure is not None:
            return
        # Bypass the kernel's properties for speed, because this runs after every event.
        kernel, known = engine.kernel, self._nodes[server.name]
        raft = kernel._raft
        term, commit, applied = raft.term, raft.commit_index, raft.last_applied
        leads = raft.state == LEADER
        if known.was_leader_in >= 0 and not (leads and term == known.was_leader_in):
            known.was_leader_in = -1
            self.on_deposed(server, known.led_since)
        if not leads and term == known.term and commit == known.commit and applied == known.applied:
            return
        journal = engine.journal
        assert journal is not None
        if term < known.term or commit < known.commit or applied < known.applied:
            self.report_violation(
                f"{server.name} went back from term, commit, applied "
                f"{known.term}, {known.commit}, {known.applied} to {term}, {commit}, {applied}"
            )
        if leads and known.was_leader_in != term:
            known.was_leader_in = term
            known.led_since = server.world.now
            self._on_leader(server.name, term)
            # A leader that resumes its term keeps its match indexes, and its voters may have changed since the election.
            if known.counts_in != term:
                known.counts_in, known.matches, known.counted, known.replaced = term, {}, {}, set()
                self._check_election_quorum(server.name, journal, term)
            else:
                self.resumptions[term] += 1
            self._check_leader_completeness(server.name, kernel, journal)
            self.on_elected(server)
        if leads:
            counted, by = raft.match_index, kernel._replica.configuration
            if known.counted != counted or known.counted_by is not by:
                known.counted, known.counted_by = dict(counted), by
                self._check_match_indexes(server.name, kernel, journal)
        if commit > known.commit:
            self._on_commit(server.name, journal, known.commit + 1, commit)
        known.term, known.commit, known.applied = term, commit, applied

    def _check_election_quorum(self, name: str, journal: Journal, term: int) -> None:
        voters = self.configurations.voters_in_log(journal)
        votes = sum(
            name in (self.votes.get((each, term)), self.lost_votes.get((each, term)))
            for each in voters
        )
        if 2 * votes <= len(voters):
            self.report_violation(f"{name} leads term {term} with {votes} votes of {len(voters)}")

    def _check_match_indexes(self, name: str, kernel: Kernel, journal: Journal) -> None:
        """Check that a leader's match indexes never decrease, and cover only its own entries that the peers have on disk."""
        known, matches, term = self._nodes[name], kernel.match_index, kernel.term
        for removed in known.matches.keys() - matches.keys():
            del known.matches[removed]
        for peer, index in matches.items():
            before = known.matches.get(peer, 0)
            if index == before or peer in known.replaced:
                continue
            if index < before:
                self.report_violation(f"{name} counts less of {peer} than before in term {term}")
            known.matches[peer] = index
            other = self.servers[peer].engine
            if other is None or other.kernel is None or other.journal is None:
                continue
            log, first, others_first = other.journal, journal[0][1], other.journal[0][1]
            if other.kernel.term > term or index < first or index < others_first:
                continue
            durable = log.durable_index
            if durable < index or log[index - others_first][2] != journal[index - first][2]:
                self.report_violation(
                    f"{name} counts entry {index} of {peer} in term {term}, whose disk has {durable}"
                )

    def _check_leader_completeness(self, name: str, kernel: Kernel, journal: Journal) -> None:
        index = self.highest_committed
        if index < max(journal[0][1], 1):
            return
        expected = self.committed[index]
        if expected > kernel.term:
            return  # a leader of an older term, which has no followers left
        if kernel.last_index < index or shield.term_at(journal, index) != expected:
            self.report_violation(
                f"{name} leads term {kernel.term} without committed entry {index}"
            )

    def _on_commit(self, name: str, journal: Journal, first: int, last: int) -> None:
        begin = journal[0][1]
        for index in range(max(first, begin), last + 1):
            command, _, term = journal[index - begin]
            known = self.committed.get(index)
            if known is None:
                self.committed[index] = term
                if command[:1] == ENTRY_MEMBERS:
                    self.configurations.on_commit(index, command)
            elif known != term:
                self.report_violation(
                    f"{name} committed entry {index} of term {term}; it was of term {known}"
                )
        if last > max(self.highest_committed, FIRST_INDEX):
            self.highest_committed = last
            voters = self._nodes[name].voters or self.configurations.voters_in_log(journal)
            self._check_durable_majority(last, shield.term_at(journal, last), voters)

    def _check_durable_majority(self, index: int, term: int, voters: frozenset[str]) -> None:
        """Check that a committed entry is durable on a majority of the voters. A lost disk counts until its node is readmitted.

        A node may acknowledge the entry and lose its disk before the leader receives the acknowledgement. Counting that copy is
        safe, because the node does not vote until it is readmitted, and from then on the old disk no longer counts.
        """
        count = 0
        for name in sorted(voters):
            log, lost = self._find_durable_log(name, index), self._nodes[name].lost
            count += log.has(index, term) or lost.has(index, term)
        if 2 * count <= len(voters):
            self.report_violation(
                f"entry {index} of term {term} was committed with {count} copies on disk"
            )

    # Applied entries.

    def on_applied(self, server: Machine, index: int, state: tuple[Any, ...]) -> None:
        """Check that all nodes have the same state after applying the entry at `index`."""
        if index not in self.states:
            self.on_first_applied(server, index)
        if self.states.setdefault(index, state) != state:
            self.report_violation(
                f"{server.name} is in another state after entry {index} than others"
            )

    def on_wait(self, origin: Origin, outcome: TableOutcome, now: int) -> None:
        """Record when a request starts or stops waiting for a lock, given its outcome on the first node that applies it."""
        if isinstance(outcome, Queued):
            self.waiting_since[origin] = now
            return
        since = self.waiting_since.pop(origin, None)
        if since is not None and isinstance(outcome, Granted):
            self.waited_since[outcome.token] = since

    def on_grant(self, grant: Granted, *, is_lookup: bool = False) -> None:
        """Check a lock grant when a node first applies it.

        Its fencing token must be higher than all earlier ones, and its report of the keys' previous holders must be correct.
        """
        if (wrong := self.previous_holds.check_grant(grant, is_lookup=is_lookup)) is not None:
            self.report_violation(wrong)
        if self.session_creations[grant.session] > 1:
            self.reused_sessions.add(grant.session)
        self._record_token(grant.token, grant.session, grant.keys)

    def on_redis_grant(self, event: EventRecord) -> None:
        """Record a lock granted over the Redis protocol, and check its fencing token. The key's value serves as its session."""
        self.previous_holds.record_redis_grant(event.keys[0], event.token)
        self._record_token(event.token, f"{SESSION_PREFIX}{event.context}", event.keys)

    def _record_token(self, token: int, session: str, keys: tuple[str, ...]) -> None:
        known = self.tokens.get(token)
        if known is not None:
            if known != (session, keys):
                self.report_violation(f"token {token} was granted twice")
            return
        if token <= self.last_token:
            self.report_violation(f"token {token} was granted after {self.last_token}")
        self.last_token = token
        self.tokens[token] = session, keys


def _read_durable_log(engine: Engine, first: int) -> _DurableLog:
    """Return the part of a node's log, from index `first` on, that would survive a power loss."""
    journal = engine.journal
    if journal is None or not len(journal):
        return _DurableLog()
    newest = None if engine.store is None else engine.store.newest
    first = max(first, journal[0][1])
    begin, end = first - journal[0][1], journal.durable_index + 1 - journal[0][1]
    terms = [term for _, _, term in journal[begin : max(end, begin)]]
    return _DurableLog(first, terms, 0 if newest is None else newest.index)
