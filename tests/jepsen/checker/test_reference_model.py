"""Tests that the reference model checker reports incorrectly applied log entries and accepts correct ones."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import Acquire, Entry, Origin, Release, Terms
from holdfast.table.outcomes import Refused, TableOutcome
from holdfast_jepsen.checker.reference_model import ReferenceModelChecker, describe_differences
from holdfast_jepsen.doubles.entries import encode_entry

Answers = list[tuple[Origin, TableOutcome]]


class Log:
    """A lock table together with the reference model checker that verifies its log entries."""

    def __init__(self) -> None:
        limits = Limits()
        self.machine = Machine(limits)
        self.referee = ReferenceModelChecker(limits, 500, finds_circles=True)
        self.index = 0

    def apply(self, operation: Acquire | Release) -> tuple[bytes, Answers]:
        self.index += 1
        entry = Entry(1, 10, ((Origin("n1", 1, self.index), operation),), level=4)
        return encode_entry(entry), self.machine.apply(entry)

    def judge(self, payload: bytes, outcomes: Answers) -> list[str]:
        return list(self.referee.check_entry(self.index, payload, outcomes, self.machine))


@pytest.fixture
def log() -> Log:
    return Log()


def test_model_comparison_accepts_a_correct_lock_table(log: Log) -> None:
    for number in range(1, 20):
        held = log.apply(Acquire(("k",), f"session-{number}", 1_000))
        assert log.judge(*held) == []
        assert log.judge(*log.apply(Release(f"session-{number}", number))) == []


def test_model_comparison_reports_a_response_that_differs_from_the_model(log: Log) -> None:
    payload, outcomes = log.apply(Acquire(("k",), "session", 1_000))
    lied: Answers = [(origin, Refused("held", "")) for origin, _ in outcomes]  # type: ignore[arg-type]
    (wrong,) = log.judge(payload, lied)
    assert "the outcome of Acquire" in wrong


def test_model_comparison_shows_only_the_field_of_a_response_that_differs(log: Log) -> None:
    payload, [(origin, granted)] = log.apply(Acquire(("k",), "session", 1_000))
    (wrong,) = log.judge(payload, [(origin, replace(granted, token=7))])
    assert wrong.endswith(") (0 (token: 7 instead of 1))")


def test_model_comparison_reports_replicas_that_respond_differently_to_the_same_entry(
    log: Log,
) -> None:
    payload, outcomes = log.apply(Acquire(("k",), "session", 1_000))
    assert log.judge(payload, outcomes) == []
    assert log.judge(payload, list(outcomes)) == []
    (wrong,) = log.judge(payload, [])
    assert "other outcomes here" in wrong


def test_model_comparison_reports_lock_table_state_that_differs_from_the_model(log: Log) -> None:
    for number in range(1, 8):
        assert log.judge(*log.apply(Acquire((f"k{number}",), f"session-{number}", 1_000))) == []
    answered = log.apply(Acquire(("k",), "session", 1_000))
    log.machine.state.totals.grants += 1
    (wrong,) = log.judge(*answered)
    assert wrong == "after entry 8, the statistics (grants_total: 9 instead of 8)"


@pytest.mark.parametrize(("keys", "omitted"), [(("a",), 3), (("a", "b"), 4)])
def test_model_lists_at_most_a_hundred_holders_in_a_refusal(log, keys, omitted):
    for number, key in enumerate("a" * 103 + "b"):
        reader = Acquire((key,), f"session-{number}", 60_000, terms=Terms(mode="shared"))
        assert log.judge(*log.apply(reader)) == []
    payload, outcomes = log.apply(Acquire(keys, "writer", 1_000))
    assert (outcomes[0][1].more_holders, log.judge(payload, outcomes)) == (omitted, [])


def test_description_of_unequal_lists_omits_their_common_items():
    assert describe_differences("tokens", [5, 6], [5, 6, 7]) == "tokens (2: '-' instead of 7)"
