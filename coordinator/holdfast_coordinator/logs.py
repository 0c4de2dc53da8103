"""The log of a node: one line for each event, to standard error, as JSON for machines or as text for people.

Rule: every event has a name, and its cause is a field. Messages of the standard library's loggers (the engine's, asyncio's) are
written in the same way. Values that a caller has chosen are never logged: no key, no owner, no session (`http` and `node` see to
that).
"""

from __future__ import annotations

import logging
import sys
from typing import TYPE_CHECKING, Any, Final, Literal, TextIO, cast, get_args

import msgspec
import structlog

from holdfast.reading.escaping import escaped

if TYPE_CHECKING:
    from collections.abc import Mapping

ENV_FORMAT: Final = "HOLDFAST_LOG_FORMAT"

Format = Literal["auto", "json", "console"]
Level = Literal["debug", "info", "warning", "error"]


class LogFile(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`log` of cluster.yml."""

    format: Format = "auto"
    """`json`: a line of JSON for each event. `console`: for people. `auto`: console on a terminal, else JSON.
    HOLDFAST_LOG_FORMAT and `serve --log-format` come before it."""
    level: Level = "info"
    """Nothing below it is written. `info`: what happens to the cluster. `warning`: what an operator should know."""


def chosen_format(environ: Mapping[str, str], configured: Format) -> Format:
    """The environment's, if it says one. Raises ValueError for a word that is none."""
    override = environ.get(ENV_FORMAT)
    if override is None:
        return configured
    for word in get_args(Format):
        if word == override:
            return cast("Format", override)
    raise ValueError(f"{ENV_FORMAT} is {override!r}; it may be auto, json or console")


def configure(settings: LogFile, node: str, stream: TextIO | None = None) -> None:
    """From now on everything goes to `stream` (standard error), with the node's name in it. Once, in a process that is a node."""
    stream = stream or sys.stderr
    level = logging.getLevelNamesMapping()[settings.level.upper()]
    as_text = settings.format == "console" or (settings.format == "auto" and stream.isatty())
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
        [_escape_values, structlog.dev.ConsoleRenderer(colors=stream.isatty())]
        if as_text
        else [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
    )
    handler = logging.StreamHandler(stream)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[*shared, structlog.stdlib.ExtraAdder()],
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *last],
        )
    )
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(max(level, logging.WARNING))
    # Others' libraries say at `info` what nobody asked for.
    for ours in ("holdfast", "holdfast_coordinator"):
        logging.getLogger(ours).setLevel(level)


def _make_node_name_processor(node: str) -> Any:
    def add(logger: Any, method: str, event: dict[str, Any]) -> dict[str, Any]:
        event.setdefault("node", node)
        return event

    return add


def _escape_values(logger: Any, method: str, event: dict[str, Any]) -> dict[str, Any]:
    """Reasons and names are what callers wrote, and this is read in a terminal. (JSON escapes by itself.)"""
    return {
        name: escaped(value) if isinstance(value, str) and name not in _TRACEBACK_FIELDS else value
        for name, value in event.items()
    }


_TRACEBACK_FIELDS: Final = frozenset({"exception", "traceback"})
"""Text of several lines, in which no caller's text is."""
