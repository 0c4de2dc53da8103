"""The result type of the health checks behind `holdfast doctor` and the console."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

Severity = Literal["ok", "warning", "bad"]


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one health check: its severity, the affected nodes, the observation and any advice."""

    check: str
    severity: Severity
    nodes: tuple[str, ...]
    seen: str
    advice: str = ""
