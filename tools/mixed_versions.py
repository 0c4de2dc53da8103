"""Upgrade a cluster under load from an older checkout to this one, one node at a time.

    git worktree add /tmp/older <commit>
    python tools/mixed_versions.py /tmp/older

Three nodes of the older version write snapshots continuously under the lock load and the record load of `long_runs.py`. Each node
is stopped with SIGTERM and started with this version. Once every node has a record store, each is restarted and must have all
records. So must a cluster that is restored from a backup of the older version. Finally one node returns to the older version.
It must exit if the format level has risen beyond what it supports, and otherwise serve again.

The dependencies of both versions must be installed in this environment. The exit code is 0 if no lock or record was lost and
tokens only rose.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from signal import Signals

import aiohttp
from long_runs import (
    FREQUENT_SNAPSHOTS,
    WAIT_SECONDS_MAX,
    LockLoad,
    NodeApi,
    RecordLoad,
    log,
    report_verdict,
    wait_until,
)

from holdfast_coordinator import config
from holdfast_coordinator.local_cluster import LocalCluster
from holdfast_coordinator.offline import backups


class MixedCluster(LocalCluster):
    """A cluster in which the nodes named in `older` run the code of another checkout."""

    def __init__(self, directory: Path, checkout: Path, settings: str = FREQUENT_SNAPSHOTS) -> None:
        super().__init__(directory, settings=settings)
        self.older = set(self.names)
        self._path = f"{checkout}/client:{checkout}/coordinator"

    def build_command(self, name: str) -> Sequence[str]:
        older = ("env", f"PYTHONPATH={self._path}") if name in self.older else ()
        return (*older, *super().build_command(name))


async def verify_backup(backup: Path, records: RecordLoad, keys: list[str]) -> None:
    """Restore a backup into a new cluster of this version, and verify the records of `keys` there."""

    def restore(config_path: Path) -> None:
        backups.restore(backup, config.load(config_path, {}), (), keep_holds=False)

    directory = backup.parent / "restored"
    cluster = LocalCluster(directory, nodes=1, settings="incarnation: 1", before_start=restore)
    async with cluster, NodeApi(cluster) as api:
        await records.verify(api, "n1", keys, "the restored backup of the older version")


async def upgrade(directory: Path, checkout: Path) -> None:
    cluster = MixedCluster(directory, checkout)
    async with cluster, NodeApi(cluster) as api, LockLoad(cluster.endpoints).run() as load:
        older_level = (await api.get("n1", "/v1/cluster/node"))["format_levels"]["max"]
        async with RecordLoad(api).run() as records:
            await load.wait_for_grants()
            backed_up = list(records.expected)
            async with aiohttp.request(
                "POST", f"{cluster.url('n1')}/v1/cluster/backup"
            ) as response:
                (directory / "backup").write_bytes(await response.read())
            for name in cluster.names:
                async with load.measure(f"{name} upgraded"):
                    await cluster.kill(name, Signals.SIGTERM)
                    cluster.older.discard(name)
                    await cluster.start(name)
            await wait_until(
                "every node has a record store",
                lambda: all(any(cluster.data_dir(n).glob("store-*[0-9]")) for n in cluster.names),
                2 * WAIT_SECONDS_MAX,
            )
        async with load.measure("all restarted, backup restored"):
            await records.verify_after_restarts()
            await verify_backup(directory / "backup", records, backed_up)
        levels = [(await api.get(n, "/v1/cluster/node"))["format_levels"] for n in cluster.names]
        log(f"format levels: {levels}")
        async with load.measure("n1 downgraded"):
            await cluster.kill("n1", Signals.SIGTERM)
            cluster.older.add("n1")
            await cluster.start_without_waiting("n1")
            if any(each["current"] > older_level for each in levels):
                status = await asyncio.wait_for(cluster.wait_for_exit("n1"), 2 * WAIT_SECONDS_MAX)
                log(f"n1 exited with {status}: {cluster.log('n1').splitlines()[-1]}")
            else:
                await cluster.wait_ready("n1")
    log("no lock was lost, and tokens only rose")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("older", type=Path, help="a checkout of the older version")
    options = parser.parse_args()
    os.environ.pop("PYTHONPATH", None)
    with tempfile.TemporaryDirectory() as directory:
        return asyncio.run(report_verdict(upgrade(Path(directory), options.older.resolve())))


if __name__ == "__main__":
    sys.exit(main())
