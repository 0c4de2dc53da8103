"""`holdfast-jepsen branches`: measures which branches of the core code the simulator reaches, since it can find bugs only there.

A branch is the body of an `if`, `else`, `for`, `while`, `except` or `case` inside a function. Each reports only its first
execution (see `switches`), so the instrumentation is cheap.
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.mutation import child_process, detectors, targets
from holdfast_jepsen.mutation.switches import SWITCHES_GLOBAL, Switches, reach_marker

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Iterable

PARTS: Final = ("body", "orelse")
BRANCHING: Final = (ast.If, ast.For, ast.While, ast.ExceptHandler, ast.match_case)


def add_to(commands: Any) -> None:
    """Add the `branches` subcommand and its options to the argument parser."""
    parser = commands.add_parser("branches", help="show which branches of the core seeds reach")
    parser.add_argument("--seeds", type=int, default=60, help="how many (default: 60)")
    parser.add_argument("--start", type=int, default=0, help="the first (default: 0)")
    parser.add_argument("--only", default="table/", help="of files whose path has this in it")


def run(options: argparse.Namespace) -> int:
    """Simulate the seeds, print each unreached branch and the coverage, and return the exit code."""
    switches, changed, places = Switches(), [], dict[int, tuple[str, int]]()
    for path, source in targets.read_sources().items():
        if options.only in path and path not in targets.NOT_SIMULATED_FILES:
            tree = _BranchInstrumenter(path, places).visit(ast.parse(source))
            known = {SWITCHES_GLOBAL: switches}
            program = ast.fix_missing_locations(tree)
            changed.append(
                child_process.MutatedModuleLoader(
                    targets.module_of(path), str(targets.ROOT / path), program, known
                )
            )
    left = set(places)
    seeds = range(options.start, options.start + options.seeds)
    asked = switches, set(places), seeds
    for message in child_process.run_in_child(_simulate, *asked, changed=changed, is_limited=False):
        if isinstance(message, str):
            raise RuntimeError(f"cannot simulate: {message}")  # noqa: TRY004 - the str is an error message
        left -= message
    for number in sorted(left, key=lambda number: places[number]):
        print("{}:{}".format(*places[number]))
    found = len(places) - len(left)
    print(f"{found} of {len(places)} branches reached ({100 * found / len(places):.1f} %)")
    return 0


class _BranchInstrumenter(ast.NodeTransformer):
    def __init__(self, path: str, places: dict[int, tuple[str, int]]) -> None:
        self._path = path
        self._places = places
        self._depth = 0

    def visit(self, node: ast.AST) -> Any:
        is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        self._depth += is_function
        self.generic_visit(node)
        self._depth -= is_function
        for part in PARTS if self._depth and isinstance(node, BRANCHING) else ():
            body = getattr(node, part, None)
            if body and not isinstance(body[0], ast.Raise):  # error paths are not counted
                number = len(self._places) + 1
                self._places[number] = self._path, body[0].lineno
                body.insert(0, reach_marker(number, body[0]))
        return node


def _simulate(
    say: Callable[[set[int]], None], switches: Switches, places: set[int], seeds: Iterable[int]
) -> None:
    switches.unreached = set(places)
    for seed in seeds:
        before = set(switches.unreached)
        detectors.run_without_threads(seed)
        say(before - switches.unreached)
