"""Tests of the gate: the Make targets that `.ci/run` calls, and the tests that must never move to the release tier."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
FAKE_MAKE = """#!/bin/sh
echo "$*" >>"$CALLS"
case " $* " in *" $FAILING "*) exit 2 ;; esac
"""
GATE_TARGETS = {"setup", "gate-programs", "check", "docs", "test", "wheel", "test-full"}
ALL_TARGETS = {
    "setup",
    "programs",
    "check",
    "docs",
    "test",
    "packaging",
    "test-full",
    "test-release",
}

ALWAYS_IN_GATE = (
    "tests/jepsen/sim/test_reach.py::test_every_default_simulation_seed_is_valid",
    "tests/table",
    "tests/interruption",
    "tests/upgrade/test_formats.py",
    "tests/upgrade/test_sql_tables.py",
)
"""The default seeds, the reference model, the interruption tests, and the data of earlier releases."""
KINDS_OF_STORE = (
    {"memory"},
    {"sqlite"},
    {"postgres"},
    {"mysql", "mariadb"},
    {"redis", "sharded", "valkey"},
    {"cluster", "plain"},
)


def run_ci(directory, *arguments, failing="nothing"):
    """Run `.ci/run` with a `make` that only records its calls. Return the ended process and the targets."""
    make, calls = directory / "make", directory / "calls"
    make.write_text(FAKE_MAKE)
    make.chmod(0o755)
    calls.touch()
    path = f"{directory}{os.pathsep}{os.environ['PATH']}"
    ended = subprocess.run(  # noqa: S603 - our own script
        [ROOT / ".ci" / "run", *arguments],
        env={"PATH": path, "CALLS": str(calls), "FAILING": failing},
        capture_output=True,
        text=True,
        check=False,
    )
    return ended, {word for word in calls.read_text().split() if word[0].isalpha()}


def collect_tests(*arguments):
    """Return the ids of the tests that pytest selects with these arguments."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", *arguments]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)  # noqa: S603 - this interpreter
    assert ended.returncode in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED), ended
    return [line for line in ended.stdout.splitlines() if re.match(r"tests/\S+::", line)]


def find_tests_on_stores(ids, stores):
    """Return the test functions that have a case on any of these stores."""
    cases = (each.removesuffix("]").partition("[") for each in ids)
    return {function for function, _, parameters in cases if stores & set(parameters.split("-"))}


@pytest.mark.parametrize(("arguments", "expected"), [([], GATE_TARGETS), (["--all"], ALL_TARGETS)])
def test_ci_script_runs_its_targets_and_prints_their_seconds(tmp_path, arguments, expected):
    ended, targets = run_ci(tmp_path, *arguments)
    assert (ended.returncode, targets) == (0, expected)
    assert re.search(r"\d+ s  passed  make test-full$", ended.stdout, re.MULTILINE)


@pytest.mark.parametrize("failing", sorted(GATE_TARGETS - {"setup"}))
def test_gate_fails_with_any_target_but_still_runs_the_others(tmp_path, failing):
    ended, targets = run_ci(tmp_path, failing=failing)
    assert (ended.returncode, targets) == (1, GATE_TARGETS)
    (failure,) = [line for line in ended.stdout.splitlines() if "FAILED" in line]
    assert failing in failure.split()


def test_gate_ends_when_the_installation_fails(tmp_path):
    ended, targets = run_ci(tmp_path, failing="setup")
    assert (ended.returncode, targets) == (1, {"setup"})


@pytest.mark.parametrize("arguments", [["--al"], ["all"], [""], ["--all", "--all"]])
def test_ci_script_refuses_an_unknown_argument_and_runs_nothing(tmp_path, arguments):
    ended, targets = run_ci(tmp_path, *arguments)
    assert (ended.returncode, targets) == (2, set())
    assert "unknown arguments" in ended.stderr


@pytest.mark.slow
def test_essential_tests_exist_and_are_not_in_the_release_tier():
    assert collect_tests("--tier=release", *ALWAYS_IN_GATE) == []


@pytest.mark.slow
def test_gate_runs_each_conformance_test_on_each_kind_of_store_to_which_it_applies():
    in_gate = collect_tests("-m", "not release", "tests/conformance")
    left_out = collect_tests("--tier=release", "tests/conformance")
    for stores in KINDS_OF_STORE:
        covered = find_tests_on_stores(in_gate, stores)
        assert covered, stores
        assert find_tests_on_stores(left_out, stores) <= covered, stores
