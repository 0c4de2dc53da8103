"""Measurement of how long this node has been behind the leader's commit index.

A restarted node may have applied every entry that it knows and still lack those committed while it was down. It
therefore counts as behind until it has applied a commit index reported by a leader.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from holdfast_coordinator.raft.ports import EnginePort

LAG_MS_MAX: Final = 1_000
"""The replication lag above which a node is not ready."""


class ReplicationLag:
    """The tracker of a node's replication lag, sampled four times a second."""

    def __init__(self, engine: EnginePort) -> None:
        self._engine = engine
        self._caught_up_ns: int | None = None
        self._previous_sample: tuple[int, int] | None = None
        """The time of the previous sample, and the leader's commit index known at that time."""

    def lag_ms(self, now_ns: int, *, has_leader: bool) -> int | None:
        """Return the replication lag in milliseconds, or None if the node has not caught up since it started."""
        if has_leader and self._is_caught_up():
            return 0
        return None if self._caught_up_ns is None else (now_ns - self._caught_up_ns) // 1_000_000

    def record_sample(self, now_ns: int, *, has_leader: bool) -> None:
        """Sample the commit and applied indexes to update the replication lag.

        Under load some committed entries are always unapplied. A node that has applied the previous sample's commit
        index lags by at most the time since that sample.
        """
        engine, committed = self._engine, self._engine.leader_commit_index
        if has_leader and self._is_caught_up():
            self._caught_up_ns = now_ns
        elif (
            committed is not None
            and self._previous_sample is not None
            and engine.status.applied_index >= self._previous_sample[1]
        ):
            self._caught_up_ns = self._previous_sample[0]
        self._previous_sample = None if committed is None else (now_ns, committed)

    def _is_caught_up(self) -> bool:
        committed = self._engine.leader_commit_index
        return committed is not None and self._engine.status.applied_index >= committed
