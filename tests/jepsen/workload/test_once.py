"""Tests of the `once` payment workload and its checker, including the negative control and mutants."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest
from live_runs import live

from holdfast_jepsen.checker import payments
from holdfast_jepsen.checker.payments import UNCOVERED, Evidence
from holdfast_jepsen.command import main
from holdfast_jepsen.history.payments import (
    COLLECT,
    DECLINED,
    IN_DOUBT,
    MISMATCH,
    NOT_DONE,
    PENDING,
    Movement,
    Order,
)
from holdfast_jepsen.mutation.scoreboard.mutants import BY_NAME
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import run
from holdfast_jepsen.workload.once import CONTROL, ONCE, WITH_OPERATOR
from holdfast_jepsen.workload.once.orders import Message, OrderQueue
from holdfast_jepsen.workload.once.provider import RATE_LIMITED, TIMEOUT, Behaviour, Provider
from holdfast_jepsen.workload.once.worker import FAULTS

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.timeout(300)
SEEDS_MAX = 20
TWICE = "the provider moved the money 2 times"
ORDER = Order("p1", COLLECT, "k0", 900, recoverable=False)
FIRST, SECOND = Movement("psp-1", 900, 1), Movement("psp-2", 900, 2)
DONE = Evidence(ORDER, [FIRST], {"key"}, 900, "done", ["psp-1", "psp-1"], [MISMATCH])
DOUBT = Evidence(ORDER, [FIRST], {"key"}, None, "in_doubt", [IN_DOUBT])
REFUSED = Evidence(ORDER, [], {"key"}, None, None, [DECLINED])
RECONCILED = replace(ORDER, recoverable=True, is_reconciled=True)
PAID = replace(DONE, order=RECONCILED, outcomes=[NOT_DONE, PENDING, "psp-1"])
BOUNCED = Evidence(RECONCILED, [], {"key"}, None, DECLINED, [PENDING, DECLINED], is_declined=True)
UNPAID = Evidence(RECONCILED, [], set(), None, None, [NOT_DONE])
LIFETIME = 100
RELIABLE = Behaviour(
    (0,), 0.0, 0.0, 0.0, LIFETIME, queued=0.0, rate_limit=0.0, outage=0.0, pending=0.0
)


def test_payment_checker_accepts_consistent_paid_declined_and_unknown_outcome_orders() -> None:
    """The payment checker must accept an order with an unknown outcome at whichever step its worker stopped.

    The worker may have stopped before calling the provider, before writing to the ledger, or after both.
    """
    orders = [DONE, REFUSED, DOUBT, replace(DOUBT, movements=[]), replace(DOUBT, booked=900)]
    audit = payments.check(orders)
    assert audit.violations == []
    assert (audit.counts["collects in doubt"], audit.counts[UNCOVERED]) == (3, 0)


def test_payment_checker_accepts_paid_declined_and_unpaid_reconciled_orders() -> None:
    audit = payments.check([PAID, BOUNCED, UNPAID])
    assert audit.violations == []
    assert +audit.counts == Counter(
        ["collects done", "collects declined", "collects unpaid", "payload mismatches"]
    )


def test_payment_checker_accepts_a_doubt_that_outlives_a_declined_retry() -> None:
    """The payment checker must accept that a payment's outcome stays unknown after a retry was declined.

    The declined retry moved no money, but says nothing about whether the earlier attempt did.
    """
    order = replace(DOUBT, order=replace(ORDER, recoverable=True), outcomes=[DECLINED])
    assert payments.check([order]).violations == []


@pytest.mark.parametrize(
    ("order", "changes", "violation"),
    [
        (DONE, {"movements": [FIRST, SECOND]}, TWICE),
        (DONE, {"movements": [FIRST, SECOND, Movement("psp-3", 900, 1, late=True)]}, TWICE),
        (DOUBT, {"movements": [FIRST, SECOND]}, TWICE),
        (DONE, {"movements": []}, "the provider moved no money"),
        (DONE, {"booked": None}, "listed as done, but is not in the ledger"),
        (DONE, {"booked": 901}, "the order is for 900"),
        (DONE, {"closed": "in_doubt"}, "not listed as done"),
        (DONE, {"idempotency_keys": {"a", "b"}}, "2 different idempotency keys"),
        (DONE, {"outcomes": ["psp-1", "psp-2"]}, "different results"),
        (DONE, {"outcomes": ["psp-2"]}, "the provider does not have"),
        (DONE, {"outcomes": [MISMATCH]}, "original arguments were refused"),
        (DONE, {"altered_outcomes": ["psp-1"]}, "another amount was not refused"),
        (DONE, {"unchecked_repeats": [2]}, "while an earlier attempt was in doubt"),
        (DOUBT, {"closed": None}, "neither in the ledger nor listed as in doubt"),
        (DOUBT, {"order": replace(ORDER, recoverable=True)}, "although its handler has recover"),
        (REFUSED, {"outcomes": []}, "neither done, declined nor listed"),
        (REFUSED, {"movements": [FIRST], "booked": 900}, "neither done, declined nor listed"),
        (UNPAID, {"closed": "in_doubt"}, "stayed in doubt although the provider answers"),
        (UNPAID, {"closed": PENDING}, "stayed pending although the provider answers"),
        (UNPAID, {"movements": [FIRST], "booked": 900}, "moved the money, but it is not listed"),
        (UNPAID, {"is_declined": True}, "has declined it, but its key is free"),
        (UNPAID, {"outcomes": [DECLINED]}, "a duplicate does not get it"),
        (UNPAID, {"outcomes": [IN_DOUBT]}, "refused as in doubt"),
        (BOUNCED, {"is_declined": False}, "has not declined it, but its key is declined"),
        (BOUNCED, {"booked": 900}, "the provider moved no money"),
        (PAID, {"outcomes": [DECLINED, "psp-1"]}, "a duplicate does not get it"),
        (PAID, {"booked": 899}, "the order is for 900"),
        (PAID, {"movements": [FIRST, SECOND]}, TWICE),
        (PAID, {"needless_doubts": {7}}, "token 7 left it in doubt"),
        (PAID, {"forbidden_runs": ["under a webhook call"]}, "the body ran under a webhook"),
    ],
)
def test_payment_checker_reports_orders_whose_records_are_inconsistent(
    order: Evidence, changes: dict[str, Any], violation: str
) -> None:
    assert violation in "\n".join(payments.check([replace(order, **changes)]).violations)


@pytest.mark.parametrize(
    ("decline", "searches", "repeats"), [(0.0, False, [2]), (0.0, True, []), (1.0, False, [])]
)
def test_fake_provider_flags_a_repeated_charge_unless_the_first_was_declined_or_looked_up(
    decline: float, searches: bool, repeats: list[int]
) -> None:
    behaviour = Behaviour(decline=decline, timeout_before=1.0 - decline, timeout_after=0.0)
    provider = Provider(behaviour, Rng(0))
    provider.execute(ORDER, "key", 1, 0)
    if searches:
        provider.search(ORDER, 2)
    provider.execute(ORDER, "key", 2, 0)
    assert provider.unchecked_repeats.get(ORDER.key, []) == repeats


@pytest.mark.parametrize(
    ("key_lifetime", "searches", "uncovered", "violations"),
    [(0, True, 1, 0), (math.inf, True, 0, 0), (0, False, 0, 1)],
)
def test_checker_allows_a_double_charge_only_if_the_late_charge_followed_an_empty_lookup(
    key_lifetime: float, searches: bool, uncovered: int, violations: int
) -> None:
    """A stalled worker's charge request may reach the provider after the next lock holder has already charged.

    If the provider has forgotten the idempotency key by then, it charges twice. The payment checker must report this as a
    violation unless the next holder first looked for an earlier charge, since nothing more can be asked of that holder.
    """
    provider = Provider(Behaviour((key_lifetime,), 0.0, 0.0, 0.0), Rng(1))
    if searches:
        assert provider.search(ORDER, token=2) == ""
    provider.execute(ORDER, "key", token=2, now=1)
    provider.execute(ORDER, "key", token=1, now=2)
    audit = payments.check([replace(DONE, movements=provider.movements[ORDER.key])])
    assert (audit.counts[UNCOVERED], len(audit.violations)) == (uncovered, violations)


def test_provider_executes_a_queued_request_after_it_has_rate_limited_a_later_one() -> None:
    provider = Provider(replace(RELIABLE, queued=1.0, rate_limit_while_queued=1.0), Rng(0))
    assert provider.execute(RECONCILED, "key", 1, now=0) == TIMEOUT
    assert provider.search(RECONCILED, 2) == ""
    assert provider.execute(RECONCILED, "key", 2, now=1) == RATE_LIMITED
    provider.advance(LIFETIME - 1)
    assert provider.movements[ORDER.key] == [Movement("psp-1", 900, 1, late=False)]


def test_provider_remembers_a_key_for_as_long_as_it_accepts_the_requests_of_an_attempt() -> None:
    provider = Provider(RELIABLE, Rng(0))
    assert provider.execute(RECONCILED, "key", 2, now=1, began_at=1) == "psp-1"
    assert provider.execute(RECONCILED, "key", 1, now=LIFETIME - 1, began_at=0) == "psp-1"
    assert provider.execute(RECONCILED, "key", 1, now=LIFETIME, began_at=0) == TIMEOUT
    assert provider.execute(RECONCILED, "key", 3, now=LIFETIME + 1, began_at=LIFETIME) == "psp-2"


@pytest.mark.parametrize(("bounce", "status"), [(0.0, "psp-1"), (1.0, DECLINED)])
def test_provider_decides_a_pending_payment_later_and_sends_a_webhook_each_time(
    bounce: float, status: str
) -> None:
    webhooks: list[Order] = []
    behaviour = replace(RELIABLE, pending=1.0, bounce=bounce, unlisted=1.0)
    provider = Provider(behaviour, Rng(0), webhooks.append)
    assert provider.execute(RECONCILED, "key", 1, now=0) == PENDING
    assert (provider.search(RECONCILED, 2), provider.movements) == (PENDING, {})
    provider.may_be_unlisted.add(ORDER.key)
    assert provider.search(RECONCILED, 3) == ""
    provider.advance(math.inf)
    assert (provider.search(RECONCILED, 4), webhooks) == (status, [RECONCILED] * 2)


def test_provider_answers_nothing_during_an_outage_until_it_is_healed() -> None:
    provider = Provider(replace(RELIABLE, outage=1.0), Rng(0))
    assert provider.execute(RECONCILED, "key", 1, now=0) == TIMEOUT
    assert provider.search(RECONCILED, 2) == TIMEOUT
    provider.heal()
    assert provider.search(RECONCILED, 3) == ""


@pytest.mark.parametrize("is_reconciled", [False, True])
def test_queue_loses_unacknowledged_messages_only_of_reconciled_orders(is_reconciled: bool) -> None:
    queue = OrderQueue(("k0",), Rng(0), redelivery_ns=10)
    queue.is_reconciled = is_reconciled
    first = {queue.take(0) for _ in range(40)}
    again = {queue.take(10) for _ in range(80)}
    lost = {Message(each.order) for each in first} - again
    assert bool(lost) == is_reconciled


def run_until_seen(run_options: RunOptions, expected: set[str]) -> Counter[str]:
    """Run seeds, each of which must be valid, until all `expected` faults and events have occurred. Return their counts."""
    seen: Counter[str] = Counter()
    for seed in range(SEEDS_MAX):
        outcome = run(seed, run_options=run_options, fault_seconds=8.0)
        assert outcome.verdict == "valid", (seed, outcome.reasons)
        seen += outcome.payments + outcome.fired + Counter(kind for kind, _ in outcome.points)
        if expected <= seen.keys():
            break
    assert expected - seen.keys() == set()
    return seen


@pytest.mark.slow
def test_reconcilers_finish_every_payment_under_worker_provider_and_node_faults() -> None:
    run_options = RunOptions(workload=ONCE, kinds=("kill-leader", "halves", "slow-client"))
    expected = {
        *(f"worker-{kind}" for kind in FAULTS), "worker-rollback", *run_options.kinds,
        "collects done", "refunds done", "collects declined", "collects unpaid", "payload mismatches",
        "pending payments that succeeded", "pending payments that bounced", "rate limits behind a queued request",
        "searches that missed a pending payment", "outages", "checkouts",
        "webhooks sent", "webhooks lost", "messages that never return",
    }  # fmt: skip
    seen = run_until_seen(run_options, expected)
    assert seen.keys().isdisjoint({"collects in doubt", "refunds in doubt", UNCOVERED})


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.release)])
def test_payments_stay_valid_during_an_upgrade_from_an_older_format_level(seed: int) -> None:
    outcome = run(
        seed, run_options=RunOptions(workload=ONCE, kinds=("upgrade",)), fault_seconds=6.0
    )
    assert outcome.verdict == "valid", outcome.reasons
    assert outcome.fired["upgrade"]


@pytest.mark.release
def test_provider_and_ledger_agree_under_worker_provider_and_node_faults() -> None:
    run_options = RunOptions(workload=WITH_OPERATOR, kinds=("kill-leader", "halves", "slow-client"))
    expected = {
        *(f"worker-{kind}" for kind in FAULTS), *run_options.kinds,
        "collects done", "refunds done", "collects declined", "collects in doubt", "payload mismatches",
        "timeouts after processing", "keys forgotten", "searches with a result", "searches without a result",
    }  # fmt: skip
    run_until_seen(run_options, expected)


@pytest.mark.release
def test_a_seed_replays_with_the_same_worker_faults() -> None:
    first, second = (
        run(1, run_options=RunOptions(workload=ONCE), fault_seconds=3.0) for _ in range(2)
    )
    assert any(kind.startswith("worker-") for kind, _ in first.points)
    assert (first.trace_hash, first.payments) == (second.trace_hash, second.payments)


@pytest.mark.release
def test_checker_finds_a_double_charge_when_a_plain_lock_replaces_the_run_once_api(
    tmp_path,
) -> None:
    """The simulator must detect a double charge by workers that use a plain lock instead of the `once` decorator.

    They charge twice despite fencing tokens and idempotency keys, even if no fault is injected into the cluster.
    """
    options = ["--workload", CONTROL, "--only", "none", "--fault-seconds", "4"]
    assert main(["replay", "1", *options, "--out", str(tmp_path)]) == 1
    assert TWICE in (tmp_path / "report.html").read_text()


@pytest.mark.release
@pytest.mark.parametrize(
    ("mutant", "violation"),
    [
        ("failure-drops-doubt", TWICE),
        ("recover-skipped", TWICE),
        ("digest-ignored", "another amount was not refused"),
        ("key-per-attempt", "different idempotency keys"),
        ("no-reconciler", "stayed in doubt although the provider answers again"),
        ("no-effect-drops-doubt", "neither in the ledger nor listed as in doubt"),
        ("reopens-early", "neither in the ledger nor listed as in doubt"),
        ("settle-runs-body", "the body ran under a webhook call"),
        ("pending-ignored", "the body ran after the outcome pending"),
        ("decline-not-stored", "a duplicate does not get it"),
    ],
)
def test_payment_checker_detects_mutant(mutant: str, violation: str) -> None:
    """Each deliberately planted payment bug must be detected by the payment checker itself, not by another check.

    Planted bugs that take longer to expose are left out of this test.
    """
    run_options = BY_NAME[mutant].run_options()
    outcomes = (run(seed, run_options=run_options, fault_seconds=3.0) for seed in range(SEEDS_MAX))
    assert any(violation in reason for outcome in outcomes for reason in outcome.reasons)


@pytest.mark.release
@pytest.mark.usefixtures("node_processes")
@pytest.mark.timeout(740)
def test_provider_and_ledger_agree_on_real_processes(tmp_path: Path) -> None:
    options = ("--workload", ONCE, "--nemesis", "kill-leader", "--time", "3", "--seed", "8")
    done = live(*options, out=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "collects done" in done.stdout
    assert "refunds done" in done.stdout
