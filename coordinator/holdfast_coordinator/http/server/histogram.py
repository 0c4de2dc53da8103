"""A low-overhead Prometheus histogram of durations.

prometheus_client's histogram takes a lock and scans the buckets, which costs 4 microseconds for every applied or synced
log entry. Here an observation is one binary search and two additions. No lock is needed because only the event loop
uses the histogram.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import accumulate
from typing import TYPE_CHECKING

from prometheus_client.core import HistogramMetricFamily
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from prometheus_client.metrics_core import Metric


class DurationHistogram(Collector):
    """A labelled Prometheus histogram whose `buckets` are ascending upper bounds in seconds."""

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
