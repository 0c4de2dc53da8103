"""Minimal regression tests for lock table defects that the reference model found."""

from __future__ import annotations

from collections.abc import Iterator

from holdfast import wire
from holdfast.table.formats.levels import DOUBT_DETAILS_LEVEL, STORED_RECORDS_LEVEL
from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Cancel,
    Checkpoint,
    Complete,
    Entry,
    ForceRelease,
    OpenSession,
    Operation,
    Origin,
    Release,
    RenewSession,
    Resolve,
    Terms,
)
from holdfast.table.outcomes import (
    Completed,
    ForceReleased,
    Granted,
    Refused,
    Renewed,
    TableOutcome,
)
from holdfast_jepsen.doubles.memory_record_store import MemoryRecordStore


def answers(machine: Machine, *operations: Operation) -> Iterator[TableOutcome]:
    """Apply each operation in its own log entry, check the invariants, and yield the operation's outcome."""
    for operation in operations:
        origin = Origin("n1", 1, machine.last_sequence("n1", 1) + 1)
        outcomes = machine.apply(Entry(1, 0, ((origin, operation),)))
        check_invariants(machine)
        yield next(outcome for to, outcome in outcomes if to == origin)


def ask(machine: Machine, *operations: Operation) -> TableOutcome:
    *_, last = answers(machine, *operations)
    return last


def test_retried_force_release_returns_the_same_result_after_the_next_holder_released() -> None:
    """An operator who lost the response to a force-release must get the same result on retry, not a refusal."""
    machine = Machine()
    first = ask(
        machine,
        OpenSession("a", 9_000),
        Acquire(("k", "j"), "a"),
        ForceRelease("k", 1, "hung", "olga"),
    )
    assert first == ForceReleased((1,), 2)
    ask(machine, Acquire(("k",), "a"), Release("a", 3))
    for each in (machine, Machine.restore(machine.snapshot())):
        assert ask(each, ForceRelease("k", 1, "hung", "olga")) == first
        assert ask(each, ForceRelease("j", 1, "hung", "olga")) == first
        other = ask(each, ForceRelease("other", 1, "hung", "olga"))
        assert isinstance(other, Refused)
        assert other.code == "not_held"


def test_stored_result_of_a_multi_key_lock_is_kept_until_an_operator_clears_all_its_keys() -> None:
    machine = Machine()
    complete = Complete("a", 1, "result", 5_000)
    ask(machine, OpenSession("a", 9_000), Acquire(("k", "j"), "a"), complete)
    ask(machine, Resolve("k", 1, "looked", "olga"))
    restored = Machine.restore(machine.snapshot())
    for each in (machine, restored):
        assert ask(each, complete) == Completed(1, 5_000)
        other = ask(each, Complete("a", 1, "another", 5_000))
        assert isinstance(other, Refused)
        assert other.code == "conflict"
        ask(each, Resolve("j", 1, "looked", "olga"))
        assert ask(each, complete) == Completed(1, 0)
    assert machine.state_hash() == restored.state_hash()


def test_renewals_stop_reporting_a_force_released_token_once_the_former_holder_releases_it() -> (
    None
):
    """A client's lease renewals report a force-released lock until the client releases that lock itself.

    This must work even if the node has already dropped its history entry of the force-release, as `endings_max=1` forces.
    """
    machine = Machine(Limits(endings_max=1))
    ask(
        machine,
        OpenSession("a", 9_000),
        Acquire(("k",), "a"),
        ForceRelease("k", 1, "hung", "olga"),
        Acquire(("k",), "a"),
        Release("a", 3),
    )
    assert ask(machine, RenewSession("a")) == Renewed(9_000, (1,))
    released = ask(machine, Release("a", 1))
    assert isinstance(released, Refused)
    assert (released.code, released.ended) == ("not_held", "forced")
    assert ask(machine, RenewSession("a")) == Renewed(9_000)


def test_grant_carries_no_progress_notes_when_only_other_keys_have_them() -> None:
    machine = Machine()
    ask(machine, OpenSession("a", 9_000), Acquire(("k",), "a"), Checkpoint("a", 1, "half"))
    granted = ask(machine, Acquire(("other",), "a", terms=Terms("shared")))
    assert isinstance(granted, Granted)
    assert granted.checkpoints == ()


def test_restored_replica_agrees_after_the_level_rises_over_a_cancelled_recovery() -> None:
    """A running node and one loaded from a snapshot must have the same state after a data format upgrade.

    Here a retry of work with an unknown outcome was cancelled, so both the key and the cancelled request describe that
    outcome. The upgrade must add its new fields only to the key's description.
    """
    machine, terms = Machine(), Terms(attempt=Attempt("k", "d1", recover=True))
    machine.apply(Entry(1, 0, level=STORED_RECORDS_LEVEL))
    ask(machine, OpenSession("a", 9_000), Acquire(("k",), "a", terms=terms), Release("a", 1))
    ask(machine, Acquire(("k",), "a", request_id=1, terms=terms), Cancel("a", 1))
    restored = Machine.restore(machine.snapshot())
    for each in (machine, restored):
        each.apply(Entry(1, 0, level=DOUBT_DETAILS_LEVEL))
        assert each.closure("k").doubt is not None
    assert machine.snapshot() == restored.snapshot()


def test_listing_of_declined_keys_includes_those_in_the_store() -> None:
    machine = Machine()
    machine.apply(Entry(1, 0, level=DOUBT_DETAILS_LEVEL))
    declined = Complete("a", 1, wire.build_error_result("CardDeclined"), 5_000)
    ask(machine, OpenSession("a", 9_000), Acquire(("k",), "a"), declined)
    ask(machine, Acquire(("paid",), "a"), Complete("a", 2, "result", 5_000))
    machine.state.records.expects_store = True
    machine.attach_store(MemoryRecordStore.build(machine.state.records))
    page, _ = machine.closures("", "declined", None, 10)
    assert [(each.key, each.by) for each in page] == [("k", "declined")]
