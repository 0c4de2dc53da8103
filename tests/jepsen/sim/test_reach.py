"""Tests of the probes that count rare situations in simulated runs, and of the scenarios that provoke them."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from holdfast_jepsen.command import main
from holdfast_jepsen.history import History
from holdfast_jepsen.sim import reach
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.probes import Probe, count_situations
from holdfast_jepsen.sim.run import RunResult
from holdfast_jepsen.sim.summary import RunSummary


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_every_default_simulation_seed_is_valid(capsys):
    """The verdict of the whole batch does not count here, because any change may move a rare situation to other seeds."""
    seeds = reach.SEEDS_PER_ROUND
    main(["sim", "--seeds", str(seeds), "--keep-going", "--jobs", "2"])
    output = capsys.readouterr().out
    assert f"{seeds} seeds, 0 to {seeds - 1}: {seeds} valid" in output.splitlines(), output


@pytest.mark.release
@pytest.mark.timeout(900)
def test_default_simulation_seeds_pass_and_reach_every_tracked_rare_situation(capsys):
    code = main(["sim", "--seeds", str(reach.SEEDS_PER_ROUND), "--keep-going", "--jobs", "2"])
    assert code == 0, capsys.readouterr().out


@pytest.mark.parametrize("start", [0, 17, 7001])
def test_consecutive_seeds_select_every_scenario_from_any_starting_seed(start):
    chosen = {reach.choose_scenario(seed) for seed in range(start, start + reach.SEEDS_PER_ROUND)}
    assert chosen == {"", *reach.SCENARIOS}


def test_coverage_hook_counts_only_matching_calls_and_restores_the_patched_method():
    class Divider:
        def halve(self, number):
            return number // 2

    original = Divider.halve
    probes = [
        Probe("odd", Divider, "halve", before=lambda _, number: number % 2),
        Probe("odd to zero", Divider, "halve", lambda _, n: n % 2, lambda half, *_: half == 0),
    ]
    with count_situations(probes) as counts:
        assert [Divider().halve(number) for number in range(5)] == [0, 0, 1, 1, 2]
    assert counts == {"odd": 2, "odd to zero": 1}
    assert Divider.halve is original


@pytest.mark.parametrize(
    ("seeds", "missing", "verdict"), [(30, 0, "valid"), (30, 1, "unknown"), (29, 1, "valid")]
)
def test_verdict_is_unknown_if_all_scenarios_ran_but_a_coverage_target_was_never_reached(
    seeds, missing, verdict
):
    situations = Counter(probe.situation for probe in reach.PROBES[missing:])
    valid = RunResult(0, "valid", [], "queue", 3, 1.0, 1, 1, Counter(), [], "", History())
    summary = RunSummary()
    for seed in range(seeds):
        summary.add(replace(valid, scenario=reach.choose_scenario(seed), situations=situations))
    assert summary.verdict == verdict
    complaint = f"never met, so nothing is known of it: {reach.PROBES[0].situation}"
    assert (complaint in summary.format_lines(1.0)) == (verdict == "unknown")


def test_mutant_runs_in_the_scenario_chosen_by_the_seed_unless_it_specifies_its_own_faults():
    mutant = RunOptions(settings=lambda settings: f"{settings}, mutated", only=(1,))
    assert mutant.is_left_to_seed
    assert not replace(mutant, kinds=("kill",)).is_left_to_seed
    joined = mutant.with_scenario(RunOptions(settings=lambda drawn: f"{drawn}, steered", size=5))
    assert (joined.settings("drawn"), joined.only, joined.size) == (
        "drawn, steered, mutated",
        (1,),
        5,
    )


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["earthquake"], "choose from attempts"),
        (["attempts", "--nemesis", "kill"], "give it alone"),
    ],
)
def test_unknown_or_combined_scenario_is_a_usage_error(capsys, options, message):
    with pytest.raises(SystemExit, match="2"):
        main(["sim", "--scenario", *options])
    assert message in capsys.readouterr().err
