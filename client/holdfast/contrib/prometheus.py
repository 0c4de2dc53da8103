"""Client-side Prometheus metrics: waits, holds, lease time left at renewal, lost locks, stale writes and `reconcile` activity.

    metrics = ClientMetrics()
    metrics.instrument()
    hf = holdfast.connect(endpoints, **metrics.hooks())
    guard = SqlGuard(table, on_refused=metrics.fence_refused)

The labels are outcomes and key templates. Keys and owners are never labels, because their cardinality is unbounded.
The coordinator has its own metrics at `/metrics`; docs/reference/metrics.md lists them all.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final, TypedDict

from prometheus_client import REGISTRY, Counter, Histogram
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from holdfast.errors import HoldfastError, LossCode
from holdfast.fencing import REFUSED_TOTAL
from holdfast.locks import tracing
from holdfast.locks.timings import BUCKETS_SECONDS, DESCRIPTIONS
from holdfast.once.heartbeat import read_store_summary
from holdfast.runtime.logs import log
from holdfast.stores.capabilities import SQL_STORES

if TYPE_CHECKING:
    from collections.abc import Callable

    from prometheus_client import CollectorRegistry

    from holdfast.api.blocking.client import Client
    from holdfast.fencing import Stale
    from holdfast.locks.grant import Grant


MARGIN_BUCKETS: Final = (0.1, 0.25, 0.5, 1, 2, 3, 4, 5, 6, 7, 8, 10, 15, 20, 30, 60)
"""Histogram buckets for the lease left at renewal; a 10 s lease normally has over 6 s left."""

DURATION_NAMES: Final = {
    "acquire": "holdfast_client_acquire_duration_seconds",
    "hold": "holdfast_client_hold_duration_seconds",
    "once": "holdfast_client_once_duration_seconds",
}


class Hooks(TypedDict):
    """The callback keyword arguments for `holdfast.connect` and `holdfast.connect_sync`."""

    on_renewed: Callable[[float], object]
    on_lost: Callable[[Grant], object]


class ClientMetrics:
    """The Prometheus metrics of a process, shared by all its clients and fence guards.

    Args:
        registry: The registry to add the metrics to. Create only one instance per registry.
    """

    def __init__(self, registry: CollectorRegistry = REGISTRY) -> None:
        self._margin = Histogram(
            "holdfast_client_lease_margin_seconds",
            "Time left on a session's lease when its renewal was acknowledged.",
            buckets=MARGIN_BUCKETS,
            registry=registry,
        )
        self._lost = Counter(
            "holdfast_client_lost_total",
            "Locks lost while held, by reason.",
            ("code",),
            registry=registry,
        )
        for code in LossCode:  # Prometheus would miss the increase that creates a series
            self._lost.labels(code.value)
        self._refused = Counter(
            REFUSED_TOTAL, "Writes that a fence refused as stale.", registry=registry
        )
        self._durations = {
            step: Histogram(
                DURATION_NAMES[step],
                description,
                ("outcome", "key_template"),
                buckets=BUCKETS_SECONDS,
                registry=registry,
            )
            for step, description in DESCRIPTIONS.items()
        }

    def instrument(self) -> None:
        """Record the durations of acquires, holds and `once` calls from all clients of this process.

        These are the histograms of `holdfast.tracing.instrument`, but they need no OpenTelemetry, and they work in
        multiprocess mode. Only the instance that has called this method last gets them. `holdfast.tracing.uninstrument` stops them.
        """
        histograms = {step: partial(_observe, each) for step, each in self._durations.items()}
        tracing.ensure_recorder().export_to("Prometheus", histograms)

    def hooks(self) -> Hooks:
        """Return the callbacks that feed these metrics, for `connect(..., **metrics.hooks())`.

        If you have your own `on_lost`, call `metrics.lost(grant)` from it.

        Returns:
            The keyword arguments `on_renewed` and `on_lost`.
        """
        return Hooks(on_renewed=self.renewed, on_lost=self.lost)

    def renewed(self, seconds_left: float) -> None:
        """Record the margin of a lease renewal.

        Args:
            seconds_left: The lease time that remained when the renewal was acknowledged.
        """
        self._margin.observe(seconds_left)

    def lost(self, grant: Grant) -> None:
        """Count a lost lock.

        Args:
            grant: The lost grant; its `lost_code` becomes the label.
        """
        code = grant.lost_code
        self._lost.labels("unknown" if code is None else code.value).inc()

    def fence_refused(self, stale: Stale) -> None:
        """Count a write refused as stale; pass this method as `on_refused` to a guard or a ledger.

        Args:
            stale: The error of the refused write.
        """
        del stale  # a key is never a label
        self._refused.inc()


def _observe(histogram: Histogram, seconds: float, outcome: str, template: str) -> None:
    histogram.labels(outcome, template).observe(seconds)


class ReconcilerMetrics(Collector):
    """A Prometheus collector for `reconcile` activity on a SQL store, with the same metric names as a cluster node.

    Each scrape reads the store. Create the collector in a process that outlives `reconcile`, such as a worker or web server.

    Args:
        client: A blocking client of the store.
        registry: The registry to add the metrics to. Create only one instance per registry. In multiprocess mode, as under
            gunicorn, pass the registry that the scrape uses; the default one is never read there.

    Raises:
        ValueError: The client's store is not a SQL store.
    """

    def __init__(self, client: Client, registry: CollectorRegistry = REGISTRY) -> None:
        address = client._settings.store  # noqa: SLF001 - our own client
        store = "a cluster" if address is None else address.capabilities.store
        if store not in SQL_STORES:
            raise ValueError(
                f"ReconcilerMetrics needs a SQL store, not {store}; the nodes of a cluster have these metrics at /metrics"
            )
        self._client = client
        registry.register(self)

    def describe(self) -> list[GaugeMetricFamily]:
        """Return no metrics, so that the registration does not read the store."""
        return []

    def collect(self) -> list[GaugeMetricFamily]:
        """Read the gauges from the store. On failure, log the error and return none, so that the rest of the scrape succeeds."""
        try:
            thread = self._client._ensure_loop_thread()  # noqa: SLF001 - our own client
            summary = thread.run_coroutine(read_store_summary(thread.client))
        except HoldfastError as error:
            log.warning("the metrics about reconcilers are left out of this scrape: %s", error)
            return []
        return [GaugeMetricFamily(*each) for each in summary.list_gauges()]
