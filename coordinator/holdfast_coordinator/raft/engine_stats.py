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
    """What the metrics show. Counters since the start; read-only."""

    def __init__(self, kernel: KernelStats, transport: TransportStats, journal: Any) -> None:
        self.kernel = kernel
        self.transport = transport
        self.stalls = 0
        self.snapshots = CompactionStats()
        self._journal = journal

    @property
    def fsync_count(self) -> int:
        """Syncs of the journal."""
        return int(self._journal.sync_count)

    @property
    def fsync_observer(self) -> Callable[[float], None] | None:
        """Called with the seconds of each sync."""
        observer: Callable[[float], None] | None = self._journal.sync_observer
        return observer

    @fsync_observer.setter
    def fsync_observer(self, observer: Callable[[float], None] | None) -> None:
        self._journal.sync_observer = observer

    @property
    def leader_changes(self) -> int:
        """How often another leader became known."""
        return self.kernel.leader_changes

    @property
    def frames_rejected(self) -> Counter[str]:
        """Connections closed because of what came from them, by reason."""
        return self.transport.rejected

    @property
    def messages_dropped(self) -> Counter[str]:
        """Messages of peers that the shield kept from the library, by reason."""
        return self.kernel.dropped
