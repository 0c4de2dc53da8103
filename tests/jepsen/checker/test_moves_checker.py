"""Tests of the checker of moves, on histories that are written by hand."""

from __future__ import annotations

import pytest

from holdfast_jepsen.checker import moves
from holdfast_jepsen.checker.lost_grants import Call, Hold

STORES = {"old": moves.SOURCE, "new": "target"}
SEALS = [moves.Seal(moves.SOURCE, since=10, until=30), moves.Seal("target", since=8, until=20)]


def hold(worker, begun, ended, fence, *, asked=None, key="k", error="", is_lost=False):
    held = Hold({key: fence}, begun, ended, trusted_until=ended, is_lost=is_lost)
    return Call(worker, "lock", (key,), begun if asked is None else asked, held, ended, error)


@pytest.mark.parametrize(
    ("calls", "kinds"),
    [
        pytest.param([hold("old", 9, 15, 1), hold("new", 21, 22, 2)], [], id="a drained holder"),
        pytest.param([hold("old", 11, 12, 1, asked=9)], [], id="a late response"),
        pytest.param([hold("old", 31, 32, 1, asked=25)], [], id="after a move was called off"),
        pytest.param([hold("new", 21, 22, 1, asked=19)], [], id="asked just before the arrival"),
        pytest.param([hold("old", 11, 12, 1)], ["sealed grant"], id="the sealed source grants"),
        pytest.param([hold("new", 19, 22, 1)], ["early grant"], id="the target grants early"),
        pytest.param(
            [hold("old", 9, 23, 1), hold("new", 21, 22, 2, key="other")],
            ["two stores"],
            id="no drain",
        ),
        pytest.param(
            [hold("old", 9, 23, 1), hold("new", 21, 22, 2)],
            ["two stores", "overlap"],
            id="two holders",
        ),
        pytest.param(
            [hold("old", 1, 2, 7), hold("new", 21, 22, 7)], ["falling fence"], id="no floor"
        ),
        pytest.param(
            [hold("new", 21, 22, 1, error="StaleFence: k")], ["refused fence"], id="a live holder"
        ),
        pytest.param(
            [hold("old", 1, 2, 7), hold("old", 3, 3, 6, error="StaleFence: k", is_lost=True)],
            [],
            id="a holder that wakes after its lease",
        ),
    ],
)
def test_checker_reports_exactly_the_broken_promises(calls, kinds):
    violations = moves.find_violations(moves.Observations(calls, STORES, SEALS))
    assert [each.partition(":")[0] for each in violations] == kinds


def test_only_a_hold_whose_grant_reported_a_loss_is_a_lost_lock():
    calls = [hold("old", 1, 2, 1), hold("old", 9, 12, 2, is_lost=True)]
    lost = list(moves.find_lost_locks(moves.Observations(calls, STORES, SEALS)))
    assert lost == ["lost lock: old held k from 9.00 s to 12.00 s"]
