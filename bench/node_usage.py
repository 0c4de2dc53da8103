"""What the nodes of a cluster use during one load: CPU time, memory, disk writes, and the time spent in snapshots.

A node counts as taking a snapshot while it has a subprocess. etcd has none, so its snapshots show only in its totals.
"""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Sequence
from itertools import groupby
from pathlib import Path
from time import perf_counter
from typing import Final

from measuring import (
    busy_seconds,
    cpu_seconds,
    read_parent,
    read_peak_mib,
    read_proportional_mib,
    reset_peak,
    stolen_seconds,
    tree_cpu_seconds,
)

SAMPLE_SECONDS: Final = 0.2
SAMPLES_PER_PSS: Final = 3
"""Reading PSS walks the page tables, so only every third sample does it, and only for a node with a subprocess."""
SECTOR_BYTES: Final = 512


def read_written_bytes(directory: Path) -> float:
    """Return the bytes that all programs have written to the disk of `directory`, or NaN if that is no block device.

    A process's own `write_bytes` counts a whole large page for each small sync, up to forty times what reaches the disk.
    """
    device = directory.stat().st_dev
    counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return SECTOR_BYTES * int(counters.read_text().split()[6]) if counters.exists() else math.nan


class NodeUsage:
    """The usage of some nodes since this object was created.

    Attributes:
        node_mib: The highest peak RSS of a node, which the kernel keeps exactly.
        with_subprocess_mib: The highest sampled PSS of a node and its subprocesses together, and at least `node_mib`.
    """

    def __init__(self, pids: Sequence[int], directory: Path) -> None:
        self.node_mib = self.with_subprocess_mib = 0.0
        self._pids, self._directory = pids, directory
        self._parents: dict[int, int | None] = {}
        self._snapshots_by_interval: dict[int, int] = {}
        self._before = self._read_counters()
        for pid in pids:
            reset_peak(pid)

    async def keep_sampling(self) -> None:
        """Take one sample in each interval, until cancelled."""
        while True:
            self.sample(perf_counter())
            await asyncio.sleep(SAMPLE_SECONDS - perf_counter() % SAMPLE_SECONDS + 0.01)

    def sample(self, now: float) -> None:
        """Record the nodes' memory, and how many of them are taking a snapshot."""
        interval, subprocesses = int(now / SAMPLE_SECONDS), self._list_subprocesses()
        self._snapshots_by_interval[interval] = len(subprocesses)
        self.node_mib = max(self.node_mib, *map(read_peak_mib, self._pids))
        self.with_subprocess_mib = max(self.with_subprocess_mib, self.node_mib)
        if interval % SAMPLES_PER_PSS == 0:
            for pid, children in subprocesses.items():
                # The node comes first, so that shared pages do not count twice if the child ends in between.
                together = sum(map(read_proportional_mib, (pid, *children)))
                self.with_subprocess_mib = max(self.with_subprocess_mib, together)

    def has_snapshot_at(self, instant: float) -> bool:
        """Return whether any node was taking a snapshot at this time of `perf_counter`."""
        return bool(self._snapshots_by_interval.get(int(instant / SAMPLE_SECONDS)))

    def list_snapshot_spans(self, start: float) -> list[tuple[float, float]]:
        """Return when each period with a snapshot on any node began and ended, in seconds since `start`."""
        spans = []
        samples = self._snapshots_by_interval
        for has_snapshot, group in groupby(samples, key=lambda interval: samples[interval] > 0):
            if has_snapshot:
                times = [interval * SAMPLE_SECONDS - start for interval in group]
                spans.append((round(times[0], 1), round(times[-1] + SAMPLE_SECONDS, 1)))
        return spans

    def count_snapshot_seconds(self, nodes: int) -> float:
        """Return the time in which at least this many nodes were taking a snapshot."""
        return SAMPLE_SECONDS * sum(each >= nodes for each in self._snapshots_by_interval.values())

    def read_totals(self) -> dict[str, float]:
        """Return the elapsed time, the CPU times and the written bytes."""
        return {name: value - self._before[name] for name, value in self._read_counters().items()}

    def _read_counters(self) -> dict[str, float]:
        return {
            "seconds": perf_counter(),
            "server_cpu": tree_cpu_seconds(self._pids),
            "node_cpu": cpu_seconds(self._pids),
            "machine_cpu": busy_seconds(),
            "stolen_cpu": stolen_seconds(),
            "written_bytes": read_written_bytes(self._directory),
        }

    def _list_subprocesses(self) -> dict[int, list[int]]:
        """Return the children of each node that has any. Unlike `measuring.family`, this reads only new processes."""
        known = self._parents
        running = [int(each.name) for each in os.scandir("/proc") if each.name.isdigit()]
        self._parents = {pid: known[pid] if pid in known else read_parent(pid) for pid in running}
        children: dict[int, list[int]] = {}
        for pid, parent in self._parents.items():
            if parent in self._pids:
                children.setdefault(parent, []).append(pid)
        return children
