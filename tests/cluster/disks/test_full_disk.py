"""Tests that a full disk stops only the affected node, with a clear error, and loses no acknowledged data (D24)."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import aiohttp
import pytest

import holdfast
from holdfast_jepsen.live.disks.small_disk import SmallDisk
from kit.cluster import ClusterFactory
from kit.nodes import acquire_with_retries
from kit.waiting import until

pytestmark = pytest.mark.timeout(300)

DISK_BYTES = 6 << 20
"""Room for one reservation of the journal (4 MiB) and a little more, but not for the next."""
KEYS, KEY_CHARS = 64, 500
"""About 32 kB an acquire, so that it takes some hundred of them."""


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """Mount a small tmpfs as the data directory of node n3."""
    where = tmp_path / "data" / "n3"
    where.mkdir(parents=True)
    options = f"size={DISK_BYTES},mode=700"
    mounted = subprocess.run(  # noqa: S603 - a fixed command
        ["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(where)],  # noqa: S607
        capture_output=True,
        check=False,
    )
    if mounted.returncode:
        pytest.skip(f"no file system can be mounted here: {mounted.stderr.decode().strip()}")
    yield tmp_path
    subprocess.run(["umount", str(where)], check=True)  # noqa: S603, S607


async def acquire(http: aiohttp.ClientSession, url: str, number: int) -> int:
    """Acquire and release many long keys in one request to fill the journal, and return the token."""
    keys = [f"{number}/{place}/".ljust(KEY_CHARS, "x") for place in range(KEYS)]
    body = {"keys": keys, "ttl_ms": 60_000}
    grant = await acquire_with_retries(http, url, body)
    release = {"token": grant["token"], "session": grant["session"]}
    async with http.post(f"{url}/v1/locks/release", json=release) as released:
        await released.read()
    return int(grant["token"])


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a small file system")
@pytest.mark.usefixtures("root_privileges")
async def test_node_with_full_disk_exits_1_while_peers_keep_granting(
    small_disk: Path, new_cluster: ClusterFactory
) -> None:
    """A node with a full disk must exit with an error message, not by a signal.

    time 0: the journal of n3 needs more space than is left
    time 1: n3 logs the cause and exits with code 1
    time 2: the other nodes keep granting locks
    """
    async with new_cluster(small_disk) as cluster, aiohttp.ClientSession() as http:
        ending = asyncio.ensure_future(cluster.wait_for_exit("n3"))
        number = token = 0
        while not ending.done():
            number += 1
            assert number < 2_000, "the disk should be full by now"
            newer = await acquire(http, cluster.url("n1"), number)
            assert newer > token
            token = newer
        assert await ending == 1
        assert "No space left on device" in cluster.log("n3")
        assert "repair the disk" in cluster.log("n3")
        assert await acquire(http, cluster.url("n2"), number + 1) > token


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a small file system")
@pytest.mark.usefixtures("root_privileges")
async def test_full_disk_during_a_snapshot_loses_no_stored_payment_result(
    tmp_path: Path, new_cluster: ClusterFactory
) -> None:
    """A single node whose disk fills up while it writes a snapshot must not lose any stored payment result.

    The node is killed while the disk is full, and has no other node to recover from. After space is freed and the node
    restarts, repeating each payment must return its stored result without charging again.
    """
    settings = "snapshots: {after_entries: 40, keep_entries: 5}"
    cluster, data = new_cluster(nodes=1, settings=settings), tmp_path / "data" / "n1"
    charges: list[int] = []

    def stores() -> set[str]:
        return {each.name for each in data.glob("store-*") if each.suffix != ".tmp"}

    def has_snapshot_failed() -> bool:
        disk.fill()  # again, in case a finished snapshot has freed its predecessor
        return "No space left on device" in cluster.log("n1")

    async with (
        SmallDisk(data) as disk,
        cluster,
        holdfast.connect(cluster.endpoints, ttl=60.0) as client,
    ):

        @client.once("payments/{number}")
        async def pay(number: int) -> str:
            charges.append(number)
            return f"receipt {number}"

        async def pay_until(condition: Callable[[], object]) -> None:
            """Make enough payments to trigger a snapshot, then keep paying slowly until `condition` holds.

            The slow pace leaves CPU time for the snapshot process, which has the lowest priority.
            """
            for _ in range(25):
                await pay(len(charges))

            async def pay_and_check() -> object:
                await pay(len(charges))
                return condition()

            await until(pay_and_check, seconds_max=120)

        await pay_until(stores)
        disk.fill()
        await pay_until(has_snapshot_failed)
        await cluster.kill("n1")
        disk.free_space()
        before = stores()
        await cluster.start("n1")
        await pay_until(lambda: stores() - before)
        count = len(charges)
        receipts = await asyncio.gather(*map(pay, range(count)))
        assert receipts == [f"receipt {number}" for number in range(count)]
        assert charges == list(range(count))
