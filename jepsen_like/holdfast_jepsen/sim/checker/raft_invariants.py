"""What Raft promises, checked after every event of a simulated run.

One leader a term; log matching; leader completeness; the same state at the same index on every node; term,
commit and applied index only rise; a committed entry is on a majority of DISKS, and nobody who has it cuts it away; an
acknowledged entry is on the disk of the node that acknowledged it, and there at its next start; what the journal calls durable is
what a power loss would leave; one vote a term and node across restarts; tokens rise.

Rule: it watches through the journal, the host and the messages that leave, and changes nothing. `violations`
are sentences; an empty list is the only good one.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from holdfast.table import EventRecord
from holdfast.table.outcomes import Granted, Queued
from holdfast.table.redis_keys import SESSION_PREFIX
from holdfast_coordinator.raft.core import message_filter as shield
from holdfast_coordinator.raft.core.messages import (
    ENTRY_ADMIT,
    ENTRY_MEMBERS,
    Ack,
    Append,
    Vote,
    VoteRequest,
    decode_directory_admission_entry,
)
from holdfast_coordinator.raft.core.pysyncobj_adapter import LEADER
from holdfast_jepsen.checker.previous_holds import Pasts
from holdfast_jepsen.checker.raft_membership import Configurations
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast.table import Origin
    from holdfast.table.outcomes import Outcome
    from holdfast_coordinator.raft.membership.configuration import Configuration
    from holdfast_jepsen.checker.reference_model import Referee
    from holdfast_jepsen.sim.node.interfaces import Engine, Machine

PROMISES = frozenset((Ack, Append, Vote, VoteRequest))
"""Messages whose term their sender must not forget."""
VIOLATIONS_MAX = 20
KNOWN_WITHIN = 5 * SECOND
"""Longer than a node takes to give up a connection on which nothing is heard."""
FIRST_INDEX = 1
"""Every log begins with this entry, by construction and not by agreement."""


@dataclass(frozen=True, slots=True)
class _Log:
    """What a disk has of a log: the terms of the entries from `first` on, and a snapshot of all up to `snapshot`."""

    first: int = 0
    terms: Sequence[int] = ()
    snapshot: int = 0

    def has(self, index: int, term: int) -> bool:
        """The entry of this term, or a snapshot in its place."""
        place = index - self.first
        return index <= self.snapshot or (
            0 <= place < len(self.terms) and self.terms[place] == term
        )


@dataclass(slots=True)
class _Node:
    """What is known of one machine, across its lives."""

    term: int = 0
    commit: int = 0
    applied: int = 0
    durable: _Log = _Log()
    """Of its disk, while no process runs on it."""
    lost: _Log = _Log()
    """Of the disk that it had before, until the present one is admitted."""
    promised_term: int = 0
    """The highest term that it told anybody."""
    acknowledged: tuple[int, int] = (0, 0)
    """(index, term of that entry): said to be on disk in the newest acknowledgement."""
    was_leader_in: int = -1
    counts_in: int = -1
    """The term of `matches`."""
    led_since: int = 0
    replaced: set[str] = field(default_factory=set)
    """Peers whose disk was lost since it began to lead: it learns of that in its own time (D37)."""
    matches: dict[str, int] = field(default_factory=dict)
    """What it counted its peers to have, when it last led."""
    counted: dict[Any, int] = field(default_factory=dict)
    """The same as the library keeps it: as long as that and `counted_by` have not changed, nothing new can be wrong."""
    counted_by: Configuration | None = None
    voters: frozenset[str] = frozenset()
    """By its log, when it last learnt that something is committed."""


class RaftInvariants:
    """Of one run."""

    def __init__(self, names: Sequence[str], note: Any) -> None:
        self.violations: list[str] = []
        self.commands: dict[tuple[int, int], tuple[bytes, int]] = {}
        self.leaders: dict[int, str] = {}
        self.votes: dict[tuple[str, int], str] = {}
        """(node, term) -> for whom, as its present disk knows."""
        self.lost_votes: dict[tuple[str, int], str] = {}
        """The same of disks that were lost."""
        self.admitted_in: dict[str, int] = {}
        """Node -> the term of the entry that admitted its present disk."""
        self.committed: dict[int, int] = {}
        """Index -> term, for every entry that any node has called committed."""
        self.highest_committed = 0
        self.states: dict[int, tuple[Any, ...]] = {}
        """Index -> what the first node to apply it had then."""
        self.tokens: dict[int, tuple[str, tuple[str, ...]]] = {}
        self.pasts = Pasts()
        self.last_token = 0
        self.waiting_since: dict[Origin, int] = {}
        """Who stands in a queue now, and when that was first applied anywhere."""
        self.waited_since: dict[int, int] = {}
        """Of each token that was waited for."""
        self.servers: dict[str, Machine] = {}
        self.referee: Referee | None = None
        """Holds the lock table to its model; None: the log does not begin with an empty table."""
        self.on_deposed: Callable[[Any, int], None] = lambda server, since: None
        """Told of a node that leads no more, and since when it had led."""
        self.on_elected: Callable[[Any], None] = lambda server: None
        """Told of a node that begins to lead."""
        self._nodes = {name: _Node() for name in names}
        self.configurations = Configurations(names, self.violated)
        self._note = note

    def add(self, name: str) -> None:
        """A machine that is no founder."""
        self._nodes[name] = _Node()

    def violated(self, what: str) -> None:
        """Remember a violation."""
        if len(self.violations) < VIOLATIONS_MAX and what not in self.violations:
            self.violations.append(what)
            self._note(f"VIOLATION {what}")

    # Lives.

    def begin_life(self, server: Machine) -> None:
        """Commit and applied index begin again; the rest does not."""
        known = self._nodes[server.name]
        known.term = known.commit = known.applied = 0
        known.was_leader_in = -1

    def after_start(self, server: Machine) -> None:
        """The disk still has what was promised."""
        assert server.engine is not None
        kernel, journal = server.engine.kernel, server.engine.journal
        if kernel is None or journal is None:
            return
        known = self._nodes[server.name]
        if kernel.term < known.promised_term:
            self.violated(
                f"{server.name} started in term {kernel.term}, and had spoken in {known.promised_term}"
            )
        vote = self.votes.get((server.name, journal.getCurrentTerm()))
        if vote is not None and journal.getVotedForNodeId() != vote:
            self.violated(
                f"{server.name} voted for {vote} in term {journal.getCurrentTerm()} and, after a "
                f"start, knows of {journal.getVotedForNodeId()}"
            )
        index, term = known.acknowledged
        if (journal[-1][2], kernel.last_index) < (term, index):
            self.violated(
                f"{server.name} acknowledged entry {index} and started with {kernel.last_index}"
            )
        elif index >= journal[0][1] and index <= kernel.last_index:
            found = shield.term_at(journal, index)
            if found < term:
                self.violated(
                    f"{server.name} acknowledged entry {index} of term {term}, has {found}"
                )

    def forget(self, name: str) -> None:
        """Its disk was lost, and with it what it had promised. Its votes it must not give again all the same, unless in a term
        after that of its admission, where nobody can win by the lost one any more (docs/internals/engine.md has the proof)."""
        self._nodes[name] = _Node(lost=self._nodes[name].durable)
        self.admitted_in.pop(name, None)
        for node, term in list(self.votes):
            if node == name:
                self.lost_votes[node, term] = self.votes.pop((node, term))
        for known in self._nodes.values():
            known.replaced.add(name)

    def end_life(self, server: Machine) -> None:
        """Its process dies; what is on its disk is remembered."""
        engine = server.engine
        if engine is not None and engine.journal is not None and engine.kernel is not None:
            self._nodes[server.name].durable = _on_disk(engine, 0)

    # What happens.

    def on_append(
        self, node: str, index: int, term: int, command: bytes, previous: int | None
    ) -> None:
        """Log matching: one index and term is one command, after the same entry."""
        if previous is None:
            return  # the first of a log, or what stands there in place of a snapshot
        known = self.commands.setdefault((index, term), (command, previous))
        if command[:1] == ENTRY_ADMIT:
            admitted, _ = decode_directory_admission_entry(command)
            self.admitted_in.setdefault(admitted, term)
            self._nodes[admitted].lost = _Log()
        if command[:1] == ENTRY_MEMBERS:
            self.configurations.on_append(index, term, command)
            self._look_at_proposal(node, term)
        if known[0] != command:
            self.violated(f"{node} has another entry {index} of term {term} than somebody else")
        elif known[1] != previous:
            self.violated(f"{node} has entry {index} of term {term} after one of term {previous}")

    def _look_at_proposal(self, name: str, term: int) -> None:
        engine = self.servers[name].engine
        if engine is None or engine.kernel is None or engine.journal is None:
            return
        kernel = engine.kernel
        if kernel.is_leader and kernel.term == term:
            commit = kernel.commit_index
            self.configurations.on_proposal(
                name,
                engine.journal,
                commit_term=shield.term_at(engine.journal, commit),
                commit_index=commit,
                term=term,
                log_matches_up_to=lambda name, index: self._has(name, index, term),
                is_down=self._is_down,
            )

    def _has(self, name: str, index: int, term: int) -> bool:
        """Whether its disk has the log up to this entry of the present leader's, or of one before."""
        engine = self.servers[name].engine
        log = _on_disk(engine, index) if engine else self._nodes[name].durable
        return index <= log.snapshot or index < log.first + len(log.terms)

    def _is_down(self, name: str) -> bool:
        """Whether it has been dead for so long that everybody knows."""
        server = self.servers[name]
        return (
            server.actor is None
            and server.disturbed_at < server.world.now - KNOWN_WITHIN * server.world.pace
        )

    def on_commit_index(self, name: str, journal: Any) -> None:
        """The commit index of a node is about to rise: by these voters, whatever it appends next."""
        self._nodes[name].voters = self.configurations.of_log(journal)

    def on_cut(self, node: str, index: int, term: int) -> None:
        """Somebody drops its entries from this one on, for the sake of a leader that has others."""
        if self.committed.get(index) == term:
            self.violated(f"{node} cut away entry {index} of term {term}, which was committed")

    def not_synced(self, node: str, name: str) -> None:
        """The journal takes this file for written, and a loss of power now would not leave what the process sees."""
        self.violated(f"{node} takes {name} for synced, and its disk has something else")

    def on_send(self, server: Machine, peer: str, messages: Sequence[Any]) -> None:
        """What a node promises to others."""
        engine = server.engine
        if engine is None or engine.journal is None or engine.kernel is None:
            return
        known = self._nodes[server.name]
        for message in messages:
            kind = type(message)
            if kind not in PROMISES:
                continue
            if message.term > known.promised_term:
                known.promised_term = message.term
            if kind is Ack:
                if message.success:
                    self._on_ack(server, message)
            elif kind is Append:
                self._on_leader(server.name, message.term)
            else:
                self._on_vote(server.name, message.term, peer if kind is Vote else server.name)

    def _on_ack(self, server: Machine, ack: Ack) -> None:
        assert server.engine is not None
        journal = server.engine.journal
        assert journal is not None
        index = ack.next_index - 1
        if index > journal.durable_index:
            self.violated(
                f"{server.name} acknowledged entry {index}; its disk has {journal.durable_index}"
            )
        elif index >= journal[0][1]:
            known = self._nodes[server.name]
            term = shield.term_at(journal, index)
            if (term, index) > known.acknowledged[::-1]:
                known.acknowledged = index, term

    def _on_vote(self, node: str, term: int, candidate: str) -> None:
        before = self.votes.setdefault((node, term), candidate)
        if before != candidate:
            self.violated(f"{node} voted for {before} and for {candidate} in term {term}")
        lost = self.lost_votes.get((node, term), candidate)
        if lost != candidate and term <= self.admitted_in.get(node, term):
            self.violated(
                f"{node} voted for {lost}, lost its disk, and voted for {candidate} in term {term}"
            )

    def _on_leader(self, node: str, term: int) -> None:
        before = self.leaders.setdefault(term, node)
        if before != node:
            self.violated(f"{before} and {node} lead term {term}")

    def after_event(self, server: Machine) -> None:
        """Everything that can be seen at a node after it did something."""
        engine = server.engine
        if engine is None or engine.kernel is None or engine.failure is not None:
            return
        # What the kernel's own properties read: this runs after every event.
        kernel, known = engine.kernel, self._nodes[server.name]
        raft = kernel._raft
        term, commit, applied = raft.term, raft.commit_index, raft.last_applied
        leads = raft.state == LEADER
        if known.was_leader_in >= 0 and not (leads and term == known.was_leader_in):
            known.was_leader_in = -1
            self.on_deposed(server, known.led_since)
        if not leads and term == known.term and commit == known.commit and applied == known.applied:
            return
        if term < known.term or commit < known.commit or applied < known.applied:
            self.violated(
                f"{server.name} went back from term, commit, applied "
                f"{known.term}, {known.commit}, {known.applied} to {term}, {commit}, {applied}"
            )
        if leads and known.was_leader_in != term:
            known.was_leader_in = term
            known.led_since = server.world.now
            self._on_leader(server.name, term)
            # A leader that resumes after a failed quorum check keeps its counts.
            if known.counts_in != term:
                known.counts_in, known.matches, known.counted, known.replaced = term, {}, {}, set()
            self._leader_was_elected(server, term)
            self._leader_is_complete(server)
            self.on_elected(server)
        if leads:
            counted, by = raft.match_index, kernel._replica.configuration
            if known.counted != counted or known.counted_by is not by:
                known.counted, known.counted_by = dict(counted), by
                self._matches_are_true(server, known)
        if commit > known.commit:
            self._on_commit(server, known.commit + 1, commit)
        known.term, known.commit, known.applied = term, commit, applied

    def _leader_was_elected(self, server: Machine, term: int) -> None:
        assert server.engine is not None
        name, voters = server.name, self.configurations.of_log(server.engine.journal)
        votes = sum(
            name in (self.votes.get((each, term)), self.lost_votes.get((each, term)))
            for each in voters
        )
        if 2 * votes <= len(voters):
            self.violated(f"{name} leads term {term} with {votes} votes of {len(voters)}")

    def _matches_are_true(self, server: Machine, known: _Node) -> None:
        """A leader counts only what its peers have on disk, of its own log."""
        assert server.engine is not None
        kernel, journal = server.engine.kernel, server.engine.journal
        assert kernel is not None
        assert journal is not None
        matches, term = kernel.match_index, kernel.term
        for removed in known.matches.keys() - matches.keys():
            del known.matches[removed]
        for peer, index in matches.items():
            before = known.matches.get(peer, 0)
            if index == before or peer in known.replaced:
                continue
            if index < before:
                self.violated(f"{server.name} counts less of {peer} than before in term {term}")
            known.matches[peer] = index
            other = self.servers[peer].engine
            if other is None or other.kernel is None or other.journal is None:
                continue
            log, first, others_first = other.journal, journal[0][1], other.journal[0][1]
            if other.kernel.term > term or index < first or index < others_first:
                continue
            durable = log.durable_index
            if durable < index or log[index - others_first][2] != journal[index - first][2]:
                self.violated(
                    f"{server.name} counts entry {index} of {peer} in term {term}, whose disk has {durable}"
                )

    def _leader_is_complete(self, server: Machine) -> None:
        assert server.engine is not None
        journal, kernel = server.engine.journal, server.engine.kernel
        assert journal is not None
        assert kernel is not None
        index = self.highest_committed
        if index < max(journal[0][1], 1):
            return
        expected = self.committed[index]
        if expected > kernel.term:
            return  # a leader of an older term, which nobody follows any more
        if kernel.last_index < index or shield.term_at(journal, index) != expected:
            self.violated(f"{server.name} leads term {kernel.term} without committed entry {index}")

    def _on_commit(self, server: Machine, first: int, last: int) -> None:
        assert server.engine is not None
        journal = server.engine.journal
        assert journal is not None
        begin = journal[0][1]
        for index in range(max(first, begin), last + 1):
            command, _, term = journal[index - begin]
            known = self.committed.get(index)
            if known is None:
                self.committed[index] = term
                if command[:1] == ENTRY_MEMBERS:
                    self.configurations.on_commit(index, command)
            elif known != term:
                self.violated(
                    f"{server.name} committed entry {index} of term {term}; it was of term {known}"
                )
        if last > max(self.highest_committed, FIRST_INDEX):
            self.highest_committed = last
            self._is_on_a_majority_of_disks(
                last,
                shield.term_at(journal, last),
                self._nodes[server.name].voters or self.configurations.of_log(journal),
            )

    def _is_on_a_majority_of_disks(
        self, index: int, term: int, voters: frozenset[str] = frozenset()
    ) -> None:
        """Or was. time 0: a node acknowledges the entry; time 1: its disk is lost; time 2: the leader hears of the acknowledgement.
        It counts, rightly: that node votes for nobody before it is admitted, and from then on the old disk counts no more (D37)."""
        count, voters = 0, voters or self.configurations.voters
        for name in sorted(voters):
            other, known = self.servers[name], self._nodes[name]
            count += (
                known.durable.has(index, term)
                if other.engine is None
                else _is_on_disk(other.engine, index, term)
            ) or known.lost.has(index, term)
        if 2 * count <= len(voters):
            self.violated(f"entry {index} of term {term} was committed with {count} copies on disk")

    # What is applied.

    def on_applied(self, server: Machine, index: int, state: tuple[Any, ...]) -> None:
        """The same entries and states everywhere."""
        if self.states.setdefault(index, state) != state:
            self.violated(f"{server.name} is in another state after entry {index} than others")

    def on_wait(self, origin: Origin, outcome: Outcome, now: int) -> None:
        """An outcome, where it is applied first: somebody begins to wait, or waits no more."""
        if isinstance(outcome, Queued):
            self.waiting_since[origin] = now
            return
        since = self.waiting_since.pop(origin, None)
        if since is not None and isinstance(outcome, Granted):
            self.waited_since[outcome.token] = since

    def on_grant(self, grant: Granted) -> None:
        """The first node that applies a grant."""
        if (wrong := self.pasts.wrong_in(grant)) is not None:
            self.violated(wrong)
        self._record_token(grant.token, grant.session, grant.keys)

    def on_redis_grant(self, event: EventRecord) -> None:
        """Record a lock of the Redis port, whose value stands for its session."""
        self.pasts.record_redis_grant(event.keys[0], event.token)
        self._record_token(event.token, f"{SESSION_PREFIX}{event.context}", event.keys)

    def _record_token(self, token: int, session: str, keys: tuple[str, ...]) -> None:
        known = self.tokens.get(token)
        if known is not None:
            if known != (session, keys):
                self.violated(f"token {token} was granted twice")
            return
        if token <= self.last_token:
            self.violated(f"token {token} was granted after {self.last_token}")
        self.last_token = token
        self.tokens[token] = session, keys


def _is_on_disk(engine: Engine, index: int, term: int) -> bool:
    """Whether a power loss would leave this entry, or a snapshot in its place."""
    journal = engine.journal
    if not journal:
        return False
    newest = None if engine.store is None else engine.store.newest
    if newest is not None and index <= newest.index:
        return True
    place = index - journal[0][1]
    return (
        index <= journal.durable_index and 0 <= place < len(journal) and journal[place][2] == term
    )


def _on_disk(engine: Engine, first: int) -> _Log:
    """What a power loss would leave of the log from this entry on."""
    journal = engine.journal
    if journal is None or not len(journal):
        return _Log()
    newest = None if engine.store is None else engine.store.newest
    first = max(first, journal[0][1])
    begin, end = first - journal[0][1], journal.durable_index + 1 - journal[0][1]
    terms = [term for _, _, term in journal[begin : max(end, begin)]]
    return _Log(first, terms, 0 if newest is None else newest.index)
