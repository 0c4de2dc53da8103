"""The record of what a whole cluster has appended, committed and voted for, which no crash erases."""

from __future__ import annotations

import enum
import zlib
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core import messages
from holdfast_coordinator.raft.membership.configuration import Configuration, initial_configuration

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping


class Violation(AssertionError):
    """Raised when a Raft node breaks a safety, timing or liveness rule. The message starts with the rule's name."""


class Situation(enum.Enum):
    """A Raft event or state that tests must reach to exercise the safety rules, such as a split vote. Occurrences are counted."""

    ELECTION = enum.auto()
    SPLIT_VOTE = enum.auto()
    ELECTION_BACKOFF = enum.auto()
    TWO_LEADERS_OF_DIFFERENT_TERMS = enum.auto()
    RESUMED_LEADERSHIP = enum.auto()
    RESUMED_BELOW_A_HIGHER_TERM = enum.auto()
    LATE_ACK_IN_A_LATER_TERM = enum.auto()
    OLD_ACK_AT_REELECTED_LEADER = enum.auto()
    REPEATED_VOTE = enum.auto()
    TERM_ADOPTED_WITHOUT_VOTE = enum.auto()
    TRANSFER = enum.auto()
    SLOW_DISK_TRANSFER = enum.auto()
    POWER_CUT_IN_SYNC = enum.auto()
    WRITE_IN_FLIGHT_LOST = enum.auto()
    WRITE_IN_FLIGHT_LANDED = enum.auto()
    NEW_TERM_IN_WRITE = enum.auto()
    TRUNCATION_IN_WRITE = enum.auto()
    COMPACTION_IN_WRITE = enum.auto()
    SNAPSHOT_INSTALLED_IN_WRITE = enum.auto()
    BLOCKED_BY_WRITE = enum.auto()
    COMMIT_WITHOUT_LEADER = enum.auto()
    TRUNCATED_LOG = enum.auto()
    COMMIT_BY_LATER_TERM = enum.auto()
    FULL_WINDOW = enum.auto()
    FULL_SEND_BUFFER = enum.auto()
    SNAPSHOT_INSTALLED = enum.auto()
    VOTERS_CHANGED = enum.auto()
    MEMBERSHIP_REVERTED = enum.auto()
    VOTE_OF_ADMITTED_DIRECTORY = enum.auto()
    ROLLBACK_DETECTED = enum.auto()


@dataclass(slots=True, eq=False, repr=False)
class Prefix:
    """A Raft log from its start up to one entry. By the log matching property, that entry's index and term identify the whole log.

    Attributes:
        index: The index of the last entry.
        term: The term of the last entry.
        command: The command of the last entry.
        before: The log without the last entry, or None for the entry that every log starts with.
        state: A checksum of the application's entries, which equals the test application's state after it has applied them.
        membership: The latest membership in the log.
        admitted: For each node whose disk was replaced, the index of the latest entry that readmits it, and its new directory id.
    """

    index: int
    term: int
    command: bytes
    before: Prefix | None
    state: int
    membership: Configuration
    admitted: Mapping[str, tuple[int, str]]

    def extend(self, command: bytes, term: int) -> Prefix:
        """Return this log with one more entry."""
        index, state = self.index + 1, self.state
        membership, admitted = self.membership, self.admitted
        if command[:1] == messages.ENTRY_APPLICATION:
            state = zlib.crc32(command[1:], state)
        elif command[:1] == messages.ENTRY_MEMBERS:
            membership = messages.decode_members_entry(index, command)
        elif command[:1] == messages.ENTRY_ADMIT:
            name, directory = messages.decode_admit_entry(command)
            admitted = {**admitted, name: (index, directory)}
        return Prefix(index, term, command, self, state, membership, admitted)

    def up_to(self, index: int) -> Prefix:
        """Return this log without the entries after `index`."""
        prefix = self
        while prefix.index > index and prefix.before is not None:
            prefix = prefix.before
        return prefix

    def contains(self, other: Prefix) -> bool:
        """Return whether this log starts with `other`."""
        return self.up_to(other.index) is other

    def __repr__(self) -> str:
        return f"entry {self.index} of term {self.term}"


class History:
    """Every log, leader and vote that has existed in one cluster."""

    def __init__(self, founders: Iterable[str]) -> None:
        first = Prefix(1, 0, messages.ENTRY_NO_OP, None, 0, initial_configuration(founders), {})
        self.prefixes = {(1, 0): first}
        """Every log that a node has had, by the index and term of its last entry."""
        self.newest_of_term = {0: first}
        """The longest log of each term's leader."""
        self.committed = first
        self._committed_by_term = {-1: first}
        self.commit_terms = [0, 0]
        """By log index, the term of the leader that first committed the entry."""
        self.leaders: dict[int, str] = {}
        self.candidates: Counter[int] = Counter()
        """The number of candidates in each term."""
        self.votes: dict[tuple[str, int], str] = {}
        """The candidate that each data directory has voted for in each term."""
        self.acknowledged: Counter[tuple[str, int]] = Counter()
        """The last index that each data directory has acknowledged in each term."""
        self.situations: Counter[Situation] = Counter()

    def record_entry(self, log: Prefix, command: bytes, index: int, term: int) -> Prefix:
        """Record that a node appends an entry to `log`, and return the longer log. Raise `Violation` if log matching fails."""
        known = self.prefixes.get((index, term))
        if known is None and index == log.index + 1 and term >= log.term:
            known = log.extend(command, term)
            self.prefixes[index, term] = self.newest_of_term[term] = known
        if known is None or known.before is not log or known.command != command:
            raise Violation(f"log matching: logs differ up to entry {index} of term {term}")
        return known

    def record_commit(self, log: Prefix, term: int) -> None:
        """Record that `log` was committed in `term`. Raise `Violation` unless it extends the previously committed log."""
        committed = self.committed
        if not log.contains(committed):
            raise Violation(f"state machine safety: {log} is committed without {committed}")
        if log.up_to(committed.index + 1).term < term:
            self.situations[Situation.COMMIT_BY_LATER_TERM] += 1
        if log.membership.voters != committed.membership.voters:
            self.situations[Situation.VOTERS_CHANGED] += 1
        self.commit_terms += [term] * (log.index - committed.index)
        self.committed = self._committed_by_term[term] = log

    def committed_before(self, term: int) -> Prefix:
        """Return the log that the leaders of the terms before `term` have committed."""
        return next(log for by, log in reversed(self._committed_by_term.items()) if by < term)
