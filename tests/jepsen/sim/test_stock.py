"""Tests that run unmodified pysyncobj in the simulator and compare it with Holdfast's corrected Raft engine."""

from __future__ import annotations

import pytest
from pysyncobj import journal, syncobj

from holdfast_jepsen.command import main
from holdfast_jepsen.mutation.scoreboard import stock_comparison
from holdfast_jepsen.nemesis.schedule import Fault, parse_kinds
from holdfast_jepsen.sim.node import stock_engine
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import RunResult, run
from holdfast_jepsen.units import SECOND

pytestmark = pytest.mark.timeout(120)
POWER_FAILS = (Fault(4 * SECOND, "power-all", SECOND // 2, 1),)
"""The power of all nodes at once."""
SEED = 3


@pytest.mark.release
def test_unmodified_pysyncobj_shows_no_violation_without_faults() -> None:
    """The unmodified Raft library pysyncobj must pass a simulation in which no faults are injected.

    This shows that its failures under faults come from the library itself, not from how the simulator drives it.
    """
    outcome = run(SEED, run_options=stock_engine.stock_run_options(plan=()), fault_seconds=3.0)
    assert outcome.verdict == "valid", outcome.reasons
    assert outcome.answered > 50


@pytest.fixture(scope="module")
def bare() -> RunResult:
    """Return a simulated run of unmodified pysyncobj with a power failure."""
    return run(
        SEED, run_options=stock_engine.stock_run_options(plan=POWER_FAILS), fault_seconds=3.0
    )


@pytest.fixture(scope="module")
def shielded() -> RunResult:
    """Return a simulated run of Holdfast's engine with the same seed and power failure as the `bare` fixture."""
    return run(SEED, run_options=RunOptions(plan=POWER_FAILS), fault_seconds=3.0)


@pytest.mark.release
def test_power_loss_causes_a_violation_in_unmodified_pysyncobj_but_not_in_holdfast(
    bare: RunResult, shielded: RunResult
) -> None:
    assert bare.fired == shielded.fired == {"power-all": 1}
    assert shielded.verdict == "valid", shielded.reasons
    assert bare.verdict == "invalid"
    assert any(reason.startswith("key ") for reason in bare.reasons), bare.reasons


@pytest.mark.release
def test_simulation_of_unmodified_pysyncobj_is_deterministic_and_undoes_its_monkeypatches() -> None:
    """A simulation of the unmodified Raft library pysyncobj must undo its patches of that library when it ends.

    It replaces the library's clock, randomness and files, and Holdfast uses the same library in the same test process.
    """
    names = syncobj.monotonicTime, syncobj.random, syncobj.createPoller, journal.ResizableFile
    hashes = {
        run(SEED, run_options=stock_engine.stock_run_options(), fault_seconds=1.0).trace_hash
        for _ in range(2)
    }
    assert len(hashes) == 1
    assert names == (
        syncobj.monotonicTime,
        syncobj.random,
        syncobj.createPoller,
        journal.ResizableFile,
    )


@pytest.mark.release
def test_comparison_table_shows_the_first_failing_seed_and_the_command_to_replay_it(
    bare: RunResult,
    shielded: RunResult,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    runs = iter([shielded, bare])
    monkeypatch.setattr("holdfast_jepsen.sim.run.run_many", lambda *_, **__: [next(runs)])
    monkeypatch.setattr(stock_comparison, "FAULT_SETS", ("power",))
    assert main(["stock", "--seeds", "1", "--fault-seconds", "3"]) == 0
    _, row, command, _ = capsys.readouterr().out.splitlines()
    assert row.split()[:6] == ["power", "1", "0", "1", f"{SEED}:", "key"]
    assert (
        command.strip()
        == f"holdfast-jepsen replay {SEED} --fault-seconds 3 --stock --nemesis power"
    )


@pytest.mark.release
def test_replay_command_reproduces_a_failing_run_of_unmodified_pysyncobj(
    capsys: pytest.CaptureFixture[str],
) -> None:
    options = ["--stock", "--nemesis", "power-all", "--fault-seconds", "2"]
    code = main(["replay", str(SEED), *options])
    outcome = run(
        SEED, run_options=stock_engine.stock_run_options(kinds=("power-all",)), fault_seconds=2.0
    )
    assert outcome.trace_hash in capsys.readouterr().out
    assert (code, outcome.verdict) == (1, "invalid")


def test_nemesis_option_expands_groups_and_kinds_in_order() -> None:
    assert parse_kinds("power,power-all,reset") == ("power", "power-all", "reset")
    assert parse_kinds("none") is None
    with pytest.raises(ValueError, match="no nemesis 'storm'"):
        parse_kinds("storm")


@pytest.mark.release
def test_stock_pysyncobj_is_valid_without_faults_when_the_seed_would_pause_long_entries():
    result = run(5, run_options=stock_engine.stock_run_options(plan=()), fault_seconds=8.0)
    assert result.verdict == "valid", result.reasons


@pytest.mark.release
def test_stock_pysyncobj_is_not_judged_by_the_invariants_of_holdfasts_files():
    options = stock_engine.stock_run_options(
        plan=(), on_start=lambda cluster, _: cluster.servers[0].delay_syncs(1)
    )
    assert run(SEED, run_options=options, fault_seconds=1.0).reasons == []
