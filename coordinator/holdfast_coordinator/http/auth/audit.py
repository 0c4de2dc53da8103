"""The audit log: one line for each request that changes the cluster or another client's lock.

A line has the authenticated identity, the route, the stated operator and reason, and the outcome, including denials.
Lock keys are omitted because they may be personal data; the logged tokens identify the keys in the lock history. The
authentication middleware writes the line for every route marked as audited, so a handler cannot forget to; handlers
only add fields. The successful calls of an export or import, of which there may be thousands, are summed up in a few lines.

A force adds `tokens` and `floor`, and `is_repeat` if it is repeated. A stored result has a `decision`: `done`, `declined` or
`reversed`. An unauthenticated call has no line, and is only counted in `holdfast_rejected_total{reason="unauthenticated"}`.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import structlog

from holdfast import wire
from holdfast.protocol.problems import Problem, bad_request
from holdfast_coordinator.process.logs import AUDIT_LOGGER

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast_coordinator.access import Identity

ANONYMOUS_IDENTITY_LABEL: Final = "(no identity is asked for)"
SERIES_INTERVAL_SECONDS: Final = 10.0
"""How long repeats of a logged export or import call are collected before one audit line sums them up."""

_SUMMED_FIELDS: Final = ("calls", "records")
_log = structlog.get_logger(AUDIT_LOGGER)


@dataclass(slots=True)
class _Series:
    """A group of repeated calls that is logged as one audit line. `subject` has the common fields, and `line` has the totals."""

    subject: dict[str, Any]
    timer: asyncio.TimerHandle
    line: dict[str, Any] | None = None


class AuditLog:
    """The writer of a node's audit log. For each identity and route, it buffers at most one line that sums up repeated calls."""

    def __init__(self) -> None:
        self._series: dict[tuple[str, str], _Series] = {}

    @contextlib.contextmanager
    def record_call(
        self, identity: Identity, call: str, *, is_batch: bool
    ) -> Iterator[dict[str, Any]]:
        """Log a call when the block exits, including any fields added to the yielded dict.

        The logged outcome is `done`, the code of a raised `Problem`, or `unknown_outcome` after any other exception or a
        cancellation. A successful batch may be logged up to `SERIES_INTERVAL_SECONDS` later, together with its repetitions.
        """
        fields: dict[str, Any] = {}
        outcome = wire.Code.UNKNOWN_OUTCOME.value
        try:
            yield fields
            outcome = "done"
        except Problem as problem:
            outcome = problem.code.value
            raise
        finally:
            name = identity.name or ANONYMOUS_IDENTITY_LABEL
            line = {"identity": name, "call": call, "outcome": outcome, **fields}
            if is_batch and outcome == "done":
                self._add_to_series((name, call), {**line, "calls": 1})
            else:
                _log.warning("audit", **line)

    def flush(self) -> None:
        """Write the buffered audit lines that sum up repeated calls."""
        for key in list(self._series):
            self._end_series(key)

    def _add_to_series(self, key: tuple[str, str], line: dict[str, Any]) -> None:
        subject = {name: line.get(name) for name in ("operator", "prefix")}
        series = self._series.get(key)
        if series is not None and series.subject == subject:
            if series.line is not None:
                line |= {name: series.line[name] + line[name] for name in _SUMMED_FIELDS}
                line["floor"] = max(series.line["floor"], line["floor"])
            series.line = line
            return
        if series is not None:
            self._end_series(key)
        _log.warning("audit", **line)
        loop = asyncio.get_running_loop()
        timer = loop.call_later(SERIES_INTERVAL_SECONDS, self._end_series, key)
        self._series[key] = _Series(subject, timer)

    def _end_series(self, key: tuple[str, str]) -> None:
        series = self._series.pop(key)
        series.timer.cancel()
        if series.line is not None:
            _log.warning("audit", **series.line)


def qualify_operator_name(identity: Identity, stated_name: str) -> str:
    """Prefix a client-supplied operator name with the authenticated identity, for the lock history.

    Identity names contain no colon, so the prefix cannot be forged.

    Raises:
        Problem: The combined name is too long (400).
    """
    if identity.name is None or stated_name == identity.name:
        return stated_name
    operator = f"{identity.name}: {stated_name}"
    if len(operator.encode()) > wire.OPERATOR_BYTES_MAX:
        detail = f"is longer than {wire.OPERATOR_BYTES_MAX} bytes including your identity's name; shorten it"
        raise bad_request("operator", detail)
    return operator
