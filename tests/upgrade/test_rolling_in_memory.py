"""Tests of upgrades under load, with real nodes and journals on a simulated network and virtual time."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

import pytest

from holdfast.errors import HoldfastError
from holdfast.table.formats.levels import (
    HIGHEST_LEVEL,
    LOWEST_SERVED_LEVEL,
    SUPPORTED_LEVELS,
    FormatLevelRange,
)
from holdfast.table.invariants import check_invariants
from holdfast.table.machine import Machine
from holdfast_coordinator.node.node import Node
from holdfast_jepsen.checker import linearizability, ordering
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.client import SimClient
from holdfast_jepsen.sim.cluster import Cluster
from holdfast_jepsen.sim.node.engine import MessageEngine
from holdfast_jepsen.sim.node.server import NodeSettings
from holdfast_jepsen.sim.world import World
from holdfast_jepsen.units import MILLISECOND, SECOND
from holdfast_jepsen.workload import catalog as workloads

NAMES = ("n1", "n2", "n3")
BEFORE, AFTER = HIGHEST_LEVEL - 1, HIGHEST_LEVEL
OLD, NEW = FormatLevelRange(BEFORE, BEFORE), FormatLevelRange(BEFORE, AFTER)
AWAY = 700 * MILLISECOND
"""Longer than an election, so that each restart of the leader costs one."""
WITHIN = 20 * SECOND
KEPT_KEY = "held through it all"


def node_class(versions: dict[str, FormatLevelRange]) -> type[Node]:
    """Return a `Node` subclass that takes its supported format levels from `versions` each time a node starts."""

    class Installed(Node):
        def __init__(self, name: str, engine_factory: Any, **given: Any) -> None:
            members = dict.fromkeys(NAMES, ("", ""))
            super().__init__(
                name, engine_factory, **{**given, "members": members, "levels": versions[name]}
            )

    return Installed


class Upgrade:
    def __init__(self, seed: int, workload: str, old: FormatLevelRange = OLD) -> None:
        self.world = World()
        self.versions = dict.fromkeys(NAMES, old)
        self.cluster = Cluster(
            self.world,
            seed,
            size=3,
            settings=NodeSettings(
                MessageEngine,
                compact_after=40,
                compact_keep=5,
                node_class=node_class(self.versions),
            ),
            mix=workloads.make(workload, Rng(seed, "mix")),
            carry=None,
        )
        self.held: list[int] = []
        self.cluster.start()
        self.holder = self.cluster.new_client()
        self.holder.start(self.hold)

    async def hold(self, client: SimClient) -> None:
        """Acquire one lock and hold it until it is lost, recording its token in `held`."""
        library = client.connect(4_000)
        while not self.held:
            with contextlib.suppress(HoldfastError):
                async with library.lock(KEPT_KEY) as grant:
                    self.held.append(grant.token)
                    await asyncio.Event().wait()  # until it is lost
        self.held.clear()

    def until(self, condition: Callable[[], bool]) -> None:
        end = self.world.now + WITHIN
        while not condition():
            assert self.world.now < end, "not so within the time"
            self.world.run(self.world.now + 20 * MILLISECOND)

    @property
    def nodes(self) -> list[Node]:
        return [server.node for server in self.cluster.servers if server.node is not None]

    def all_caught_up(self) -> bool:
        leader = self.cluster.leader
        return leader is not None and len(self.nodes) == 3 and all(n.is_ready for n in self.nodes)

    def restart(self, name: str, known: FormatLevelRange) -> None:
        """Kill a node, restart it with support for the `known` format levels, and wait until all nodes have caught up."""
        server = next(each for each in self.cluster.servers if each.name == name)
        server.kill()
        self.world.run(self.world.now + AWAY)
        self.versions[name] = known
        server.start()
        self.until(self.all_caught_up)

    def order(self) -> list[str]:
        """Return the node names in upgrade order: the followers first, and the current leader last."""
        leader = self.cluster.leader
        assert leader is not None
        return [*(name for name in NAMES if name != leader.name), leader.name]

    def check(self, level: int) -> None:
        """Assert that no lock was lost, that no replica diverged, and that every node writes snapshots of format `level`."""
        assert self.cluster.invariants.violations == []
        assert {node.machine.level for node in self.nodes} == {level}
        for node in self.nodes:
            check_invariants(node.machine)
            assert Machine.restore(node.machine.snapshot()).level == level
            if node.is_ready:
                assert [h.token for h in node.machine.lock(KEPT_KEY).holders] == self.held
        history = self.cluster.history
        history.finish()
        assert ordering.check_token_order(history) == []
        assert ordering.check_mutual_exclusion(history) == []
        assert [v.why for v in linearizability.check(history) if v.answer == "illegal"] == []


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "workload"), [(1, "hot-key"), (2, "queue"), (3, "several-keys")])
def test_rolling_upgrade_under_load_loses_no_lock_and_raises_the_format_version_at_the_end(
    seed: int, workload: str
) -> None:
    upgrade = Upgrade(seed, workload)
    upgrade.until(lambda: bool(upgrade.held) and upgrade.all_caught_up())
    done = upgrade.cluster.completed_operations
    for name in upgrade.order():
        assert {node.machine.level for node in upgrade.nodes} == {BEFORE}
        upgrade.restart(name, NEW)
        upgrade.until(lambda done=done: upgrade.cluster.completed_operations > done)  # type: ignore[misc]
        done = upgrade.cluster.completed_operations
    upgrade.until(lambda: {node.machine.level for node in upgrade.nodes} == {AFTER})
    upgrade.until(lambda: upgrade.cluster.completed_operations > done + 20)
    upgrade.check(AFTER)
    assert upgrade.held


def test_upgrade_rolled_back_halfway_loses_nothing() -> None:
    upgrade = Upgrade(5, "hot-key")
    upgrade.until(lambda: bool(upgrade.held) and upgrade.all_caught_up())
    first, second, _ = upgrade.order()
    for name, known in ((first, NEW), (second, NEW), (first, OLD), (second, OLD)):
        upgrade.restart(name, known)
    upgrade.check(BEFORE)
    assert upgrade.held


def test_node_downgraded_after_level_raise_stops_with_error() -> None:
    upgrade = Upgrade(7, "hot-key")
    for name in NAMES:
        upgrade.versions[name] = NEW
    for server in upgrade.cluster.servers:
        server.kill()
        server.start()
    upgrade.until(lambda: {node.machine.level for node in upgrade.nodes} == {AFTER})
    victim = upgrade.order()[0]
    server = next(each for each in upgrade.cluster.servers if each.name == victim)
    server.kill()
    upgrade.versions[victim] = OLD
    server.start()
    upgrade.until(lambda: server.failure is not None)
    assert f"supports levels up to {BEFORE}; start the newer version" in str(server.failure)
    done = upgrade.cluster.completed_operations
    upgrade.until(lambda: upgrade.cluster.completed_operations > done)


@pytest.mark.sampled("level")
@pytest.mark.slow
@pytest.mark.parametrize("level", [10, 11])
@pytest.mark.parametrize(("seed", "workload"), [(1, "hot-key"), (2, "queue"), (3, "several-keys")])
def test_upgrade_with_an_outage_under_load_loses_no_lock_whichever_node_stays_down(
    seed: int, workload: str, level: int
) -> None:
    upgrade = Upgrade(seed, workload, old=FormatLevelRange(level, level))
    cluster = upgrade.cluster
    upgrade.until(lambda: bool(upgrade.held) and cluster.completed_operations > 20)
    late = upgrade.order()[seed % len(NAMES)]
    for server in cluster.servers:
        server.kill()
        upgrade.versions[server.name] = SUPPORTED_LEVELS
    for server in cluster.servers:
        if server.name != late:
            server.start()
    done = cluster.completed_operations
    upgrade.until(lambda: cluster.completed_operations > done + 20)
    upgrade.check(LOWEST_SERVED_LEVEL)
    upgrade.restart(late, SUPPORTED_LEVELS)
    upgrade.until(lambda: {node.machine.level for node in upgrade.nodes} == {HIGHEST_LEVEL})
    upgrade.check(HIGHEST_LEVEL)
    assert upgrade.held
