"""Tests that the product stays available in simulated outages, and that the checker detects a disabled safeguard."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import NamedTuple

import pytest

from holdfast_jepsen.mutation.scoreboard.mutants import BY_NAME
from holdfast_jepsen.nemesis import schedule
from holdfast_jepsen.nemesis.generators import ORDINARY_OUTAGE_KINDS, draw_outages
from holdfast_jepsen.nemesis.schedule import Fault
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.nemesis import outages
from holdfast_jepsen.sim.net.proxy import Proxy
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import OUTAGE_STRETCH, WARM_UP, RunResult, run
from holdfast_jepsen.units import SECOND
from holdfast_jepsen.workload import catalog

pytestmark = pytest.mark.timeout(300)


def fault(kind: str, at: float, seconds: float, draw: int = 0) -> Fault:
    return Fault(int(at * SECOND), kind, int(seconds * SECOND), draw)


def slow(kind: str, choices_ms: tuple[int, ...], sync_ms: int, seconds: float) -> Fault:
    """Return a slow-disk fault whose random draw selects the sync duration `sync_ms`."""
    draw = next(each for each in range(100) if Rng(each).choice(choices_ms) == sync_ms)
    return fault(kind, 2.5, seconds, draw)


class Scenario(NamedTuple):
    faults: tuple[Fault, ...]
    violation: str
    """What the checker reports under the mutant."""


SCENARIOS = {
    "waits-for-timeouts": Scenario((fault("power-leader", 2.5, 3.5),), "got no grant for 1"),
    "old-addresses-stall": Scenario(
        (fault("move-members", 2, 0), fault("power-leader", 10.5, 3)), "got no grant for [12]"
    ),
    "hung-node-accepts": Scenario(
        (fault("nginx", 2, 0), fault("hung-follower-disk", 2.5, 6.5)), "while the disk of n. hung"
    ),
    "slow-leader-stays": Scenario(
        (slow("slow-leader-disk", outages.ONE_SLOW_DISK_MS, 50, 10.5),), "leads with syncs of 50"
    ),
    "fixed-timeouts": Scenario(
        (slow("slow-disks", outages.ALL_SLOW_DISKS_MS, 500, 14),), "with a working quorum"
    ),
}


LATE_GRANT_FAULTS = (fault("haproxy", 2, 40), fault("power-leader", 3, 9))


def run_faults(faults: tuple[Fault, ...], run_options: RunOptions | None = None) -> RunResult:
    run_options = replace(
        run_options or RunOptions(),
        kinds=(),
        plan=faults,
        size=3,
        workload="hot-key",
        steered_share=0.0,
    )
    end = max(each.at + each.duration for each in faults)
    return run(1, run_options=run_options, fault_seconds=(end - WARM_UP) / SECOND / OUTAGE_STRETCH)


@pytest.mark.slow
@pytest.mark.parametrize(
    "mutant",
    [
        pytest.param(each, marks=[] if each == "waits-for-timeouts" else pytest.mark.release)
        for each in SCENARIOS
    ],
)
def test_cluster_stays_available_in_an_outage_only_with_the_safeguard_for_that_outage(
    mutant: str,
) -> None:
    faults, violation = SCENARIOS[mutant]
    shipped = run_faults(faults)
    assert shipped.verdict == "valid", shipped.reasons
    assert set(shipped.fired) == {each.kind for each in faults}
    reverted = run_faults(faults, BY_NAME[mutant].run_options())
    assert reverted.verdict == "invalid"
    assert re.search(violation, reverted.reasons[0]), reverted.reasons


@pytest.mark.release
def test_run_without_quorum_grants_nothing_and_is_deterministic() -> None:
    """A simulated cluster without a working majority must grant no locks, and a repeated simulation must be identical.

    Both runs share one process, which would reveal any dependence on the memory addresses of objects.
    """
    faults = (
        fault("haproxy", 2, 0),
        fault("hung-follower-disk", 2.2, 3),
        fault("cut-leader-clients", 2.2, 3),
        fault("hung-leader-disk", 2.3, 3),
    )
    first, second = run_faults(faults), run_faults(faults)
    assert first.verdict == "valid", first.reasons
    granted = [each.returned or 0 for each in first.history.operations if each.result == "ok"]
    assert not [at for at in granted if 2.4 * SECOND < at < 5.2 * SECOND]
    assert first.trace_hash == second.trace_hash


@pytest.mark.release
def test_checker_tolerates_a_late_grant_only_if_it_saw_the_client_use_a_dead_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(catalog, "PLAIN_HTTP_SHARE", 0.0)  # the late grant needs the library's load
    run_options = RunOptions(scenario="", plan=LATE_GRANT_FAULTS)
    result = run(7090, run_options=run_options, fault_seconds=1.8)
    assert result.verdict == "valid", result.reasons
    monkeypatch.setattr(Proxy, "record_tunnel_use", lambda *_: None)
    result = run(7090, run_options=run_options, fault_seconds=1.8)
    assert "got no grant for 1.6 s" in result.reasons[0]


def test_fault_plans_cover_all_outages_but_never_mix_proxy_faults_with_node_relocation() -> None:
    plans = [draw_outages(Rng(seed), begin=0, end=40 * SECOND) for seed in range(100)]
    drawn = [{each.kind for each in faults} for faults in plans]
    assert set().union(*drawn) == {*schedule.OUTAGE_KINDS, *ORDINARY_OUTAGE_KINDS} - {
        *schedule.DYING_DISKS
    }
    assert all(len(kinds & {schedule.MOVE, *schedule.PROXY_KINDS}) <= 1 for kinds in drawn)
