"""Tests that the harness detects mutants, each of which removes one safeguard from the product.

`python -m holdfast_jepsen scoreboard` runs all mutants.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from holdfast_jepsen.command import main
from holdfast_jepsen.mutation.scoreboard import runner
from holdfast_jepsen.mutation.scoreboard.mutant import Edit, edit_function
from holdfast_jepsen.mutation.scoreboard.mutants import BY_NAME, MUTANTS
from holdfast_jepsen.mutation.scoreboard.pytest_plugin import is_kill
from holdfast_jepsen.mutation.scoreboard.runner import find_killing_seed
from holdfast_jepsen.mutation.scoreboard.stock_tests import STOCK_FAILURE_TESTS
from holdfast_jepsen.mutation.scoreboard.unit_tested_mutants import UNIT_TESTED_MUTANTS
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import run

FOUND_WITHIN = {
    "answers-before-sync": 2,
    "sync-does-nothing": 2,
    "votes-forgotten": 2,
    "grants-twice": 2,
}
"""Seeds, for the mutants that are quick to find; the others are left to the whole scoreboard."""
pytestmark = pytest.mark.timeout(300)
ROOT = Path(__file__).parents[2]
ONE_BY_ONE = next(each for each in UNIT_TESTED_MUTANTS if each.name == "one-by-one")


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(each, marks=[] if each == "grants-twice" else pytest.mark.release)
        for each in FOUND_WITHIN
    ],
)
def test_simulator_detects_mutant_within_seed_budget(name: str) -> None:
    seed, why = find_killing_seed(BY_NAME[name], FOUND_WITHIN[name], fault_seconds=4.0)
    assert seed is not None, f"{name} survived"
    assert why


@pytest.mark.release
def test_seed_that_exposes_stale_members_in_a_snapshot_is_valid_without_the_mutant() -> None:
    mutant = BY_NAME["stale-snapshot-members"]
    seed, _ = find_killing_seed(mutant, 5)
    assert seed is not None
    assert run(seed, run_options=RunOptions(**mutant.options)).reasons == []


def test_every_simulated_mutant_replaces_something_that_exists() -> None:
    """Every bug that the simulator plants on purpose must patch code that still exists in Holdfast.

    Otherwise a rename would go unnoticed until the next full run of all planted bugs.
    """
    for mutant in MUTANTS:
        try:
            with mutant.run_options().around():
                pass
        except LookupError as error:
            pytest.fail(f"{mutant.name} no longer fits the product: {error!r}")


def test_each_audit_finding_except_d18_and_each_guarantee_has_a_mutant() -> None:
    """Each of Holdfast's guarantees, and each defect found in its Raft library, must have a planted bug that tests it.

    Defect D18 in docs/internals/engine.md is exempt, because it concerns unauthorized connections, not faults.
    """
    weakened = ",".join(each.weakens for each in (*MUTANTS, *UNIT_TESTED_MUTANTS))
    found = set(re.findall(r"[DG]\d+", weakened))
    expected = {f"D{number}" for number in range(1, 38)} | {f"G{number}" for number in range(1, 12)}
    assert expected - found == {"D18"}


@pytest.mark.parametrize(
    "test", sorted({each.test for each in UNIT_TESTED_MUTANTS} | set(STOCK_FAILURE_TESTS.values()))
)
def test_every_test_referenced_by_the_mutant_scoreboard_exists(test: str) -> None:
    """Every unit test that is listed as detecting a deliberately planted bug must exist.

    A renamed test would fail to run, and that failure could be mistaken for a detection of the bug.
    """
    path, *names = test.partition("[")[0].split("::")
    text = (ROOT / path).read_text(encoding="utf-8")
    for name in names:
        assert re.search(rf"^\s*(?:class|def|async def) {name}\b", text, re.MULTILINE), name


def test_mutant_patch_is_applied_and_reverted() -> None:
    for mutant in (*MUTANTS, *UNIT_TESTED_MUTANTS):
        for owner, name, _ in mutant.patches:
            before = owner.__dict__[name]
            with mutant.applied():
                assert owner.__dict__[name] is not before
            assert owner.__dict__[name] is before


def test_edit_changes_a_copy_of_a_function_and_must_fit_exactly_one_place() -> None:
    def double(number: int) -> int:
        return number + number

    assert (edit_function(double, Edit("+", "*"))(3), double(3)) == (9, 6)
    for correct in ("number", "absent"):
        with pytest.raises(LookupError, match="not once"):
            edit_function(double, Edit(correct, "1"))


def test_test_error_does_not_count_as_killed_mutant(monkeypatch: pytest.MonkeyPatch) -> None:
    """A deliberately planted bug counts as detected only if a test fails an assertion or raises an expected error.

    Another error, such as `TypeError`, means that the patch which plants the bug no longer fits the code.
    """
    assert is_kill(AssertionError())
    assert is_kill(pytest.fail.Exception("DID NOT RAISE"))
    assert is_kill(IndexError(), ("IndexError",))
    assert is_kill(ExceptionGroup("both", [AssertionError(), AssertionError()]))
    assert not is_kill(TypeError())
    assert not is_kill(ExceptionGroup("one", [AssertionError(), TypeError()]))

    def breaks(*tests: str, mutant: str) -> bool:
        raise RuntimeError(f"{tests[0]} cannot be run")

    monkeypatch.setattr(runner, "passes", breaks)
    row = runner.score_by_test(ONE_BY_ONE, passes_without=True)
    assert not row.found
    assert row.why.endswith(" cannot be run")


def test_unknown_mutant_name_exits_2(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["scoreboard", "grants-twice", "grants-thrice"]) == 2
    assert capsys.readouterr().err == "there is no mutant grants-thrice\n"


@pytest.mark.release
def test_unit_test_assigned_to_a_mutant_fails_with_the_mutant_and_passes_without_it() -> None:
    assert runner.score_by_test(ONE_BY_ONE, passes_without=False).found
