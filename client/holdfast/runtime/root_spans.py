"""Suppression of the traces that OpenTelemetry's instrumentors would start for Holdfast's own statements and requests."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager, nullcontext


def suppress_root_spans() -> AbstractContextManager[None]:
    """Turn the instrumentors off for a block, unless it runs in a span. The block must run no callback of the user."""
    # Every instrumentor has imported this module, so a program without one imports nothing.
    utils = sys.modules.get("opentelemetry.instrumentation.utils")
    if (suppress := getattr(utils, "suppress_instrumentation", None)) is None:
        return nullcontext()
    from opentelemetry.trace import get_current_span

    return nullcontext() if get_current_span().get_span_context().is_valid else suppress()
