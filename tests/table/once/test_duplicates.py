"""Tests that a duplicate which is recognized by reading the lock table gets the outcome that the log would give."""

from __future__ import annotations

import pytest
from driver import Driver
from msgspec.structs import replace

from holdfast.table import machine
from holdfast.table.limits.definitions import ELAPSED_MS_MAX
from holdfast.table.once.duplicates import find_refusal
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Cancel,
    CloseSession,
    Complete,
    OpenSession,
    Resolve,
    Terms,
)
from holdfast.table.rules import lock_rules
from holdfast_jepsen.sim.table.walk import check_walks

RETAIN_MS = 2_000
ATTEMPT = Attempt("k", "digest", recover=True, payment=True)
FIRST = Acquire(("k",), "s", request_id=1, terms=Terms(attempt=ATTEMPT))
DUPLICATE = replace(FIRST, request_id=5)


def finish_work(**limits):
    table = Driver(**limits)
    table.apply(OpenSession("s", 60_000), FIRST, Complete("s", 1, '"paid"', RETAIN_MS))
    return table


@pytest.mark.parametrize("keys", [("k",), ("k", "held")])
def test_duplicate_gets_the_outcome_of_the_log_and_changes_nothing(keys):
    table, duplicate = finish_work(), replace(DUPLICATE, keys=keys, wait_ms=100)
    table.apply(Acquire(("held",), "other", 60_000))
    before = table.machine.snapshot()
    refusal = find_refusal(table.machine.state, duplicate)
    assert table.machine.snapshot() == before
    assert refusal == table.ask(duplicate)
    assert refusal.closed.result == '"paid"'


@pytest.mark.parametrize(
    "acquire",
    [
        FIRST,
        replace(DUPLICATE, settled=5),
        replace(DUPLICATE, ttl_ms=1_000),
        replace(DUPLICATE, wait_ms=10**9),
        replace(DUPLICATE, terms=Terms(attempt=replace(ATTEMPT, digest="other"))),
        replace(DUPLICATE, terms=Terms(attempt=replace(ATTEMPT, reopen=True))),
    ],
    ids=["granted before", "settled", "new session", "invalid", "other arguments", "reopens"],
)
def test_request_that_is_no_plain_duplicate_is_left_to_the_log(acquire):
    assert find_refusal(finish_work().machine.state, acquire) is None


@pytest.mark.parametrize(
    "change",
    [
        Resolve("k", 1, "wrong", "olga"),
        CloseSession("s"),
        Cancel("s", 5),
        Acquire(("other",), "s", request_id=6, settled=5),
        replace(FIRST, request_id=2, terms=Terms(attempt=replace(ATTEMPT, reopen=True))),
    ],
    ids=["resolved", "closed", "cancelled", "settled", "reopened"],
)
def test_duplicate_is_left_to_the_log_after_a_change_of_its_key_or_request(change):
    table = finish_work()
    table.apply(change)
    assert find_refusal(table.machine.state, DUPLICATE) is None


def test_session_without_room_for_an_outcome_is_left_to_the_log():
    table = finish_work(request_ids_per_session_max=1)
    assert find_refusal(table.machine.state, DUPLICATE) is None


def test_record_that_the_next_entry_could_expire_is_left_to_the_log():
    table = finish_work()
    table.pass_time(RETAIN_MS - ELAPSED_MS_MAX - 1)
    assert find_refusal(table.machine.state, DUPLICATE) is not None
    table.pass_time(1)
    assert find_refusal(table.machine.state, DUPLICATE) is None


@pytest.mark.slow
def test_every_duplicate_in_random_walks_gets_the_outcome_of_the_log(monkeypatch):
    found = []

    def acquire(state, origin, operation, out):
        refusal = find_refusal(state, operation)
        yield from lock_rules.acquire(state, origin, operation, out) or ()
        if refusal is not None:
            found.append(refusal)
            assert out[-1] == (origin, refusal)

    monkeypatch.setitem(machine.HANDLERS, Acquire, acquire)
    assert check_walks("attempts", 0, walks=15) == []
    assert check_walks("seals", 0, walks=5) == []
    assert found


def test_fast_path_knows_every_field_of_an_acquire():
    """A new field may change the outcome. Let `find_refusal` decline or handle it, and then add it here."""
    known = "keys session ttl_ms wait_ms request_id settled owner context terms"
    assert " ".join(Acquire.__struct_fields__) == known
