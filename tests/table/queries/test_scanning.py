"""Tests that a page of a key listing is consistent even though it is computed in several steps."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    CloseSession,
    Complete,
    Entry,
    OpenSession,
    Operation,
    Origin,
    Release,
    Terms,
)
from holdfast.table.queries import scanning
from holdfast.table.queries.scanning import IN_USE, KeyPageScan, closed_key_filter

if TYPE_CHECKING:
    from collections.abc import Iterator

ALICE, BOB = "a" * 32, "b" * 32
PREFIXES = ("a", "b/", "d")
NAMES = [f"{first}{rest}" for first in "abcd" for rest in ("", "/", "/1", "0")]


class Table:
    def __init__(self) -> None:
        self.machine, self.sequence = Machine(Limits()), 0
        self.do(OpenSession(ALICE, 3_600_000))
        self.do(OpenSession(BOB, 3_600_000))

    def do(self, operation: Operation) -> None:
        self.sequence += 1
        self.machine.apply(Entry(1, 1, ((Origin("n1", 1, self.sequence), operation),)))


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scanning, "KEYS_PER_STEP", 3)


names = st.sampled_from(NAMES)
changes = st.one_of(
    st.builds(lambda key: Acquire((key,), ALICE), names),
    st.builds(lambda key: Acquire((key,), ALICE, terms=Terms("shared")), names),
    st.builds(lambda one, two: Acquire(tuple({one, two}), BOB, wait_ms=9_000), names, names),
    st.builds(lambda token: Release(ALICE, token), st.integers(1, 20)),
    st.builds(lambda token: Complete(ALICE, token, "r", 5_000), st.integers(1, 20)),
    st.just(CloseSession(BOB)),
)


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(
    before=st.lists(changes, max_size=25),
    meanwhile=st.lists(changes, max_size=8),
    limit=st.integers(1, 6),
    after=st.none() | names,
)
def test_paginated_listing_reflects_key_changes_made_while_it_was_being_computed(
    before: list[Operation], meanwhile: list[Operation], limit: int, after: str | None
) -> None:
    for kind in (IN_USE, closed_key_filter(None)):
        table = Table()
        for operation in before:
            table.do(operation)
        scan, coming = KeyPageScan(kind, PREFIXES, after, limit), iter(meanwhile)
        while not scan.step(table.machine.state):
            for operation in _next(coming):
                table.do(operation)
        state = table.machine.state
        there = [
            key
            for key in sorted(NAMES)
            if key > (after or "") and key.startswith(PREFIXES) and kind.has(state, key)
        ]
        assert len(scan.keys) <= limit
        if scan.following is None:
            assert scan.keys == there
        else:
            assert scan.keys == [key for key in there if key <= scan.following]


def _next(operations: Iterator[Operation]) -> list[Operation]:
    return [operation for operation, _ in zip(operations, range(1), strict=False)]


def test_pagination_lists_each_key_once_in_order() -> None:
    table = Table()
    for name in NAMES:
        table.do(Acquire((name,), ALICE))
    found: list[str] = []
    after = None
    while True:
        scan, steps = KeyPageScan(IN_USE, PREFIXES, after, 4), 1
        while not scan.step(table.machine.state):
            steps += 1
        assert steps <= len(PREFIXES) + 3
        found += scan.keys
        if (after := scan.following) is None:
            break
    assert found == [name for name in sorted(NAMES) if name.startswith(PREFIXES)]


def test_scan_restarts_after_snapshot_install() -> None:
    first, second = Table(), Table()
    for name in NAMES:
        first.do(Acquire((name,), ALICE))
    second.do(Acquire(("b/1",), ALICE))
    scan = KeyPageScan(IN_USE, PREFIXES, None, 100)
    assert not scan.step(first.machine.state)
    while not scan.step(second.machine.state):
        pass
    assert scan.keys == ["b/1"]


def test_pagination_skips_no_key_when_locks_are_released_during_the_scan() -> None:
    """A paged listing of locks must skip no key, even if all keys found for a page are released before it is returned.

    time 0: b/1, b/2 and b/3 are held, and the scan for the first page finds b/1 and b/2
    time 1: b/1 and b/2 are released, and d is acquired
    time 2: the page is empty but must end at b/2, so that the next page lists b/3
    """
    table = Table()
    for name in ("b/1", "b/2", "b/3"):
        table.do(Acquire((name,), ALICE))
    scan = KeyPageScan(IN_USE, ("b/", "d"), None, 1)
    assert not scan.step(table.machine.state)
    for operation in (Release(ALICE, 1), Release(ALICE, 2), Acquire(("d",), ALICE)):
        table.do(operation)
    while not scan.step(table.machine.state):
        pass
    assert (scan.keys, scan.following) == ([], "b/2")
    scan = KeyPageScan(IN_USE, PREFIXES, scan.following, 1)
    while not scan.step(table.machine.state):
        pass
    assert (scan.keys, scan.following) == (["b/3"], "b/3")
