"""Tests that the lock table's invariant check detects each kind of corruption and names it in its message."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from holdfast.table.containers.swept_heap import LazyDeletionHeap
from holdfast.table.entities import Closure, DoubtDetails, Hold, SharedHoldGroup, VerificationPeriod
from holdfast.table.formats.levels import DOUBT_DETAILS_LEVEL
from holdfast.table.invariants import InvariantViolation, check_invariants
from holdfast.table.limits.definitions import Limits, Quota
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Checkpoint,
    Complete,
    Entry,
    ForceRelease,
    MarkAttempt,
    OpenSession,
    Operation,
    Origin,
    Release,
    Terms,
)
from holdfast.table.outcomes import Refused, StoredCheckpoint
from holdfast.table.state import State

LIMITS = Limits(quotas=(Quota(prefix="", holds=100, waiters=100), Quota(owner="o", sessions=9)))


def sound() -> Machine:
    """Return a valid lock table with varied state: holds 1 to 4 active, 5 force-released, 7 completed, and two waiters."""
    machine = Machine(LIMITS)
    shared = Terms("shared")
    operations: tuple[Operation, ...] = (
        OpenSession("a", 60_000, "o"),
        OpenSession("b", 60_000),
        Acquire(("k", "l"), "a", context="t", request_id=1),
        Acquire(("m",), "a"),
        Acquire(("p",), "a", terms=shared, context="t"),
        Acquire(("p",), "b", terms=shared),
        Acquire(("doubt",), "b", terms=Terms(on_unclean="refuse")),
        ForceRelease("doubt", None, "why", "olga"),
        Acquire(("done",), "b"),
        Complete("b", 7, "result", 5_000),
        Checkpoint("a", 2, "note"),
        Acquire(("k", "p"), "b", wait_ms=9_000, request_id=2),
        Acquire(("k",), "i", ttl_ms=9_000, wait_ms=9_000),
    )
    addressed = tuple((Origin("n1", 1, n), op) for n, op in enumerate(operations, 1))
    for _, outcome in machine.apply(Entry(1, 0, addressed)):
        assert not isinstance(outcome, Refused)
    check_invariants(machine)
    return machine


def phase(state: State) -> SharedHoldGroup:
    stands = state.occupants["p"]
    assert isinstance(stands, SharedHoldGroup)
    return stands


def moved(state: State) -> None:
    state.holds[2].keys = ("k",)


def two_on_a_key(state: State) -> None:
    state.occupants["k"] = state.holds[2]


def empty_phase(state: State) -> None:
    state.occupants["q"] = SharedHoldGroup(1, None)


def too_many_permits(state: State) -> None:
    stands = phase(state)
    stands.limit = 1
    for hold in stands.holds.values():
        hold.terms = Terms("shared", 1)


def another_limit(state: State) -> None:
    phase(state).limit = 5


def late_fence(state: State) -> None:
    phase(state).fence = 4


def exclusive_in_a_phase(state: State) -> None:
    phase(state).holds[9] = state.holds[2]


def ghost_hold(state: State) -> None:
    state.occupants["x"] = Hold(9, "a", ("x",), None, Terms(), None, 0)


def ghost_closure(state: State) -> None:
    state.occupants["x"] = Closure("x", "delay", 1, "expired", 500)


def timeless_delay(state: State) -> None:
    state.closures["doubt"].by = "delay"


def overdue_closure(state: State) -> None:
    state.closures["done"].deadline_ms = 0


def evictable_doubt(state: State) -> None:
    state.evictable["doubt"] = None


def evictable_without_checkpoint(state: State) -> None:
    state.evictable["unknown"] = None


def phantom_attempt(state: State) -> None:
    state.tally.attempts_held += 1


def uncounted_doubt(state: State) -> None:
    state.closures["doubt"].digest = "d1"


def unclean_done(state: State) -> None:
    state.closures["done"].ended = "expired"


def lost_result(state: State) -> None:
    state.done.clear()


def waits_for_doubt(state: State) -> None:
    state.queues["doubt"] = state.queues.pop("k")


def note_of_the_future(state: State) -> None:
    state.checkpoints["m"] = StoredCheckpoint(99, "note")


def uncounted_note(state: State) -> None:
    state.checkpoints["l"] = StoredCheckpoint(1, "more")


def stranded(state: State) -> None:
    waiter = state.waiters[1]
    waiter.keys = ("free",)
    for key in ("k", "p"):
        del state.queues[key][1]
    del state.queues["p"]
    state.queues["free"] = type(state.queues["k"])({1: waiter})
    state.tally.keys_waited -= 1


def another_limit_in_the_queue(state: State) -> None:
    state.waiters[2].terms = Terms("shared", 3)


def wrong_order(state: State) -> None:
    state.queues["k"].move_to_end(1)


def forgotten_task(state: State) -> None:
    tasks = state.sessions["a"].tasks
    assert tasks is not None
    tasks["t"] = 1


def miscounted(name: str) -> Callable[[State], None]:
    def spoil(state: State) -> None:
        value = getattr(state.tally, name)
        if isinstance(value, int):
            setattr(state.tally, name, value + 1)
        elif isinstance(value, list):
            value[-1] += 1
        else:
            value["done"] += 1

    return spoil


def lost_floor(state: State) -> None:
    state.history.forced.clear()


def lost_deadline(state: State) -> None:
    kept = [item for item in state.deadlines.heap if item[2] != "done"]
    state.deadlines.heap = LazyDeletionHeap()
    for item in kept:
        state.deadlines.heap.push(item)


def lost_record(state: State) -> None:
    state.event_log.open_first += 1
    state.event_log.blocks = []
    state.event_log.size = 1


def uncounted_keys(state: State) -> None:
    state.event_log.open_keys += 1


def early_details(state: State) -> None:
    state.closures["doubt"].details = DoubtDetails(0)


BROKEN: list[tuple[Callable[[State], None], str]] = [
    (moved, "does not own all its keys"),
    (two_on_a_key, "does not own all its keys"),
    (empty_phase, "a key in shared mode has no holders"),
    (too_many_permits, "a semaphore has more holders than permits"),
    (another_limit, "holders of a key disagree on its limit"),
    (late_fence, "the fence of a shared key is above its oldest hold's token"),
    (exclusive_in_a_phase, "a shared key has an invalid hold"),
    (ghost_hold, "a key refers to a hold that does not hold it"),
    (ghost_closure, "a closed key is not indexed"),
    (timeless_delay, "closed key: deadline does not match kind"),
    (overdue_closure, "a closed key failed to reopen"),
    (evictable_doubt, "the checkpoint of a key in doubt is evictable"),
    (evictable_without_checkpoint, "evictable checkpoints are out of order"),
    (phantom_attempt, "wrong count of held attempts"),
    (uncounted_doubt, "wrong count of attempts in doubt"),
    (unclean_done, "done keys and completed holds differ"),
    (lost_result, "the index of results by token is wrong"),
    (waits_for_doubt, "a request waits for a key that is done or in doubt"),
    (note_of_the_future, "a checkpoint has a token not yet issued"),
    (uncounted_note, "wrong total size of checkpoints"),
    (stranded, "is grantable but still queued"),
    (another_limit_in_the_queue, "requests for a key disagree on its limit"),
    (wrong_order, "a wait queue is not in log order"),
    (forgotten_task, "has wrong hold counts per task"),
    (early_details, "details do not match kind and format level"),
    (miscounted("kept_bytes"), "wrong size of kept arguments"),
    (miscounted("keys_waited"), "a queue contains a removed waiter"),
    (miscounted("waiters_of_several"), "wrong count of multi-key waiters"),
    (miscounted("closed"), "wrong count of closed keys"),
    (miscounted("done_bytes"), "wrong size of results"),
    (miscounted("checkpoint_bytes"), "wrong total size of checkpoints"),
    (miscounted("quota_sessions"), "wrong quota usage counts"),
    (miscounted("quota_holds"), "wrong quota usage counts"),
    (miscounted("quota_waiters"), "wrong quota usage counts"),
    (lambda state: state.history.endings.append(7, ("b", "completed")), "a hold has ended twice"),
    (lost_floor, "the index of force-released holds is wrong"),
    (lost_deadline, "a deadline is missing from the expiry heap"),
    (lost_record, "wrong total size of the event log"),
    (uncounted_keys, "wrong key count in the open event block"),
]


@pytest.mark.parametrize(("spoil", "sentence"), BROKEN, ids=[sentence for _, sentence in BROKEN])
def test_invariant_check_names_each_kind_of_corruption(
    spoil: Callable[[State], None], sentence: str
) -> None:
    machine = sound()
    spoil(machine.state)
    with pytest.raises(InvariantViolation, match=sentence):
        check_invariants(machine)


KEEPING = Terms(attempt=Attempt("doubt", "d1", arguments="[1]"))


def build_table_with_doubts() -> Machine:
    """Return a lock table with a key in doubt (hold 1), a pending key (hold 2) under lookup (hold 3), and a plain hold 4."""
    machine = Machine()
    operations: tuple[Operation, ...] = (
        OpenSession("a", 60_000),
        Acquire(("doubt",), "a", request_id=1, terms=KEEPING),
        Release("a", 1),
        Acquire(("debit",), "a", terms=Terms(attempt=Attempt("debit", "d1"))),
        MarkAttempt("a", 2, "pending", 500),
        Release("a", 2),
        Acquire(("debit",), "a", terms=Terms(attempt=Attempt("debit", "d1", True, lookup=True))),
        Acquire(("plain",), "a"),
    )
    addressed = tuple((Origin("n1", 1, n), op) for n, op in enumerate(operations, 1))
    machine.apply(Entry(1, 0, addressed, level=DOUBT_DETAILS_LEVEL))
    check_invariants(machine)
    return machine


def set_fields(find, **values):
    def spoil(state):
        for name, value in values.items():
            setattr(find(state), name, value)

    return spoil


def the_doubt(state):
    return state.closures["doubt"]


def the_request(state):
    return state.sessions["a"].requests.by_id[1]


def doubt_of_an_ended_hold(state):
    the_request(state).hold.doubt = replace(the_doubt(state))


def set_periods(*prefixes, number=1, started_ms=0):
    period = VerificationPeriod(number, started_ms, 9, "operator")
    return set_fields(lambda state: state, periods=dict.fromkeys(prefixes, period))


VERIFYING = Terms(attempt=Attempt("plain", "d1", verify=True))
BROKEN_DOUBTS = [
    (set_periods("b", "a"), "periods are out of prefix order"),
    (set_periods("", number=6), "a period has a future start or number"),
    (set_periods("", started_ms=1), "a period has a future start"),
    (set_periods(*map(str, range(100, 201))), "too many periods"),
    (set_fields(lambda state: state.holds[3], verification=1), "is no first attempt in it"),
    (set_fields(lambda state: state.holds[4], verification=1, terms=VERIFYING), "must verify"),
    (set_fields(the_doubt, token=99), "a closed key has a future token"),
    (set_fields(the_doubt, details=DoubtDetails(0, later_ms=0)), "do not match their time"),
    (set_fields(the_doubt, details=None), "details do not match kind"),
    (set_fields(lambda state: state.recoveries["debit"], details=None), "details do not match"),
    (set_fields(the_doubt, details=DoubtDetails(1)), "the times of a doubt are out of order"),
    (set_fields(the_doubt, digest=None), "no attempt closed has the details of one"),
    (set_fields(lambda state: state.holds[4], stage="lookup"), "is marked but cannot be"),
    (set_fields(lambda state: state.holds[4], error="Timeout"), "has an error but has not ended"),
    (set_fields(lambda state: state.holds[3], stage="body"), "although its work is pending"),
    (lambda state: state.recoveries.clear(), "the index of inherited doubts is wrong"),
    (lambda state: state.generations.update(k=(99, 5)), "a generation is a future token"),
    (lambda state: state.generations.update(k=(1, 5), l=(1, 4)), "out of deadline order"),
    (set_fields(lambda state: the_request(state).hold, terms=KEEPING), "has kept arguments"),
    (set_fields(the_request, fingerprint=((), None, None, None, KEEPING)), "has kept arguments"),
    (doubt_of_an_ended_hold, "has kept arguments"),
]


@pytest.mark.parametrize(("spoil", "sentence"), BROKEN_DOUBTS, ids=[s for _, s in BROKEN_DOUBTS])
def test_invariant_check_names_each_corruption_of_a_doubt(spoil, sentence):
    machine = build_table_with_doubts()
    spoil(machine.state)
    with pytest.raises(InvariantViolation, match=sentence):
        check_invariants(machine)


def test_invariant_check_finds_a_period_below_its_format_level():
    machine = sound()
    set_periods("")(machine.state)
    with pytest.raises(InvariantViolation, match="a period predates its format level"):
        check_invariants(machine)
