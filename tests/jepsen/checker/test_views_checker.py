"""Tests that the simulator's checkers of status views, guarantees to holders and peer messages report violations."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from holdfast.errors import LockLost, LossCode
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import Acquire, Entry, OpenSession, Origin
from holdfast.table.queries import top as product_top
from holdfast.table.queries import views as product_views
from holdfast.table.queries.scanning import IN_USE, KeyPageScan
from holdfast_coordinator.raft.transport.peer_network import PeerNetwork
from holdfast_jepsen.checker import views
from holdfast_jepsen.sim import run as runs
from holdfast_jepsen.workload.client_guarantees import GuaranteeChecker

SESSION = "a" * 32


@pytest.fixture
def machine() -> Machine:
    """Return a lock table with two held keys, one of which has a waiter."""
    found = Machine(Limits())
    operations = (
        OpenSession(SESSION, 3_600_000),
        OpenSession("b" * 32, 3_600_000),
        Acquire(("k0",), SESSION),
        Acquire(("k1",), SESSION),
        Acquire(("k1",), "b" * 32, wait_ms=1_000),
    )
    for number, operation in enumerate(operations, 1):
        found.apply(Entry(1, 1, ((Origin("n1", 1, number), operation),)))
    return found


def test_view_checker_accepts_correct_views(machine: Machine) -> None:
    state = machine.state
    assert [
        *views.check_top_queries(state, 1, 1),
        *views.check_top_queries(state, 100, 1_000),
    ] == []
    assert [*views.check_explanation(state, "k0"), *views.check_explanation(state, "k1")] == []


def test_view_checker_detects_missing_listing_entries(machine: Machine) -> None:
    scan = KeyPageScan(IN_USE, ("",), None, 100)
    while not scan.step(machine.state):
        pass
    assert views.check_page(machine.state, scan, None) is None
    scan.keys.remove("k1")
    assert "k1" in (views.check_page(machine.state, scan, None) or "")
    with mock.patch.object(product_top.TopSessionsSearch, "_names", return_value=iter(())):
        [wrong] = views.check_top_queries(machine.state, 10, 10)
    assert wrong.startswith("the first sessions")


def test_checker_reports_a_wait_explanation_that_omits_a_blocking_holder(machine: Machine) -> None:
    with mock.patch.object(product_views, "blocking_holds", return_value=iter(())):
        [wrong] = views.check_explanation(machine.state, "k1")
    assert "waits for" in wrong


@pytest.mark.parametrize(
    ("code", "had", "is_wrong"),
    [
        (LossCode.MAX_HOLD, 4.0, True),
        (LossCode.MAX_HOLD, 10.0, False),
        (LossCode.NO_PROGRESS, 1.0, True),
        (LossCode.NO_PROGRESS, 5.0, False),
        (LossCode.NOT_RENEWED, 9.0, True),
        (LossCode.FORCED, 1.0, False),
    ],
)
def test_checker_reports_a_lock_that_is_lost_too_early_or_without_a_prior_warning(
    code: LossCode, had: float, is_wrong: bool
) -> None:
    clock: Any = SimpleNamespace(now=lambda: 0.0)
    wrong: list[str] = []
    promises = GuaranteeChecker(
        clock, wrong.append, lambda _: True, max_hold=10.0, progress_within=5.0
    )
    promises.record_grant()
    clock.now = lambda: had
    hold = SimpleNamespace(lease=SimpleNamespace(deadline=9.0, ttl=9.0))
    grant: Any = SimpleNamespace(token=1, _hold=hold)
    promises.check_loss(grant, LockLost("lost", keys=("k",), token=1, reason="", code=code))
    assert bool(wrong) == is_wrong
    wrong.clear()
    promises.record_warning(grant, 3.0)
    promises.check_loss(
        grant, LockLost("lost", keys=("k",), token=1, reason="", code=LossCode.NOT_RENEWED)
    )
    assert wrong == []


@pytest.mark.release
def test_simulation_reports_a_violation_when_the_peer_transport_silently_drops_messages() -> None:
    """The simulator must detect a bug that silently drops messages on an open connection between two nodes.

    Raft tolerates lost messages, so without a dedicated check such a bug would only slow the cluster down.
    """
    send, sent = PeerNetwork.send_messages, [0]

    def losing(self: PeerNetwork, peer: str, messages: Any) -> None:
        sent[0] += 1
        if sent[0] % 50:
            send(self, peer, messages)

    with (
        mock.patch.object(runs, "STREAM_ENGINE_SHARE", 1.0),
        mock.patch.object(PeerNetwork, "send_messages", losing),
    ):
        outcome = runs.run(0, fault_seconds=1)
    assert outcome.verdict == "invalid"
    assert "which has said something else" in outcome.reasons[0]
