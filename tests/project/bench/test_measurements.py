"""Tests that the benchmarks measure correctly: start times, load rates, and complete runs."""

from __future__ import annotations

import resource
from pathlib import Path

import pytest

BENCH = Path(__file__).parents[3] / "bench"


@pytest.fixture(autouse=True)
def beside(monkeypatch: pytest.MonkeyPatch) -> None:
    """Put bench/ on `sys.path`, so that the benchmark programs can import each other."""
    monkeypatch.syspath_prepend(str(BENCH))


def test_network_round_trip_is_measured_against_a_server_in_a_separate_process() -> None:
    """The benchmark must measure network round trips against a server in a separate process.

    With client and server on one event loop, the measured time would be about half as long.
    """
    import measuring

    def of_children() -> float:
        used = resource.getrusage(resource.RUSAGE_CHILDREN)
        return used.ru_utime + used.ru_stime

    before = of_children()
    assert measuring.round_trip_us(200) > 0
    assert of_children() > before


@pytest.mark.parametrize(
    ("grants", "gap"), [([9, 13, 14], 3), ([11, 14], 3), ([11, 12, 16], 3), ([9, 16], 5)]
)
def test_longest_gap_between_grants_includes_the_start_and_end_of_the_fault_period(
    grants: list[float], gap: float
) -> None:
    import failover

    assert failover.longest_gap(grants, 10, 15) == gap


@pytest.mark.parametrize(
    ("stolen", "kept"),
    [([0, 0, 0], [0, 1]), ([0, 0.9, 0.1, 0], [0, 2]), ([0.9, 0.3, 0.8, 0.2, 0], [1, 3])],
)
async def test_benchmark_round_is_rerun_for_all_compared_systems_when_cpu_steal_is_high(
    stolen: list[float], kept: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    import rounds

    async def measure_window(contender, seconds):
        number, cores = next(contender)
        return rounds.Window(number, seconds, 0.0, stolen_cpu=cores * seconds)

    monkeypatch.setattr(rounds, "measure_window", measure_window)
    contenders = {"calm": enumerate([0] * 5), "disturbed": enumerate(stolen)}
    measured = await rounds.measure_rounds(contenders, 2, 3.0)
    for name in contenders:
        assert [each[name].cycles for each in measured] == kept


@pytest.mark.release
def test_simulator_benchmark_reports_a_workload_and_the_total(capsys, monkeypatch) -> None:
    from in_process import simulator

    monkeypatch.setattr(simulator, "BASIC_WORKLOADS", ["queue"])
    simulator.speed(1, simulator.STRETCH)
    rows = [line.split() for line in capsys.readouterr().out.splitlines()[2:]]
    assert [row[0] for row in rows] == ["queue", "all"]
    assert all(float(row[1]) > 0 for row in rows)
