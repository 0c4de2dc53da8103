"""A helper that provides a node's metrics without a cluster, for tests that need the name of every metric."""

from __future__ import annotations

from typing import Any

from holdfast.protocol.cluster.node_report import CertificateReport, Heartbeat, ReconcilerSummary
from holdfast.table.limits.definitions import Limits
from holdfast_coordinator.http.server.metrics import Metrics
from holdfast_coordinator.node.diagnostics.report import ProcessHealth
from holdfast_coordinator.node.node import Node, NodeHooks
from holdfast_coordinator.raft.ports import StorageStatus
from holdfast_jepsen.doubles.scripted_engine import ScriptedEngine, ScriptedLog


class _Engine(ScriptedEngine):
    @property
    def rejection_counts(self) -> dict[str, int]:
        return {"schema": 1}

    @property
    def dropped_message_counts(self) -> dict[str, int]:
        return {"ack of an older term": 1}

    @property
    def storage_status(self) -> StorageStatus:
        return StorageStatus(snapshots={"taken": 1})


class _Log(ScriptedLog):
    def attach_host(self, name: str, host: Any) -> ScriptedEngine:
        self.engines[name] = _Engine(self, name, host)
        return self.engines[name]


class _ReadyNode(Node):
    """A node that counts as ready without a leader, because only a ready node reports the age of the last backup."""

    @property
    def is_ready(self) -> bool:
        return True


def metrics_of_a_node() -> Metrics:
    """Return metrics in which everything was counted once, since a labelled metric has no sample before that."""
    log = _Log()
    certificate = CertificateReport("raft_tls.ca", "ca.pem", 1_800_000_000_000)
    vitals = ProcessHealth(certificates=(certificate,), disk_free_bytes=1, disk_used_bytes=1)
    node = _ReadyNode(
        "n1",
        lambda node: log.attach_host("n1", node),
        clock_ns=lambda: 0,
        limits=Limits(),
        cluster="test",
        members={"n1": ("", "")},
        session_ref_key=b"test",
        hooks=NodeHooks(read_vitals=lambda: vitals),
    )
    metrics = Metrics()
    metrics.register_node(node)
    metrics.reconcilers = ReconcilerSummary([Heartbeat("pay/{}", 1)])
    metrics.observe_request("/v1/locks", "GET", 200, 0.1)
    metrics.observe_acquire("granted", 0.1)
    metrics.count_rejected("limit_reached", "waiters_max")
    metrics.count_watch_ended("slow")
    metrics.count_dropped_connection("head_seconds")
    metrics.observe_fsync(0.1)
    metrics.observe_apply(0.1)
    metrics.observe_snapshot(0.1)
    return metrics
