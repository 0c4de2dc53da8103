"""Runs the scoreboard, which measures the seeds and CPU seconds that the harness needs to kill each named mutant.

Every mutant must be killed, by an invalid run or by the test that it names; a survivor is a bug in the harness. The `stock` column
comes from running a test that shows the same failure in unmodified pysyncobj.
"""

from __future__ import annotations

import os
import re
import statistics
import subprocess
import sys
import time
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING

from holdfast_jepsen.exit_codes import EXIT_CODES
from holdfast_jepsen.mutation.scoreboard.mutant import Mutant
from holdfast_jepsen.mutation.scoreboard.mutants import MUTANTS
from holdfast_jepsen.mutation.scoreboard.stock_tests import STOCK_FAILURE_TESTS
from holdfast_jepsen.mutation.scoreboard.unit_tested_mutants import (
    MUTANT_VARIABLE,
    UNIT_TESTED_MUTANTS,
)
from holdfast_jepsen.mutation.targets import ROOT
from holdfast_jepsen.sim.run import run

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

START_SEEDS = (0, 10_000, 20_000)
"""The first seeds of the independent searches for each mutant. Several are used, because the time to a kill is random."""
STALE_MUTANT_ERRORS = (
    "TypeError(",
    "AttributeError(",
    "NameError(",
    "UnboundLocalError(",
    "ImportError(",
)
"""Exceptions that show that a mutant no longer fits the product's code, when a violation or a node's crash names one."""
SEARCH_SECONDS_MAX = 600.0
"""The CPU time limit of one search for a killing seed."""
TEST_SECONDS_MAX = 900
"""The timeout of one pytest process. On a busy machine, interpreter startup takes most of the time."""
PLUGIN = "holdfast_jepsen.mutation.scoreboard.pytest_plugin"
GROUP_TITLES = {"D": "corrections to pysyncobj", "G": "guarantees G1 to G11"}


@dataclass(frozen=True, slots=True)
class Row:
    """One mutant's line in the results table. `seeds` and `seconds` are the median seed count and CPU time needed to detect it."""

    name: str
    weakens: str
    found: bool
    by: str
    seeds: float
    seconds: float
    slowest: float
    why: str
    """The violation or the test that killed the mutant."""


def find_killing_seed(
    mutant: Mutant, seeds: int, *, start: int = 0, fault_seconds: float = 20.0
) -> tuple[int | None, str]:
    """Simulate up to `seeds` seeds from `start` under a mutant, until a run is invalid.

    Returns:
        (seed, violation) for a kill, (None, "") if the mutant survives, or (None, reason) if it no longer fits the product.
    """
    began, misfit = time.process_time(), ""
    for seed in range(start, start + seeds):
        outcome = run(seed, run_options=mutant.run_options(), fault_seconds=fault_seconds)
        if outcome.verdict == "invalid" and any(
            each in outcome.reasons[0] for each in STALE_MUTANT_ERRORS
        ):
            # No kill, but the search goes on: a mutant that fits can also lead the product into such an error.
            misfit = f"the mutant does not fit the product any more: {outcome.reasons[0]}"
        elif outcome.verdict == "invalid":
            return seed, outcome.reasons[0]
        if time.process_time() - began > SEARCH_SECONDS_MAX:
            break
    return None, misfit


def score_by_simulation(mutant: Mutant, seeds: int, starts: Sequence[int]) -> Row:
    """Search for a killing seed from each of `starts`, and return the mutant's scoreboard row."""
    tried, seconds, why, is_found = [], [], "", True
    for start in starts:
        began = time.process_time()
        seed, reason = find_killing_seed(mutant, seeds, start=start)
        seconds.append(time.process_time() - began)
        tried.append(seeds if seed is None else seed - start + 1)
        is_found = is_found and seed is not None
        why = why or reason
    return Row(
        mutant.name,
        mutant.weakens,
        is_found,
        "run",
        statistics.median(tried),
        statistics.median(seconds),
        max(seconds),
        why,
    )


def passes(*tests: str, mutant: str = "") -> bool:
    """Run the tests in a subprocess, under `mutant` if given, and return whether all pass.

    Raises:
        RuntimeError: A test is broken, for example because it fails with an unexpected exception instead of an assertion.
    """
    done = subprocess.run(  # noqa: S603 - our own tests
        [sys.executable, "-m", "pytest", "-xq", "-p", "no:cacheprovider", "-p", PLUGIN, *tests],
        cwd=ROOT,
        env={**os.environ, MUTANT_VARIABLE: mutant},
        capture_output=True,
        text=True,
        timeout=TEST_SECONDS_MAX,
        check=False,
    )
    if done.returncode not in (0, 1):
        raise RuntimeError(f"{tests[0]} cannot be run: {done.stdout[-300:]}{done.stderr[-300:]}")
    return done.returncode == 0


def score_by_test(mutant: Mutant, *, passes_without: bool) -> Row:
    """Run a mutant's test, and return its row. Unless the test is known to pass without the mutant, check that first."""
    began, why = _seconds_of_children(), mutant.test
    try:
        is_found = passes_without or passes(mutant.test)
        if is_found and mutant.patches:
            is_found = not passes(mutant.test, mutant=mutant.name)
    except RuntimeError as error:
        is_found, why = False, str(error)
    seconds = _seconds_of_children() - began
    by = "test" if mutant.patches else "absent"
    return Row(mutant.name, mutant.weakens, is_found, by, 0, seconds, seconds, why)


def _seconds_of_children() -> float:
    """Return the total CPU seconds of this process's finished children."""
    times = os.times()
    return times.children_user + times.children_system


def run_scoreboard(
    names: Sequence[str],
    seeds: int,
    starts: int = 1,
    *,
    with_stock: bool = True,
    table: Path | None = None,
) -> int:
    """Run the named mutants, or all, and print the scoreboard. Also write a Markdown summary to `table`, if given.

    Returns:
        The exit code: 0 if all mutants were killed, 1 if one survived, 2 if a name is unknown.
    """
    mutants = (*MUTANTS, *UNIT_TESTED_MUTANTS)
    if unknown := set(names) - {each.name for each in mutants}:
        print(f"there is no mutant {', '.join(sorted(unknown))}", file=sys.stderr)
        return EXIT_CODES["unknown"]
    chosen = [each for each in mutants if not names or each.name in names]
    width = max(len(each.name) for each in mutants) + 2
    print(
        f"{'mutant':{width}}{'weakens':9}{'found':7}{'by':8}{'seeds':>6}{'seconds':>9}{'slowest':>9}  {'stock':7}why, or the test"
    )
    rows = []
    # Run all tests in one process, because startup dominates the time of a single test.
    tests = sorted({each.test for each in chosen if each.test})
    product_passes = not tests or passes(*tests)
    stock = _confirm_stock_failures(chosen) if with_stock else {}
    for mutant in sorted(chosen, key=_order):
        if mutant.test:
            row = score_by_test(mutant, passes_without=product_passes)
        else:
            row = score_by_simulation(mutant, seeds, START_SEEDS[:starts])
        rows.append(row)
        print(
            f"{row.name:{width}}{row.weakens:9}{'yes' if row.found else 'NO':7}{row.by:8}{row.seeds:6.0f}"
            f"{row.seconds:9.1f}{row.slowest:9.1f}  {stock.get(row.name, ''):7}{row.why[:100]}\n"
            f"    {mutant.description}",
            flush=True,
        )
    total = _total(rows)
    print("\n".join(total))
    if table is not None:
        table.write_text(render_summary(rows, total), encoding="utf-8")
    return 0 if all(row.found for row in rows) else 1


def _total(rows: Sequence[Row]) -> list[str]:
    survivors = [row.name for row in rows if not row.found]
    runs = [row for row in rows if row.by == "run"]
    lines = []
    if runs:
        slowest = max(runs, key=lambda row: row.slowest)
        lines.append(
            f"The median search took {statistics.median(row.seconds for row in runs):.1f} CPU seconds, "
            f"and the slowest {slowest.slowest:.1f} ({slowest.name})."
        )
    survived = f"{len(survivors)} survived{': ' if survivors else ''}{', '.join(survivors)}"
    return [*lines, f"{len(rows)} mutants, {survived}."]


def render_summary(rows: Sequence[Row], total: Sequence[str]) -> str:
    """Render a summary of the scoreboard as a Markdown table, with one line for each group of safeguards."""
    groups: dict[str, list[Row]] = {}
    for row in rows:
        letter = re.match(r"[DG](?=\d)", row.weakens)
        groups.setdefault(GROUP_TITLES[letter[0]] if letter else row.weakens, []).append(row)
    lines = [
        "| safeguards | mutants | killed by a run | seeds needed, at most | killed by a test | impossible, guarded by a test |",
        "| --- | ---: | ---: | ---: | ---: | ---: |",
    ]
    for title, group in groups.items():
        kills = Counter(row.by for row in group if row.found)
        seeds = round(max(row.seeds for row in group))
        cells = (title, len(group), kills["run"], seeds, kills["test"], kills["absent"])
        lines.append(f"| {' | '.join(str(cell or '') for cell in cells)} |")
    return "\n".join([*lines, "", " ".join(total), ""])


def _order(mutant: Mutant) -> tuple[str, int, str]:
    letter, digits = mutant.weakens[:1], "".join(filter(str.isdigit, mutant.weakens.split(",")[0]))
    return letter, int(digits or 0), mutant.name


def _confirm_stock_failures(mutants: Sequence[Mutant]) -> dict[str, str]:
    """Run the tests that show the mutants' bugs in unmodified pysyncobj. Return "fails" or, if unconfirmed, "?", by mutant."""
    bugs = {each.name: each.weakens.split(",")[0] for each in mutants}
    tests = {name: test for name, bug in bugs.items() if (test := STOCK_FAILURE_TESTS.get(bug))}
    all_fail = not tests or passes(*sorted(set(tests.values())))
    return {name: "fails" if all_fail or passes(test) else "?" for name, test in tests.items()}
