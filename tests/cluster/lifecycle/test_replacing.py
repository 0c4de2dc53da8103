"""Tests that a node whose machine dies under load can be replaced at a new address while the cluster serves."""

from __future__ import annotations

import asyncio
import shutil

import pytest

import holdfast
from holdfast_coordinator.local_cluster import LocalCluster, find_free_ports
from kit.cluster import ClusterFactory
from kit.command import holdfast_command
from kit.nodes import load
from kit.waiting import WITHIN_SECONDS, until

pytestmark = pytest.mark.timeout(300)


def move_node(cluster: LocalCluster, name: str, epoch: int) -> None:
    """Assign new ports to a stopped node and write them and `epoch` to cluster.yml, without notifying its peers."""
    http, raft = (f"127.0.0.1:{port}" for port in find_free_ports(2))
    text = cluster.config_path.read_text()
    text = text.replace(cluster._http[name], http).replace(cluster._raft[name], raft)
    lines = [line for line in text.splitlines() if not line.startswith("epoch:")]
    cluster.config_path.write_text("\n".join([*lines, f"epoch: {epoch}", ""]))
    cluster._http[name], cluster._raft[name] = http, raft


@pytest.mark.release
async def test_a_node_moves_to_another_machine_and_no_lock_is_lost(
    new_cluster: ClusterFactory,
) -> None:
    """The cluster serves clients throughout the replacement of n3.

    time 0: the machine of n3 dies
    time 1: every machine gets the new config file, and `replace-node` starts
    time 2: n3 starts at its new address with an empty data directory
    time 3: n3 has caught up
    time 4: n1 dies, and n2 and n3 form a majority
    """
    lost: list[str] = []
    async with (
        new_cluster() as cluster,
        holdfast.connect(cluster.endpoints, ttl=60, timeout=60, owner="operator") as client,
        client.lock("held", on_lost=lambda _: lost.append("held")) as held,
        load(client) as tokens,
    ):
        command = ("replace-node", "n3", "--config", cluster.config_path, "--wait", WITHIN_SECONDS)
        move_node(cluster, "n3", epoch=1)
        status, said = await holdfast_command(*command)
        assert (status, "is still connected to n3" in said) == (1, True), said
        # The address that was written is not used yet: n3 runs at the old one, and dies there.
        await cluster.kill("n3")
        shutil.rmtree(cluster.data_dir("n3"))

        replacing = asyncio.ensure_future(holdfast_command(*command))
        before = len(tokens)
        await until(lambda: len(tokens) > before + 20)
        await cluster.start_without_waiting("n3")
        status, said = await replacing
        assert (status, "n3 has caught up" in said) == (0, True), said

        async def has_nothing_to_do():
            status, said = await holdfast_command(*command)
            assert status == 0, said
            return "nothing to do" in said

        # n3 is ready once it follows the leader. The other follower may connect to it a moment later.
        await until(has_nothing_to_do)

        await cluster.kill("n1")
        before = len(tokens)
        await until(lambda: len(tokens) > before + 20)
        assert tokens == sorted(set(tokens)), "tokens rise, across all of it"
        assert lost == []
        assert (await client.read_lock("held")).holders[0].token == held.token
