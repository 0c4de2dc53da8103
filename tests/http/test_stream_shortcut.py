"""The short way of ordinary entries of the stream leads where the long one does."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast import wire
from holdfast.protocol.problems import Problem
from holdfast.table import Limits
from holdfast.table.operations import Acquire, Release
from holdfast_coordinator.http.stream import frames

SESSION = "s" * 32
NUMBERS = st.sampled_from([-1, 0, 1, 77, wire.INTEGER_MAX, wire.INTEGER_MAX + 1])
TEXTS = st.one_of(
    st.text(max_size=6),
    st.sampled_from(["", "k", " k", "k ", "k\n", "k" * 300, "ä" * 200, "a\u200bb", "pay/1"]),
)
WAITS = st.sampled_from([0, 0, 0, -1, 5, wire.WAIT_MS_MAX, wire.WAIT_MS_MAX + 1])
ACQUIRES = st.builds(
    frames.AcquireEntry,
    call=st.just(1),
    session=st.just(SESSION),
    request_id=NUMBERS | TEXTS,
    names=TEXTS | st.lists(TEXTS, max_size=2),
    wait_ms=WAITS,
    settled=st.none() | NUMBERS,
    owner=st.none() | TEXTS,
    context=st.none() | TEXTS,
    mode=st.sampled_from(["exclusive", "exclusive", "shared"]),
    limit=st.none() | NUMBERS,
    on_unclean=st.sampled_from(["grant", "grant", "delay", "refuse"]),
    delay_ms=st.none() | NUMBERS,
    require_clean=st.booleans(),
)
PLAIN_ACQUIRES = st.builds(
    frames.AcquireEntry,
    call=st.just(1),
    session=st.just(SESSION),
    request_id=NUMBERS | TEXTS,
    names=TEXTS,
    wait_ms=WAITS,
    settled=st.none() | NUMBERS,
    context=st.none() | TEXTS,
)
RELEASES = st.builds(frames.ReleaseEntry, st.just(1), st.just(SESSION), NUMBERS)


def ordinary(entry):
    """What one entry becomes on its own."""
    [operation] = frames.ordinary([entry], {SESSION: (SESSION, None)}, Limits())
    return operation


@given(ACQUIRES | PLAIN_ACQUIRES | RELEASES)
def test_an_ordinary_entry_becomes_the_same_operation(entry):
    """And what would be refused is never ordinary."""
    operation = ordinary(entry)
    if operation is not None:
        assert operation == frames.operation_of(entry, Limits())


@pytest.mark.parametrize(
    "entry",
    [
        frames.AcquireEntry(1, SESSION, 7, "pay/1", settled=6, context="task"),
        frames.AcquireEntry(1, SESSION, 0, "k"),
        frames.AcquireEntry(1, SESSION, 7, "pay/1", wire.WAIT_MS_MAX),
        frames.ReleaseEntry(1, SESSION, 7),
    ],
)
def test_what_clients_send_most_is_ordinary(entry):
    assert ordinary(entry) == frames.operation_of(entry, Limits())


def test_a_wrong_token_is_left_to_the_long_way():
    entry = frames.ReleaseEntry(1, SESSION, 0)
    assert ordinary(entry) is None
    with pytest.raises(Problem, match="token"):
        frames.operation_of(entry, Limits())


def test_a_frame_has_both_kinds_and_each_session_its_id_in_the_table():
    entries = [
        frames.ReleaseEntry(1, "mine", 7),
        frames.ReleaseEntry(2, SESSION, 0),
        frames.ReleaseEntry(3, "another", 7),
        frames.RenewEntry(4, "mine"),
        frames.AcquireEntry(5, "mine", 1, "k"),
    ]
    first, *between, last = frames.ordinary(entries, {"mine": ("in the table", None)}, Limits())
    assert first == Release("in the table", 7)
    assert between == [None, None, None]
    assert last == Acquire(("k",), "in the table", request_id=1)
