"""Response types for a node's diagnostic report and the cluster status, as specified in `openapi.yaml`."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from holdfast.once.heartbeat import ReconcilerSummary
from holdfast.protocol.views import ClusterView, MemberView
from holdfast.table.incarnations import incarnation_of
from holdfast.table.limits.definitions import hash_limits
from holdfast.table.once.doubt_summary import DoubtSummary
from holdfast_coordinator.http.server.backup_monitor import BackupSummary
from holdfast_coordinator.node.diagnostics import usage
from holdfast_coordinator.node.diagnostics.report import (
    CertificateReport,
    DiskSyncTimes,
    HistoryUsage,
    LimitUsage,
    PeerReport,
    ThrottleStatus,
)
from holdfast_coordinator.raft.ports import BacklogStatus, TimingStatus

if TYPE_CHECKING:
    from holdfast.table.machine import Machine
    from holdfast_coordinator.http.routes.handler_context import HandlerContext
    from holdfast_coordinator.node.types import ClusterStatus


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
    used_bytes: int | None
    store_bytes: int
    damage: str | None
    removed_for_room: bool
    waiting_for_copy: bool
    scrub_age_seconds: int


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
    delayed: int
    in_doubt: int
    done: int
    attempts: int
    done_bytes: int
    redis_keys: int
    redis_bytes: int


class LimitsView(msgspec.Struct, frozen=True):
    """Whether the replicated limits can be changed, and the four values that older commands compare with the counts."""

    done_max: int
    done_bytes_max: int
    redis_keys_max: int
    redis_bytes_max: int
    changeable: bool


class ConfigView(msgspec.Struct, frozen=True):
    """The state of a node's cluster.yml."""

    outdated_limits: list[str]
    reload_refused: bool
    secondary_secret: bool
    concerns: dict[str, list[str]]


class IncarnationView(msgspec.Struct, frozen=True):
    """The incarnation in a node's cluster.yml, and that of the fencing tokens, which an import may have raised."""

    configured: int
    of_tokens: int


class RedisDatabasesView(msgspec.Struct, frozen=True):
    """The cluster's Redis database mode and, while it is `shared`, the numbers that a node has recently served."""

    mode: str
    in_use: list[int]


class NodeReportView(msgspec.Struct, frozen=True):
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
    timing: TimingStatus
    backlog: BacklogStatus
    throttle: ThrottleStatus
    storage: StorageView
    certificates: list[CertificateReport]
    settings: dict[str, str]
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
    members: list[MemberView]
    refused_directories: dict[str, str]


def build_node_report_view(
    context: HandlerContext,
    machine: Machine,
    doubts: DoubtSummary,
    reconcilers: ReconcilerSummary,
    backups: BackupSummary,
) -> NodeReportView:
    """Combine a node's Raft status, health data and lock counts into its diagnostic report."""
    node, metrics = context.node, context.metrics
    status, report = node.status(), node.diagnostic_report()
    vitals, counts, limits = report.vitals, machine.counts(), machine.state.limits
    storage, outdated = status.storage, list(vitals.find_outdated_limits(machine))
    levels = (report.format_level, report.format_level_min, report.format_level_max)
    locks = LockCountsView(*(getattr(counts, name) for name in LockCountsView.__struct_fields__))
    return NodeReportView(
        cluster=status.cluster,
        node=status.node,
        version=report.version,
        format_levels=FormatLevelsView(*levels),
        leader=status.leader,
        term=status.term,
        ready=node.is_ready,
        lag_ms=node.lag_ms,
        commit_index=status.commit_index,
        applied_index=status.applied_index,
        leader_changes=status.leader_changes,
        clock_us=report.clock_us,
        boot=report.boot,
        stalls=vitals.stalls,
        peers=list(report.peers),
        syncs=vitals.syncs,
        timing=report.timing,
        backlog=report.backlog,
        throttle=report.throttle,
        storage=StorageView(
            storage.journal_bytes,
            storage.log_entries,
            storage.snapshot_index,
            vitals.disk_free_bytes,
            vitals.disk_used_bytes,
            storage.store_bytes,
            storage.damage,
            storage.is_store_removed,
            storage.is_waiting_for_copy,
            int(storage.scrub_age_seconds),
        ),
        certificates=list(vitals.certificates),
        settings={"limits": hash_limits(limits).hex(), **vitals.settings},
        locks=msgspec.structs.replace(locks, in_doubt=doubts.in_doubt),
        doubts=doubts,
        reconcilers=reconcilers,
        backups=backups,
        limits=LimitsView(
            limits.done_max,
            limits.done_bytes_max,
            limits.redis_keys_max,
            limits.redis_bytes_max,
            usage.can_change_limits(machine),
        ),
        redis_databases=RedisDatabasesView("separate", [])
        if machine.state.redis.has_separate_databases
        else RedisDatabasesView("shared", list(vitals.shared_redis_databases)),
        usage=metrics.measure_limit_usage(machine),
        history=usage.measure_history(machine, vitals.history),
        config=ConfigView(
            outdated, vitals.was_reload_refused, vitals.has_secondary_secret, vitals.config_concerns
        ),
        incarnation=IncarnationView(vitals.incarnation, incarnation_of(machine)),
        members=_build_member_views(status),
        refused_directories=dict(storage.refused_directories),
    )


def _build_member_views(status: ClusterStatus) -> list[MemberView]:
    return [
        MemberView(n.name, n.http, n.raft, n.state, n.match_index, n.votes) for n in status.nodes
    ]


def build_cluster_view(status: ClusterStatus, state_hash: bytes | None = None) -> ClusterView:
    """Build the response of `GET /v1/cluster` from the node's view of the cluster."""
    return ClusterView(
        status.cluster,
        status.node,
        status.leader,
        status.term,
        _build_member_views(status),
        status.commit_index,
        status.applied_index,
        status.cluster_time_ms,
        status.epoch,
        msgspec.UNSET if state_hash is None else state_hash.hex(),
    )
