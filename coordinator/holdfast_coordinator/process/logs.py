"""Configures a node's structured logging to standard error, as JSON or text.

Every event has a name, with its cause in a field. Standard library loggers use the same format. Client-chosen keys,
owners and sessions are never logged; `http` and `node` ensure that. A call that logs never waits for the output
(background_output.py).
"""

from __future__ import annotations

import logging
import sys
from typing import TYPE_CHECKING, Any, Final, Literal, TextIO, cast, get_args

import msgspec
import structlog

from holdfast.runtime.system_journal import add_priority, is_journal
from holdfast.runtime.text.escaping import escape_unprintable
from holdfast_coordinator.process.background_output import (
    BackgroundWriter,
    find_background_writer,
    unblock_standard_error,
)
from holdfast_coordinator.process.line_backlog import LineKind

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Mapping

ENV_FORMAT: Final = "HOLDFAST_LOG_FORMAT"
AUDIT_LOGGER: Final = "holdfast.audit"

Format = Literal["auto", "json", "console"]
Level = Literal["debug", "info", "warning", "error"]


class LogSettings(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The `log` section of cluster.yml."""

    format: Format = "auto"
    """The log format: `json` (one object per line), `console` (text), or `auto` (text on a terminal, else JSON).

    HOLDFAST_LOG_FORMAT and `serve --log-format` override it.
    """
    level: Level = "info"
    """The lowest severity that is logged: `info` includes cluster events, `warning` only what needs attention."""


def resolve_log_format(environ: Mapping[str, str], configured: Format) -> Format:
    """Return the log format from the environment if set, else the configured one.

    Raises ValueError for an unknown format.
    """
    override = environ.get(ENV_FORMAT)
    if override is None:
        return configured
    for word in get_args(Format):
        if word == override:
            return cast("Format", override)
    raise ValueError(f"{ENV_FORMAT} is {override!r}; it may be auto, json or console")


def configure_logging(settings: LogSettings, node: str, stream: TextIO | None = None) -> None:
    """Send all logging to `stream` (default: standard error), tagged with the node's name.

    Call it once per node process.
    """
    if stream is None:
        unblock_standard_error()
        stream = sys.stderr
    level = logging.getLevelNamesMapping()[settings.level.upper()]
    is_console = settings.format == "console" or (settings.format == "auto" and stream.isatty())
    shared: list[Any] = [
        structlog.stdlib.add_logger_name,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        _make_node_name_processor(node),
    ]
    structlog.configure(
        processors=[
            structlog.stdlib.filter_by_level,
            *shared,
            structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
        ],
        wrapper_class=structlog.stdlib.BoundLogger,
        logger_factory=structlog.stdlib.LoggerFactory(),
    )
    last: list[Any] = (
        [_escape_control_characters, structlog.dev.ConsoleRenderer(colors=stream.isatty())]
        if is_console
        else [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
    )
    writer = find_background_writer(stream)
    handler = (
        logging.StreamHandler(stream)
        if writer is None
        else _BackgroundHandler(writer, stream.encoding)
    )
    formatter = _JournalFormatter if is_journal(stream) else structlog.stdlib.ProcessorFormatter
    handler.setFormatter(
        formatter(
            foreign_pre_chain=[*shared, structlog.stdlib.ExtraAdder()],
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *last],
        )
    )
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(max(level, logging.WARNING))
    # Third-party libraries are too noisy below `warning`.
    for ours in ("holdfast", "holdfast_coordinator"):
        logging.getLogger(ours).setLevel(level)


def count_dropped_lines() -> Mapping[LineKind, int]:
    """Return how many lines of each kind this process has dropped from its standard error."""
    writer = find_background_writer(sys.stderr)
    return dict.fromkeys(LineKind, 0) if writer is None else writer.dropped


class _JournalFormatter(structlog.stdlib.ProcessorFormatter):
    """A formatter that gives each line of a record its priority in systemd's journal."""

    def format(self, record: logging.LogRecord) -> str:
        return add_priority(super().format(record), record.levelno)


class _BackgroundHandler(logging.Handler):
    """A handler that passes lines to a `BackgroundWriter`, and marks audit lines and errors as important."""

    def __init__(self, writer: BackgroundWriter, encoding: str) -> None:
        super().__init__()
        self._writer = writer
        self._encoding = encoding
        writer.set_loss_encoder(self._encode_loss)

    def handle(self, record: logging.LogRecord) -> bool:
        """Emit a record without the handler's lock, which could deadlock with the writer's when a finalizer logs."""
        self.emit(record)
        return True

    def emit(self, record: logging.LogRecord) -> None:
        is_important = record.levelno >= logging.ERROR or record.name == AUDIT_LOGGER
        kind = LineKind.IMPORTANT if is_important else LineKind.ROUTINE
        try:
            self._writer.write_line(self._encode_record(record), kind)
        except Exception:  # noqa: BLE001 - reported as by any handler
            self.handleError(record)

    def _encode_record(self, record: logging.LogRecord) -> bytes:
        return f"{self.format(record)}\n".encode(self._encoding, "backslashreplace")

    def _encode_loss(self, lost: Counter[LineKind]) -> bytes:
        """Build the line that reports dropped lines. It bypasses the backlog, so that it is never dropped itself."""
        fields = {
            "name": "holdfast.logs",
            "levelname": "ERROR",
            "levelno": logging.ERROR,
            "msg": "log_lines_dropped",
            "lines": lost.total(),
            "important_lines": lost[LineKind.IMPORTANT],
            "reason": "standard error did not accept them in time; check the log collector or the disk of the log file",
        }
        return self._encode_record(logging.makeLogRecord(fields))


def _make_node_name_processor(node: str) -> Any:
    def add(logger: Any, method: str, event: dict[str, Any]) -> dict[str, Any]:
        event.setdefault("node", node)
        return event

    return add


def _escape_control_characters(logger: Any, method: str, event: dict[str, Any]) -> dict[str, Any]:
    """Escape control characters in a log event's strings, since client-supplied text may reach a terminal."""
    return {
        name: escape_unprintable(value)
        if isinstance(value, str) and name not in _TRACEBACK_FIELDS
        else value
        for name, value in event.items()
    }


_TRACEBACK_FIELDS: Final = frozenset({"exception", "traceback"})
"""Log fields that hold multi-line tracebacks without client text and are left unescaped."""
