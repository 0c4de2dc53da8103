"""Tests that a large log entry is applied in small steps, with the same result as in a single step."""

from __future__ import annotations

import pytest

from holdfast.table.containers.steps import STEPS_BEFORE_PAUSE
from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    CloseSession,
    Complete,
    Entry,
    ForceRelease,
    OpenSession,
    Operation,
    Origin,
    Release,
    Terms,
)
from holdfast.table.outcomes import TableOutcome

MANY = 3_000
HOLDER, WAITER = "h" * 32, "w" * 32
SHARED = Terms("shared")


class Log:
    """A lock table with a builder for log entries, which tests can apply to several tables for comparison."""

    def __init__(self) -> None:
        self.machine = Machine(Limits(request_ids_per_session_max=100_000))
        self.sequence = 0

    def entry(self, *operations: Operation, elapsed_ms: int = 0, boot: int = 1) -> Entry:
        addressed = []
        for operation in operations:
            self.sequence += 1
            addressed.append((Origin("n1", boot, self.sequence), operation))
        return Entry(1, elapsed_ms, tuple(addressed))

    def tell(self, *operations: Operation, elapsed_ms: int = 0) -> None:
        self.machine.apply(self.entry(*operations, elapsed_ms=elapsed_ms))


def holding(log: Log) -> None:
    log.tell(OpenSession(HOLDER, 1_000), OpenSession(WAITER, 60_000))
    log.tell(*(Acquire((f"k/{n}",), HOLDER, request_id=n) for n in range(MANY)))


def waited_for(log: Log, terms: Terms = SHARED) -> None:
    log.tell(OpenSession(HOLDER, 1_000), OpenSession(WAITER, 60_000), Acquire(("k",), HOLDER))
    log.tell(
        *(Acquire(("k",), WAITER, wait_ms=9_000, request_id=n, terms=terms) for n in range(MANY))
    )


def shared(log: Log) -> None:
    log.tell(OpenSession(HOLDER, 1_000))
    log.tell(*(Acquire(("k",), HOLDER, terms=SHARED) for _ in range(MANY)))


def sessions(log: Log) -> None:
    log.tell(*(OpenSession(f"{n:032}", 1_000) for n in range(MANY)))


def nameless(log: Log) -> None:
    log.tell(OpenSession(HOLDER, 1_000), Acquire(("k",), HOLDER))
    log.tell(*(Acquire(("k",), f"{n:032}", ttl_ms=1_000, wait_ms=9_000) for n in range(MANY)))


CASES = {
    "a session with many holds is closed": (holding, (CloseSession(HOLDER),), 0, 1),
    "a session with many holds expires": (holding, (), 500, 1),
    "many sessions expire at once": (sessions, (), 500, 1),
    "many readers are let in at once": (waited_for, (Release(HOLDER, 1),), 0, 1),
    "many waiters learn that the work is done": (
        waited_for,
        (Complete(HOLDER, 1, "done", 1_000),),
        0,
        1,
    ),
    "a session with many waiters is closed": (waited_for, (CloseSession(WAITER),), 0, 1),
    "many waits are settled": (waited_for, (Acquire(("j",), WAITER, settled=MANY),), 0, 1),
    "many readers are forced out": (shared, (ForceRelease("k", None, "r", "o"),), 0, 1),
    "a node starts again that had many callers": (nameless, (OpenSession(WAITER, 1_000),), 0, 2),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_large_entry_is_applied_in_bounded_steps_with_same_result(name: str) -> None:
    prepare, operations, elapsed_ms, boot = CASES[name]
    log = Log()
    prepare(log)
    if elapsed_ms:
        log.tell(elapsed_ms=500)
        assert log.machine.counts().sessions > 0
    if boot > 1:
        log.sequence = 0
    entry = log.entry(*operations, elapsed_ms=elapsed_ms, boot=boot)
    other = Machine.restore(log.machine.snapshot(), log.machine.state.limits)
    expected = other.apply(entry)

    totals = log.machine.state.totals
    outcomes: list[tuple[Origin, TableOutcome]] = []

    def done() -> tuple[int, int]:
        return len(outcomes), totals.grants + totals.releases + totals.expired_holds

    steps, most, before = 0, 0, done()
    for _ in log.machine.apply_in_steps(entry, outcomes):
        now = done()
        most = max(most, now[0] - before[0], now[1] - before[1])
        steps, before = steps + 1, now
    assert steps >= MANY - STEPS_BEFORE_PAUSE
    assert most <= 2 * STEPS_BEFORE_PAUSE
    assert outcomes == expected
    assert log.machine.state_hash() == other.state_hash()
    check_invariants(log.machine)
