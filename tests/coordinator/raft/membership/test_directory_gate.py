"""Tests of which peers' data directories a Raft engine accepts, on real sockets."""

from __future__ import annotations

import random
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from recording_host import RecordingHost

from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_coordinator.raft.engine import Engine
from holdfast_coordinator.raft.engine_config import EngineConfig
from holdfast_coordinator.raft.errors import AdminRefused
from kit.waiting import until

NAMES = ("n1", "n2", "n3")


class Engines:
    """A cluster of real Raft engines that run on the test's event loop."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.members = {
            name: ("127.0.0.1", port) for name, port in zip(NAMES, find_free_ports(3), strict=True)
        }
        self.engines: dict[str, Engine] = {}
        self.hosts: dict[str, RecordingHost] = {}

    async def start(self, name: str, *, bootstrap: bool) -> Engine:
        config = EngineConfig(
            node=name,
            cluster="c",
            secret=b"secret",
            members=self.members,
            data_dir=self.path / name,
            bootstrap=bootstrap,
        )
        self.hosts[name] = RecordingHost()
        rng = random.Random(name)  # noqa: S311 - a seeded run
        engine = Engine(config, self.hosts[name], rng=rng)
        await engine.start()
        self.engines[name] = engine
        return engine

    async def stop(self, name: str) -> None:
        await self.engines.pop(name).stop()

    def leader(self) -> Engine | None:
        return next((e for e in self.engines.values() if e.has_own_term_commit), None)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Engines]:
    """Yield three bootstrapped engines that have elected a leader."""
    engines = Engines(tmp_path)
    for name in NAMES:
        await engines.start(name, bootstrap=True)
    await until(lambda: engines.leader() is not None)
    yield engines
    for name in list(engines.engines):
        await engines.stop(name)


@pytest.mark.slow
async def test_node_with_a_wiped_disk_rejoins_only_after_replace_node(
    cluster: Engines,
) -> None:
    with pytest.raises(AdminRefused, match="nothing to replace"):
        await cluster.engines["n1"].admin.replace_node("n3")
    await cluster.stop("n3")
    shutil.rmtree(cluster.path / "n3")
    await until(lambda: "n3" not in cluster.engines["n1"].connected_peers)
    with pytest.raises(AdminRefused, match="start n3 with its new directory first"):
        await cluster.engines["n1"].admin.replace_node("n3")
    newcomer = await cluster.start("n3", bootstrap=True)
    for name in ("n1", "n2"):
        rejected = cluster.engines[name].stats.frames_rejected
        await until(lambda rejected=rejected: rejected["another data directory"] > 0)  # type: ignore[misc]
    await until(
        lambda: newcomer.stats.frames_rejected["refused by peer: another data directory"] > 1
    )
    assert newcomer.connected_peers == frozenset()
    await until(lambda: cluster.leader() is not None)
    leader = cluster.leader()
    assert leader is not None
    other = next(e for n, e in cluster.engines.items() if e is not leader and n != "n3")
    await other.admin.replace_node("n3")
    await until(lambda: newcomer.connected_peers == {"n1", "n2"})
    cluster.hosts[leader.node].queue.append(b"x")
    leader.request_round()
    await until(lambda: cluster.hosts["n3"].payloads == [b"x"])
    await until(lambda: leader.status.match_index["n3"] == leader.status.last_index)


@pytest.mark.slow
async def test_leadership_transfer_can_be_requested_at_any_node(cluster: Engines) -> None:
    first = cluster.leader()
    assert first is not None
    await until(lambda: all(e.leader == first.node for e in cluster.engines.values()))
    follower = next(e for e in cluster.engines.values() if e is not first)
    second = await follower.admin.step_down()
    assert second != first.node
    assert await cluster.engines[second].admin.hand_over_leadership(50.0)
    assert not cluster.engines[second].is_leader
