"""Tests of the workload that follows the HTTP guide without the client library."""

from __future__ import annotations

from unittest import mock

import pytest

from holdfast.table.once import doubts
from holdfast_jepsen.mutation.scoreboard.mutants import BY_NAME
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import run
from holdfast_jepsen.workload.catalog import PLAIN_HTTP

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def finds(text: str, run_options: RunOptions) -> bool:
    """Return whether one of the first seeds has a violation that contains `text`."""
    results = (run(seed, run_options=run_options, fault_seconds=10.0) for seed in range(10))
    return any(text in reason for result in results for reason in result.reasons)


@pytest.mark.release
@pytest.mark.parametrize(
    ("mutant", "violation"),
    [
        ("refusal-forgotten", "different final answers"),
        ("early-cancel-forgotten", "after it was over"),
    ],
)
def test_cluster_that_forgets_a_final_answer_is_found(mutant: str, violation: str) -> None:
    assert finds(violation, BY_NAME[mutant].run_options())


@pytest.mark.release
def test_cluster_that_forgets_a_doubt_executes_a_job_twice() -> None:
    run_options = RunOptions(
        workload=PLAIN_HTTP,
        model_checked_share=0.0,
        around=lambda: mock.patch.object(doubts, "begins_doubt", return_value=False),
    )
    assert finds("was executed under each of the tokens", run_options)


def test_run_that_begins_below_the_newest_format_level_is_valid() -> None:
    run_options = RunOptions(workload=PLAIN_HTTP, kinds=("upgrade", "pause"))
    result = run(1, run_options=run_options, fault_seconds=8.0)
    assert (result.verdict, result.reasons) == ("valid", [])
    assert result.fired["upgrade"]
