"""Tests that `SetLease` and `ReplaceHold` affect only the hold that their caller names."""

from __future__ import annotations

import pytest

from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.invariants import check_invariants
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    Entry,
    OpenSession,
    Operation,
    Origin,
    Release,
    ReplaceHold,
    SetLease,
)
from holdfast.table.outcomes import Granted, Queued, Refused, Renewed, TableOutcome


class Table:
    """A lock table driver that applies one operation per log entry."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.sequence = 0

    def ask(self, operation: Operation, elapsed_ms: int = 0) -> TableOutcome:
        self.sequence += 1
        origin = Origin("n1", 1, self.sequence)
        entry = Entry(1, elapsed_ms, ((origin, operation),), level=HIGHEST_LEVEL)
        outcomes = dict(self.machine.apply(entry))
        check_invariants(self.machine)
        return outcomes[origin]

    def pass_time(self, ms: int) -> None:
        while ms > 0:
            self.machine.apply(Entry(1, min(ms, 500), level=HIGHEST_LEVEL))
            ms -= 500

    def holder(self, key: str) -> str | None:
        holders = self.machine.lock(key).holders
        return holders[0].context if holders else None


@pytest.fixture
def table() -> Table:
    table = Table()
    table.pass_time(500)
    granted = table.ask(Acquire(("k",), "s1", 10_000, context="first"))
    assert isinstance(granted, Granted)
    assert granted.token == 1
    return table


@pytest.mark.parametrize("ttl_ms", [2_000, 30_000])
def test_set_lease_shortens_or_extends_lease(table: Table, ttl_ms: int) -> None:
    assert table.ask(SetLease("s1", 1, ttl_ms)) == Renewed(ttl_ms)
    table.pass_time(ttl_ms - 500)
    assert table.holder("k") == "first"
    table.pass_time(500)
    assert table.holder("k") is None


def test_set_lease_with_stale_deadline_is_refused(table: Table) -> None:
    deadline_ms = table.machine.state.sessions["s1"].deadline_ms
    assert isinstance(table.ask(SetLease("s1", 1, 20_000, deadline_ms)), Renewed)
    refused = table.ask(SetLease("s1", 1, 30_000, deadline_ms))
    assert isinstance(refused, Refused)
    assert refused.field == "deadline_ms"


def test_replacing_the_holder_gives_the_lock_to_the_new_session_ahead_of_waiters(
    table: Table,
) -> None:
    waiting = Acquire(("k",), "s2", 10_000, wait_ms=5_000, context="waits")
    assert isinstance(table.ask(waiting), Queued)
    granted = table.ask(ReplaceHold("s1", 1, "s3", 5_000, "owner", "second"))
    assert isinstance(granted, Granted)
    assert (granted.token, granted.keys, granted.remaining_ms) == (2, ("k",), 5_000)
    assert table.holder("k") == "second"
    table.ask(Release("s3", 2))
    assert table.holder("k") == "waits"


def test_invalid_lease_change_or_holder_replacement_is_refused_and_leaves_the_lock_unchanged(
    table: Table,
) -> None:
    for operation in (
        SetLease("s1", 7, 5_000),
        SetLease("s9", 1, 5_000),
        SetLease("s1", 1, 5),
        ReplaceHold("s1", 7, "s3", 5_000),
        ReplaceHold("s1", 1, "s1", 5_000),
        ReplaceHold("s1", 1, "", 5_000),
        ReplaceHold("s1", 1, "s3", 5_000, context="\n"),
    ):
        before = table.machine.lock("k")
        assert isinstance(table.ask(operation), Refused), operation
        assert table.machine.lock("k") == before


def test_lease_change_and_holder_replacement_are_refused_for_an_explicitly_opened_session(
    table: Table,
) -> None:
    table.ask(OpenSession("shared", 10_000))
    granted = table.ask(Acquire(("other",), "shared"))
    assert isinstance(granted, Granted)
    assert isinstance(table.ask(SetLease("shared", granted.token, 5_000)), Refused)
    assert isinstance(table.ask(ReplaceHold("shared", granted.token, "s3", 5_000)), Refused)


def test_only_the_former_holder_is_told_why_its_lock_ended(table: Table) -> None:
    table.ask(Release("s1", 1))
    for session, ended in (("s1", "released"), ("s2", None)):
        told = table.ask(SetLease(session, 1, 5_000))
        assert isinstance(told, Refused)
        assert told.ended == ended
