"""OpenTelemetry spans for acquires, waits, holds and calls of `once`.

Tracing is off until `instrument` is called. Until then OpenTelemetry is not imported, and the hooks only test `recorder` for None.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any, TypeVar

from holdfast._version import __version__
from holdfast.errors import AlreadyDone
from holdfast.extras import install_command

if TYPE_CHECKING:
    from collections.abc import Awaitable, Iterator

    from opentelemetry.trace import Span, TracerProvider

    from holdfast.grant import Grant

__all__ = ["instrument", "uninstrument"]

T = TypeVar("T")

recorder: SpanRecorder | None = None
"""The span recorder of this process, or None while tracing is off."""


def instrument(tracer_provider: TracerProvider | None = None, *, record_keys: bool = False) -> None:
    """Emit spans from all clients of this process.

    Args:
        tracer_provider: The provider to use. The default is the global one.
        record_keys: Whether to add lock keys to spans. Keys often contain customer ids, so the default leaves them out.

    Raises:
        ImportError: The `otel` extra is not installed.
    """
    global recorder  # noqa: PLW0603 - instrumentation is process-wide, as in other OpenTelemetry libraries
    recorder = SpanRecorder(tracer_provider, record_keys=record_keys)


def uninstrument() -> None:
    """Stop emitting spans. Spans that have started still end."""
    global recorder  # noqa: PLW0603 - see `instrument`
    recorder = None


class SpanRecorder:
    """Creator of the client's spans.

    Exception messages are never recorded, because they contain keys.
    """

    def __init__(self, provider: TracerProvider | None, *, record_keys: bool) -> None:
        try:
            from opentelemetry import trace
        except ImportError as error:
            raise ImportError(
                f"tracing needs OpenTelemetry; install it with: {install_command('otel')}"
            ) from error
        self._api = trace
        self._tracer = trace.get_tracer("holdfast", __version__, provider)
        self._record_keys = record_keys

    @contextlib.contextmanager
    def record_span(self, name: str, keys: tuple[str, ...] = ()) -> Iterator[Span]:
        """Run a block in a new current span, and mark the span if the block raises."""
        span = self._start_span(name, keys)
        with self._api.use_span(span, True, record_exception=False, set_status_on_exception=False):
            try:
                yield span
            except AlreadyDone:
                span.set_attribute("holdfast.outcome", "already_done")
                raise
            except BaseException as error:
                span.set_attribute("error.type", type(error).__name__)
                span.set_status(self._api.StatusCode.ERROR)
                raise

    async def trace_wait(self, request: Awaitable[T], keys: tuple[str, ...]) -> T:
        """Await a request that may queue for its keys, in a wait span."""
        with self.record_span("holdfast.wait", keys):
            return await request

    async def trace_acquire(self, acquire: Awaitable[Grant], keys: tuple[str, ...]) -> Grant:
        """Acquire a lock in an acquire span, and start the span of its hold."""
        with self.record_span("holdfast.acquire", keys) as span:
            grant = await acquire
            attributes: dict[str, Any] = {
                "holdfast.token": grant.token,
                "holdfast.mode": grant.mode,
            }
            span.set_attributes(attributes | {"holdfast.outcome": "granted"})
        if grant._on_end is None:  # a re-entered lock continues its span
            hold = self._start_span("holdfast.hold", keys)
            hold.set_attributes(attributes)
            grant._on_end = lambda ended: self._end_hold_span(hold, ended)
        return grant

    def _end_hold_span(self, span: Span, grant: Grant) -> None:
        outcome = "failed" if grant._outcome in ("failed", "unclean") else "released"
        if (code := grant.lost_code) is not None:
            outcome = "lost"
            span.set_attribute("error.type", code.value)
        if outcome != "released":
            span.set_status(self._api.StatusCode.ERROR)
        span.set_attribute("holdfast.outcome", outcome)
        span.end()

    def _start_span(self, name: str, keys: tuple[str, ...]) -> Span:
        return self._tracer.start_span(
            name, attributes={"holdfast.keys": keys} if self._record_keys else None
        )
