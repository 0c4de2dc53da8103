"""Tests of the `payment` workload, whose provider changes outcomes over time, and of its checker and mutants."""

from __future__ import annotations

import math
import re
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest

from holdfast_jepsen.checker import payment_outcomes, payments
from holdfast_jepsen.checker.payment_outcomes import Story
from holdfast_jepsen.history.payments import (
    COLLECT,
    DECLINED,
    IN_DOUBT,
    NOT_DONE,
    NOT_FOUND,
    PENDING,
    REVERSED,
    REVERSED_UNBOOKED,
    UNKNOWN,
    Answered,
    Booking,
    Lookup,
    Movement,
    Order,
    Send,
)
from holdfast_jepsen.mutation.scoreboard.mutants import BY_NAME
from holdfast_jepsen.mutation.scoreboard.payment_mutants import PAYMENT_MUTANTS
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.reach.payments import CHANGING_PAYMENTS, SCENARIOS
from holdfast_jepsen.sim.run import run
from holdfast_jepsen.units import SECOND
from holdfast_jepsen.workload.once import backend as once_backend
from holdfast_jepsen.workload.once.backend import LOSSES
from holdfast_jepsen.workload.once.provider import TIMEOUT, Behaviour, Provider

if TYPE_CHECKING:
    from holdfast_jepsen.history.payments import Event
    from holdfast_jepsen.sim.cluster import Cluster

pytestmark = pytest.mark.timeout(300)
LIFETIME, RESEND_FOR = 100, 150
ORDER = Order("p1", COLLECT, "k0", 900, recoverable=True, is_reconciled=True)
PAID = "psp-1"
RELIABLE = Behaviour(
    (0,), 0.0, 0.0, 0.0, LIFETIME, queued=0.0, rate_limit=0.0, outage=0.0, pending=0.0
)


def send(at: int) -> list[Event]:
    """Return the lookup and send events of an attempt that starts at time `at`, which also serves as its token."""
    return [Lookup(at, at, ""), Send(at + 1, at, at, at)]


def book(at: int, *outcomes: str, **fields: bool) -> list[Event]:
    return [Booking(at + 1, at, at, each, **fields) for each in outcomes]


def find(at: int, found: str) -> list[Event]:
    return [Lookup(at, at, found)]


def answer(at: int, outcome: str, *, in_transaction: bool = False) -> list[Event]:
    return [Answered(at + 2, at, outcome, in_transaction, token=at)]


def check(
    events: list[Event], status: str, closed: str | None, booked: int | None, **fields: Any
) -> list[str]:
    story = replace(Story(events, status, RESEND_FOR, LIFETIME), **fields)
    return list(payment_outcomes.check(story, closed, booked))


DECLINE_THEN_PAYMENT = send(0) + book(10, DECLINED) + book(20, PAID)
PROCESSING_AGAIN = (
    book(10, DECLINED) + answer(10, DECLINED) + find(20, PENDING) + answer(20, PENDING)
)
UNBOOKED_REVERSAL = find(10, REVERSED) + book(10, REVERSED_UNBOOKED) + answer(10, REVERSED)
CONFIRMED = UNBOOKED_REVERSAL + find(20, PAID) + find(130, PAID) + book(130, PAID)
BOOKED_REVERSAL = book(0, PAID) + book(10, REVERSED) + answer(10, REVERSED)
REPAID = {"repaid_at": 15, "is_reversed_in_ledger": True}


@pytest.mark.parametrize(
    ("events", "end", "fields"),
    [
        (answer(0, NOT_DONE), ("", None, None), {}),
        (send(0) + send(10) + send(151) + answer(200, IN_DOUBT) + find(260, "") + book(260, NOT_FOUND), ("", DECLINED, None), {}),
        (send(0) + answer(0, PENDING) + book(10, PAID) + answer(10, PAID), (PAID, "done", 900), {}),
        (DECLINE_THEN_PAYMENT + answer(20, PAID, in_transaction=True) + book(30, DECLINED, PAID), (PAID, "done", 900), {}),
        (DECLINE_THEN_PAYMENT + book(30, REVERSED), (REVERSED, DECLINED, 900), {"is_reversed_in_ledger": True}),
        (send(0) + book(10, REVERSED_UNBOOKED) + answer(10, REVERSED), (REVERSED, DECLINED, None), {}),
        (book(10, REVERSED), (REVERSED, DECLINED, None), {"is_checkout": True}),
        ([*send(0), Lookup(10, 10, DECLINED, lacks_proof=True), *book(10, DECLINED, REVERSED)], (REVERSED, DECLINED, None), {}),
        (send(0) + find(200, "") + book(200, NOT_FOUND) + send(900) + book(900, PAID), (PAID, "done", 900), {"records_until": 800}),
        (send(0) + find(10, UNKNOWN) + [Send(11, 10, 10, 10)], ("", "in_doubt", None), {"error": "FindReturnedUnknown"}),
        (PROCESSING_AGAIN + find(30, DECLINED) + answer(30, DECLINED), (DECLINED, DECLINED, None), {}),
        (CONFIRMED + answer(130, PAID), (PAID, "done", 900), {"repaid_at": 15}),
        (BOOKED_REVERSAL, (PAID, "in_doubt", 900), {**REPAID, "error": "Contradicted"}),
        (BOOKED_REVERSAL + book(900, PAID), (PAID, "done", 900), {**REPAID, "records_until": 800}),
    ],
)  # fmt: skip
def test_checker_accepts_outcomes_that_advance_and_bookings_that_repeat(
    events: list[Event], end: tuple[str, str | None, int | None], fields: dict[str, Any]
) -> None:
    assert check(events, *end, **fields) == []


@pytest.mark.parametrize(
    ("events", "violation"),
    [
        ([Send(1, 0, 0, 0)], "sent it without a lookup"),
        ([Lookup(0, 0, PENDING), Send(1, 0, 0, 0)], "sent it without a lookup"),
        ([Lookup(0, 0, ""), Send(1, 0, 0, 0, is_webhook=True)], "sent it under settle"),
        (send(0) + send(10) + send(152), "sent it past resend_for"),
        (send(0) + book(0, PAID, is_committed=False) + send(10), "sent it after book had got psp-1"),
        (send(0) + answer(0, PENDING) + send(10), "sent it after a caller had got pending"),
        (book(0, PAID, is_locked=False), "without its locks"),
        (book(0, PAID, is_committed=False) + answer(0, PAID), "got psp-1 before it was booked"),
        (book(0, DECLINED) + answer(10, PAID) + book(20, PAID), "got psp-1 before it was booked"),
        (book(0, PAID) + book(10, DECLINED), "book got declined after psp-1"),
        (DECLINE_THEN_PAYMENT + book(30, PAID, DECLINED), "book got declined after psp-1"),
        (DECLINE_THEN_PAYMENT + answer(20, PAID) + book(30, DECLINED), "book got declined after psp-1"),
        (book(0, DECLINED, REVERSED), "a reversal of a payment that it never got"),
        ([*book(0, DECLINED), Lookup(10, 10, REVERSED, lacks_proof=True), *book(10, REVERSED)], "that it never got"),
        (book(0, PAID) + book(10, REVERSED_UNBOOKED), "as a decline, although it had got the payment"),
        (send(0) + book(99, NOT_FOUND), "while a request could still appear"),
        (send(0) + find(200, UNKNOWN) + book(200, NOT_FOUND), "no lookup has said so"),
        (book(0, NOT_FOUND, is_known_to_provider=True), "not found, but the provider has it"),
        (book(0, PAID) + answer(0, PAID) + answer(10, PENDING), "got pending after another had got psp-1"),
        (book(0, PAID) + answer(0, PAID) + find(10, PENDING) + answer(10, PENDING), "got pending after another had got psp-1"),
        (book(0, DECLINED) + answer(0, DECLINED) + answer(10, PENDING), "got pending after another had got declined"),
        (book(0, DECLINED) + find(10, PENDING) + answer(10, DECLINED), "its lookup had found it pending"),
        (PROCESSING_AGAIN + find(30, "") + answer(30, DECLINED), "no lookup has found that since"),
        ([Lookup(0, 0, UNKNOWN, has_record=False), Send(1, 0, 0, 0)], "after UNKNOWN without a record"),
        (BOOKED_REVERSAL + find(20, PAID) + find(130, PAID) + book(130, PAID), "book got psp-1 after reversed"),
        (CONFIRMED, "after its reversal, without a confirmation"),
    ],
)  # fmt: skip
def test_checker_reports_each_forbidden_step(events: list[Event], violation: str) -> None:
    story = Story(events, "", RESEND_FOR, LIFETIME)
    assert violation in "\n".join(payment_outcomes.check_events(story))


@pytest.mark.parametrize(
    ("last", "end", "violation"),
    [
        (PAID, (PAID, "in_doubt", 900), "stayed in doubt"),
        (PAID, (PAID, PENDING, 900), "stayed pending"),
        (PAID, (PAID, None, 900), "but its key is free"),
        (PAID, (PAID, "done", None), "the ledger lacks the money"),
        (PAID, ("psp-2", "done", 900), "the last booking is psp-1"),
        (PAID, (REVERSED, "done", 900), "but its key is done"),
        (REVERSED, (REVERSED, DECLINED, 900), "the ledger has the money"),
        (DECLINED, (PAID, "done", 900), "the last booking is declined"),
        (DECLINED, ("", DECLINED, None), "no trace of it, but the last booking is declined"),
    ],
)
def test_checker_reports_books_that_disagree_with_the_provider_at_the_end(
    last: str, end: tuple[str, str | None, int | None], violation: str
) -> None:
    assert violation in "\n".join(check(book(0, last), *end))


@pytest.mark.parametrize(
    ("events", "end", "fields", "violation"),
    [
        (UNBOOKED_REVERSAL + find(20, PAID) + book(20, PAID), (PAID, "done", 900), {"repaid_at": 15}, "without a confirmation"),
        (UNBOOKED_REVERSAL, (PAID, "in_doubt", None), {"repaid_at": 15, "error": "Contradicted"}, "stayed in doubt"),
        (BOOKED_REVERSAL, (REVERSED, "in_doubt", 900), {"error": "Contradicted"}, "stayed in doubt"),
        (BOOKED_REVERSAL, (PAID, "in_doubt", 900), {**REPAID, "error": "NotFound"}, "stayed in doubt"),
        (BOOKED_REVERSAL, (PAID, DECLINED, 900), {**REPAID, "records_until": 800}, "its key is declined"),
        (BOOKED_REVERSAL, (PAID, "done", 900), REPAID, "the ledger lacks the money"),
        (find(0, ""), ("", "in_doubt", None), {"error": "FindReturnedUnknown"}, "stayed in doubt"),
        (send(0) + find(900, UNKNOWN) + [Send(901, 900, 900, 900)], ("", None, None), {"records_until": 800}, "past resend_for"),
    ],
)  # fmt: skip
def test_checker_excuses_a_retried_debit_or_an_unknown_payment_only_for_its_reason(
    events: list[Event],
    end: tuple[str, str | None, int | None],
    fields: dict[str, Any],
    violation: str,
) -> None:
    assert violation in "\n".join(check(events, *end, **fields))


def test_checker_reports_a_reversal_that_is_booked_as_a_decline_without_a_request() -> None:
    (violation,) = check(UNBOOKED_REVERSAL, REVERSED, DECLINED, None, is_checkout=True)
    assert "no request preceded" in violation


def test_audit_of_a_payment_reports_a_second_movement_and_the_rules_of_its_story() -> None:
    story = Story(book(0, PAID, is_locked=False), PAID, RESEND_FOR, LIFETIME)
    movements = [Movement(PAID, 900, 1), Movement("psp-2", 900, 2, at=7)]
    evidence = payments.Evidence(ORDER, movements, {"key"}, 900, "done", [PAID], story=story)
    assert payments.check([evidence]).violations == [
        f"{ORDER.key}: the provider moved the money 2 times, under tokens [1, 2]",
        f"{ORDER.key}: book got psp-1 without its locks",
    ]
    assert [each.at for each in payments.check([evidence]).violations] == [7, story.events[0].at]


@pytest.mark.parametrize(("is_healed", "status"), [(False, REVERSED), (True, DECLINED)])
def test_provider_pays_a_declined_order_and_reverses_it_unless_it_is_healed(
    is_healed: bool, status: str
) -> None:
    provider = Provider(replace(RELIABLE, decline=1.0, authentication=1.0, reversal=1.0), Rng(0))
    assert provider.execute(ORDER, "key", 1, now=0) == DECLINED
    if is_healed:
        provider.heal()
    provider.advance(math.inf)
    assert provider.search(ORDER, 2) == status
    assert bool(provider.movements) == provider.has_changed_outcome(ORDER) == (not is_healed)


@pytest.mark.parametrize(("bounce", "end"), [(0.0, PAID), (1.0, REVERSED)])
def test_provider_retries_a_reversed_debit_once_under_its_id(bounce: float, end: str) -> None:
    statuses: list[str] = []
    behaviour = replace(RELIABLE, reversal=1.0, retry=1.0, bounce=bounce)
    provider = Provider(behaviour, Rng(0), lambda it: statuses.append(provider.statuses[it.key]))
    provider.execute(ORDER, "key", 1, now=0)
    provider.advance(math.inf)
    assert statuses == [PAID, REVERSED, PENDING, end]
    assert len(provider.movements[ORDER.key]) == 1


def test_lagging_search_finds_a_payment_only_after_a_request_lifetime() -> None:
    provider = Provider(replace(RELIABLE, lag=1.0), Rng(0))
    assert provider.execute(ORDER, "key", 1, now=0) == PAID
    assert [provider.search(ORDER, 2, now) for now in (LIFETIME - 1, LIFETIME)] == ["", PAID]


def test_provider_loses_the_requests_of_an_unreachable_order_until_it_is_healed() -> None:
    provider = Provider(replace(RELIABLE, unreachable=1.0), Rng(0))
    assert (provider.execute(ORDER, "key", 1, now=0), provider.knows(ORDER)) == (TIMEOUT, False)
    provider.heal()
    assert (provider.execute(ORDER, "key", 2, now=1), provider.knows(ORDER)) == (PAID, True)


WITHOUT_WALKS = replace(SCENARIOS[CHANGING_PAYMENTS], also_check=lambda seed: [])


@pytest.mark.slow
def test_payments_agree_with_the_provider_after_an_older_backup_is_restored() -> None:
    run_options = replace(
        WITHOUT_WALKS,
        plan=(),
        parameters=lambda drawn, _: replace(drawn, clients=3),
        model_checked_share=1.0,
        older_backup_share=1.0,
    )
    outcome = run(1, run_options=run_options, fault_seconds=3.0)
    assert outcome.verdict == "valid", outcome.reasons
    assert {LOSSES, "reversals", "declines that succeeded"} <= outcome.payments.keys()


VIOLATIONS = {
    "first-send-unchecked": "sent it without a lookup",
    "resends-for-ever": "sent it past resend_for",
    "not-found-early": "it was declined as not found",
    "book-before-record": "after book had got|although it had got the payment",
    "processing-unrecorded": "had got pending",
    "done-before-book": "without its locks",
    "failed-book-ignored": "before it was booked",
    "outcome-goes-back": "book got (declined|psp-[0-9]+) after",
    "reverses-unbooked": "a reversal of a payment that it never got",
    "declines-booked": "as a decline, although it had got the payment",
    "declines-unsent": "although no request preceded",
    "settle-keeps-finished": "but the last booking is",
    "settle-sends": "sent it under settle",
    "timeout-declines": "but the last booking is declined",
    "reopened-not-pending": "had got|a recorded outcome is not pending",
    "unknown-is-none": "no lookup has said so",
    "unknown-sends": "after UNKNOWN without a record",
    "contradiction-dropped": "its lookup had found it pending",
    "repaid-at-once": "after its reversal, without a confirmation",
    "repaid-twice": "book got psp-[0-9]+ after reversed",
    "none-closes-key": "no lookup has found that since",
}
"""By mutant: a pattern for the violation that it must cause."""
_RETRIES = {
    "retry": 1.0,
    "reversal": 1.0,
    "no_lookup": 0.0,
    "unreachable": 0.0,
    "pending": 0.0,
    "queued": 0.0,
}
BEHAVIOURS: dict[str, dict[str, Any]] = {
    **{name: {"retry": 0.0, "no_lookup": 0.0} for name in VIOLATIONS},
    **{name: {"no_lookup": 1.0} for name in ("unknown-is-none", "unknown-sends")},
    "declines-unsent": _RETRIES | {"retry": 0.0, "pending": 1.0, "bounce": 0.0, "decline": 0.0},
    **dict.fromkeys(("contradiction-dropped", "repaid-at-once", "repaid-twice", "none-closes-key"), _RETRIES),
}  # fmt: skip
"""By mutant: changes to the provider that favour the kind of order which exposes the mutant, so that the runs are short."""


def run_mutant(name: str, seed: int, fault_seconds: float) -> list[str]:
    """Run a mutant's scenario until the expected violation appears or the run ends, and return the violations."""

    def check_every_second(cluster: Cluster, rng: Rng) -> None:
        assert cluster.payments is not None
        backend = cluster.payments.backend
        for order in backend.queue.orders.values():
            for found in payment_outcomes.check_events(backend.build_story(order)):
                assert not re.search(VIOLATIONS[name], found), found
        cluster.world.after(SECOND * cluster.world.pace, check_every_second, cluster, rng)

    scenario = replace(WITHOUT_WALKS, on_start=check_every_second)
    if (mutant := BY_NAME[name].run_options()).older_backup_share == 1:
        scenario, fault_seconds = replace(scenario, plan=(), older_backup_share=1.0), 1.0
    run_options = RunOptions(around=mutant.around).with_scenario(scenario)
    build = once_backend._build_behaviour
    with mock.patch.object(
        once_backend, "_build_behaviour", lambda mix: replace(build(mix), **BEHAVIOURS[name])
    ):
        return run(seed, run_options=run_options, fault_seconds=fault_seconds).reasons


def test_every_mutant_of_payment_has_an_expected_violation() -> None:
    assert VIOLATIONS.keys() == {each.name for each in PAYMENT_MUTANTS}


@pytest.mark.release
@pytest.mark.parametrize("name", VIOLATIONS)
def test_payment_checker_detects_mutant_in_its_first_two_seeds(name: str) -> None:
    """Each deliberately planted payment bug must be detected within two simulation runs with fixed random seeds.

    The test therefore fails if a change to the simulated workload makes it expose such a bug only rarely.
    """
    # Only the final audit sees a finished key that has missed an outcome.
    seconds = 3.0 if "last booking" in VIOLATIONS[name] else 20.0
    # Seed 1 comes first because its runs are shorter in total.
    reports = ("\n".join(run_mutant(name, seed, fault_seconds=seconds)) for seed in (1, 0))
    assert any(re.search(VIOLATIONS[name], report) for report in reports)
