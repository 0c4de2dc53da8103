"""Tests of the ledger workload and its checker, with and without fencing."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from holdfast_jepsen.checker import ledger as checker
from holdfast_jepsen.history import History
from holdfast_jepsen.history.history import Operation
from holdfast_jepsen.history.payments import Write
from holdfast_jepsen.live import ledger as live
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import run
from holdfast_jepsen.workload import catalog as mixes
from holdfast_jepsen.workload.ledger import FENCED, UNFENCED, MessageQueue

if TYPE_CHECKING:
    from pathlib import Path

STALLS = ("pause-client", "slow-client")
SECONDS = 5.0
SEEDS_MAX = 60
"""For the control: it shows what it must within the first few."""


def write(process: str, payment: str, fence: int, answer: str = "ok") -> Write:
    return Write(process, "k", payment, fence, 0, answer)  # type: ignore[arg-type]


def granted(process: str, token: int) -> Operation:
    return Operation(process, "acquire", ("k",), process, 0, 1, "ok", token=token)


@pytest.mark.slow
def test_fencing_prevents_double_capture_under_pauses() -> None:
    for seed in (0, 1):
        outcome = run(
            seed, run_options=RunOptions(workload=FENCED, kinds=STALLS), fault_seconds=SECONDS
        )
        assert outcome.verdict == "valid", (seed, outcome.reasons)


@pytest.mark.release
@pytest.mark.timeout(240)  # a bound for a busy machine: on an idle one the first seed shows it
def test_payment_is_captured_twice_when_fencing_is_disabled() -> None:
    """With fencing tokens switched off, the simulator must detect two workers that book the same payment.

    This shows that its check for double bookings is able to fail.
    """
    for seed in range(SEEDS_MAX):
        outcome = run(
            seed, run_options=RunOptions(workload=UNFENCED, kinds=STALLS), fault_seconds=SECONDS
        )
        for reason in outcome.reasons:
            _, _, tokens = reason.partition("times: under tokens ")
            if len(set(tokens.split(", "))) > 1:
                assert outcome.verdict == "invalid"
                return
    pytest.fail(f"none of {SEEDS_MAX} seeds shows a double capture without the fence")


@pytest.mark.parametrize(
    ("writes", "told"),
    [
        ([write("b", "p1", 2), write("a", "p2", 1)], "the ledger took fence 1 of a after 2"),
        ([write("a", "p1", 1), write("b", "p1", 2)], "payment p1 was captured 2 times"),
        ([write("a", "p1", 1), write("b", "p2", 7)], "fence 7 of b, which was not granted it"),
        ([write("b", "p1", 1)], "fence 1 of b, which was not granted it"),
    ],
)
def test_ledger_checker_reports_invalid_fences_and_double_captures(
    writes: list[Write], told: str
) -> None:
    history = History([granted("a", 1), granted("b", 2)])
    assert any(told in sentence for sentence in checker.check(history, writes, ()))


def test_ledger_checker_ignores_refused_writes() -> None:
    history = History([granted("a", 1), granted("b", 2)])
    writes = [write("b", "p1", 2), write("a", "p1", 1, "stale"), write("b", "p1", 2, "duplicate")]
    assert checker.check(history, writes, {"p1"}) == []


def test_checker_reports_a_payment_that_was_acked_but_never_captured() -> None:
    assert checker.check(History(), [], {"p1"}) == ["payment p1 was settled and never captured"]


def test_unacknowledged_message_is_redelivered() -> None:
    messages = MessageQueue(("k",), Rng(1, "messages"), redelivery_ns=10)
    first = messages.take(0)
    assert first in [messages.take(11) for _ in range(30)]


def test_live_ledger_writes_are_read_back_in_commit_order(tmp_path: Path) -> None:
    mix = mixes.make(FENCED, Rng(1, "mix"))
    shops = [live.create_shop(mix, tmp_path, 7), live.create_shop(mix, tmp_path, 7)]
    one, other = (shop.ledger for shop in shops if shop is not None)
    assert one.capture("k", "p1", 1) == "ok"
    assert other.capture("k", "p1", 2) == "duplicate"
    assert other.raise_floor("k", 2) == "ok"
    assert one.capture("k", "p2", 1) == "stale"
    assert other.is_captured("p1")
    assert one.close() == other.close() == []
    history = History([granted("a", 1), granted("b", 2)])
    writes, unbalanced = live.read_accepted_writes(mix, tmp_path, history)
    assert [(each.process, each.payment, each.fence) for each in writes] == [
        ("a", "p1", 1),
        ("b", "", 2),
    ]
    assert unbalanced == []
    assert checker.check(history, writes, ()) == []

    control = mixes.make(UNFENCED, Rng(1, "mix"))
    apart = tmp_path / "control"
    apart.mkdir()
    shop = live.create_shop(control, apart, 7)
    assert shop is not None
    for fence in (1, 2):
        assert shop.ledger.capture("k", "p1", fence) == "ok"
    writes, _ = live.read_accepted_writes(control, apart, history)
    assert "captured 2 times" in checker.check(history, writes, ())[0]
