"""The Prometheus metrics of a node.

Each node has its own registry, so several nodes can share a process. Label values come from fixed sets: client-chosen
keys, owners, sessions and paths could exhaust the monitoring system's memory, and quota prefixes and owners would be
exposed to every reader of the metrics. Node state is read at scrape time rather than copied.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Iterable
from functools import partial
from itertools import accumulate
from typing import TYPE_CHECKING, Final

from prometheus_client import CollectorRegistry, Counter, Gauge, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from holdfast import wire
from holdfast._version import __version__
from holdfast.protocol.cluster.node_report import (
    LimitUsage,
    LockCountsView,
    ReconcilerSummary,
)
from holdfast.table.once.succession import is_replacing_another
from holdfast.wire import DoubtSummary
from holdfast_coordinator.node.diagnostics import peer_trouble, usage
from holdfast_coordinator.process.logs import count_dropped_lines

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from prometheus_client.metrics_core import Metric

    from holdfast.table.machine import LockTableStatistics, Machine
    from holdfast_coordinator.http.server.tenant_monitor import TableSummary
    from holdfast_coordinator.node.diagnostics.report import NodeReport, ProcessHealth
    from holdfast_coordinator.node.types import ClusterStatus, NodePort

# A grant takes about a millisecond on one machine, a few across a region; a wait lasts up to 30 s.
_REQUEST_BUCKETS: Final = (
    0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.125, 0.25, 0.5, 1, 2, 4, 8, 16, 32,
)  # fmt: skip
_DISK_BUCKETS: Final = (
    0.00005, 0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1,
)  # fmt: skip
_APPLY_BUCKETS: Final = (
    0.00001, 0.00002, 0.00005, 0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.05, 0.1,
)  # fmt: skip
# A snapshot takes under a second for thousands of locks, a minute for a million, and times out after ten minutes.
_SNAPSHOT_BUCKETS: Final = (0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 60, 120, 300, 600)

_CONNECTION_LIMIT_NAMES: Final = frozenset({"connections_max", "connections_per_peer_max"})
"""Limits that drop a connection without a response, and so are counted separately from rejected requests."""

_REQUEST_LIMIT_NAMES: Final = (
    "body_bytes_max",
    "header_bytes_max",
    "headers_max",
    "stream_watches",
)
"""The limits of a node that have no usage."""

_RENEW_ROUTE: Final = f"{wire.API_PREFIX}/sessions/renew"

KNOWN_HTTP_METHODS: Final = frozenset({"GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS"})
"""HTTP methods that get their own metric label; all others are labelled `other` to bound cardinality."""


_Family = type[GaugeMetricFamily | CounterMetricFamily]
_Samples = Iterable[tuple[str, float]]


class Metrics:
    """The Prometheus counters, gauges and histograms of one node.

    Created before the node, so that the Raft engine can be given `observe_fsync`. `now` returns seconds for measuring
    durations; the event loop's clock is unsuitable because uvloop's resolution is one millisecond.
    """

    def __init__(self, now: Callable[[], float] = time.perf_counter) -> None:  # noqa: TID251 - only the default
        self.now = now
        self.quota_labels: Mapping[str, str] = {}
        """The metric label for each quota name."""
        self.usage_sources: list[Callable[[], Mapping[str, tuple[int, int]]]] = []
        """Callbacks that return the usage and the maximum of this node's own limits, by limit name."""
        self.doubts = DoubtSummary(0, 0, 0, 0)
        """The counts of keys in doubt, which are set before each scrape because counting may take several event loop turns."""
        self.reconcilers = ReconcilerSummary()
        """The summary of the reconcilers' heartbeats, which is set before each scrape."""
        self._node: NodePort | None = None
        self.registry = CollectorRegistry(auto_describe=False)
        ProcessCollector(registry=self.registry)
        counter = partial(Counter, registry=self.registry)
        gauge = partial(Gauge, registry=self.registry)
        self._requests = self._register_histogram(
            "holdfast_http_request_duration_seconds",
            "Time from receiving a request's headers until its response is ready.",
            ("route", "method", "status"),
            _REQUEST_BUCKETS,
        )
        self._acquires = self._register_histogram(
            "holdfast_acquire_wait_seconds",
            "How long an acquire took to be decided, by its outcome.",
            ("outcome",),
            _REQUEST_BUCKETS,
        )
        self._rejected = counter(
            "holdfast_rejected_total", "Rejected requests, by error code.", ("reason",)
        )
        # Create every series at zero, or Prometheus would miss the first increase.
        self._rejected_by = {code.value: self._rejected.labels(code.value) for code in wire.Code}
        self._limits_reached = counter(
            "holdfast_limit_reached_total",
            "Requests rejected by a limit, by limit name; quotas are labelled by name or number.",
            ("limit",),
        )
        self.open_watchers = gauge("holdfast_watchers", "Open event watches.")
        self.open_streams = gauge("holdfast_streams", "Open WebSocket connections.")
        self._watches_ended = counter(
            "holdfast_watches_ended_total",
            "Event watches terminated by this node, by reason.",
            ("reason",),
        )
        self.open_connections = gauge(
            "holdfast_http_connections",
            "Open client connections, including those in the TLS handshake.",
        )
        self._connections_ended = counter(
            "holdfast_http_connections_ended_total",
            "Client connections rejected or aborted by this node, by reason.",
            ("reason",),
        )
        fsync = self._register_histogram(
            "holdfast_journal_fsync_duration_seconds",
            "How long the disk took to make a group of journal records durable.",
            (),
            _DISK_BUCKETS,
        )
        apply = self._register_histogram(
            "holdfast_apply_duration_seconds",
            "Time to apply one log entry to the lock table.",
            (),
            _APPLY_BUCKETS,
        )
        snapshot = self._register_histogram(
            "holdfast_snapshot_duration_seconds",
            "Time to write a snapshot in a separate process and truncate the journal.",
            (),
            _SNAPSHOT_BUCKETS,
        )
        # Bound methods save a call for every grant or log entry. Their argument is in seconds.
        self.observe_granted = self._acquires.get_series("granted").observe
        self.observe_fsync = fsync.get_series().observe
        self.observe_apply = apply.get_series().observe
        self.observe_snapshot = snapshot.get_series().observe

    def _register_histogram(
        self, name: str, text: str, labels: tuple[str, ...], buckets: tuple[float, ...]
    ) -> DurationHistogram:
        durations = DurationHistogram(name, text, labels, buckets)
        self.registry.register(durations)
        return durations

    def register_node(self, node: NodePort) -> None:
        """Include the state of `node` in every metrics scrape; call once per node."""
        self._node = node
        self.registry.register(_NodeMetricsCollector(self, node))

    def count_dropped_connection(self, reason: str) -> None:
        """Count a client connection that the node rejected or aborted; `reason` is the limit that was reached, or the failure."""
        self._connections_ended.labels(reason).inc()
        if reason in _CONNECTION_LIMIT_NAMES:
            self._limits_reached.labels(reason).inc()

    def observe_request(self, route: str, method: str, status: int, seconds: float) -> None:
        """Record the duration and status of an HTTP request."""
        known = method if method in KNOWN_HTTP_METHODS else "other"
        self._requests.get_series(route, known, str(status)).observe(seconds)

    def observe_renewal(self, seconds: float, status: int = 200) -> None:
        """Record a lease renewal made over a WebSocket as an HTTP request, so that one metric covers all renewals."""
        self.observe_request(_RENEW_ROUTE, "POST", status, seconds)

    def observe_acquire(self, outcome: str, seconds: float) -> None:
        """Record the duration of a lock acquire under its outcome: `granted` or an error code."""
        self._acquires.get_series(outcome).observe(seconds)

    def count_rejected(self, reason: str, limit: str | None = None) -> None:
        """Count a rejected request by error code and, if given, by the limit that was reached."""
        self._rejected_by[reason].inc()  # cached: a label lookup costs more than the count
        if limit is not None:
            self._limits_reached.labels(usage.hide_tenant(limit, self.quota_labels)).inc()

    def measure_limit_usage(self, machine: Machine) -> list[LimitUsage]:
        """Return the usage of the replicated limits and quotas, and of this node's own limits."""
        labels = usage.label_quotas(machine.limits.quotas, self.quota_labels)
        used, caches = usage.measure_table_usage(machine), machine.cache_usage()
        found = [
            LimitUsage(
                usage.hide_tenant(name, labels),
                "cache" if name in caches else "replicated",
                used[name],
                maximum,
            )
            for name, maximum in usage.list_limit_values(machine.limits).items()
            if name in used
        ]
        return found + [
            LimitUsage(usage.hide_tenant(name, labels), "node", *figures)
            for source in self.usage_sources
            for name, figures in source().items()
        ]

    def count_watch_ended(self, reason: str) -> None:
        """Count an event watch that the node terminated."""
        self._watches_ended.labels(reason).inc()

    def render(self, accept: str, tenant: TableSummary | None = None) -> tuple[bytes, str]:
        """Return the encoded metrics and their content type, in the format that the Accept header prefers.

        With `tenant`, its counts replace all metrics of the lock table and of the requests.
        """
        names = [*_REQUEST_LIMIT_NAMES, *(name for each in self.usage_sources for name in each())]
        if self._node is not None:
            names += usage.list_limit_values(self._node.machine.limits)
        for name in names:  # start each series at zero, including those of a new quota
            self._limits_reached.labels(usage.hide_tenant(name, self.quota_labels))
        encoder, content_type = choose_encoder(accept)
        if tenant is None:
            return encoder(self.registry), content_type
        is_damaged = self._node is not None and self._node.is_damaged
        own = CollectorRegistry(auto_describe=False)
        own.register(_TenantMetricsCollector(self.registry, None if is_damaged else tenant))
        return encoder(own), content_type


_WITHOUT_LOCK_TABLE: Final = tuple(
    f"holdfast_{start}"
    for start in (
        *("build_info", "ready", "raft_", "log_", "loop_", "journal_", "snapshot", "store_"),
        *("scrub_", "disk_", "certificate_", "format_level_max"),
    )
)
"""The prefixes of the metrics that a damaged node still reports. The others would describe an empty lock table."""


class _TenantMetricsCollector(Collector):
    """A Prometheus collector of the node's health, and of a tenant's own counts unless they are unknown."""

    def __init__(self, registry: CollectorRegistry, summary: TableSummary | None) -> None:
        self._registry = registry
        self._summary = summary

    def collect(self) -> Iterator[Metric]:
        for family in self._registry.collect():
            if family.name.startswith(_WITHOUT_LOCK_TABLE):
                yield family
        if self._summary is not None:
            locks, doubts, reconcilers = self._summary
            yield from _collect_lock_counts(locks)
            yield from _collect_closed_key_metrics(locks.delayed, None, doubts)
            yield from (GaugeMetricFamily(*each) for each in reconcilers.list_gauges())


class _NodeMetricsCollector(Collector):
    """A Prometheus collector that reads the node's state at scrape time."""

    def __init__(self, metrics: Metrics, node: NodePort) -> None:
        self._metrics = metrics
        self._node = node

    def collect(self) -> Iterator[Metric]:
        for family in self._collect_all():
            if not self._node.is_damaged or family.name.startswith(_WITHOUT_LOCK_TABLE):
                yield family
        if not self._node.is_damaged:
            yield from self._collect_limit_usage()

    def _collect_all(self) -> Iterator[Metric]:
        status = self._node.status()
        storage = status.storage
        report = self._node.diagnostic_report()
        timing = report.timing
        counts = self._node.machine.counts()
        event_log = self._node.machine.event_log
        history = usage.measure_history(self._node.machine, report.vitals.history)
        text = "Always 1; the label gives the Holdfast version."
        yield _build_labelled(GaugeMetricFamily, "build_info", text, "version", [(__version__, 1)])
        gauges = (
            ("raft_leader", "1 on the leader, else 0.", int(status.leader == status.node)),
            ("raft_leader_known", "1 while a leader is reachable.", _has_leader(status, report)),
            ("raft_term", "The present Raft term.", status.term),
            (
                "raft_election_timeout_seconds",
                "Minimum election timeout in force, including backoff.",
                timing.election_ms_min / 1000,
            ),
            (
                "journal_slow_sync_seconds",
                "Median sync time while the disk is persistently slow, else 0.",
                timing.slow_sync_ms / 1000,
            ),
            (
                "raft_commit_lag_entries",
                "Entries that are committed and not yet applied here.",
                max(0, status.commit_index - status.applied_index),
            ),
            ("ready", "1 while this node is ready to serve clients.", int(self._node.is_ready)),
            ("token_last", "Most recently issued fencing token.", counts.last_token),
            (
                "log_entries",
                "Log entries on disk, including snapshotted ones.",
                storage.log_entries,
            ),
            ("journal_bytes", "Journal size, including reserved space.", storage.journal_bytes),
            ("journal_segments", "Number of journal segment files.", storage.journal_segments),
            ("snapshot_index", "Log index of the newest snapshot, or 0.", storage.snapshot_index),
            ("snapshot_bytes", "Bytes of the newest snapshot.", storage.snapshot_bytes),
            (
                "store_bytes",
                "Size of the done records, the unclean ends and the history on disk.",
                storage.store_bytes,
            ),
            (
                "store_damaged",
                "1 while the store awaits a repair.",
                int(self._node.is_damaged and not storage.is_store_removed),
            ),
            (
                "scrub_age_seconds",
                "Time since the store and the journal were last verified, or since the start.",
                storage.scrub_age_seconds,
            ),
            ("history_bytes", "Size of the history on disk.", history.bytes),
            ("history_max_bytes", "Disk budget of the history.", history.bytes_max),
            (
                "history_needed_bytes",
                "Size that the retention time needs at the average rate of the retained events.",
                history.needed_bytes,
            ),
            ("history_damaged", "1 while damage to the history awaits salvage.", history.damaged),
            ("history_gaps", "Ranges of events that were lost to damage.", len(history.gaps)),
            ("checkpoints", "Keys that carry a checkpoint.", counts.checkpoints),
            ("trail_revision", "Revision of the newest event.", event_log.last_revision),
            (
                "trail_first_revision",
                "Revision of the oldest kept event.",
                event_log.first_revision,
            ),
            (
                "raft_peers_connected",
                "Other nodes that this one is connected with.",
                sum(peer.connected for peer in report.peers),
            ),
            (
                "differing_peers",
                "Other nodes whose lock table differs from this one's.",
                sum(peer.differs for peer in report.peers),
            ),
            ("raft_peers", "Cluster members other than this node.", len(report.peers)),
            ("format_level", "The format level of the log, as applied here.", report.format_level),
            (
                "format_level_max",
                "Highest log format level that this node supports or is pinned to.",
                report.format_level_max,
            ),
        )
        for name, text, value in gauges:
            yield GaugeMetricFamily(f"holdfast_{name}", text, value=value)
        yield from _collect_lock_counts(counts)
        yield from _collect_health_metrics(report.vitals)
        yield from _collect_backlog_metrics(report)
        yield from _collect_closed_key_metrics(counts.delayed, counts.done, self._metrics.doubts)
        yield from (GaugeMetricFamily(*each) for each in self._metrics.reconcilers.list_gauges())
        if self._node.is_ready:  # otherwise its cluster time stands still
            age_ms = self._node.machine.backup_age_ms
            age = float("inf") if age_ms is None else age_ms / wire.MS_PER_SECOND
            text = "Time since the last verified and delivered backup; +Inf without one."
            yield GaugeMetricFamily("holdfast_backup_age_seconds", text, age)
        yield from _collect_loss_metrics(self._node.machine)
        counters = (
            (
                "raft_leader_changes",
                "Newly elected leaders seen by this node.",
                status.leader_changes,
            ),
            (
                "raft_slow_disk_transfers",
                "Leadership transfers started because this node's disk was slow.",
                timing.slow_disk_transfers,
            ),
            ("grants", "Locks granted by the cluster.", counts.grants_total),
            ("lease_expired", "Holds that ended by expiry.", counts.expired_total),
            ("releases", "Locks released by their holders.", counts.releases_total),
            ("sessions_expired", "Sessions that were not renewed.", counts.sessions_expired_total),
            ("wait_timeouts", "Waits that ended without a grant.", counts.wait_timeouts_total),
            ("loop_stalls", "Event loop stalls of half an election timeout.", report.vitals.stalls),
            ("snapshots_sent", "Snapshots that brought a peer up to date.", storage.snapshots_sent),
            ("snapshots_installed", "Leader snapshots installed.", storage.snapshots_installed),
            ("store_repairs", "Repairs from a peer or the node's files.", storage.repairs),
            ("scrub_passes", "Complete verifications of the store.", storage.scrub_passes),
            (
                "scrub_damaged_files",
                "Damaged files that scrubs found.",
                storage.scrub_damaged_files,
            ),
            ("forced", "Locks force-released by an operator.", counts.forced_total),
            ("deadlocks", "Acquires rejected to prevent a deadlock.", counts.deadlocks_total),
        )
        for name, text, value in counters:
            yield CounterMetricFamily(f"holdfast_{name}", text, value=value)
        yield from _collect_peer_trouble_metrics(status)
        text, snapshots = "Attempts to take a snapshot.", storage.snapshots.items()
        yield _build_labelled(CounterMetricFamily, "snapshots", text, "outcome", snapshots)
        text = "Log lines that standard error did not accept in time, by kind."
        dropped = [(kind.value, count) for kind, count in count_dropped_lines().items()]
        yield _build_labelled(CounterMetricFamily, "log_lines_dropped", text, "kind", dropped)

    def _collect_limit_usage(self) -> Iterator[Metric]:
        machine, labels = self._node.machine, ("limit", "kind")
        used = GaugeMetricFamily("holdfast_limit_used", "Usage of a limit.", labels=labels)
        maximum = GaugeMetricFamily("holdfast_limit_max", "Value of a limit.", labels=labels)
        for each in self._metrics.measure_limit_usage(machine):
            used.add_metric((each.limit, each.kind), each.used)
            maximum.add_metric((each.limit, each.kind), each.maximum)
        yield from (used, maximum)


def _has_leader(status: ClusterStatus, report: NodeReport) -> bool:
    """Return whether this node is the leader or is connected to the leader.

    `status.leader` is not enough, because a partitioned node keeps reporting the last leader that it knew.
    """
    reachable = {status.node, *(peer.name for peer in report.peers if peer.connected)}
    return status.leader in reachable


def _collect_backlog_metrics(report: NodeReport) -> Iterator[Metric]:
    backlog, throttle = report.backlog, report.throttle
    gauges = (
        ("snapshot_backlog_bytes", "Memory that snapshots have yet to free.", backlog.size_bytes),
        ("throttle_delay_seconds", "Delay of new work.", throttle.delay_ms / 1000),
    )
    for name, text, value in gauges:
        yield GaugeMetricFamily(f"holdfast_{name}", text, value=value)
    states = [(each, int(each == throttle.state)) for each in ("delaying", "refusing", "paused")]
    text = "1 for the way in which a snapshot backlog throttles this node."
    yield _build_labelled(GaugeMetricFamily, "throttle", text, "state", states)
    text, counts = "Operations that a snapshot backlog held back.", report.throttled.items()
    yield _build_labelled(CounterMetricFamily, "throttled", text, "action", counts)


def _collect_peer_trouble_metrics(status: ClusterStatus) -> Iterator[Metric]:
    """Yield the counters of refusals, timeouts and ignored messages."""
    rejected = peer_trouble.count_rejections(status)
    timed_out = peer_trouble.count_timeouts(status)
    for name, text, counts in (
        ("raft_frames_rejected", "Rejected frames from other nodes, by reason.", rejected),
        ("raft_connection_timeouts", "Raft connections that timed out, by reason.", timed_out),
        (
            "raft_messages_dropped",
            "Raft messages that were ignored, such as those of an older term, by reason.",
            status.dropped,
        ),
    ):
        yield _build_labelled(CounterMetricFamily, name, text, "reason", sorted(counts.items()))


def _collect_loss_metrics(machine: Machine) -> Iterator[Metric]:
    state, now_ms = machine.state, machine.cluster_time_ms
    left_ms = max([0, *(each.deadline_ms - now_ms for each in state.periods.values())])
    text = "Time until the last verification period ends; 0 without one."
    yield GaugeMetricFamily("holdfast_verification_remaining_seconds", text, value=left_ms / 1000)
    text = "1 while attempts are refused because this cluster has replaced another."
    yield GaugeMetricFamily("holdfast_replaced", text, int(is_replacing_another(state)))
    text = "Sessions opened by clients of another running cluster."
    yield CounterMetricFamily("holdfast_stray_sessions", text, state.stray_sessions)


def _collect_lock_counts(counts: LockTableStatistics | LockCountsView) -> Iterator[Metric]:
    for name, text, value in (
        ("locks_held", "Current lock holds.", counts.holds),
        ("waiters", "Acquire requests waiting for a lock.", counts.waiters),
        ("sessions", "Sessions that are alive.", counts.sessions),
        ("redis_keys", "Keys of the Redis port.", counts.redis_keys),
    ):
        yield GaugeMetricFamily(f"holdfast_{name}", text, value=value)


def _collect_closed_key_metrics(
    delayed: int, done: int | None, doubts: DoubtSummary
) -> Iterator[Metric]:
    """Yield gauges for the numbers of delayed, in-doubt, pending and done keys, and the oldest in-doubt key's age if known."""
    by = {"delay": delayed, "in_doubt": doubts.in_doubt, "pending": doubts.pending}
    if done is not None:
        by["done"] = done
    text = "Closed keys, by reason. A pending key is in doubt once it is overdue."
    yield _build_labelled(GaugeMetricFamily, "closed_keys", text, "by", by.items())
    if doubts.oldest_age_ms is not None or not doubts.in_doubt:
        text = (
            "Age of the oldest doubt since its first attempt, or since it was due; 0 without one."
        )
        seconds = (doubts.oldest_age_ms or 0) / 1000
        yield GaugeMetricFamily("holdfast_oldest_doubt_age_seconds", text, value=seconds)


def _collect_health_metrics(vitals: ProcessHealth) -> Iterator[Metric]:
    """Yield gauges for disk space and certificate expiry, omitting unknown values."""
    if vitals.disk_free_bytes is not None:
        text = "Free bytes on the file system of the data directory."
        yield GaugeMetricFamily("holdfast_disk_free_bytes", text, value=vitals.disk_free_bytes)
    if vitals.disk_used_bytes is not None:
        text = "Used bytes on the file system of the data directory, as in df."
        yield GaugeMetricFamily("holdfast_disk_used_bytes", text, value=vitals.disk_used_bytes)
    text = "Certificate expiry in Unix seconds, by configuration setting."
    expiry = [
        (each.use, each.not_after_ms / 1000)
        for each in vitals.certificates
        if each.not_after_ms is not None
    ]
    yield _build_labelled(GaugeMetricFamily, "certificate_not_after_seconds", text, "use", expiry)


def _build_labelled(kind: _Family, name: str, text: str, label: str, samples: _Samples) -> Metric:
    """Build a metric with one label from pairs of label value and number."""
    family = kind(f"holdfast_{name}", text, labels=(label,))
    for value, number in samples:
        family.add_metric((value,), number)
    return family


class DurationHistogram(Collector):
    """A labelled Prometheus histogram whose `buckets` are ascending upper bounds in seconds.

    prometheus_client's histogram takes a lock and scans the buckets, which costs 4 microseconds for every applied or synced log
    entry. Here an observation is one binary search and two additions, with no lock, because only the event loop uses the histogram.
    """

    def __init__(
        self, name: str, text: str, labels: tuple[str, ...], buckets: Sequence[float]
    ) -> None:
        self._name = name
        self._text = text
        self._labels = labels
        self._bounds = tuple(buckets)
        self._series: dict[tuple[str, ...], HistogramSeries] = {}

    def get_series(self, *values: str) -> HistogramSeries:
        """Return the time series for the given label values, which must come from a small fixed set."""
        series = self._series.get(values)
        if series is None:
            series = self._series[values] = HistogramSeries(self._bounds)
        return series

    def collect(self) -> Iterator[Metric]:
        """Yield the histogram with cumulative bucket counts for a Prometheus scrape."""
        family = HistogramMetricFamily(self._name, self._text, labels=self._labels)
        names = [*map(floatToGoString, self._bounds), "+Inf"]
        for values, series in self._series.items():
            buckets = list(zip(names, map(float, accumulate(series.counts)), strict=True))
            family.add_metric(values, buckets, series.seconds)
        yield family


class HistogramSeries:
    """The bucket counts and total seconds of a histogram for one combination of labels."""

    __slots__ = ("_bounds", "counts", "seconds")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self._bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.seconds = 0.0

    def observe(self, seconds: float, count: int = 1) -> None:
        """Record `count` observations that each took `seconds`."""
        self.counts[bisect_left(self._bounds, seconds)] += count
        self.seconds += seconds * count
