"""Builds two HTTP responses: a node's diagnostic report, and the cluster status."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from holdfast.protocol.cluster.node_report import (
    BackupSummary,
    CallerView,
    ConfigView,
    FormatLevelsView,
    IncarnationView,
    LimitsView,
    LimitUsage,
    NodeReportView,
    RedisDatabasesView,
    StorageView,
)
from holdfast.protocol.views import ClusterView, MemberView
from holdfast.table.incarnations import incarnation_of
from holdfast.table.limits.definitions import hash_limits
from holdfast_coordinator.access import Identity, Right
from holdfast_coordinator.http.server.tenant_monitor import TableSummary, covers_any
from holdfast_coordinator.node.diagnostics import usage

if TYPE_CHECKING:
    from holdfast.table.machine import Machine
    from holdfast_coordinator.http.routes.handler_context import HandlerContext
    from holdfast_coordinator.node.types import ClusterStatus


def build_node_report_view(
    context: HandlerContext,
    machine: Machine,
    summary: TableSummary,
    identity: Identity,
) -> NodeReportView:
    """Combine a node's Raft status, health data and lock counts into its diagnostic report for `identity`."""
    node, prefixes = context.node, identity.find_tenant_prefixes()
    status, report = node.status(), node.diagnostic_report()
    vitals, limits = report.vitals, machine.state.limits
    storage, outdated = status.storage, list(vitals.find_outdated_limits(machine))
    levels = (report.format_level, report.format_level_min, report.format_level_max)
    return NodeReportView(
        cluster=status.cluster,
        cluster_id=machine.state.cluster_id,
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
        locks=summary.locks,
        doubts=summary.doubts,
        reconcilers=summary.reconcilers,
        backups=BackupSummary(machine.backup_age_ms),
        limits=LimitsView(
            limits.done_max,
            limits.done_bytes_max,
            limits.redis_keys_max,
            limits.redis_bytes_max,
        ),
        redis_databases=RedisDatabasesView("separate", [])
        if machine.state.redis.has_separate_databases
        else RedisDatabasesView("shared", list(vitals.shared_redis_databases)),
        usage=_measure_usage(context, machine, prefixes),
        history=usage.measure_history(machine, vitals.history),
        config=ConfigView(
            outdated, vitals.was_reload_refused, vitals.has_secondary_secret, vitals.config_concerns
        ),
        incarnation=IncarnationView(vitals.incarnation, incarnation_of(machine)),
        members=_build_member_views(status),
        directories=list(storage.directories),
        refused_directories=dict(storage.refused_directories),
        caller=CallerView(
            tenant=prefixes is not None,
            admin=identity.has_right_on_any_key(Right.ADMIN),
            force_prefixes=list(identity.rights.get(Right.FORCE, ())),
        ),
        seal=None if machine.state.seal is None else machine.state.seal.detail,
    )


def _measure_usage(
    context: HandlerContext, machine: Machine, prefixes: tuple[str, ...] | None
) -> list[LimitUsage]:
    """Return the usage of all limits or, for a tenant with `prefixes`, that of the quotas within them."""
    measured = context.metrics.measure_limit_usage(machine)
    if prefixes is None:
        return measured
    labels = usage.label_quotas(machine.limits.quotas, context.metrics.quota_labels)
    own = {
        usage.format_quota_limit(kind, labels[quota.name])
        for quota in machine.limits.quotas
        if quota.prefix is not None and covers_any(prefixes, quota.prefix)
        for kind in usage.QUOTA_KINDS
    }
    return [each for each in measured if each.limit in own]


def _build_member_views(status: ClusterStatus) -> list[MemberView]:
    return [
        MemberView(n.name, n.http, n.raft, n.state, n.match_index, n.votes) for n in status.nodes
    ]


def build_cluster_view(status: ClusterStatus, state_hash: bytes | None = None) -> ClusterView:
    """Build the response of `GET /v1/cluster` from the node's view of the cluster."""
    return ClusterView(
        cluster=status.cluster,
        node=status.node,
        leader=status.leader,
        term=status.term,
        nodes=_build_member_views(status),
        commit_index=status.commit_index,
        applied_index=status.applied_index,
        cluster_time_ms=status.cluster_time_ms,
        epoch=status.epoch,
        state_hash=msgspec.UNSET if state_hash is None else state_hash.hex(),
    )
