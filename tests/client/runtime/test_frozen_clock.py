"""Tests that freezegun changes neither stored values nor the length of waits and leases.

The scenarios are in frozen_program.py.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.sampled("address", per_file=True)]

PROGRAM = Path(__file__).with_name("frozen_program.py")
CYTHON_WARNING = "ignore::RuntimeWarning:importlib._bootstrap"
"""A Cython module such as msgpack warns about the size of freezegun's classes if it is imported while the clock is frozen."""

DIGESTS = {
    "datetime": "aa76e2b8d266ac1a49d72780b14ff033",
    "dt.datetime": "8ce3447df3494b12d47c4827fed5ed94",
    "datetime | None": "95608492b410e6741b5329f82c5662c8",
    "date": "b0a7a32da07f1fcf33ae56089291dafe",
    "time": "8b5208017637240cc5b3253a06ba042a",
    "timedelta": "07aff1a385ed4017a4d3d767d60678e3",
    "date | datetime": "8ce3447df3494b12d47c4827fed5ed94",
    "list[date]": "1ea0aedefb1a0dc462befa319f14000a",
    "dict[date, datetime]": "a60cd5f14ffb4485bf254d49236b3885",
    "dict": "f5e638e46c51a827aa59f4b86cefae24",
    "object": "e8aa32f646c48a121accfeeab01d6f79",
    "Invoice": "25c80f81a992a6339ffca808bf42d713",
    "Order": "f5e638e46c51a827aa59f4b86cefae24",
}
"""The digests that version 0.3.0 computes for the program's cases, on a clock that runs."""


def run_scenario(*arguments: object) -> str:
    """Run a scenario, which must neither warn nor log, and return its output."""
    command = [sys.executable, "-W", "error", "-W", CYTHON_WARNING, PROGRAM, *map(str, arguments)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)  # noqa: S603 - our program
    assert (ended.returncode, ended.stderr) == (0, "")
    return ended.stdout


@pytest.fixture(
    params=[
        pytest.param("memory", marks=pytest.mark.release),
        "sqlite",
        pytest.param("cluster", marks=pytest.mark.needs("node_processes")),
    ]
)
def address(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "cluster":
        return request.getfixturevalue("cluster_endpoints")
    return "memory://" if request.param == "memory" else f"sqlite:///{tmp_path}/locks.db"


def test_keys_digests_kept_arguments_and_results_do_not_depend_on_a_freeze() -> None:
    unfrozen = json.loads(run_scenario("store_values", "before"))
    expected = unfrozen["before"]
    assert {name: digest for name, (_, digest, *_) in expected.items()} == DIGESTS
    for stages in (unfrozen, json.loads(run_scenario("store_values", "in the freeze"))):
        assert stages == dict.fromkeys(stages, expected)


def test_payment_and_once_keep_their_dates_under_a_frozen_clock(
    address: str, tmp_path: Path
) -> None:
    run_scenario("pay", address, tmp_path / "ledger.db")


def test_waits_end_and_locks_are_renewed_while_the_clock_is_frozen_and_moved(address: str) -> None:
    run_scenario("wait_and_renew", address)


def test_virtual_time_advances_under_a_frozen_clock() -> None:
    run_scenario("use_virtual_time")
