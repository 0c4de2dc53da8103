"""A fixture that collects the client's histograms, measured on a clock that only the test moves."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

from holdfast import tracing
from holdfast.locks import timings

if TYPE_CHECKING:
    from collections.abc import Iterator


class Durations:
    """The histograms of OpenTelemetry. `now` is the time by which they are measured; leases and waits do not follow it."""

    def __init__(self) -> None:
        self.now = 0.0
        self.reader = InMemoryMetricReader()
        self.provider = MeterProvider([self.reader], shutdown_on_exit=False)

    def elapse(self, seconds: float) -> None:
        self.now += seconds

    def read(self, step: str) -> dict[tuple[str, str], tuple[int, float]]:
        """Return the count and the sum of each series of `step`, by template and outcome."""
        found = {}
        data: Any = self.reader.get_metrics_data()
        for metric in [] if data is None else data.resource_metrics[0].scope_metrics[0].metrics:
            for point in (
                metric.data.data_points if metric.name == f"holdfast.{step}.duration" else ()
            ):
                labels = dict(point.attributes)
                series = labels.pop("holdfast.key_template"), labels.pop("holdfast.outcome")
                assert (labels, metric.unit) == ({}, "s")
                found[series] = point.count, point.sum
        return found


@pytest.fixture
def durations(monkeypatch: pytest.MonkeyPatch) -> Iterator[Durations]:
    made = Durations()
    monkeypatch.setattr(timings, "boot_seconds", lambda: made.now)
    tracing.instrument(meter_provider=made.provider)
    yield made
    tracing.uninstrument()
