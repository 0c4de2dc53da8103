"""The data that a node collects for its metrics and for its diagnostic report (`holdfast.protocol.cluster.node_report`)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from holdfast.protocol.cluster.node_report import (
    BacklogStatus,
    CertificateReport,
    DiskSyncTimes,
    PeerReport,
    ThrottleStatus,
    TimingStatus,
)
from holdfast_coordinator.config import HistorySettings

if TYPE_CHECKING:
    from holdfast.table.machine import Machine


@dataclass(frozen=True, slots=True)
class ProcessHealth:
    """The health data of a node's process: disk latency, certificates, settings, free space and stalls.

    `settings` holds the settings that should match on all nodes, as text or digests. Disk figures are None if unknown.
    """

    syncs: DiskSyncTimes = field(default_factory=DiskSyncTimes)
    certificates: tuple[CertificateReport, ...] = ()
    settings: Mapping[str, str] = field(default_factory=dict)
    disk_free_bytes: int | None = None
    stalls: int = 0
    """The number of times the event loop was blocked for over half of the minimum election timeout."""
    shared_redis_databases: tuple[int, ...] = ()
    """The database numbers that Redis clients have recently used while all databases shared one set of locks."""
    disk_used_bytes: int | None = None
    """The bytes in use on the file system of the data directory, by this node or anything else."""
    history: HistorySettings = field(default_factory=HistorySettings)
    has_secondary_secret: bool = False
    was_reload_refused: bool = False
    config_concerns: dict[str, list[str]] = field(default_factory=dict)
    """The settings of cluster.yml that need attention, by the kind of problem."""
    find_outdated_limits: Callable[[Machine], Sequence[str]] = lambda _: ()
    """A function that names the limits in which the node's cluster.yml differs from the given lock table."""
    incarnation: int = 0
    """The `incarnation` of the node's cluster.yml."""


@dataclass(frozen=True, slots=True)
class NodeReport:
    """A node's diagnostic report: versions, clock, peers and process health.

    `clock_us` is the machine's CLOCK_BOOTTIME, so only the difference between two readings is meaningful.
    """

    version: str
    format_level: int
    """The format version of the log that this node has applied."""
    format_level_min: int
    format_level_max: int
    clock_us: int
    boot: int
    """The number of times this node's data directory has been opened."""
    peers: tuple[PeerReport, ...] = ()
    vitals: ProcessHealth = ProcessHealth()
    timing: TimingStatus = field(default_factory=TimingStatus)
    backlog: BacklogStatus = field(default_factory=BacklogStatus)
    throttle: ThrottleStatus = field(default_factory=ThrottleStatus)
    throttled: Mapping[str, int] = field(default_factory=dict)
    """The number of operations that were `delayed` and `refused` because of a backlog."""
