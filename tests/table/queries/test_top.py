"""Tests of the incremental searches for the most contended locks, the top sessions, and wait chains."""

from __future__ import annotations

from itertools import pairwise

import pytest

from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    CloseSession,
    Entry,
    OpenSession,
    Operation,
    Origin,
    Release,
)
from holdfast.table.queries.top import (
    CHAIN_LINKS_MAX,
    HolderWaitLink,
    TopKeysSearch,
    TopSessionsSearch,
    trace_wait_chain,
)
from holdfast.table.queries.views import permit_all_keys

ALICE, BOB, CAROL = "a" * 32, "b" * 32, "c" * 32
WAIT = 30_000


class Table:
    def __init__(self) -> None:
        self.machine, self.sequence = Machine(Limits()), 0
        for name in (ALICE, BOB, CAROL):
            self.do(OpenSession(name, 3_600_000, owner=name[0]))

    def do(self, *operations: Operation) -> None:
        for operation in operations:
            self.sequence += 1
            self.machine.apply(Entry(1, 1, ((Origin("n1", 1, self.sequence), operation),)))


@pytest.fixture
def table() -> Table:
    return Table()


def keys(table: Table, search: TopKeysSearch) -> list[str]:
    while not search.step(table.machine.state):
        pass
    return search.keys


def trace(
    table: Table, key: str, changes: dict[int, list[Operation]] | None = None
) -> tuple[list[HolderWaitLink], bool]:
    """Trace a wait chain, and apply `changes` at the pauses with their numbers."""
    steps = trace_wait_chain(table.machine.state, key, permit_all_keys)
    for pause in range(1_000):
        try:
            next(steps)
        except StopIteration as end:
            links, is_cycle = end.value
            return links, is_cycle
        table.do(*(changes or {}).get(pause, ()))
    pytest.fail("the search does not end")


def test_top_locks_are_sorted_by_queue_length_and_then_by_age(table: Table) -> None:
    table.do(*(Acquire((key,), ALICE) for key in ("old", "one", "also one", "two", "x/young")))
    table.do(Acquire(("one",), BOB, wait_ms=WAIT), Acquire(("also one",), BOB, wait_ms=WAIT))
    table.do(Acquire(("two",), BOB, wait_ms=WAIT), Acquire(("two",), CAROL, wait_ms=WAIT))
    for per_step in (1, 2, 100):
        every = ["two", "one", "also one", "old", "x/young"]
        assert (
            keys(table, TopKeysSearch("waiters", ("",), 10, per_step, permits=permit_all_keys))
            == every
        )
        assert (
            keys(table, TopKeysSearch("waiters", ("",), 2, per_step, permits=permit_all_keys))
            == every[:2]
        )
        assert keys(table, TopKeysSearch("held", ("",), 2, per_step, permits=permit_all_keys)) == [
            "old",
            "one",
        ]
        assert keys(
            table, TopKeysSearch("waiters", ("x/", "tw"), 10, per_step, permits=permit_all_keys)
        ) == [
            "two",
            "x/young",
        ]


def test_top_locks_listing_omits_a_lock_released_while_the_listing_is_computed(
    table: Table,
) -> None:
    table.do(*(Acquire((f"{number}",), ALICE) for number in range(5)))
    search = TopKeysSearch("waiters", ("",), 10, 2, permits=permit_all_keys)
    assert not search.step(table.machine.state)
    table.do(Release(ALICE, 2), Acquire(("later",), ALICE))
    assert keys(table, search) == ["0", "2", "3", "4", "later"]


def test_top_locks_search_restarts_after_a_snapshot_install(table: Table) -> None:
    table.do(*(Acquire((f"{number}",), ALICE) for number in range(5)))
    search, other = TopKeysSearch("held", ("",), 10, 2, permits=permit_all_keys), Table()
    assert not search.step(table.machine.state)
    other.do(Acquire(("b",), ALICE))
    assert keys(other, search) == ["b"]


def test_top_sessions_lists_holders_first_then_waiters_then_idle_sessions(table: Table) -> None:
    table.do(Acquire(("k",), CAROL), Acquire(("j",), CAROL), Acquire(("k",), BOB, wait_ms=WAIT))
    search = TopSessionsSearch(lambda session: True, 10, 2, permits=permit_all_keys)
    while not search.step(table.machine.state):
        pass
    assert list(search.found) == [CAROL, BOB, ALICE]


def test_top_sessions_does_not_rank_a_session_by_a_key_that_the_caller_may_not_read(table):
    table.do(Acquire(("secret",), BOB), Acquire(("k",), CAROL))
    search = TopSessionsSearch(lambda session: True, 10, 2, permits=lambda key: key == "k")
    while not search.step(table.machine.state):
        pass
    assert list(search.found) == [CAROL, ALICE, BOB]


def test_a_wait_chain_ends_at_the_holder_who_waits_for_nothing(table: Table) -> None:
    table.do(Acquire(("a",), ALICE, context="1"), Acquire(("b",), BOB), Acquire(("c",), CAROL))
    table.do(Acquire(("b",), ALICE, context="1", wait_ms=WAIT), Acquire(("c",), BOB, wait_ms=WAIT))
    table.do(Acquire(("other",), ALICE, context="2"))
    links, is_cycle = trace(table, "a")
    assert [link.key for link in links] == ["a", "b", "c"]
    assert [link.waiter is None for link in links] == [False, False, True]
    assert not is_cycle
    links, _ = trace(table, "other")
    assert [link.waiter for link in links] == [None]
    assert trace(table, "free") == ([], False)


def test_cyclic_wait_chain_is_reported_once(table: Table) -> None:
    """Tracing who waits for whom must end and report a cycle when two clients wait for each other's locks.

    The test can create this deadlock because deadlock detection ignores requests that have no `context` field.
    """
    table.do(Acquire(("a",), ALICE), Acquire(("b",), BOB))
    table.do(Acquire(("b",), ALICE, wait_ms=WAIT), Acquire(("a",), BOB, wait_ms=WAIT))
    links, is_cycle = trace(table, "a")
    assert ([link.key for link in links], is_cycle) == (["a", "b"], True)
    table.do(CloseSession(BOB))
    links, is_cycle = trace(table, "a")
    assert ([link.key for link in links], is_cycle) == (["a"], False)


@pytest.mark.parametrize("pause", range(4))
@pytest.mark.parametrize(
    "change", [Release(ALICE, 1), Release(BOB, 2), CloseSession(ALICE), CloseSession(BOB)]
)
def test_cycle_that_ends_during_the_search_is_not_reported(
    table: Table, pause: int, change: Operation
) -> None:
    table.do(Acquire(("a",), ALICE), Acquire(("b",), BOB))
    table.do(Acquire(("b",), ALICE, wait_ms=WAIT), Acquire(("a",), BOB, wait_ms=WAIT))
    links, is_cycle = trace(table, "a", {pause: [change]})
    assert [link.hold.token for link in links] in ([1], [1, 2])
    assert not is_cycle


def test_waits_that_never_existed_together_form_no_cycle(table: Table) -> None:
    table.do(Acquire(("a",), ALICE), Acquire(("b",), BOB), Acquire(("c",), CAROL))
    table.do(Acquire(("b",), ALICE, wait_ms=2), Acquire(("c",), BOB, wait_ms=WAIT))
    # The first wait times out in the entry that queues the last.
    links, is_cycle = trace(table, "a", {2: [Acquire(("a",), CAROL, wait_ms=WAIT)]})
    assert ([link.key for link in links], is_cycle) == (["a", "b", "c"], False)


def test_long_wait_chain_is_truncated(table: Table) -> None:
    names = [f"{number:032}" for number in range(CHAIN_LINKS_MAX + 5)]
    table.do(*(OpenSession(name, 3_600_000) for name in names))
    table.do(*(Acquire((name,), name) for name in names))
    table.do(*(Acquire((after,), name, wait_ms=WAIT) for name, after in pairwise(names)))
    links, is_cycle = trace(table, names[0])
    assert (len(links), is_cycle) == (CHAIN_LINKS_MAX, False)


def test_session_listing_returns_only_matching_sessions(table: Table) -> None:
    table.do(Acquire(("k",), ALICE), Acquire(("k",), BOB, wait_ms=WAIT))
    for owner in "abc":
        search = TopSessionsSearch(
            lambda session, owner=owner: session.owner == owner,  # type: ignore[misc]
            9,
            permits=permit_all_keys,
        )
        while not search.step(table.machine.state):
            pass
        assert list(search.found) == [owner * 32]
