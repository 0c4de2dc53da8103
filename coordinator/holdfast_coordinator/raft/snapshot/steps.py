"""The limits on how much of the log one snapshot covers, and the CPU priority of the snapshot subprocess.

The *backlog* is the memory that the next snapshots will free: the log entries applied since the newest snapshot, and the state that
they created. A snapshot is one *step*: it covers a bounded part of the backlog, so its memory and time are bounded too.

The subprocess starts at the lowest priority, and so uses only idle cores. An unprivileged process cannot raise its priority, so a
starved subprocess is restarted at the node's own priority. It has hardly run, so little work is lost.
"""

from __future__ import annotations

import os
from bisect import bisect_left
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast_coordinator.raft.storage.segments import Entry

DUE_BYTES_MIN: Final = 64 << 20
"""The backlog at which a snapshot is due, unless `snapshots.after_mib` is higher. The factors below multiply this threshold."""

ENTRY_OVERHEAD_BYTES: Final = 150
"""The memory that a log entry uses in addition to its command."""

STEP_FACTOR: Final = 1.5
"""The largest backlog that one snapshot covers, as a multiple of the due threshold. A timely snapshot covers the whole backlog."""

URGENT_FACTOR: Final = 1.1
"""The backlog, as a multiple of the due threshold, from which the snapshot subprocess runs at the node's own CPU priority."""

IDLE_NICENESS: Final = 19
URGENT_NICENESS: Final = 0

STARVED_CPU_FRACTION: Final = 0.3
"""The share of a core below which the snapshot subprocess is starved. On a busy core, the lowest priority gets about 0.015."""

STARVED_SECONDS_MIN: Final = 3.0
"""How long the snapshot subprocess must have run before it can count as starved of CPU."""

PATIENCE_SECONDS: Final = 60.0
"""How long a snapshot that nothing waits for may starve before its restart, and how long later snapshots keep normal priority."""


@dataclass(frozen=True, slots=True)
class Step:
    """The node's record of the running snapshot subprocess, used to detect that the subprocess is starved of CPU."""

    started_at: float
    niceness: int

    def is_starved(self, now: float, cpu_seconds: float, *, is_needed: bool) -> bool:
        """Return whether the snapshot subprocess has had so little CPU time that it should be restarted at a higher priority."""
        seconds = now - self.started_at
        is_late = seconds >= (STARVED_SECONDS_MIN if is_needed else PATIENCE_SECONDS)
        can_rise = self.niceness > URGENT_NICENESS
        return can_rise and is_late and cpu_seconds < STARVED_CPU_FRACTION * seconds


def count_step_entries(entries: Sequence[Entry], bytes_max: int) -> int:
    """Return how many of `entries` it takes to fill `bytes_max` of memory: at least one, and at most all."""
    totals = list(accumulate(len(entry[0]) + ENTRY_OVERHEAD_BYTES for entry in entries))
    return min(len(entries), bisect_left(totals, bytes_max) + 1)


def read_cpu_seconds(pid: int) -> float:
    """Return the CPU seconds that process `pid` has used, or 0 if unknown. The process then counts as starved of CPU."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return 0.0
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
