"""Tests of how a follower compares an append with its log, and how the leader handles the response."""

from __future__ import annotations

import pytest

from holdfast_coordinator.raft.core.message_filter import (
    LogMismatch,
    NewEntries,
    NoNewEntries,
    VoteTally,
    compare_append_with_log,
    next_index_after_rejection,
)
from holdfast_coordinator.raft.core.messages import Ack, Append
from holdfast_coordinator.raft.errors import EngineFailure


def log(first: int, *terms: int) -> list[tuple[bytes, int, int]]:
    """Return log entries with the given terms, starting at index `first`."""
    return [(b"%d" % term, first + place, term) for place, term in enumerate(terms)]


def append(prev: int, prev_term: int, *terms: int) -> Append:
    """Return an append from a leader in term 9, with entries of the given terms after index `prev`."""
    return Append(9, 0, prev, prev_term, 1, tuple((term, b"%d" % term) for term in terms))


LOG = log(5, 1, 1, 3, 3, 3)
"""Entries 5 to 9; what was before them is in a snapshot."""


@pytest.mark.parametrize(
    ("message", "plan"),
    [
        # It does not connect: the leader goes on behind the end.
        (append(10, 3), LogMismatch(10)),
        (append(9, 3), NoNewEntries(9)),
        # All of it is there, or a part of it, or it is in the snapshot.
        (append(5, 1, 1, 3), NoNewEntries(7)),
        (append(3, 1, 1, 1), NoNewEntries(5)),
        (append(2, 0, 1), NoNewEntries(3)),
        # New entries behind the end.
        (append(9, 3, 4), NewEntries(9, 3, [(b"4", 10, 4)], 10)),
        (append(8, 3, 3, 4, 4), NewEntries(9, 3, [(b"4", 10, 4), (b"4", 11, 4)], 11)),
        (append(3, 1, 1, 1, 1, 3, 3, 3, 5), NewEntries(9, 3, [(b"5", 10, 5)], 10)),
        # A conflict: from the first entry that differs.
        (append(6, 1, 3, 4, 4), NewEntries(7, 3, [(b"4", 8, 4), (b"4", 9, 4)], 9)),
        (append(6, 1, 2), NewEntries(6, 1, [(b"2", 7, 2)], 7)),
        # The entry before it differs: one term back, to where that begins.
        (append(9, 4), LogMismatch(7)),
        (append(8, 2), LogMismatch(7)),
        (append(6, 2), LogMismatch(6)),
    ],
)
def test_follower_takes_only_missing_and_conflicting_entries_from_an_append(
    message: Append, plan: object
) -> None:
    assert compare_append_with_log(message, LOG, 5) == plan


def test_append_whose_prev_term_differs_from_the_first_log_entry_is_a_mismatch() -> None:
    assert compare_append_with_log(append(5, 2), LOG, 4) == LogMismatch(6)
    assert compare_append_with_log(append(5, 1), LOG, 4) == NoNewEntries(5)
    assert compare_append_with_log(append(6, 2), log(5, 1, 1), 4) == LogMismatch(6)


@pytest.mark.parametrize("message", [append(7, 2), append(6, 1, 4), append(5, 1, 1, 4)])
def test_append_conflicting_with_committed_entry_stops_node(message: Append) -> None:
    assert not isinstance(compare_append_with_log(message, LOG, 6), NoNewEntries)
    with pytest.raises(EngineFailure, match="contradicts entry 7, which is committed here"):
        compare_append_with_log(message, LOG, 7)


@pytest.mark.parametrize(
    ("wanted", "match", "following"),
    [(8, 3, 8), (3, 6, 7), (6, 6, 7), (1, 0, 2), (99, 3, 11), (11, 3, 11)],
)
def test_next_index_after_a_rejection_is_clamped_between_match_index_and_log_end(
    wanted: int, match: int, following: int
) -> None:
    assert next_index_after_rejection(Ack(1, wanted, False, True, 1), match, 10) == following


def test_vote_tally_resets_in_new_term() -> None:
    voters = VoteTally()
    assert voters.voter_names(-1) == frozenset()
    assert [voters.record_vote(3, name) for name in ("a", "b", "a")] == [True, True, False]
    assert (voters.voter_names(3), voters.voter_names(2)) == ({"a", "b"}, frozenset())
    assert voters.record_vote(4, "a")
    assert (voters.voter_names(4), voters.voter_names(3)) == ({"a"}, frozenset())


def test_append_right_after_the_last_committed_entry_is_accepted() -> None:
    with pytest.raises(EngineFailure, match="contradicts entry 9"):
        compare_append_with_log(append(8, 3, 4), LOG, 9)
    assert compare_append_with_log(append(9, 3, 4), LOG, 9) == NewEntries(9, 3, [(b"4", 10, 4)], 10)
