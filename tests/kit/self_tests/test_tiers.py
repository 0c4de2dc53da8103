"""Tests of the `kit.tiers` pytest plugin, run on a small sample suite."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

SUITE = """
import pytest

@pytest.fixture
def database(postgres_server): ...

@pytest.fixture
def postgres_server(): ...

def test_plain(): ...
def test_indirect_fixture(database): ...

@pytest.mark.slow
def test_marked(): ...

@pytest.mark.parametrize("store", ["memory", pytest.param("redis", marks=pytest.mark.needs("redis_server"))])
def test_store(store): ...

@pytest.mark.release
def test_long(database): ...

@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.release)])
def test_seed(seed): ...
"""
FAST = ["test_plain", "test_seed[1]", "test_store[memory]"]
FULL = ["test_indirect_fixture", "test_marked", "test_store[redis]"]
RELEASE = ["test_long", "test_seed[2]"]

MATRIX = """
import pytest

SERVERS = [
    pytest.param(each, marks=pytest.mark.needs(f"{each}_server")) for each in ("mysql", "redis")
]

@pytest.mark.sampled("store")
@pytest.mark.parametrize("store", ["memory", *SERVERS])
@pytest.mark.parametrize("case", "abc")
def test_matrix(case, store): ...

@pytest.mark.sampled("store")
@pytest.mark.parametrize("store", SERVERS)
def test_single(store): ...
"""


def list_passed(lines):
    return sorted(line.split()[0].partition("::")[2] for line in lines if " PASSED" in line)


def run_suite(directory, *options, conftest="", suite=SUITE):
    (directory / "test_suite.py").write_text(suite)
    (directory / "conftest.py").write_text(conftest)
    environment = {
        "PYTHONPATH": str(Path(__file__).parents[2]),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    command = [sys.executable, "-m", "pytest", "-p", "kit.tiers", "-v", *options]
    return subprocess.run(  # noqa: S603 - this interpreter
        command, cwd=directory, env=environment, capture_output=True, text=True, check=True
    ).stdout.splitlines()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--tier=fast"], FAST),
        (["--tier=full"], FULL),
        (["--tier=release"], RELEASE),
        ([], FAST + FULL + RELEASE),
    ],
)
def test_tier_option_selects_tests_by_their_fixtures_and_marks(tmp_path, options, expected):
    assert list_passed(run_suite(tmp_path, *options)) == sorted(expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--tier=fast"], ["a-memory", "b-memory", "c-memory"]),
        (["--tier=full"], ["a-mysql", "b-redis", "c-mysql", "mysql", "redis"]),
        (["--tier=release"], ["a-redis", "b-mysql", "c-redis"]),
        (["--tier=full", "-k", "redis"], ["b-redis", "redis"]),
    ],
)
def test_sample_keeps_each_case_and_each_store_in_the_gate(tmp_path, options, expected):
    passed = list_passed(run_suite(tmp_path, *options, suite=MATRIX))
    assert [each.partition("[")[2].removesuffix("]") for each in passed] == expected


@pytest.mark.slow
def test_sample_of_a_file_keeps_each_case_of_each_test_and_shares_out_the_stores(tmp_path):
    suite = MATRIX.replace('sampled("store")', 'sampled("store", per_file=True)')
    assert list_passed(run_suite(tmp_path, "--tier=full", suite=suite)) == [
        "test_matrix[a-mysql]",
        "test_matrix[b-redis]",
        "test_matrix[c-mysql]",
        "test_single[redis]",
    ]


@pytest.mark.slow
def test_summary_lists_only_tests_that_exceed_the_time_limit_of_their_speed_tier(tmp_path):
    lines = run_suite(tmp_path, conftest="from kit import tiers\ntiers.BUDGET_SECONDS['fast'] = 0")
    assert sorted(line.partition("::")[2] for line in lines if " allows " in line) == FAST


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["-p", "xdist.plugin", "-n", "2"]], ids=["alone", "xdist"])
def test_summary_of_a_tier_lists_its_files_and_counts_the_tests_of_other_tiers(tmp_path, options):
    lines = run_suite(tmp_path, "--tier=fast", *options)
    assert any(line.endswith(" s  test_suite.py") for line in lines)
    assert [line for line in lines if line.startswith("left out")] == [
        f"left out: {len(FULL)} of the tier full (--tier full)",
        f"left out: {len(RELEASE)} of the tier release (--tier release)",
    ]
