"""Tests of adding, removing and replacing members with `holdfast members` while a real cluster serves clients."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

import holdfast
from holdfast_coordinator.local_cluster import LocalCluster
from kit.cluster import ClusterFactory
from kit.command import holdfast_command
from kit.nodes import load
from kit.waiting import WITHIN_SECONDS, until

pytestmark = pytest.mark.timeout(300)


async def members(cluster: LocalCluster, *arguments: object) -> tuple[int, str]:
    """Run `holdfast members` against the running nodes, and return its exit code and output."""
    endpoints = ",".join(cluster.url(name) for name in cluster.running)
    return await holdfast_command("members", *arguments, "--endpoints", endpoints)


async def add(cluster: LocalCluster, name: str) -> None:
    """Add node `name` to cluster.yml, start it with an empty data directory, and make it a voter."""
    cluster.add_node_to_config(name)
    await cluster.start_without_waiting(name)
    await vote(cluster, name)


async def vote(cluster: LocalCluster, name: str) -> None:
    status, said = await members(
        cluster, "add", name, "--config", cluster.config_path, "--wait", WITHIN_SECONDS
    )
    assert (status, f"{name} is now a voter" in said) == (0, True), said + cluster.log(name)[-2000:]


async def remove(cluster: LocalCluster, name: str) -> None:
    status, said = await members(cluster, "remove", name)
    assert status == 0, said


async def voters(cluster: LocalCluster) -> set[str]:
    status, said = await members(cluster, "--json")
    assert status == 0, said
    view: dict[str, Any] = json.loads(said)
    return {each["name"] for each in view["nodes"] if each["votes"]}


async def test_growing_shrinking_and_replacing_members_loses_no_grant(
    new_cluster: ClusterFactory,
) -> None:
    lost: list[str] = []
    async with new_cluster() as cluster:
        # As the deployment kit does it: both come at once, and are told to found a cluster, which they do not.
        for name in ("n4", "n5"):
            cluster.add_node_to_config(name)
        for name in ("n4", "n5"):
            await cluster.start_without_waiting(name, "--bootstrap")
        status, said = await members(
            cluster, "apply", "--config", cluster.config_path, "--wait", WITHIN_SECONDS
        )
        said += "".join(cluster.log(name)[-2000:] for name in cluster.names if status)
        assert (status, "n5 are voting members of the cluster" in said) == (0, True), said
        assert await voters(cluster) == {"n1", "n2", "n3", "n4", "n5"}
        async with (
            holdfast.connect(cluster.endpoints, ttl=60, timeout=60, owner="operator") as client,
            client.lock("held", on_lost=lambda _: lost.append("held")) as held,
            load(client) as tokens,
        ):
            await until(lambda: len(tokens) > 20)
            await asyncio.gather(cluster.kill("n1"), cluster.kill("n2"))
            granted = len(tokens)
            await until(lambda: len(tokens) > granted + 20)
            status, said = await members(cluster, "remove", "n4")
            assert (status, "leave no quorum" in said or "remove the leader" in said) == (
                1,
                True,
            ), said
            await remove(cluster, "n1")
            await remove(cluster, "n2")
            assert await voters(cluster) == {"n3", "n4", "n5"}
            await add(cluster, "n6")
            await remove(cluster, "n3")
            await cluster.kill("n3")
            granted = len(tokens)
            await until(lambda: len(tokens) > granted + 20)
            assert await voters(cluster) == {"n4", "n5", "n6"}
            assert tokens == sorted(set(tokens)), "tokens rise, across all of it"
            assert lost == []
            assert (await client.read_lock("held")).holders[0].token == held.token
        # cluster.yml still names all six, and the log says who belongs.
        await cluster.kill("n4")
        await cluster.start("n4")
        assert await voters(cluster) == {"n4", "n5", "n6"}
