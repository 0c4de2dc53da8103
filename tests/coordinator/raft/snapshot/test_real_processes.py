"""Tests of three real node processes that take snapshots constantly: a lagging node, and SIGKILL during compaction."""

from __future__ import annotations

import asyncio
import random
from contextlib import closing
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast_coordinator.local_cluster import LocalCluster
from holdfast_coordinator.offline.table_replayer import LockTableReplayer
from holdfast_coordinator.raft.core.messages import ENTRY_APPLICATION
from holdfast_coordinator.raft.membership.configuration import split_snapshot_payload
from holdfast_coordinator.raft.snapshot.attachments import clone_directory, split_manifest
from holdfast_coordinator.raft.snapshot.snapshots import (
    SnapshotStore,
    file_name,
    parse_snapshot_index,
)
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_coordinator.record_store.generation import StoreGeneration
from kit.cluster import ClusterFactory
from kit.waiting import until

pytestmark = pytest.mark.timeout(300)

SETTINGS = "snapshots: {after_entries: 100, keep_entries: 5}"
KILLS = 9
LOADS = 3


class Locks:
    """A client that acquires locks and records the granted tokens in `granted`."""

    def __init__(self, cluster: LocalCluster, http: aiohttp.ClientSession) -> None:
        self.cluster = cluster
        self.http = http
        self.granted: dict[str, int] = {}
        self.number = 0

    async def take(self, node: str) -> None:
        """Try to acquire locks at `node` until one is granted, using a new key after an unknown outcome."""
        await until(lambda: self.try_to_take(node))

    async def try_to_take(self, node: str) -> bool:
        self.number += 1
        key = f"k{self.number}"
        highest = max(self.granted.values(), default=0)
        body = {"key": key, "ttl_ms": 3_600_000}
        url = f"{self.cluster.url(node)}/v1/locks/acquire"
        async with self.http.post(url, json=body) as response:
            answer: dict[str, Any] = await response.json(content_type=None)
        if response.status == 200:
            assert answer["token"] > highest, "it was asked for after that one was granted"
            self.granted[key] = answer["token"]
        return response.status == 200

    async def load(self, seed: int) -> None:
        """Acquire locks at random nodes until cancelled, ignoring the connection errors of killed nodes."""
        rng = random.Random(seed)  # noqa: S311 - a schedule, not a secret
        while True:
            try:
                await self.try_to_take(rng.choice(self.cluster.names))
            except aiohttp.ClientError:
                await asyncio.sleep(0.02)  # other processes start meanwhile

    async def until_granted(self, count: int) -> None:
        await until(lambda: len(self.granted) >= count)

    async def stop(self) -> None:
        """Stop all nodes once each has applied every committed entry.

        Without that wait, one node could lag behind the oldest entry that the other journals still keep.
        """

        async def is_readable(node: str) -> bool:
            async with self.http.get(f"{self.cluster.url(node)}/v1/locks?key=k") as response:
                return response.status == 200

        for node in self.cluster.names:
            await until(lambda node=node: is_readable(node))
        await self.cluster.stop()

    def data(self, node: str) -> Path:
        return self.cluster.directory / "data" / node

    def snapshots(self, node: str) -> list[int]:
        return sorted(
            filter(None, (parse_snapshot_index(path.name) for path in self.data(node).iterdir()))
        )

    async def until_snapshot_after(self, node: str, index: int, through: str) -> None:
        async def write_or_find_snapshot() -> bool:
            if any(each > index for each in self.snapshots(node)):
                return True
            await self.take(through)
            return False

        await until(write_or_find_snapshot)


@pytest.fixture
async def locks(new_cluster: ClusterFactory) -> Any:
    cluster = new_cluster(settings=SETTINGS)
    async with cluster, aiohttp.ClientSession() as http:
        yield Locks(cluster, http)


def state_at(directory: DataDirectory, journal: Journal, index: int) -> bytes:
    """Return the node's state at the given log entry, rebuilt from its data directory alone."""
    store = SnapshotStore(directory.files, cluster=directory.cluster, life=0)
    base = max(map(parse_snapshot_index, directory.files.list_files()))
    manifest, payload = split_manifest(store.load(base)[1])
    replayer = LockTableReplayer(Limits(), split_snapshot_payload(payload)[1])
    copy = directory.path / "store-compared.tmp"
    clone_directory(store.attachments_path(file_name(base)), manifest, copy)
    replayer.open_attachments(copy)
    for command, position, _ in journal:
        if base < position <= index and command.startswith(ENTRY_APPLICATION):
            replayer.apply(position, command[1:])
    replayer.write_attachments(copy, index)
    machine = Machine.restore(replayer.snapshot())
    with closing(StoreGeneration(copy)) as generation:
        generation.attach_to(machine)
        return machine.snapshot()


def states(locks: Locks, cluster_id: str) -> list[bytes]:
    """Return the state of each stopped node at the last log entry that all nodes have."""
    directories = [
        DataDirectory.open(locks.data(name), cluster=cluster_id, node=name)
        for name in locks.cluster.names
    ]
    journals = [Journal(directory) for directory in directories]
    index = min(journal[-1][1] for journal in journals)
    found = [state_at(*each, index) for each in zip(directories, journals, strict=True)]
    for journal in journals:
        journal._destroy()
    for directory in directories:
        directory.close()
    return found


def assert_nothing_is_lost(locks: Locks) -> None:
    """Assert that all nodes' files rebuild to byte-identical states that contain every acknowledged grant."""
    cluster_id = locks.cluster.config_path.read_text().splitlines()[0].removeprefix("cluster: ")
    found = states(locks, cluster_id)
    assert found[0] == found[1] == found[2]
    machine = Machine.restore(found[0])
    check_invariants(machine)
    for key, token in locks.granted.items():
        assert machine.is_key_held_by_token(key, token)


async def test_lagging_node_installs_snapshot_and_serves_requests(locks: Locks) -> None:
    await locks.take("n1")
    await locks.cluster.kill("n3")
    for name in ("n1", "n2"):
        await locks.until_snapshot_after(name, 100, "n1")
    assert locks.snapshots("n3") == []
    await locks.cluster.start("n3")
    assert locks.snapshots("n3")[-1] > 100
    await locks.cluster.kill("n1")
    await locks.take("n3")
    await locks.cluster.start("n1")
    await locks.take("n1")
    await locks.stop()
    assert_nothing_is_lost(locks)


async def test_sigkill_during_compactions_loses_no_acknowledged_operation(locks: Locks) -> None:
    """No acknowledged operation may be lost when nodes are killed while they constantly take snapshots under load.

    The test alternately kills one random node and all three. The kills could interrupt every snapshot, so at the end it
    waits until each node completes another one.
    """
    rng = random.Random(1)  # noqa: S311 - a schedule, not a secret
    names = locks.cluster.names
    loads = [asyncio.ensure_future(locks.load(seed)) for seed in range(LOADS)]
    kills = 0
    while kills < KILLS:
        await locks.until_granted(len(locks.granted) + rng.randrange(5, 60))
        victims = [rng.choice(names)] if kills % 4 == 0 else list(names)
        await asyncio.gather(*(locks.cluster.kill(name) for name in victims))
        await locks.cluster.start(*victims)
        kills += len(victims)
    for name in names:
        await locks.until_snapshot_after(name, max(locks.snapshots(name), default=0), name)
    for load in loads:
        load.cancel()
    ends = await asyncio.gather(*loads, return_exceptions=True)
    assert all(isinstance(end, asyncio.CancelledError) for end in ends), ends
    await locks.stop()
    assert_nothing_is_lost(locks)
