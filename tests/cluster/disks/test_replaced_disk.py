"""Tests of replacing a node that has lost its data directory, and of transferring the leadership."""

from __future__ import annotations

import shutil
from typing import Any

import aiohttp
import pytest

from kit.cluster import ClusterFactory
from kit.command import holdfast_command
from kit.nodes import acquire_with_retries, leader_of, readiness, stop_the_leader
from kit.waiting import until

pytestmark = pytest.mark.timeout(300)


async def acquire(http: aiohttp.ClientSession, url: str, key: str) -> dict[str, Any]:
    return await acquire_with_retries(http, url, {"key": key, "ttl_ms": 60_000})


async def test_peers_reject_a_node_with_a_wiped_disk_until_the_operator_runs_replace_node(
    new_cluster: ClusterFactory,
) -> None:
    """A node with a wiped disk counts towards the quorum again only after an operator admits it.

    time 0: the disk of n3 is lost
    time 1: n3 restarts empty, its peers refuse it, and it logs why
    time 2: the operator runs `replace-node`
    time 3: n3 has caught up
    time 4: another node dies, and the remaining two keep granting locks with higher tokens
    """
    async with new_cluster() as cluster, aiohttp.ClientSession() as http:
        before = await acquire(http, cluster.url("n1"), "a")
        status, said = await holdfast_command(
            "replace-node", "n3", "--endpoints", cluster.endpoints
        )
        assert status == 1
        assert "nothing to replace" in said
        await cluster.kill("n3")
        shutil.rmtree(cluster.data_dir("n3"))
        await cluster.start_without_waiting("n3")
        await until(lambda: "refuses this node" in cluster.log("n3"))
        assert "holdfast replace-node n3" in cluster.log("n3")
        await until(lambda: "n1 refuses n3" in cluster.log("n1"))
        assert await readiness(http, cluster.url("n3")) == 503
        status, said = await holdfast_command(
            "replace-node", "n9", "--endpoints", cluster.endpoints
        )
        assert status == 2
        assert "n1, n2, n3" in said
        others = f"{cluster.url('n1')},{cluster.url('n2')}"
        status, said = await holdfast_command("replace-node", "n3", "--endpoints", others)
        assert (status, said) == (
            0,
            "n3 is admitted and will become a voter once it has caught up\n",
        )
        await cluster.wait_ready("n3")
        await cluster.kill("n1")
        after = await acquire(http, cluster.url("n3"), "b")
        assert after["token"] > before["token"]
        await cluster.start("n1")
        await cluster.kill("n2")
        assert (await acquire(http, cluster.url("n3"), "c"))["token"] > after["token"]


async def test_step_down_and_sigterm_transfer_leadership(
    new_cluster: ClusterFactory,
) -> None:
    async with new_cluster() as cluster, aiohttp.ClientSession() as http:
        first = await leader_of(cluster, http)
        status, said = await holdfast_command("step-down", "--endpoints", cluster.endpoints)
        assert status == 0, said
        second = await leader_of(cluster, http)
        assert second != first
        assert said == f"{second} is now the leader\n"
        await stop_the_leader(cluster, http)
        await leader_of(cluster, http)
        await acquire(http, cluster.url(cluster.running[0]), "x")
