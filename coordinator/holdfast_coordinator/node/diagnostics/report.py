"""The data types of a node's diagnostic report.

`holdfast status` shows the report and `holdfast doctor` compares it across nodes. It contains no key, owner or secret.
`DiskSyncTimes`, `CertificateReport`, `PeerReport`, `LimitUsage` and `HistoryUsage` are sent unchanged, so their fields
are part of the HTTP API.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

from holdfast.table.event_log import EventGap
from holdfast_coordinator.config import HistorySettings
from holdfast_coordinator.raft.ports import BacklogStatus, TimingStatus

if TYPE_CHECKING:
    from holdfast.table import Machine


ThrottleState = Literal["none", "delaying", "refusing", "paused"]


@dataclass(frozen=True, slots=True)
class ThrottleStatus:
    """How a node treats new work. The diagnostic report includes it unchanged, so its fields are part of the HTTP API.

    Attributes:
        state: Whether new work is delayed or refused, or the node is paused.
        delay_ms: The delay of new work.
        cause: The node whose backlog is the reason, or None.
    """

    state: ThrottleState = "none"
    delay_ms: int = 0
    cause: str | None = None


@dataclass(frozen=True, slots=True)
class DiskSyncTimes:
    """Latency statistics of recent journal syncs, in microseconds; all 0 before the first sync."""

    count: int = 0
    median_us: int = 0
    p99_us: int = 0
    longest_us: int = 0


@dataclass(frozen=True, slots=True)
class CertificateReport:
    """The expiry date of one configured certificate.

    `use` is the setting that names the file. `not_after_ms` is in Unix milliseconds, or None if the file is unreadable,
    in which case `error` says why.
    """

    use: str
    file: str
    not_after_ms: int | None
    error: str | None = None


@dataclass(frozen=True, slots=True)
class LimitUsage:
    """The usage of one limit; a quota's name has its label instead of its prefix or owner.

    A `replicated` limit applies to the cluster and a `node` limit to this node. A `cache` is replicated and may be full.
    """

    limit: str
    kind: Literal["replicated", "cache", "node"]
    used: int
    maximum: int


@dataclass(frozen=True, slots=True)
class HistoryUsage:
    """The size of the history on disk and its bounds.

    `needed_bytes` is the size that `retention_ms` of history would have at the average rate of the retained events.
    """

    bytes: int
    bytes_max: int
    needed_bytes: int
    retention_ms: int
    damaged: bool = False
    """Whether damage has been found and is not yet salvaged."""
    gaps: tuple[EventGap, ...] = ()


@dataclass(frozen=True, slots=True)
class ProcessHealth:
    """The health data of a node's process: disk latency, certificates, settings, free space and stalls.

    `settings` holds those that should match on all nodes, as text or digests. Disk figures are None if unknown.
    """

    syncs: DiskSyncTimes = DiskSyncTimes()
    certificates: tuple[CertificateReport, ...] = ()
    settings: Mapping[str, str] = field(default_factory=dict)
    disk_free_bytes: int | None = None
    stalls: int = 0
    """The number of times the event loop was blocked for over half of the minimum election timeout."""
    shared_redis_databases: tuple[int, ...] = ()
    """The database numbers that the Redis port has recently served while they were shared."""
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
class PeerReport:
    """A peer's connection state and version; `version` is None if the peer has not reported one."""

    name: str
    connected: bool
    version: str | None = None
    format_level_max: int | None = None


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
