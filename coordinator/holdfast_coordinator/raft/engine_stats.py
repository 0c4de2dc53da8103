"""Counters of a running engine, for the metrics."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from holdfast_coordinator.raft.snapshot.compaction import CompactionStats

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.raft.core.kernel import KernelStats
    from holdfast_coordinator.raft.transport.peer_connection import TransportStats


class EngineStats:
    """Counters of one Raft engine since its start, exported as metrics."""

    def __init__(self, kernel: KernelStats, transport: TransportStats, journal: Any) -> None:
        self.kernel = kernel
        self.transport = transport
        self.stalls = 0
        self.snapshots = CompactionStats()
        self._journal = journal

    @property
    def fsync_observer(self) -> Callable[[float], None] | None:
        """The callback that receives the duration of each journal sync, in seconds."""
        observer: Callable[[float], None] | None = self._journal.sync_observer
        return observer

    @fsync_observer.setter
    def fsync_observer(self, observer: Callable[[float], None] | None) -> None:
        self._journal.sync_observer = observer

    @property
    def frames_rejected(self) -> Counter[str]:
        """Counts of peer connections closed because of invalid input, by reason."""
        return self.transport.rejected
