"""The diagnostic report of a node, which contains no key, owner or secret.

During a rolling upgrade, commands also decode the reports of the previous release and of the next one. So a new field needs a
default, and a field with a fixed set of values is a plain `str`.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from holdfast import wire
from holdfast.protocol.views import MemberList
from holdfast.wire import DoubtSummary, EventGap, document

_FormatLevel = Annotated[
    int, document(minimum=1, maximum="holdfast.table.formats.levels:LEVEL_MAX")
]
_Refusal = Annotated[str, document(enum=("rolled back", "another data directory"))]
_ThrottleState = Annotated[str, document(enum=("none", "delaying", "refusing", "paused"))]


class PeerReport(msgspec.Struct, frozen=True):
    """A peer's connection state and version."""

    name: str
    connected: bool
    version: str | None = None
    """Null if the peer has not reported its version."""
    format_level_max: int | None = None
    differs: bool = False
    """Whether the peer's lock table differed from this node's after the same log entry."""


class DiskSyncTimes(msgspec.Struct, frozen=True):
    """The durations of up to 1000 recent journal syncs, in microseconds; all 0 before the first sync."""

    count: wire.Count = 0
    median_us: wire.Count = 0
    p99_us: wire.Count = 0
    longest_us: wire.Count = 0


class ThrottleStatus(msgspec.Struct, frozen=True):
    """Whether the node is delaying or refusing new requests because snapshots have fallen behind."""

    state: _ThrottleState = "none"
    delay_ms: wire.Count = 0
    cause: str | None = None
    """The node whose backlog is the reason."""


class CertificateReport(msgspec.Struct, frozen=True):
    """The expiry date of one configured certificate."""

    use: str
    """The setting that names the file."""
    file: str
    not_after_ms: int | None
    """The expiry in Unix milliseconds. Null if the file cannot be read, in which case `error` says why."""
    error: str | None = None


class LimitUsage(msgspec.Struct, frozen=True):
    """The usage of one limit."""

    limit: str
    """The name in cluster.yml. A quota has its label, as in `quota.holds:2`."""
    kind: Annotated[str, document(enum=("replicated", "cache", "node"))]
    """A `cache` may be full. A `node` limit applies to this node alone."""
    used: wire.Count
    maximum: wire.Count


class HistoryUsage(msgspec.Struct, frozen=True):
    """The size and the bounds of the history on this node's disk."""

    bytes: wire.Count
    bytes_max: wire.Count
    needed_bytes: wire.Count
    """The size that `retention_ms` needs at the rate of the retained events."""
    retention_ms: wire.Count
    damaged: bool = False
    """Whether damage has been found and is not yet salvaged."""
    gaps: wire.HistoryGaps[tuple[EventGap, ...]] = ()


class TimingStatus(msgspec.Struct, frozen=True):
    """The timeouts in force, which back off while disks or the network are slow."""

    election_ms_min: wire.Count = 400
    election_ms_max: wire.Count = 800
    quorum_check_ms: wire.Count = 800
    """The time without responses from a quorum after which a leader steps down."""
    backoff_ms: wire.Count = 0
    """The amount by which `quorum_check_ms` exceeds its configured value."""
    slow_sync_ms: wire.Count = 0
    """The usual duration of a sync if the disk is persistently slow, or 0."""
    elections_without_leader: wire.Count = 0
    """Terms that the node has entered since it last knew a leader."""
    slow_disk_transfers: wire.Count = 0
    """Leadership transfers that the node has started because its disk was slow."""


class BacklogStatus(msgspec.Struct, frozen=True):
    """A node's snapshot backlog: an estimate of the memory that snapshots have yet to free."""

    size_bytes: wire.Count = 0
    due_bytes: wire.Count = 0
    """The size at which a snapshot is due at the latest, or 0 if the node takes no snapshots."""
    failure: str | None = None
    """Why the last snapshot failed, or that the current one has stalled."""

    @property
    def percent(self) -> int:
        """The snapshot backlog as a percentage of `due_bytes`, the size that triggers a snapshot."""
        return 100 * self.size_bytes // self.due_bytes if self.due_bytes else 0


class Backlog(msgspec.Struct, frozen=True):
    """A reconciler's report that it falls behind with the keys of one template."""

    cause: str
    """`slow` if it makes too few lookups, or `failing` if its lookups fail or hang."""
    keys: wire.Count
    """The due keys that wait for a lookup."""
    wait_seconds: wire.Count = 0
    """The time that these keys take at the present pace."""
    lookup_ms: wire.Count = 0
    concurrency: wire.Count = 0
    """The `--concurrency` that would keep up, or 0 if the present one suffices."""
    rate: wire.Count = 0
    """The `--rate` that would keep up, or 0 if the present one suffices."""


class Heartbeat(msgspec.Struct, frozen=True):
    """The time since `reconcile` last ran for the keys of one key template."""

    template: str | None
    """A key template such as `payments/{}/collect`. Null if the caller may read none of its keys."""
    age_ms: wire.Count
    backlog: Backlog | None = None
    """Null unless a reconciler has reported in the last minute that it falls behind."""


class ReconcilerSummary(msgspec.Struct, frozen=True):
    """When a pass of `reconcile` last covered each key template.

    With more than 5,000 sessions and waiting keys, the figures may be 20 s old.
    """

    heartbeats: list[Heartbeat] = []
    """At most 500 heartbeats, oldest first. A template is forgotten a day after its last pass."""
    uncovered_keys: wire.Count = 0
    """The keys of `once` that are in doubt or pending and match no template."""
    complete: bool = True
    """False if not all keys were compared with the templates. A node compares all."""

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
    """The age of the cluster's last backup."""

    age_ms: wire.Count | None = None
    """The cluster time since the last confirmed backup. Null if there has been none since the founding or the last restore."""


class FormatLevelsView(msgspec.Struct, frozen=True):
    """The log format version in effect on a node, and the range of versions that the node supports."""

    current: _FormatLevel
    min: _FormatLevel
    max: _FormatLevel


class StorageView(msgspec.Struct, frozen=True):
    """A node's journal and store sizes, snapshot position and disk space."""

    journal_bytes: wire.Count
    log_entries: wire.Count
    snapshot_index: wire.Count
    free_bytes: int | None
    """Free space on the file system of the data directory."""
    used_bytes: int | None = None
    """Used space on the file system of the data directory."""
    store_bytes: wire.Count = 0
    """The size of the records and the history on disk."""
    damage: str | None = None
    """What is damaged, while the node serves no clients and awaits a peer's snapshot.

    The report then describes an empty lock table.
    """
    removed_for_room: bool = False
    """Whether nothing is damaged, although `damage` is set: the node has removed its outdated store to make room for the leader's.
    """
    waiting_for_copy: bool = False
    """Whether the node is damaged, and no peer is sending it a snapshot."""
    scrub_age_seconds: wire.Count = 0
    """The time since all files of the store were last verified, or since the start."""


class LockCountsView(msgspec.Struct, frozen=True):
    """Counts of the lock table's contents; the `*_total` fields accumulate over the cluster's lifetime."""

    sessions: wire.Count
    holds: wire.Count
    keys: wire.Count
    waiters: wire.Count
    grants_total: wire.Count
    releases_total: wire.Count
    expired_total: wire.Count
    forced_total: wire.Count
    delayed: wire.Count = 0
    """Keys closed for a delay."""
    in_doubt: wire.Count = 0
    """The number of keys in doubt, as in `doubts`."""
    done: wire.Count = 0
    attempts: wire.Count = 0
    """The attempts that are held, in doubt or pending. They count towards `done_max` together with `done`."""
    done_bytes: wire.Count = 0
    """The size of stored results, plus the space that held attempts reserve."""
    redis_keys: wire.Count = 0
    """Keys of the Redis port. `holds` and `keys` include them."""
    redis_bytes: wire.Count = 0
    """The size of the names and values of the Redis port's keys."""


class LimitsView(msgspec.Struct, frozen=True):
    """The replicated limits of stored results and of Redis keys. The report's `usage` field has all capacity limits."""

    done_max: wire.Count
    done_bytes_max: wire.Count
    redis_keys_max: wire.Count = 0
    redis_bytes_max: wire.Count = 0
    changeable: bool = True
    """Whether the limits can be changed, which is always so."""


class ConfigView(msgspec.Struct, frozen=True):
    """The state of a node's cluster.yml."""

    outdated_limits: list[str]
    """The limits in which the file differs from the replicated ones."""
    reload_refused: bool
    """Whether the last reload was refused."""
    secondary_secret: bool
    """Whether a second cluster secret is valid, as during a rotation."""
    concerns: dict[str, list[str]] = {}
    """The names of up to 32 settings for each kind of problem: `placeholder_secret`, `placeholder_token`, `literal_pattern`,
    `insecure`, `plaintext_raft` and `needs_restart`.
    """


class IncarnationView(msgspec.Struct, frozen=True):
    """The configured and the actual fencing token epoch. A restore needs an `incarnation` above both."""

    configured: wire.Count
    """The value in this node's cluster.yml."""
    of_tokens: wire.Count
    """The last token divided by 2^40, which an import can raise."""


class RedisDatabasesView(msgspec.Struct, frozen=True):
    """Whether each database number on the Redis-compatible port has a separate lock namespace."""

    mode: Annotated[str, document(enum="holdfast_coordinator.config.types:RedisDatabases")]
    in_use: list[wire.Count]
    """The numbers that this node has recently served. Empty while they are separate."""


class CallerView(msgspec.Struct, frozen=True):
    """What the identity that has asked for a report may see and change."""

    tenant: bool = False
    """Whether it is limited to key prefixes. If so, `locks`, `doubts`, `reconcilers` and `usage` cover only those prefixes, and
    the totals and the figures on done keys, attempts and bytes in `locks` are 0.
    """
    admin: bool = False
    force_prefixes: list[str] = []
    """The prefixes for which it has the right `force`."""


class NodeReportView(msgspec.Struct, frozen=True, kw_only=True):
    """The diagnostic report of one node, returned by `GET /v1/cluster/node`."""

    cluster: str
    cluster_id: wire.ClusterId | None = None
    """The id that tells clusters of the same name apart. Null until the cluster's first session."""
    node: str
    """The name of the responding node."""
    version: str
    """The Holdfast version."""
    format_levels: FormatLevelsView
    leader: str | None
    term: wire.Count
    ready: bool
    lag_ms: wire.Milliseconds | None
    """How long the node has been behind the leader's commit index; null if it never caught up."""
    commit_index: wire.Count
    applied_index: wire.Count
    leader_changes: wire.Count
    """The newly elected leaders that this process has seen."""
    clock_us: wire.Count
    """The machine's CLOCK_BOOTTIME in microseconds. Only differences are meaningful."""
    boot: wire.Count
    """How often the data directory has been opened."""
    stalls: wire.Count
    """How often the event loop stalled for half an election timeout."""
    peers: list[PeerReport]
    syncs: DiskSyncTimes
    timing: TimingStatus
    backlog: BacklogStatus
    throttle: ThrottleStatus = ThrottleStatus()
    storage: StorageView
    certificates: list[CertificateReport]
    settings: dict[str, str]
    """The settings that must match on all nodes, as text or as a digest."""
    locks: LockCountsView
    doubts: DoubtSummary
    reconcilers: ReconcilerSummary
    backups: BackupSummary
    limits: LimitsView
    redis_databases: RedisDatabasesView
    usage: list[LimitUsage]
    history: HistoryUsage
    config: ConfigView
    incarnation: IncarnationView
    members: MemberList = []
    directories: list[str] = []
    """The ids of this node's data directory, and of those that it knows of other members."""
    refused_directories: dict[str, _Refusal]
    """The members whose data directory this node refuses, by name; the node itself if it was rolled back."""
    caller: CallerView = msgspec.field(default_factory=CallerView)
    seal: str | None = None
    """Why the cluster grants nothing, if it is sealed for a move. This is display text that may change."""


wire.prepare_structs(*globals().values())
