"""OpenTelemetry spans for acquires, waits, holds and calls of `once`.

Tracing is off until `instrument` is called. Until then OpenTelemetry is not imported, and the hooks only test `recorder` for None.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from typing import TYPE_CHECKING, Any, Final

from holdfast._version import __version__
from holdfast.errors import AlreadyDone, InDoubt, NotAcquired, Pending
from holdfast.runtime.extras import install_command

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from opentelemetry.trace import Span, TracerProvider

    from holdfast.sessions.hold import ClientHold

__all__ = ["instrument", "uninstrument"]


_CANCELLATIONS: Final = (asyncio.CancelledError, GeneratorExit, KeyboardInterrupt)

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
    def _record_span(
        self, name: str, keys: tuple[str, ...], may_skip: bool = False
    ) -> Iterator[Span]:
        """Run a block in a new current span, and mark the span if the block raises."""
        span = self._start_span(name, keys)
        with self._api.use_span(span, True, record_exception=False, set_status_on_exception=False):
            try:
                yield span
            except BaseException as error:
                if (outcome := _expected_outcome(type(error), may_skip)) is not None:
                    span.set_attribute("holdfast.outcome", outcome)
                else:
                    span.set_attribute("error.type", type(error).__name__)
                    span.set_status(self._api.StatusCode.ERROR)
                raise

    @contextlib.contextmanager
    def trace_once[T](
        self, begin: Callable[[Callable[[str], object]], T], keys: tuple[str, ...]
    ) -> Iterator[T]:
        """Run a block in the span of a `once` call. Yield what `begin` returns for a function that records the span's outcome."""
        with self._record_span("holdfast.once", keys) as span:
            yield begin(functools.partial(span.set_attribute, "holdfast.outcome"))

    async def trace_wait[T](self, request: Awaitable[T], keys: tuple[str, ...]) -> T:
        """Await a request that may queue for its keys, in a wait span."""
        with self._record_span("holdfast.wait", keys):
            return await request

    async def trace_acquire(
        self, acquire: Callable[[], Awaitable[ClientHold]], keys: tuple[str, ...], may_skip: bool
    ) -> ClientHold:
        """Run `acquire` in a span, then start a span for the held lock. With `may_skip`, a busy lock is not a span error."""
        with self._record_span("holdfast.acquire", keys, may_skip) as span:
            hold = await acquire()
            attributes: dict[str, Any] = {
                "holdfast.token": hold.token,
                "holdfast.mode": hold.response.mode,
            }
            span.set_attributes(attributes | {"holdfast.outcome": "granted"})
        if hold.on_end is None:  # a re-entered lock continues its span
            span = self._start_span("holdfast.hold", keys)
            span.set_attributes(attributes)
            hold.on_end = functools.partial(self._end_hold_span, span)
        return hold

    def _end_hold_span(self, span: Span, hold: ClientHold) -> None:
        outcome = "failed" if hold.outcome in ("failed", "unclean") else "released"
        if hold.state == "lost" and (loss := hold.find_loss()) is not None:
            outcome = "lost"
            span.set_attribute("error.type", loss[0].value)
        elif hold.error_type is not None and issubclass(hold.error_type, _CANCELLATIONS):
            outcome = "cancelled"
        elif hold.is_attempt and (
            hold.error_name
            == Pending.__name__  # a payment that returns `Processing` raises nothing
            or (hold.error_type is not None and issubclass(hold.error_type, Pending))
        ):
            outcome = "pending"
        elif hold.kept is not None and hold.kept.completion is not None:
            outcome = "released"
        if outcome in ("failed", "lost"):
            span.set_status(self._api.StatusCode.ERROR)
        span.set_attribute("holdfast.outcome", outcome)
        span.end()

    def _start_span(self, name: str, keys: tuple[str, ...]) -> Span:
        return self._tracer.start_span(
            name, attributes={"holdfast.keys": keys} if self._record_keys else None
        )


def _expected_outcome(error: type[BaseException], may_skip: bool) -> str | None:
    """Return the span outcome for an expected exception, such as `AlreadyDone` or a cancellation, or None for a real error."""
    if issubclass(error, AlreadyDone):
        return "already_done"
    if issubclass(error, Pending):
        return "pending"
    if issubclass(error, _CANCELLATIONS):
        return "cancelled"
    is_skipped = may_skip and issubclass(error, NotAcquired) and not issubclass(error, InDoubt)
    return "skipped" if is_skipped else None
