"""The loss of all data of a running cluster."""

from __future__ import annotations

import tempfile
from pathlib import Path

from holdfast_coordinator.local_cluster import LocalCluster


async def take_data_away(cluster: LocalCluster) -> Path:
    """Kill the nodes, and return the directory to which their data has moved."""
    for name in cluster.running:
        await cluster.kill(name)
    return cluster.data_dir("n1").parent.rename(tempfile.mkdtemp(dir=cluster.directory))


async def found_again(cluster: LocalCluster, settings: str = "") -> Path:
    """Put an empty cluster, with further `settings`, in place of a running one, and return where the old data is."""
    old = await take_data_away(cluster)
    cluster.config_path.write_text(f"{cluster.config_path.read_text()}{settings}\n")
    for name in cluster.names:
        await cluster.start_without_waiting(name, "--bootstrap")
    for name in cluster.names:
        await cluster.wait_ready(name)
    return old
