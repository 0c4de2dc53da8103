"""The client's OpenTelemetry spans. Only `tracing.instrument` imports this module.

Exception messages are never recorded, because they contain keys.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from opentelemetry import context, trace

from holdfast.runtime.wall_clock import wall_time_ns

if TYPE_CHECKING:
    from collections.abc import Mapping

NS_PER_SECOND: Final = 1_000_000_000
_TEMPLATE: Final = context.create_key("holdfast.key_template")
"""The entry of OpenTelemetry's context in which a current span leaves its template for the wait spans under it."""


class SpanSource:
    """Starts the spans of one tracer."""

    def __init__(self, tracer: trace.Tracer, *, record_keys: bool) -> None:
        self._tracer = tracer
        self._record_keys = record_keys

    def start(
        self, step: str, keys: tuple[str, ...], template: str | None, seconds_ago: float
    ) -> OpenSpan:
        """Start the span of `step`. Without a `template`, it gets that of the current span."""
        label = template or context.get_value(_TEMPLATE)
        attributes: dict[str, Any] = {} if label is None else {"holdfast.key_template": label}
        if self._record_keys:
            attributes["holdfast.keys"] = tuple(keys)
        span = self._tracer.start_span(
            f"holdfast.{step}", attributes=attributes, start_time=_date_back(seconds_ago)
        )
        return OpenSpan(span, label)


class OpenSpan:
    """A span that has started."""

    def __init__(self, span: trace.Span, template: object) -> None:
        self._span = span
        self._template = template
        self._token: Any = None
        self.is_recording: Final = span.is_recording()

    def make_current(self) -> None:
        """Make the span the parent of those that the caller starts until `end`."""
        current = context.set_value(_TEMPLATE, self._template)
        self._token = context.attach(trace.set_span_in_context(self._span, current))

    def end(self, attributes: Mapping[str, Any], is_error: bool, seconds_ago: float) -> None:
        """End the span. If it is current, call this in the context of `make_current`."""
        if self._token is not None:
            context.detach(self._token)
        if self.is_recording:
            self._span.set_attributes(attributes)
            if is_error:
                self._span.set_status(trace.StatusCode.ERROR)
        self._span.end(_date_back(seconds_ago))


def _date_back(seconds: float) -> int | None:
    """Return the time that was `seconds` ago, or None to let OpenTelemetry take the present."""
    return wall_time_ns() - round(seconds * NS_PER_SECOND) if seconds > 0.0 else None
