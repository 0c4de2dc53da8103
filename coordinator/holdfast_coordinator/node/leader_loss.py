"""The decision that a node without a leader is cut off, so that its callers should try another node.

Callers wait through an election, because no other node could serve them sooner. An election is recognized by a new
term, which needs a quorum's pre-votes. A node that sees neither a leader nor a new term in time is cut off.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast_coordinator.node import submissions

if TYPE_CHECKING:
    from holdfast_coordinator.raft.ports import EnginePort

FORMER_LEADER_FRACTION: Final = 0.25
"""How long a leader that lost its quorum waits before it counts as cut off, as a fraction of the minimum election timeout.

Its quorum check has already taken an election timeout. This is enough to be elected again after a stall.
"""


class LeaderLoss:
    """A tracker that decides when a node has had no leader for so long that its clients should try another node."""

    def __init__(self, name: str, engine: EnginePort) -> None:
        self._name = name
        self._engine = engine
        self._leader: str | None = None
        self._term: int | None = None
        self.deadline_ns: int | None = None
        """The time from which the node counts as cut off, or None while it knows a leader."""

    def on_leader_change(self, leader: str | None, term: int, now_ns: int) -> None:
        """Set the deadline after a change of leader or term."""
        if leader is None:
            deadline_ns = now_ns + round(self._patience_ms(term) * 1_000_000)
            self.deadline_ns = max(deadline_ns, self.deadline_ns or deadline_ns)
        else:
            self.deadline_ns = None
        self._leader, self._term = leader, term

    def is_overdue(self, now_ns: int) -> bool:
        """Return whether the node has been without a leader for so long that it counts as cut off."""
        return self.deadline_ns is not None and now_ns >= self.deadline_ns

    def _patience_ms(self, term: int) -> float:
        if self._term is None:  # the node has just started, and must connect first
            return submissions.NO_LEADER_AFTER_MS
        timing = self._engine.timing
        if term != self._term:
            return timing.election_ms_max + timing.election_ms_min / 2  # outlasts one split vote
        if self._leader == self._name:
            return timing.election_ms_min * FORMER_LEADER_FRACTION
        # By then the other followers' timeouts have expired too.
        return max(timing.election_ms_min, timing.election_ms_max - timing.election_ms_min)
