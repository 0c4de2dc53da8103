"""Tests of backing up a cluster under load, losing it, and restoring it from the backup."""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import signal
from pathlib import Path
from typing import TYPE_CHECKING, Any

import aiohttp
import pytest

from holdfast.fencing import Stale
from holdfast_coordinator.local_cluster import LocalCluster
from holdfast_coordinator.offline.bootstrap_check import is_waiting_to_be_admitted
from holdfast_ledger import Duplicate, Ledger
from kit.cluster import ClusterFactory
from kit.command import holdfast_command
from kit.nodes import acquire_with_retries, readiness
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

pytestmark = pytest.mark.timeout(300)

SAMPLE = 10
"""Of the first grants, which the backup has, and of the last, which it has not, so many are asked for again."""

WITHIN_SECONDS = 40
"""For what another process has to do on a busy machine."""


class Worker:
    """A worker that collects payments, each under its own lock, and records its keys and tokens in `grants`."""

    def __init__(self, http: aiohttp.ClientSession, url: str, ledger: Ledger) -> None:
        self.grants: list[tuple[str, int]] = []
        self._http, self._url, self._get_or_open_ledger = http, url, ledger

    async def collect(self, number: int) -> None:
        key = f"payments/{number}"
        granted = await acquire(self._http, self._url, key)
        self._get_or_open_ledger.raise_floor(key, granted["fence"])
        self._capture(number, granted["fence"])
        self.grants.append((key, granted["fence"]))

    def _capture(self, number: int, fence: int) -> None:
        with contextlib.suppress(Duplicate):
            self._get_or_open_ledger.capture(
                f"payments/{number}",
                payment=f"p-{number}",
                customer="c",
                amount=100,
                currency="EUR",
                fence=fence,
            )


async def acquire(http: aiohttp.ClientSession, url: str, key: str) -> dict[str, Any]:
    body = {"key": key, "ttl_ms": 2_000, "wait_ms": 10_000}
    return await acquire_with_retries(http, url, body)


@contextlib.asynccontextmanager
async def working(worker: Worker, first: int) -> AsyncIterator[None]:
    """Collect payments in the background during the block, starting at number `first`; at least twenty are collected."""

    async def work() -> None:
        number = first
        while True:
            await worker.collect(number)
            number += 1

    began = len(worker.grants)
    task = asyncio.ensure_future(work())
    try:
        yield
        await until(lambda: len(worker.grants) >= began + 20, seconds_max=WITHIN_SECONDS)
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def test_restored_cluster_grants_locks_and_the_ledger_rejects_older_fencing_tokens(
    tmp_path: Path, new_cluster: ClusterFactory
) -> None:
    """A cluster is restored from a backup that is older than its last grants.

    time 0: a backup is taken under load
    time 1: the cluster keeps granting locks
    time 2: the cluster is lost
    time 3: the backup is restored, and the new cluster serves
    time 4: the ledger accepts new tokens and rejects old ones
    time 5: a node of the old cluster comes back and is refused
    """
    file = tmp_path / "the.backup"
    async with (
        new_cluster(tmp_path / "cluster") as cluster,
        aiohttp.ClientSession() as http,
    ):
        with Ledger(f"sqlite:///{tmp_path / 'ledger.db'}") as ledger:
            worker = Worker(http, cluster.url("n2"), ledger)
            held = await acquire_for_long(http, cluster.url("n1"), "held")
            async with working(worker, 0):
                status, said = await holdfast_command(
                    "backup", "--endpoints", cluster.endpoints, file
                )
            assert (status, "is intact" in said) == (0, True), said
            assert file.stat().st_mode & 0o077 == 0
            async with working(worker, 1_000):
                status, said = await holdfast_command(
                    "restore", file, "--holds", "keep", "--config", cluster.config_path
                )
            assert (status, "a process is listening at" in said) == (1, True), said
            old, paid = worker.grants[:SAMPLE] + worker.grants[-SAMPLE:], len(ledger.orders())

            await begin_again(cluster, file)

            kept = await holders(http, cluster.url("n1"), "held")
            assert [each["token"] for each in kept] == [held["token"]]
            worker.grants.clear()
            for key, _ in old:
                await worker.collect(int(key.split("/")[1]))
            await worker.collect(5_000)
            assert min(fence for _, fence in worker.grants) > max(fence for _, fence in old)
            assert len(ledger.orders()) == paid + 1, (
                "what was paid after the backup is not paid again"
            )
            for key, fence in old:
                with pytest.raises(Stale):
                    ledger.raise_floor(key, fence)
            ledger.check_balanced()

            # A snapshot of what began with one: the restored cluster can be backed up, and restored, like any other.
            again = tmp_path / "again.backup"
            status, said = await holdfast_command(
                "backup", "--endpoints", cluster.endpoints, "--json", again
            )
            assert status == 0, said
            assert json.loads(said)["incarnation"] == 1

            await replace_emptied_node(cluster, http)

            await cluster.kill("n3")
            config = cluster.config_path.read_text()
            cluster.config_path.write_text(config.replace("incarnation: 1\n", ""))
            shutil.rmtree(cluster.data_dir("n3"))
            shutil.copytree(tmp_path / "old" / "n3", cluster.data_dir("n3"))
            await cluster.start_without_waiting("n3")
            await until(lambda: "another cluster" in cluster.log("n3"))
            assert await readiness(http, cluster.url("n3")) == 503
            await worker.collect(6_000)


async def replace_emptied_node(cluster: LocalCluster, http: aiohttp.ClientSession) -> None:
    """Wipe n3 of the restored cluster, and check that it waits to be admitted even if started with `--bootstrap`."""
    await cluster.kill("n3")
    shutil.rmtree(cluster.data_dir("n3"))
    await cluster.start_without_waiting("n3", "--bootstrap")
    await until(lambda: is_waiting_to_be_admitted(cluster.data_dir("n3")))
    await until(lambda: "bootstrap_has_no_effect" in cluster.log("n3"))
    await readiness(http, cluster.url("n3"))

    async def try_to_admit() -> bool:
        status, _ = await holdfast_command("replace-node", "n3", "--endpoints", cluster.url("n1"))
        return status == 0

    async def is_ready() -> bool:
        return await readiness(http, cluster.url("n3")) == 200

    await until(try_to_admit)
    await until(is_ready)


async def acquire_for_long(http: aiohttp.ClientSession, url: str, key: str) -> dict[str, Any]:
    body = {"key": key, "ttl_ms": 3_600_000}
    async with http.post(f"{url}/v1/locks/acquire", json=body) as response:
        assert response.status == 200
        answer: dict[str, Any] = await response.json()
        return answer


async def holders(http: aiohttp.ClientSession, url: str, key: str) -> list[dict[str, Any]]:
    async with http.get(f"{url}/v1/locks", params={"key": key}) as response:
        found: list[dict[str, Any]] = (await response.json())["holders"]
        return found


async def begin_again(cluster: LocalCluster, file: Path) -> None:
    """Restore the cluster as an operator would: stop it, move its data away, raise the incarnation, restore and start."""
    for name in cluster.names:
        await cluster.kill(name, signal.SIGKILL)
    data = cluster.data_dir("n1").parent
    data.rename(cluster.directory.parent / "old")
    config = cluster.config_path
    config.write_text(config.read_text() + "incarnation: 1\n")
    hashes = set()
    for name in cluster.names:
        options = ("--holds", "keep", "--config", config, "--node", name, "--json")
        status, said = await holdfast_command("restore", file, *options)
        assert status == 0, said
        hashes.add(json.loads(said)["sha256"])
    assert len(hashes) == 1
    await cluster.start(*cluster.names)
