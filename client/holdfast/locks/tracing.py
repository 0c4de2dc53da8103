"""The switch for the client's spans and histograms, and their export through OpenTelemetry. `timings.py` measures them.

Both are off until `instrument` is called. Until then neither OpenTelemetry nor `timings.py` is imported, and the hooks only
test `recorder` for None.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING

from holdfast._version import __version__
from holdfast.runtime.extras import install_command

if TYPE_CHECKING:
    from opentelemetry.metrics import Histogram, Meter, MeterProvider
    from opentelemetry.trace import TracerProvider

    from holdfast.locks.timings import Histograms, Recorder

recorder: Recorder | None = None
"""The recorder of this process, or None while spans and histograms are off."""


def instrument(
    tracer_provider: TracerProvider | None = None,
    *,
    meter_provider: MeterProvider | None = None,
    record_keys: bool = False,
) -> None:
    """Emit spans and histograms from all clients of this process. A further call replaces the arguments.

    `holdfast.once` is the parent of a call's other spans. The spans of granted acquires and of holds also have `holdfast.token`
    and `holdfast.mode`. A span has the error status and `error.type` if the caller gets an exception other than `AlreadyDone`,
    `Pending` or a cancellation, but never its message. A handler that has run keeps the outcome `executed` in its span.

    An acquire is `reentered` if the caller already had the lock, whose first hold then goes on. A hold includes the storing of a
    result and the wait for a commit, and is `lost` also if only its release shows that. `unreachable` includes `SessionLost`, and
    `cancelled` includes `KeyboardInterrupt`.

    The key templates of one call are joined by commas. A process labels its first 100 templates, and at most 10 of one function;
    further ones are `(other)`.

    A blocking acquire is slower if its span is recorded, so for histograms alone, set up no tracer provider, or pass the no-op one.
    An exporter's exception is logged, and never reaches the caller.

    The instrumentors of database drivers, SQLAlchemy and aiohttp start no traces for Holdfast's own requests, with or without this
    call. A request that runs within one of your spans, such as a ledger's statement, appears as its child. Your callbacks and fence
    guards are traced as usual.

    Args:
        tracer_provider: The provider of the spans. The default is the global one, which records nothing until it is set up.
        meter_provider: The provider of the histograms, with the same default.
        record_keys: Whether to add lock keys to spans. Keys often contain customer ids, so the default leaves them out.
            Histograms never have them.

    Raises:
        ImportError: The `otel` extra is not installed.
    """
    try:
        from opentelemetry import metrics, trace
    except ImportError as error:
        raise ImportError(
            f"tracing needs OpenTelemetry; install it with: {install_command('otel')}"
        ) from error
    from holdfast.locks.spans import SpanSource

    tracer = trace.get_tracer("holdfast", __version__, tracer_provider)
    histograms = _create_histograms(metrics.get_meter("holdfast", __version__, meter_provider))
    started = ensure_recorder()
    started.spans = SpanSource(tracer, record_keys=record_keys)
    started.export_to("OpenTelemetry", histograms)


def uninstrument() -> None:
    """Stop emitting spans and histograms, also to Prometheus. Calls and holds that have begun are still recorded."""
    global recorder  # noqa: PLW0603 - instrumentation is process-wide, as in other OpenTelemetry libraries
    recorder = None


def ensure_recorder() -> Recorder:
    """Turn the hooks on, and return the recorder that they call."""
    from holdfast.locks.timings import Recorder

    global recorder  # noqa: PLW0603 - see `uninstrument`
    recorder = recorder or Recorder()
    return recorder


def _create_histograms(meter: Meter) -> Histograms:
    from holdfast.locks.timings import BUCKETS_SECONDS, DESCRIPTIONS

    def record(histogram: Histogram, seconds: float, outcome: str, template: str) -> None:
        histogram.record(seconds, {"holdfast.outcome": outcome, "holdfast.key_template": template})

    create = functools.partial(
        meter.create_histogram, unit="s", explicit_bucket_boundaries_advisory=BUCKETS_SECONDS
    )
    return {
        step: functools.partial(record, create(f"holdfast.{step}.duration", description=text))
        for step, text in DESCRIPTIONS.items()
    }
