"""The diagnostic report of a node, which contains no key, owner or secret.

Commands decode the reports of older and newer nodes too. So every field that was added after the first release has a default, and
a field with a fixed set of values is a plain `str`. A section of the report is None only if the node is too old to send it.
"""

from __future__ import annotations

import msgspec

from holdfast import wire
from holdfast.protocol.views import MemberView
from holdfast.wire import DoubtSummary, EventGap


class PeerReport(msgspec.Struct, frozen=True):
    """A peer's connection state and version; `version` is None if the peer has not reported one."""

    name: str
    connected: bool
    version: str | None = None
    format_level_max: int | None = None


class DiskSyncTimes(msgspec.Struct, frozen=True):
    """Latency statistics of recent journal syncs, in microseconds; all 0 before the first sync."""

    count: int = 0
    median_us: int = 0
    p99_us: int = 0
    longest_us: int = 0


class ThrottleStatus(msgspec.Struct, frozen=True):
    """How a node treats new work.

    Attributes:
        state: `none`, `delaying` or `refusing` new work, or `paused`.
        delay_ms: The delay of new work.
        cause: The node whose backlog is the reason, or None.
    """

    state: str = "none"
    delay_ms: int = 0
    cause: str | None = None


class CertificateReport(msgspec.Struct, frozen=True):
    """The expiry date of one configured certificate.

    `use` is the setting that names the file. `not_after_ms` is in Unix milliseconds, or None if the file is unreadable,
    in which case `error` says why.
    """

    use: str
    file: str
    not_after_ms: int | None
    error: str | None = None


class LimitUsage(msgspec.Struct, frozen=True):
    """The usage of one limit; a quota's name has its label instead of its prefix or owner.

    A `replicated` limit applies to the cluster and a `node` limit to this node. A `cache` is replicated and may be full.
    """

    limit: str
    kind: str
    used: int
    maximum: int


class HistoryUsage(msgspec.Struct, frozen=True):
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


class TimingStatus(msgspec.Struct, frozen=True):
    """A node's timeouts in force, and the causes for which they exceed the configured ones.

    Attributes:
        election_ms_min: The minimum election timeout.
        election_ms_max: The maximum election timeout.
        quorum_check_ms: The time without responses from a quorum after which the node steps down as leader.
        backoff_ms: The amount by which `quorum_check_ms` exceeds its configured value; 0 on a healthy node.
        slow_sync_ms: The median duration of the recent slow syncs if the disk is persistently slow, or 0.
        elections_without_leader: Terms that the node has entered since it last knew a leader.
        slow_disk_transfers: Leadership transfers that the node has started because its disk was slow.
    """

    election_ms_min: int = 400
    election_ms_max: int = 800
    quorum_check_ms: int = 800
    backoff_ms: int = 0
    slow_sync_ms: int = 0
    elections_without_leader: int = 0
    slow_disk_transfers: int = 0


class BacklogStatus(msgspec.Struct, frozen=True):
    """A node's snapshot backlog: the memory held by applied entries that no snapshot covers yet.

    Attributes:
        size_bytes: An estimate of that memory.
        due_bytes: The size at which a snapshot is due at the latest, or 0 if the node takes none.
        failure: Why the last snapshot failed, or that the current one has stalled; otherwise None.
    """

    size_bytes: int = 0
    due_bytes: int = 0
    failure: str | None = None

    @property
    def percent(self) -> int:
        """The size of the backlog as a percentage of `due_bytes`."""
        return 100 * self.size_bytes // self.due_bytes if self.due_bytes else 0


class Heartbeat(msgspec.Struct, frozen=True):
    """The time since a pass last covered a template. The template is None for a reader without rights to its keys."""

    template: str | None
    age_ms: int


class ReconcilerSummary(msgspec.Struct, frozen=True):
    """The heartbeats of a store, oldest first, and the number of keys in doubt or pending that match none of them."""

    heartbeats: list[Heartbeat] = []
    uncovered_keys: int = 0

    def list_gauges(self) -> list[tuple[str, str, float]]:
        """Return the name, description and value of each Prometheus gauge."""
        text = "Keys in doubt or pending that match no template with a heartbeat."
        gauges = [("holdfast_keys_without_reconciler", text, float(self.uncovered_keys))]
        text = "Time since the last pass of `reconcile`, for the template that has waited longest."
        return gauges + [
            ("holdfast_reconciler_age_seconds", text, oldest.age_ms / wire.MS_PER_SECOND)
            for oldest in self.heartbeats[:1]
        ]


class BackupSummary(msgspec.Struct, frozen=True):
    """The cluster time since the last confirmed backup, or None if there has been none."""

    age_ms: int | None = None


class FormatLevelsView(msgspec.Struct, frozen=True):
    """The log format version in effect on a node, and the range of versions that the node supports."""

    current: int
    min: int
    max: int


class StorageView(msgspec.Struct, frozen=True):
    """A node's journal and store sizes, snapshot position and disk space."""

    journal_bytes: int
    log_entries: int
    snapshot_index: int
    free_bytes: int | None
    used_bytes: int | None = None
    store_bytes: int = 0
    damage: str | None = None
    removed_for_room: bool = False
    waiting_for_copy: bool = False
    scrub_age_seconds: int = 0


class LockCountsView(msgspec.Struct, frozen=True):
    """Counts of the lock table's contents; the `*_total` fields accumulate over the cluster's lifetime."""

    sessions: int
    holds: int
    keys: int
    waiters: int
    grants_total: int
    releases_total: int
    expired_total: int
    forced_total: int
    delayed: int = 0
    in_doubt: int | None = None
    done: int = 0
    attempts: int = 0
    done_bytes: int = 0
    redis_keys: int = 0
    redis_bytes: int = 0


class LimitsView(msgspec.Struct, frozen=True):
    """Whether the replicated limits can be changed, and the four values that older commands compare with the counts."""

    done_max: int
    done_bytes_max: int
    redis_keys_max: int = 0
    redis_bytes_max: int = 0
    changeable: bool = False


class ConfigView(msgspec.Struct, frozen=True):
    """The state of a node's cluster.yml."""

    outdated_limits: list[str]
    reload_refused: bool
    secondary_secret: bool
    concerns: dict[str, list[str]] = {}


class IncarnationView(msgspec.Struct, frozen=True):
    """The incarnation in a node's cluster.yml, and that of the fencing tokens, which an import may have raised."""

    configured: int
    of_tokens: int


class RedisDatabasesView(msgspec.Struct, frozen=True):
    """The cluster's Redis database mode and, while it is `shared`, the numbers that a node has recently served."""

    mode: str
    in_use: list[int]


class NodeReportView(msgspec.Struct, frozen=True, kw_only=True):
    """The diagnostic report of one node, returned by `GET /v1/cluster/node`."""

    cluster: str
    node: str
    version: str
    format_levels: FormatLevelsView
    leader: str | None
    term: int
    ready: bool
    lag_ms: int | None
    commit_index: int
    applied_index: int
    leader_changes: int
    clock_us: int
    boot: int
    stalls: int
    peers: list[PeerReport]
    syncs: DiskSyncTimes
    timing: TimingStatus | None = None
    backlog: BacklogStatus | None = None
    throttle: ThrottleStatus = ThrottleStatus()
    storage: StorageView
    certificates: list[CertificateReport]
    settings: dict[str, str]
    locks: LockCountsView
    doubts: DoubtSummary | None = None
    reconcilers: ReconcilerSummary | None = None
    backups: BackupSummary | None = None
    limits: LimitsView | None = None
    redis_databases: RedisDatabasesView | None = None
    usage: list[LimitUsage] | None = None
    history: HistoryUsage | None = None
    config: ConfigView | None = None
    incarnation: IncarnationView | None = None
    members: list[MemberView] = []
    refused_directories: dict[str, str] | None = None
