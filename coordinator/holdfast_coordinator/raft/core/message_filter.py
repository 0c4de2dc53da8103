"""Checks that remove the unsafe parts of Raft messages before pysyncobj sees them.

Raft stays safe when a message is dropped, delayed, split or replaced by a strictly weaker one. Every check here does
one of those things, and none performs I/O.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from holdfast_coordinator.raft.errors import EngineFailure

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast_coordinator.raft.core.messages import Ack, Append


class Log(Protocol):
    """Read-only view of the Raft log as a sequence of (command, index, term)."""

    def __len__(self) -> int: ...

    def __getitem__(self, position: int, /) -> tuple[bytes, int, int]: ...


def last_index(log: Log) -> int:
    """Return the index of the last log entry; pysyncobj never leaves a log empty."""
    return log[-1][1]


def has_entry(log: Log, index: int, term: int) -> bool:
    """Return whether the log contains the entry with this index and term."""
    return log[0][1] <= index <= last_index(log) and term_at(log, index) == term


def term_at(log: Log, index: int) -> int:
    """Return the term of the entry at `index`, which must be in the log."""
    return log[index - log[0][1]][2]


@dataclass(frozen=True, slots=True)
class LogMismatch:
    """Result for an append that does not match the local log: the leader must retry from `next_index`."""

    next_index: int


@dataclass(frozen=True, slots=True)
class NoNewEntries:
    """Result for an append with no new entries: the local log already matches up to index `verified`."""

    verified: int


@dataclass(frozen=True, slots=True)
class NewEntries:
    """Result for an append with new entries, which follow the last entry that matches the local log."""

    prev_index: int
    prev_term: int
    entries: Sequence[tuple[bytes, int, int]]
    verified: int


def compare_append_with_log(
    append: Append, log: Log, commit_index: int
) -> LogMismatch | NoNewEntries | NewEntries:
    """Compare an AppendEntries message with the local log, and keep only missing or conflicting entries.

    pysyncobj truncates its log after `prev_index` even without a conflict. If two copies of a backlog are in flight,
    the second removes acknowledged entries (D2):

        time 0  the leader counts the acknowledged entries and responds to its clients
        time 1  this node receives the first batch of the second copy and truncates its log
        time 2  the leader dies
        time 3  this node is elected without those entries

    Raises:
        EngineFailure: The append contradicts a committed entry. Safety is already lost, and continuing would hide that.
    """
    first, last = log[0][1], last_index(log)
    if append.prev_index > last:
        return LogMismatch(last + 1)
    if append.prev_index >= first and term_at(log, append.prev_index) != append.prev_term:
        _check_not_committed(append.prev_index, commit_index)
        return LogMismatch(_first_uncommitted_index_of_term(log, append.prev_index, commit_index))
    verified = append.prev_index + len(append.entries)
    prev_term = append.prev_term
    for offset, (term, _) in enumerate(append.entries):
        index = append.prev_index + 1 + offset
        if index < first:
            prev_term = term
            continue
        if index > last or term_at(log, index) != term:
            if index <= last:
                _check_not_committed(index, commit_index)
            fresh = [
                (command, append.prev_index + 1 + position, entry_term)
                for position, (entry_term, command) in enumerate(append.entries[offset:], offset)
            ]
            return NewEntries(index - 1, prev_term, fresh, verified)
        prev_term = term
    return NoNewEntries(verified)


def _check_not_committed(index: int, commit_index: int) -> None:
    if index <= commit_index:
        raise EngineFailure(
            f"the leader's log contradicts entry {index}, which is committed here (up to "
            f"{commit_index}); a disk has lost or changed data that a majority relied on"
        )


def _first_uncommitted_index_of_term(log: Log, index: int, commit_index: int) -> int:
    """Return the first uncommitted index in the term of entry `index`.

    The leader retries from there, and so backtracks by a whole term instead of one entry (D22).
    """
    term = term_at(log, index)
    floor = max(commit_index + 1, log[0][1] + 1)
    while index > floor and term_at(log, index - 1) == term:
        index -= 1
    return max(index, floor)


def next_index_after_rejection(ack: Ack, match_index: int, last: int) -> int:
    """Return the index to resend from after a rejected append: above the match index, and at most `last + 1`."""
    return min(max(ack.next_index, match_index + 1, 2), last + 1)


def is_candidate_up_to_date(log: Log, index: int, term: int) -> bool:
    """Return whether a candidate's log is at least as up to date as the local one (Raft paper, 5.4.1)."""
    return (term, index) >= (log[-1][2], log[-1][1])


class VoteTally:
    """The set of nodes that voted in a term, which keeps pysyncobj from counting a duplicate vote."""

    def __init__(self) -> None:
        self._term = -1
        self._names: set[str] = set()

    def record_vote(self, term: int, name: str) -> bool:
        """Record a vote, and return whether it is the first from node `name` in `term`."""
        if term != self._term:
            self._term, self._names = term, set()
        if name in self._names:
            return False
        self._names.add(name)
        return True

    def voter_names(self, term: int) -> frozenset[str]:
        """Return the names of the nodes that voted in `term`."""
        return frozenset(self._names if term == self._term else ())
