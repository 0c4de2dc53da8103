"""Tests that the size of a refusal, and of a session's stored copy of it, does not grow with the number of holders."""

from __future__ import annotations

import pytest

from holdfast.table.formats.codec import encode_operation
from holdfast.table.formats.levels import BOUNDED_REFUSALS_LEVEL, HIGHEST_LEVEL
from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import REPORTED_CYCLE_EDGES_MAX, REPORTED_HOLDERS_MAX, Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    Entry,
    ForceRelease,
    ForceReleaseWithin,
    OpenSession,
    Operation,
    Origin,
    Terms,
)
from holdfast.table.outcomes import ForceReleased, Refused, TableOutcome
from holdfast_jepsen.doubles.entries import decode_operation

ALICE, BOB = "a" * 32, "b" * 32
SHARED = Terms("shared")
MANY = 3 * REPORTED_HOLDERS_MAX


class Table:
    def __init__(self, level: int = HIGHEST_LEVEL) -> None:
        self.machine, self.level, self.sequence = Machine(Limits()), level, 0
        self.ask(OpenSession(ALICE, 60_000), OpenSession(BOB, 60_000))

    def ask(self, *operations: Operation) -> list[TableOutcome]:
        origins = [Origin("n1", 1, self.sequence + n) for n in range(1, len(operations) + 1)]
        self.sequence += len(operations)
        entry = Entry(1, 0, tuple(zip(origins, operations, strict=True)), level=self.level)
        told = dict(self.machine.apply(entry))
        check_invariants(self.machine)
        return [told[origin] for origin in origins]


def refused(outcome: TableOutcome) -> Refused:
    assert isinstance(outcome, Refused)
    return outcome


@pytest.mark.parametrize("level", [BOUNDED_REFUSALS_LEVEL - 1, BOUNDED_REFUSALS_LEVEL])
def test_refused_acquire_lists_a_limited_number_of_holders_and_counts_the_rest(level: int) -> None:
    """A refused acquire lists only a limited number of the lock's holders, and counts the rest.

    While the cluster still uses a data format older than `BOUNDED_REFUSALS_LEVEL`, it must list them all as older versions
    do. Otherwise old and new nodes would reach different states.
    """
    table = Table(level)
    table.ask(*(Acquire(("k",), ALICE, terms=SHARED) for _ in range(MANY)))
    before = len(table.machine.snapshot())
    told = refused(table.ask(Acquire(("k",), BOB, request_id=1))[0])
    named = MANY if level < BOUNDED_REFUSALS_LEVEL else REPORTED_HOLDERS_MAX
    assert (len(told.holders), told.more_holders) == (named, MANY - named)
    assert [each.token for each in told.holders] == list(range(1, named + 1))
    assert refused(table.ask(Acquire(("k",), BOB, request_id=1))[0]) == told
    grown = len(table.machine.snapshot()) - before
    assert (grown < 100 * REPORTED_HOLDERS_MAX) == (level >= BOUNDED_REFUSALS_LEVEL)
    restored = Machine.restore(table.machine.snapshot())
    assert restored.state_hash() == table.machine.state_hash()


def test_lock_view_is_truncated_to_requested_length() -> None:
    table = Table()
    table.ask(*(Acquire(("k",), ALICE, terms=SHARED) for _ in range(MANY)))
    table.ask(*(Acquire(("k",), BOB, wait_ms=9_000) for _ in range(MANY)))
    whole, some = table.machine.lock("k"), table.machine.lock("k", 7)
    assert (len(whole.holders), len(whole.waiters)) == (MANY, MANY)
    assert (some.holders, some.waiters) == (whole.holders[:7], whole.waiters[:7])
    assert (some.more_holders, some.more_waiters) == (MANY - 7, MANY - 7)


def test_long_deadlock_cycle_is_reported_truncated() -> None:
    table = Table()
    names = [f"{n:032}" for n in range(MANY)]
    table.ask(*(OpenSession(name, 60_000) for name in names))
    table.ask(*(Acquire((f"k/{n}",), name, context="t") for n, name in enumerate(names)))
    waits = [Acquire((f"k/{n}",), names[n - 1], context="t", wait_ms=9_000) for n in range(MANY)]
    table.ask(*waits[1:])
    cycle = refused(table.ask(waits[0])[0]).cycle
    assert len(cycle) == REPORTED_CYCLE_EDGES_MAX
    assert (cycle[0].session, cycle[0].key) == (names[-1], "k/0")
    assert (cycle[-1].session, cycle[-1].key) == (names[-2], f"k/{MANY - 1}")


def test_a_force_release_is_confined_to_the_prefixes_that_it_names() -> None:
    table = Table()
    table.ask(
        Acquire(("pay/1",), ALICE, terms=SHARED),
        Acquire(("pay/1", "payroll/9"), BOB, terms=SHARED),
    )
    before = table.machine.counts()
    within = ForceReleaseWithin("pay/1", 1, "r", "o", ("pay/",))
    assert decode_operation(encode_operation(within)) == within
    assert refused(table.ask(within)[0]).code == "forbidden"
    assert table.machine.counts() == before
    wider = ForceReleaseWithin("pay/1", 1, "r", "o", ("pay/", "payroll/"))
    assert table.ask(wider) == [ForceReleased((2, 1), 3, ("payroll/9",))]
    assert table.ask(ForceRelease("pay/1", 1, "r", "o")) == [ForceReleased((1,), 3, is_repeat=True)]


def test_prefix_confined_force_release_is_refused_at_older_format_level() -> None:
    table = Table(BOUNDED_REFUSALS_LEVEL - 1)
    table.ask(Acquire(("pay/1",), ALICE))
    within = ForceReleaseWithin("pay/1", None, "r", "o", ("pay/",))
    assert refused(table.ask(within)[0]).code == "bad_request"
    assert table.machine.is_key_held_by_token("pay/1", 1)
