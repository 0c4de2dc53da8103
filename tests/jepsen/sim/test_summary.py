"""Tests of the summary and overall verdict of a batch of simulated runs."""

from __future__ import annotations

from collections import Counter

import pytest

from holdfast_jepsen.command import main
from holdfast_jepsen.history import History
from holdfast_jepsen.nemesis.schedule import Fault
from holdfast_jepsen.sim.run import RunResult
from holdfast_jepsen.sim.summary import NEVER_FIRED_MIN, RunSummary


def outcome(
    seed: int, verdict: str = "valid", *, planned: int = 0, fired: int = 0, pace: int = 20
) -> RunResult:
    return RunResult(
        seed=seed,
        verdict=verdict,
        reasons=[] if verdict == "valid" else ["something"],
        workload="queue",
        nodes=3,
        pace=pace,
        virtual_seconds=1800.0,
        events=1,
        answered=1,
        fired=Counter({"kill": fired}) if fired else Counter(),
        points=Counter({("kill-at-point", "before sync"): fired}) if fired else Counter(),
        plan=[Fault(0, "kill", 1, 1)] * planned,
        trace_hash="",
        history=History(),
    )


def total(*outcomes: RunResult) -> RunSummary:
    tally = RunSummary()
    for each in outcomes:
        tally.add(each)
    return tally


def test_overall_verdict_is_worst_seed_verdict() -> None:
    valid, unknown, invalid = outcome(1), outcome(2, "unknown"), outcome(3, "invalid")
    assert total(valid).verdict == "valid"
    assert total(valid, unknown).verdict == "unknown"
    assert total(invalid, unknown, valid).verdict == "invalid"
    assert total().verdict == "unknown"


def test_planned_fault_that_never_fired_makes_verdict_unknown() -> None:
    """A set of simulations must not be reported as valid if a kind of fault was often planned but never took effect.

    "Often" means at least `NEVER_FIRED_MIN` times, either overall or within one workload.
    """
    never = outcome(1, planned=NEVER_FIRED_MIN)
    assert total(never).verdict == "unknown"
    assert total(never).never_fired == ["kill", "kill under queue"]
    assert total(never, outcome(2, planned=1, fired=1)).verdict == "valid"
    assert total(outcome(1, planned=NEVER_FIRED_MIN - 1)).verdict == "valid"


def test_summary_reports_simulated_hours_separately_for_normal_and_stretched_timers() -> None:
    lines = total(outcome(5), outcome(6), outcome(7, pace=1)).format_lines(10.0)
    assert "3 seeds, 5 to 7: 3 valid" in lines
    assert "0.50 virtual hours at the periods as shipped" in lines
    assert "1.00 virtual hours at 20 times the periods" in lines
    assert lines[-1] == "verdict: valid"


def test_summary_counts_the_code_locations_where_nodes_were_killed_and_paused() -> None:
    one, other = outcome(1, fired=2), outcome(2)
    other.points = Counter(
        {("pause-at-point", "after send"): 1, ("pause-at-point", "after sync"): 3}
    )
    lines = total(one, other).format_lines(10.0)
    assert "kill-at-point: before sync 2" in lines
    assert "pause-at-point: after send 1, after sync 3" in lines


@pytest.mark.release
def test_sim_command_writes_per_seed_results_and_the_overall_verdict_to_files(
    tmp_path, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = ["sim", "--seeds", "2", "--start", "3", "--fault-seconds", "4"]
    assert main([*arguments, "--reports", str(tmp_path)]) == 0
    printed = capsys.readouterr().out
    faults, probes, summary = (tmp_path / "verdict.txt").read_text().split("\n\n")
    assert printed.endswith(summary)
    assert "situation" in probes
    assert not {*faults.splitlines(), *probes.splitlines()} & set(printed.splitlines())
    lines = (tmp_path / "seeds.txt").read_text().splitlines()
    assert [line.split()[:2] for line in lines] == [["3", "valid"], ["4", "valid"]]
