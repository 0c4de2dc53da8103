"""Tests of the simulator's fault injector: a fault counts only if it has an effect, and lasts until its own end."""

from __future__ import annotations

import errno
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from holdfast_jepsen.doubles.memory_disk import DiskOperation, MemoryDisk
from holdfast_jepsen.nemesis import schedule
from holdfast_jepsen.nemesis.schedule import Fault
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.nemesis.nemesis import Nemesis
from holdfast_jepsen.sim.net.messages import MessageTransport, Network
from holdfast_jepsen.sim.node import disk_faults
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import RunResult, run
from holdfast_jepsen.sim.world import Actor, World
from holdfast_jepsen.units import MILLISECOND, SECOND

NAMES = ("n1", "n2", "n3")


class Machine:
    """A minimal fake server with the attributes that the fault injector needs."""

    def __init__(self, name: str, world: World) -> None:
        self.name = name
        self.peers = tuple(other for other in NAMES if other != name)
        self.actor: Actor | None = Actor(world, name, clock=lambda: world.now, rate=1.0)
        self.sync_slowdown = 1
        self.has_step_fault = False
        self.trap: Any = None

    def pause(self, duration: int) -> None:
        assert self.actor is not None
        self.actor.pause(duration)

    def set_trap(self, trap: Any) -> None:
        self.trap = trap

    def clear_trap(self) -> None:
        self.trap = None

    def set_rate(self, rate: float) -> None:
        self.rate = rate


def nemesis_of(*faults: Fault, connects: bool = False) -> tuple[Nemesis, Any]:
    """Return a fault injector and a fake cluster of three running servers, which connect to each other if `connects`."""
    world = World()
    network = Network(world, Rng(1, "network"))
    network.handshake = lambda one, other: connects
    servers = [Machine(name, world) for name in NAMES]
    for server in servers:
        network.add(server.name)
        network.transports[server.name] = MessageTransport(network, server.actor, mock.Mock())
    cluster = SimpleNamespace(
        world=world,
        network=network,
        servers=servers,
        names=NAMES,
        leader=None,
        is_healed=False,
        completed_operations=0,
    )
    return Nemesis(cluster, faults), cluster  # type: ignore[arg-type]


def fault(kind: str, at: float, duration: float, draw: int = 1) -> Fault:
    """Return a `Fault` whose start and duration are given in seconds."""
    return Fault(int(at * SECOND), kind, int(duration * SECOND), draw)


@pytest.mark.parametrize(
    ("kind", "read"),
    [
        ("losses", lambda cluster: cluster.network.losses),
        ("duplicates", lambda cluster: cluster.network.duplicates),
        ("corrupt", lambda cluster: cluster.network.corruption),
        ("slow-disk", lambda cluster: max(each.sync_slowdown for each in cluster.servers) - 1),
        ("slow-links", lambda cluster: sum(cluster.network._delays.values())),
        ("isolate", lambda cluster: len(cluster.network._blocked)),
        ("swizzle", lambda cluster: len(cluster.network._blocked)),
    ],
)  # fmt: skip
def test_overlapping_faults_stay_active_until_last_one_ends(kind: str, read: Any) -> None:
    _, cluster = nemesis_of(fault(kind, 2, 3), fault(kind, 4, 3))
    cluster.world.run(5 * SECOND + 3 * SECOND // 2)
    assert read(cluster)
    cluster.world.run(15 * SECOND)
    assert not read(cluster)


@pytest.mark.parametrize("kind", ["reset", "supersede"])
def test_connection_fault_fires_only_if_connection_exists(kind: str) -> None:
    for connects, times in ((False, 0), (True, 1)):
        nemesis, cluster = nemesis_of(fault(kind, 2, 1), connects=connects)
        cluster.world.run(3 * SECOND)
        assert nemesis.fired[kind] == times


def test_message_fault_fires_only_if_it_affects_message() -> None:
    faults = fault("slow-links", 2, 1), fault("slow-links", 5, 5)
    nemesis, cluster = nemesis_of(*faults, connects=True)
    cluster.world.run(6 * SECOND)
    assert nemesis.fired["slow-links"] == 0
    for one in NAMES:
        for other in NAMES:
            cluster.network.send(one, other, "raft", [])
    assert nemesis.fired["slow-links"] == 1


@pytest.mark.parametrize(("kind", "hit"), [("minority", 1), ("majority", 2), ("all", 3)])
def test_multi_node_pause_stops_expected_number_of_nodes(kind: str, hit: int) -> None:
    _, cluster = nemesis_of(fault(f"pause-{kind}", 2, 3))
    cluster.world.run(4 * SECOND)
    assert sum(each.actor.is_paused for each in cluster.servers) == hit


def test_nemesis_skips_most_cluster_wide_pauses_that_are_scheduled_back_to_back() -> None:
    nemesis, cluster = nemesis_of(*(fault("pause-all", 2 + n, 0.5, draw=n) for n in range(50)))
    cluster.world.run(60 * SECOND)
    assert 1 < nemesis.fired["pause-all"] < 25


def test_plan_draws_all_fault_kinds_unless_kinds_are_given() -> None:
    drawn = [
        each for seed in range(99) for each in schedule.draw(Rng(seed), begin=0, end=SECOND * 20)
    ]
    assert {each.kind for each in drawn} == set(schedule.KINDS) - {
        *schedule.MEMBERSHIP_KINDS,
        schedule.LIMIT_CHANGE,
        schedule.ROLLBACK,
    }
    given = schedule.draw(Rng(1), begin=0, end=SECOND * 200, kinds=("kill", "pause"))
    assert {each.kind for each in given} == {"kill", "pause"}


@pytest.mark.parametrize("kind", ["pause", "skew", "strobe", "wall-jump", "slow-disk", "kill"])
def test_fault_on_stopped_node_does_not_fire(kind: str) -> None:
    nemesis, cluster = nemesis_of(fault(kind, 2, 1))
    for server in cluster.servers:
        server.actor = None
    cluster.world.run(4 * SECOND)
    assert nemesis.fired[kind] == 0


def test_pause_of_paused_node_is_not_counted() -> None:
    nemesis, cluster = nemesis_of(fault("pause", 2, 3), fault("pause", 3, 1))
    cluster.world.run(6 * SECOND)
    assert nemesis.fired["pause"] == 1


def test_untriggered_failpoint_is_not_replaced_by_a_later_one_and_eventually_expires() -> None:
    _, cluster = nemesis_of(fault("kill-at-point", 2, 1), fault("kill-at-point", 3, 1))
    cluster.world.run(2 * SECOND)
    (first,) = [each.trap for each in cluster.servers if each.trap is not None]
    cluster.world.run(4 * SECOND)
    assert [each.trap for each in cluster.servers if each.trap is not None] == [first]
    cluster.world.run(9 * SECOND)
    assert [each.trap for each in cluster.servers] == [None, None, None]


def test_full_disk_fault_is_counted_once() -> None:
    told: list[None] = []
    error = disk_faults.DiskFault(
        disk_faults.WRITES, errno.ENOSPC, once=False, on_fire=lambda: told.append(None)
    )
    for _ in range(3):
        with pytest.raises(OSError, match="No space"):
            error.before(DiskOperation("write", "a"))
    assert len(told) == 1


@pytest.mark.parametrize("is_synced", [True, False])
def test_file_corruption_fault_affects_synced_and_unsynced_files(*, is_synced: bool) -> None:
    """The simulator's file corruption fault must also damage files that were never synced to disk.

    Such a file survives a process kill in the page cache, so the restarted node can still read it.
    """
    disk, path = MemoryDisk(), Path("data")
    file = disk.open_directory(path).create("a")
    file.write(0, b"whole")
    if is_synced:
        file.sync()
        disk.open_directory(path).sync()
    disk = disk.copy_after_process_kill()
    assert disk_faults.corrupt_random_file(disk, Rng(1, "decay"), truncate=True)
    left = disk.file_contents(path, "a")
    assert b"whole".startswith(left)
    assert left != b"whole"
    if is_synced:
        assert disk.copy_after_power_cut().file_contents(path, "a") == left


@pytest.mark.slow
def test_crash_at_a_disk_operation_counts_as_fired_only_if_the_node_reaches_that_operation() -> (
    None
):
    told: list[None] = []
    crash = disk_faults.crash_before_operation(2, lambda: told.append(None))
    crash.before(DiskOperation("write", "a"))
    assert not told
    with pytest.raises(OSError, match="error"):
        crash.before(DiskOperation("sync", "a"))
    assert told

    def run_with(at_ms: int) -> RunResult:
        faults = (Fault(at_ms * MILLISECOND, "crash-at-step", SECOND // 5, 1),)
        return run(1, run_options=RunOptions(plan=faults, pace=1), fault_seconds=3.0)

    assert run_with(3000).fired == {"crash-at-step": 1}
    assert run_with(4999).fired == {}
