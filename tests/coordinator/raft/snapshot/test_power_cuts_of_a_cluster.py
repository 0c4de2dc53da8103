"""Tests of whole clusters under power cuts, with real journals and snapshots on simulated disks, in virtual time.

Power can fail at any step of any write, on one node or on all at once. Any subset of the unsynced writes survives,
whole or torn. The seed determines every choice.
"""

from __future__ import annotations

import random
from typing import Any

import pytest
from snapshot_lives import Life, Nodes

from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_jepsen.doubles.memory_disk import DiskOperation, Effect, MemoryDisk, Write

STEPS_MAX = 150
"""Steps of disks until the next cut; a proposal costs two on each node, and a start ten or more."""
ALL_AT_ONCE = 0.7
SEGMENT_BYTES = 2000


class PowerCut(BaseException):
    """Raised to stop a node in the middle of a disk write."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.name = name


class Unreliable(Nodes):
    """A cluster with random power cuts. `promised` holds every entry that any node has applied, which must not be lost."""

    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)  # noqa: S311 - a schedule, not a secret
        self.steps_left = 10**9
        self.promised: dict[int, list[Any]] = {}
        self.cuts = self.all_cuts = self.torn = 0
        super().__init__(3, seed=seed)

    def _make(self, name: str) -> Kernel:
        disk = self.disks[name]
        disk.before = lambda _step: self._count(name, _step)
        self.lives[name] = Life(
            disk,
            name=name,
            peers=tuple(each for each in self.names if each != name),
            clock=self.clock,
            seed=self._random.randrange(2**30),
            segment_bytes=SEGMENT_BYTES,
        )
        return self.lives[name].kernel

    def _count(self, name: str, _step: DiskOperation) -> None:
        self.steps_left -= 1
        if self.steps_left <= 0:
            raise PowerCut(name)

    def note_promises(self) -> None:
        """Record all applied entries in `promised`, and assert that no two nodes have applied different entries at an index."""
        for life in self.lives.values():
            for item in life.host.state:
                assert self.promised.setdefault(item[0], item) == item

    def cut_power(self, name: str) -> None:
        """Cut the power of one node, or sometimes of all, and restart them. The restart may suffer another power cut."""
        self.note_promises()
        victims = self.names if self.chance.random() < ALL_AT_ONCE else [name]
        while True:
            self.cuts += 1
            self.all_cuts += len(victims) == len(self.names)
            for victim in victims:
                if victim in self.cluster.nodes:
                    self.cluster.crash(victim)
                self.lives.pop(victim, None)
                self.disks[victim] = self._what_is_left(self.disks[victim])
            self.steps_left = self.chance.randint(1, STEPS_MAX)
            try:
                for each in self.names:
                    if each not in self.cluster.nodes:
                        self.cluster.start(each)
            except PowerCut as again:
                victims = sorted(
                    {again.name, *(n for n in self.names if n not in self.cluster.nodes)}
                )
            else:
                return

    def _what_is_left(self, disk: MemoryDisk) -> MemoryDisk:
        survivors: list[Effect] = []
        for effect in disk.unsynced:
            dice = self.chance.random()
            if dice < 0.3:
                survivors.append(effect)
            elif dice < 0.6 and isinstance(effect, Write) and len(effect.data) > 1:
                at = self.chance.randrange(1, len(effect.data))
                survivors.append(
                    effect._replace(data=effect.data[:at])
                    if self.chance.random() < 0.5
                    else effect._replace(offset=effect.offset + at, data=effect.data[at:])
                )
                self.torn += 1
        return disk.copy_after_power_cut(survivors)

    def live(self, number: int) -> None:
        """Run one round of random cluster activity, starting with a few proposals."""
        leader = self.leader()
        if leader is not None:
            for each in range(self.chance.randint(1, 4)):
                self.propose(leader, b"%d.%d" % (number, each))
        dice = self.chance.random()
        one, other = self.chance.sample(self.names, 2)
        if dice < 0.15:
            self._take_snapshot(one)
        elif dice < 0.2:
            self.cluster.cut_link(one, other)
        elif dice < 0.4:
            self.cluster.heal_all()
        self.cluster.run_for(self.chance.choice((0.005, 0.05, 0.5)))

    def _take_snapshot(self, name: str) -> None:
        life = self.lives[name]
        base = 0 if life.store.newest is None else life.store.newest.index
        if min(life.kernel.applied_index, life.journal.durable_index) > base:
            life.take_snapshot()


def run(seed: int, *, rounds: int = 120) -> Unreliable:
    """Run a cluster under random power cuts, and assert that it recovers with every applied entry."""
    nodes = Unreliable(seed)
    nodes.steps_left = STEPS_MAX
    for number in range(rounds):
        try:
            nodes.live(number)
        except PowerCut as cut:
            nodes.cut_power(cut.name)
        nodes.note_promises()
    nodes.steps_left = 10**9
    nodes.cluster.heal_all()
    leader = nodes.elect()
    nodes.propose(leader, b"last")
    nodes.settle(*nodes.names)
    nodes.note_promises()
    states = [nodes.lives[name].host.state for name in nodes.names]
    assert states[0] == states[1] == states[2]
    assert [item for _, item in sorted(nodes.promised.items())] == states[0]
    assert states[0][-1][2] == "last"
    return nodes


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(each, marks=pytest.mark.release) for each in range(4, 16))]
)
def test_applied_entries_survive_repeated_cluster_wide_power_cuts(seed: int) -> None:
    nodes = run(seed)
    assert nodes.all_cuts > 2
    assert len(nodes.promised) > 20


def test_power_cut_simulation_is_deterministic_for_a_given_seed() -> None:
    one, two = run(3), run(3)
    assert (one.promised, one.cuts, one.torn, one.clock.now) == (
        two.promised,
        two.cuts,
        two.torn,
        two.clock.now,
    )


@pytest.mark.slow
def test_simulation_exercises_torn_writes_power_cuts_and_snapshot_recovery() -> None:
    runs = [run(seed, rounds=60) for seed in range(100, 108)]
    assert sum(nodes.torn for nodes in runs) > 3
    assert sum(nodes.cuts for nodes in runs) > 15
    assert any(life.host.restored for nodes in runs for life in nodes.lives.values())


def test_simulation_fails_when_the_disk_ignores_fsync(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("holdfast_jepsen.doubles.memory_disk.MemoryFile.sync", lambda _self: None)

    def run_them() -> None:
        for seed in range(10):
            run(seed)

    with pytest.raises(BaseException) as caught:  # noqa: PT011 - whichever check notices it first
        run_them()
    assert not isinstance(caught.value, PowerCut)
