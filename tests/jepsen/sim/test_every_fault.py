"""Tests that every kind of simulated fault takes effect within a few seeds."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast_coordinator.node import batcher
from holdfast_coordinator.raft.core import messages
from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.snapshot import snapshot_transfer
from holdfast_jepsen.nemesis.schedule import KINDS, MEMBERSHIP_KINDS
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim import sizes
from holdfast_jepsen.sim.node.stream_engine import StreamEngine
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import RunResult, run
from holdfast_jepsen.workload.catalog import BASIC_WORKLOADS, RARE_WORKLOADS
from holdfast_jepsen.workload.redis_port import REDIS_PORT

pytestmark = pytest.mark.timeout(300)
SEEDS = range(20)
"""Tried until everything has fired, which one to three mostly do: what a seed draws is chance, and changes with the code."""
TOGETHER = 7
"""Kinds of one run: few enough that each has its turn."""


def run_with(kinds: tuple[str, ...], seed: int, workload: str = "") -> RunResult:
    return run(seed, run_options=RunOptions(kinds=kinds, workload=workload), fault_seconds=8.0)


def fires(kinds: tuple[str, ...], workload: str = "") -> set[str]:
    """Run seeds with the given fault kinds, assert that no run finds a violation, and return the kinds that took effect."""
    fired: set[str] = set()
    for seed in SEEDS:
        outcome = run_with(kinds, seed, workload)
        assert outcome.verdict == "valid" or outcome.reasons == ["no fault fired"]
        fired |= set(outcome.fired)
        if fired >= set(kinds):
            break
    return fired


@pytest.mark.release
@pytest.mark.parametrize("group", range(0, len(KINDS), TOGETHER))
def test_every_fault_kind_fires_within_few_seeds(group: int) -> None:
    kinds = KINDS[group : group + TOGETHER]
    assert fires(kinds) == set(kinds)


@pytest.mark.release
@pytest.mark.parametrize("workload", [*BASIC_WORKLOADS, *RARE_WORKLOADS, REDIS_PORT])
def test_snapshot_chunk_loss_fires_under_every_workload(workload: str) -> None:
    assert fires(("lost-chunks",), workload) == {"lost-chunks"}


@pytest.mark.release
def test_a_cluster_of_two_versions_is_upgraded_node_by_node() -> None:
    assert fires(("upgrade", "kill")) == {"upgrade", "kill"}


def test_simulator_varies_batch_and_chunk_sizes_by_seed_and_restores_them_after_the_run() -> None:
    with sizes.patch_thresholds(tuple(choices[0] for _, _, choices in sizes.SIZES)):
        assert snapshot_transfer.SNAPSHOT_CHUNK_BYTES == 128
        assert batcher.OPERATIONS_PER_ENTRY_MAX == 1
    assert snapshot_transfer.SNAPSHOT_CHUNK_BYTES == messages.SNAPSHOT_CHUNK_BYTES
    assert batcher.OPERATIONS_PER_ENTRY_MAX > 3
    drawn = {sizes.draw(Rng(seed, "sizes"), {}) for seed in range(300)}
    for place, (_, _, choices) in enumerate(sizes.SIZES):
        assert {each[place] for each in drawn} == set(choices)


@pytest.mark.slow
def test_membership_changes_cause_no_violation_with_the_stream_based_peer_transport() -> None:
    options = RunOptions(
        kinds=MEMBERSHIP_KINDS,
        pace=20,
        workload="hot-key",
        settings=lambda drawn: replace(drawn, engine_class=StreamEngine),
    )
    outcome = run(1, run_options=options, fault_seconds=4.0)
    assert (outcome.reasons, set(outcome.fired)) == ([], set(MEMBERSHIP_KINDS))


@pytest.mark.release
def test_disk_fault_does_not_excuse_a_programming_error(monkeypatch):
    tick = Kernel.tick

    def mishandle_disk_error(kernel):
        try:
            tick(kernel)
        except EngineFailure:
            raise TypeError("planted") from None

    options = RunOptions(kinds=("sync-error",), pace=20, workload="hot-key")
    assert run(1, run_options=options, fault_seconds=3.0).verdict == "valid"
    monkeypatch.setattr(Kernel, "tick", mishandle_disk_error)
    assert "TypeError('planted')" in run(1, run_options=options, fault_seconds=3.0).reasons[0]
