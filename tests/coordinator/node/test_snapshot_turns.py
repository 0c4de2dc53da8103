"""Tests that nodes spread their snapshots over a period from any starting point, without taking many more."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast_coordinator.node.snapshot_turns import is_turn_of
from holdfast_coordinator.raft.ports import SnapshotAge


def list_starts(percents, periods=4):
    """Return the log indexes of all snapshots, if each is due after 100 entries and the last ones have the given ages."""
    last, starts = {f"n{number}": -percent for number, percent in enumerate(percents)}, []
    for index in range(100 * periods + 1):
        ages = {name: SnapshotAge(at, index - at) for name, at in last.items()}
        for name, age in ages.items():
            if age.percent >= 100 or is_turn_of(name, ages):
                last[name] = index
                starts.append(index)
    return starts


@pytest.mark.parametrize(
    ("nodes", "starts"), [(1, [100]), (2, [50, 100]), (3, [33, 66, 99]), (5, [20, 40, 60, 80, 100])]
)
def test_first_snapshots_of_a_new_cluster_are_evenly_spaced(nodes, starts):
    assert list_starts([0] * nodes, periods=1) == starts


@given(st.lists(st.integers(0, 100), min_size=2, max_size=5))
def test_snapshots_are_evenly_spaced_one_period_after_any_disturbance(percents):
    later = [each for each in list_starts(percents, periods=3) if each > 100]
    assert {b - a for a, b in pairwise(later)} == {100 // len(percents)}


def test_peer_with_lower_thresholds_does_not_hurry_a_node():
    assert not is_turn_of("n1", {"n1": SnapshotAge(0, 5), "n2": SnapshotAge(9, 99)})
