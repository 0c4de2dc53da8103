"""Run the matrix of correct programs on the previous release and on this tree, and list each case that differs.

    python tools/compare_programs.py
    python tools/compare_programs.py -k "gevent and once"
    python tools/compare_programs.py ../other     # another checkout instead of the previous release

Both sides run this tree's `tests/programs`, each with its own client and nodes. The dependencies of both versions must be
installed in this environment. The exit code is 0 if every case passes on this tree, 1 if one fails, and 2 if a side did not run.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

import pytest
from previous_release import PREVIOUS, MissingRelease

THIS_TREE: Final = Path(__file__).resolve().parents[1]
SOURCE_ROOTS: Final = ("client", "coordinator")
"""What each side takes from its own tree. The harness only starts servers here, so both use the installed one, as the cases do."""
PLUGINS: Final = ("kit.requirements", "kit.cluster", "kit.redis")
"""What the matrix needs of tests/conftest.py. That file is not loaded, because it imports private modules of this version."""
WORKERS: Final = 4
"""Four keep two cores busy, because many cases wait for timers."""
PASSED: Final = "passed"
ABSENT: Final = "did not run"

Outcomes = dict[str, str]
"""For each case, `PASSED` or the first line of its failure."""


class SideFailed(Exception):
    """pytest could not run the cases on one of the trees."""


def parse_checkout(text: str) -> Path:
    checkout = Path(text).resolve()
    for package in ("client/holdfast", "coordinator/holdfast_coordinator"):
        if not (checkout / package / "__init__.py").is_file():
            raise argparse.ArgumentTypeError(
                f"{checkout} has no package {package}; name the root of a checkout, as made by `git worktree add`"
            )
    if checkout == THIS_TREE:
        raise argparse.ArgumentTypeError(f"{checkout} is this tree; name another checkout")
    return checkout


def run_matrix(tree: Path, pytest_options: Sequence[str], report: Path) -> Outcomes:
    """Run the cases with the packages of `tree`. pytest shows its progress, and tests/programs/conftest.py checks the imports."""
    print(f"Running the programs on {tree}", flush=True)
    environment = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join(str(tree / root) for root in SOURCE_ROOTS),
        "HOLDFAST_TEST_PROGRAMS_TREE": str(tree),
    }
    command = [sys.executable, "-m", "pytest", "tests/programs", "--quiet", "--tb=no", "-rN"]
    command += ["--confcutdir=tests/programs", *(f"-p{name}" for name in PLUGINS)]
    command += [f"--junitxml={report}", *pytest_options]
    status = subprocess.run(command, cwd=THIS_TREE, env=environment, check=False).returncode  # noqa: S603 - our tests
    if status == pytest.ExitCode.NO_TESTS_COLLECTED:
        raise SideFailed("no case matches the selection")
    if status not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED) or not report.exists():
        raise SideFailed(f"pytest ended with status {status} on {tree}; see its output above")
    return read_outcomes(report)


def read_outcomes(report: Path) -> Outcomes:
    outcomes: Outcomes = {}
    for case in ElementTree.parse(report).iter("testcase"):  # noqa: S314 - written by our pytest
        name = case.attrib["name"]
        problems = [each for each in case if each.tag in ("failure", "error", "skipped")]
        if problems and not case.get("classname"):
            raise SideFailed(f"{name} could not be imported:\n{problems[0].text}")
        # A case whose teardown fails too has a second entry.
        outcomes.setdefault(name, describe_problem(problems[0]) if problems else PASSED)
    return outcomes


def describe_problem(problem: ElementTree.Element) -> str:
    first_line = problem.get("message", "").partition("\n")[0]
    return f"{problem.tag}: {first_line.removeprefix('AssertionError: ')}"


def print_comparison(theirs: Outcomes, ours: Outcomes) -> None:
    """Print the cases that differ or fail, grouped by what the two sides saw."""
    groups: dict[tuple[str, str], list[str]] = {}
    for name in sorted(theirs.keys() | ours.keys()):
        groups.setdefault((theirs.get(name, ABSENT), ours.get(name, ABSENT)), []).append(name)
    passed = groups.pop((PASSED, PASSED), [])
    for (their_outcome, our_outcome), names in groups.items():
        print(f"\ncheckout:  {their_outcome}\nthis tree: {our_outcome}")
        for name in names:
            print(f"    {name}")
    different = sum(len(names) for sides, names in groups.items() if sides[0] != sides[1])
    failing_alike = sum(map(len, groups.values())) - different
    print(f"\n{different} differ, {failing_alike} fail alike, {len(passed)} pass on both sides")


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "checkout",
        nargs="?",
        type=parse_checkout,
        help=f"the root of the other checkout (default: {PREVIOUS.version}, from git)",
    )
    parser.add_argument("-k", default="", metavar="EXPRESSION", help="select cases, as in pytest")
    parser.add_argument("--sample", action="store_true", help="run only the cases of the gate")
    parser.add_argument("--workers", type=int, default=WORKERS, help="pytest's worker processes")
    options = parser.parse_args(arguments)
    pytest_options = ["-k", options.k, f"--numprocesses={options.workers}", "--dist=worksteal"]
    if options.sample:
        pytest_options += ["-m", "not release"]
    with tempfile.TemporaryDirectory() as folder:
        scratch = Path(folder).resolve()
        try:
            checkout = options.checkout or PREVIOUS.unpack(scratch)
            theirs = run_matrix(checkout, pytest_options, scratch / "theirs.xml")
            ours = run_matrix(THIS_TREE, pytest_options, scratch / "ours.xml")
        except (MissingRelease, SideFailed) as error:
            print(f"compare_programs: {error}", file=sys.stderr)
            return 2
    print_comparison(theirs, ours)
    return 0 if all(outcome == PASSED for outcome in ours.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
