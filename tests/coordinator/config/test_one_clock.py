"""Tests that client and coordinator time leases on the same clock, which keeps running during a system suspend."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
CHOICE = ROOT / "client/holdfast/runtime/boot_clock.py"
CLOCK_OF_THE_SYSTEM = re.compile(
    r"time\.CLOCK_|[\"']CLOCK_|get_clock_info|time\.clock_gettime(_ns)?\([^B]"
)
"""Anything but `clock_gettime(BOOT_CLOCK_ID)`."""


def test_system_clock_is_selected_in_exactly_one_module() -> None:
    """Only one source module may choose which operating system clock Holdfast reads.

    A second module could choose a clock that stops while the machine is suspended, or CLOCK_BOOTTIME, which macOS lacks.
    """
    sources = [
        file for part in ("client", "coordinator") for file in sorted((ROOT / part).rglob("*.py"))
    ]
    choosing = [file for file in sources if CLOCK_OF_THE_SYSTEM.search(file.read_text("utf-8"))]
    assert choosing == [CHOICE]
