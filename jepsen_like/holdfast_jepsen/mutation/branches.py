"""`holdfast-jepsen branches`: measures which branches of the deciding code the seeds reach, since they can find bugs only there.

A branch is the body of a function, a loop, an `except` or a `case`, or either side of an `if` statement. Each branch sets one byte
when it runs, so the seeds are hardly slower than without the measurement.
"""

from __future__ import annotations

import ast
from collections import Counter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from holdfast_jepsen.mutation import child_process, targets
from holdfast_jepsen.mutation.operators import is_docstring
from holdfast_jepsen.sim.reach import SEEDS_PER_ROUND

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Iterable, Iterator

REACHED_GLOBAL: Final = "_reached_"
FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)
BLOCKS: Final = (ast.If, ast.For, ast.AsyncFor, ast.While, ast.ExceptHandler, ast.match_case)


class Branch(NamedTuple):
    """One branch of the source."""

    area: str
    path: str
    line: int
    text: str
    parent: int | None
    """The number of the enclosing branch."""


def add_to(commands: Any) -> None:
    """Add the `branches` subcommand and its options to the argument parser."""
    parser = commands.add_parser("branches", help="show which branches of the core seeds reach")
    parser.add_argument(
        "--seeds", type=int, default=SEEDS_PER_ROUND, help="how many (default: %(default)s)"
    )
    parser.add_argument("--start", type=int, default=0, help="the first (default: 0)")
    parser.add_argument("--only", default="", help="of files whose path has this in it")


def run(options: argparse.Namespace) -> int:
    """Simulate the seeds, print the unreached branches and the coverage by scenario and by area, and return the exit code."""
    branches: list[Branch] = []
    flags = bytearray()
    changed = list(_instrument_files(options.only, branches, flags))
    if not branches:
        raise SystemExit(f"holdfast-jepsen: no measured file has {options.only!r} in its path")
    seeds = range(options.start, options.start + options.seeds)
    reached: dict[str, set[int]] = {}
    seconds: dict[str, float] = {}
    runs, failure = child_process.run_task(child_process.Task(_simulate, (flags, seeds), changed))
    if failure:
        raise SystemExit(f"holdfast-jepsen: cannot measure the branches: {failure}")
    for scenario, cpu_seconds, numbers in runs:
        reached.setdefault(scenario, set()).update(numbers)
        seconds[scenario] = seconds.get(scenario, 0.0) + cpu_seconds
    print("\n".join(format_report(branches, reached, seconds)))
    return 0


def format_report(
    branches: list[Branch], reached: dict[str, set[int]], seconds: dict[str, float]
) -> Iterator[str]:
    """Yield the lines of the report, from the reached branches and the CPU time of each scenario.

    A branch inside an unreached branch is counted, but not listed.
    """
    hits = Counter(number for numbers in reached.values() for number in numbers)
    for number, branch in enumerate(branches):
        if not hits[number] and (branch.parent is None or hits[branch.parent]):
            yield f"{branch.path}:{branch.line}: {branch.text}"
    yield f"\n{'scenario':26}{'CPU seconds':>12}{'branches':>10}{'only here':>11}"
    for name, numbers in sorted(reached.items()):
        own = sum(hits[number] == 1 for number in numbers)
        yield f"{name:26}{seconds[name]:12.1f}{len(numbers):10}{own:11}"
    yield f"\n{'area':26}{'reached':>12}{'branches':>10}"
    found = Counter(branches[number].area for number in hits)
    for area, count in Counter(branch.area for branch in branches).items():
        yield f"{area:26}{found[area]:12}{count:10}{100 * found[area] / count:9.1f} %"
    yield (
        f"\n{len(hits)} of {len(branches)} branches reached ({100 * len(hits) / len(branches):.1f} %) "
        f"in {sum(seconds.values()):.0f} CPU seconds"
    )


def _instrument_files(
    only: str, branches: list[Branch], flags: bytearray
) -> Iterator[child_process.MutatedModuleLoader]:
    """Yield a loader for each measured file, and extend `branches` and `flags` with the file's branches."""
    for area in targets.AREAS:
        for path, source in targets.read_sources([area]).items():
            if only in path and path not in targets.NOT_SIMULATED_FILES:
                tree = instrument(area, path, source, branches)
                flags.extend(bytes(len(branches) - len(flags)))
                yield child_process.MutatedModuleLoader(path, tree, {REACHED_GLOBAL: flags})


def instrument(area: str, path: str, source: str, branches: list[Branch]) -> ast.Module:
    """Append the branches of `source` to `branches`, and return a program in which each sets its byte of `REACHED_GLOBAL`."""
    tree, lines = ast.parse(source), source.splitlines()

    def mark(body: list[ast.stmt], line: int, parent: int | None, note: str = "") -> None:
        number = len(branches)
        branches.append(Branch(area, path, line, note + lines[line - 1].strip(), parent))
        for statement in body:
            visit(statement, number)
        marker = ast.increment_lineno(ast.parse(f"{REACHED_GLOBAL}[{number}] = 1"), line - 1)
        body.insert(1 if body and is_docstring(body[0]) else 0, marker.body[0])

    def visit(node: ast.AST, parent: int | None) -> None:
        if isinstance(node, FUNCTIONS):
            if not all(map(is_docstring, node.body)):  # a protocol's methods never run
                mark(node.body, node.lineno, parent)
        elif isinstance(node, BLOCKS) and parent is not None:
            line = (node.pattern if isinstance(node, ast.match_case) else node).lineno
            mark(node.body, line, parent)
            if (otherwise := getattr(node, "orelse", [])) or isinstance(node, ast.If):
                mark(otherwise, line, parent, "the else of: ")
        else:
            for child in ast.iter_child_nodes(node):
                visit(child, parent)

    visit(tree, None)
    return tree


def _simulate(say: Callable[[object], None], flags: bytearray, seeds: Iterable[int]) -> str:
    from holdfast_jepsen.sim.run import run_many  # the child must import the instrumented product

    at_import = bytes(flags)
    for result in run_many(seeds):
        if result.verdict == "invalid":
            return f"seed {result.seed} is invalid: {result.reasons[0]}"
        numbers = {number for number, flag in enumerate(flags) if flag}
        say((result.scenario or "(random seeds)", result.cpu_seconds, numbers))
        flags[:] = at_import
    return ""
