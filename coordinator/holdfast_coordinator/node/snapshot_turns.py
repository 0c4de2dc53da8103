"""Spreads the nodes' snapshots evenly over a period, so that a quorum is usually free of one.

All nodes apply the same log, so their snapshots would be due together. The nodes form a line by the age of their last snapshots,
and each starts early enough to leave an equal part of the period to every node behind it:

     33 %   n1 starts, because two nodes are behind it
     66 %   n2 starts, because n3 is behind it
    100 %   n3 is due
    133 %   n1 is due, a whole period after its last snapshot

The rule has no memory, so it also corrects restarts and drift. It only ever starts a snapshot early: no node waits for a peer.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast_coordinator.raft.ports import SnapshotAge


def is_turn_of(name: str, ages: Mapping[str, SnapshotAge]) -> bool:
    """Return whether node `name` should start its snapshot early, given the ages of its own and its peers' last snapshots."""
    line = sorted(ages, key=lambda each: (ages[each].log_index, each))
    return any(
        # A peer with lower thresholds must not hurry this node again and again.
        min(ages[peer].percent, ages[name].percent) >= 100 * (len(line) - place) // len(line)
        for place, peer in enumerate(line[line.index(name) + 1 :], 1)
    )
