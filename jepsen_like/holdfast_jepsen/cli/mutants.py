"""The `holdfast-jepsen mutants` subcommand, which mutates the core at random and counts the mutants that tests and seeds kill.

Results are stored in `.mutants/`, so that an interrupted run can resume. Survivors are retried once the source tree has changed.
"""

from __future__ import annotations

import hashlib
import sys
import tomllib
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.mutation import targets
from holdfast_jepsen.mutation.campaign import Campaign
from holdfast_jepsen.mutation.operators import Mutation, compiles, find_mutations
from holdfast_jepsen.mutation.results import SEEDS, TESTS, MutantResult, ResultLog

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterator, Sequence
    from pathlib import Path

RESULTS_DIRECTORY: Final = targets.ROOT / ".mutants"
EQUIVALENTS: Final = targets.ROOT / "jepsen_like" / "equivalents.toml"

FIRST_SEEDS: Final = 10
"""The number of seeds in the first pass, which makes most of the simulator's kills. Survivors then face the tests and all seeds."""


def add_to(commands: Any) -> None:
    """Add the `mutants` subcommand and its options to the argument parser."""
    parser = commands.add_parser(
        "mutants", help="change the core at random, and count what finds it"
    )
    parser.add_argument("--count", type=int, default=60, help="how many mutants (default: 60)")
    parser.add_argument("--sample", type=int, default=1, help="the seed of the choice (default: 1)")
    parser.add_argument("--seeds", type=int, default=60, help="simulator seeds for each mutant")
    parser.add_argument(
        "--jobs", type=int, default=1, help="mutants simulated at once (default: 1)"
    )
    parser.add_argument(
        "--thorough",
        action="store_true",
        help="run both tests and seeds on every mutant, even a killed one",
    )
    parser.add_argument(
        "--only", default="", help="only mutate files whose path contains this, such as table/"
    )
    parser.add_argument(
        "--list", action="store_true", help="show the results that there are, and try nothing"
    )


def run(options: argparse.Namespace) -> int:
    """Run mutation testing, print the score, and return the exit code, which is 0 if only equivalent mutants survived."""
    if not (targets.ROOT / "tests").is_dir():
        print(
            "holdfast-jepsen: mutants are made from a clone: the tests are not installed",
            file=sys.stderr,
        )
        return 2
    sources = targets.read_sources()
    chosen = dict(_sample(sources, options.count, options.sample))
    reasons = _load_equivalents(EQUIVALENTS)
    book = ResultLog(RESULTS_DIRECTORY, targets.hash_sources())
    book.read()
    results = {name: _build_result(name, change, sources, book) for name, change in chosen.items()}
    if not options.list:
        wanted = {
            name: change
            for name, change in chosen.items()
            if options.only in change.path and not _find_equivalence_reason(results[name], reasons)
        }
        trial = Campaign(wanted, sources, book, partial(print, flush=True))
        try:
            few = min(options.seeds, FIRST_SEEDS)
            trial.run_seeds(few, options.jobs, is_thorough=options.thorough)
            trial.run_tests(is_thorough=options.thorough)
            trial.run_seeds(options.seeds, options.jobs, is_thorough=options.thorough)
        except KeyboardInterrupt:
            print("stopped; the same command goes on from here")
        results = {
            name: _build_result(name, change, sources, book) for name, change in chosen.items()
        }
    done = [each for each in results.values() if each.is_final]
    print("\n".join(format_score(done, reasons)))
    return int(
        any(not each.is_killed and not _find_equivalence_reason(each, reasons) for each in done)
    )


def _sample(sources: dict[str, str], count: int, seed: int) -> Iterator[tuple[str, Mutation]]:
    """Yield a seeded random sample of `count` distinct mutants that compile, each with its name.

    For one seed, a smaller sample is a prefix of a larger one. Editing the source does not reorder the mutants of unchanged lines.
    """
    named = [
        (_name_mutant(change, text), change)
        for path, text in sorted(sources.items())
        for change in find_mutations(path, text)
    ]
    named.sort(key=lambda each: hashlib.blake2b(f"{seed} {each[0]}".encode()).digest())
    for name, change in named:
        if count <= 0:
            return
        if compiles(change.apply(sources[change.path])):
            count -= 1
            yield name, change


def _name_mutant(change: Mutation, source: str) -> str:
    """Return a name for a mutant that stays the same when its source line moves within the file."""
    before, after = change.before_and_after(source)
    line = source[source.rfind("\n", 0, change.start) + 1 : change.end]
    return f"{change.path}#{source.count(line, 0, change.start)}: {before} -> {after}"


def _build_result(
    name: str, change: Mutation, sources: dict[str, str], book: ResultLog
) -> MutantResult:
    before, after = change.before_and_after(sources[change.path])
    danger = targets.SEVERITY.get(change.path, 0)
    return MutantResult(
        name, change.path, change.line, before, after, danger, book.results_for(name)
    )


def _load_equivalents(path: Path) -> dict[tuple[str, str], dict[str, str]]:
    """Load the known equivalent mutants as {(path, original line): {mutated line: reason}}. The key `*` matches any mutation."""
    found: dict[tuple[str, str], dict[str, str]] = {}
    for each in tomllib.loads(path.read_text(encoding="utf-8")).get("equivalent", []):
        found.setdefault((each["path"], each["before"]), {})[each.get("after", "*")] = each["why"]
    return found


def _find_equivalence_reason(
    result: MutantResult, reasons: dict[tuple[str, str], dict[str, str]]
) -> str:
    """Return the recorded reason why a mutant is equivalent to the original code, or an empty string if there is none."""
    known = reasons.get((result.path, result.before), {})
    return known.get(result.after) or known.get("*", "")


# Output formatting.


def format_score(
    results: Sequence[MutantResult], reasons: dict[tuple[str, str], dict[str, str]]
) -> list[str]:
    """Format the mutation score as lines of text: the surviving mutants, most dangerous first, and then the kill rates."""
    counted = [
        each for each in results if each.is_killed or not _find_equivalence_reason(each, reasons)
    ]
    survivors = [each for each in counted if not each.is_killed]
    lines = [f"{len(survivors)} survived{':' if survivors else ''}"]
    lines += [
        _format_result(each)
        for each in sorted(survivors, key=lambda each: (each.danger, each.path, each.line))
    ]
    inside = [each for each in counted if each.path not in targets.NOT_SIMULATED_FILES]
    lines += [
        f"{len(counted)} mutants, and {len(results) - len(counted)} that make no difference (jepsen_like/equivalents.toml)",
        _format_rate("found", counted, [each for each in counted if each.is_killed]),
        _format_rate(
            "found by the quick tests", counted, [each for each in counted if each.killed_by(TESTS)]
        ),
        _format_rate(
            "found by the simulator", counted, [each for each in counted if each.killed_by(SEEDS)]
        ),
        _format_rate(
            "found by the simulator, of the code that it runs",
            inside,
            [each for each in inside if each.killed_by(SEEDS)],
        ),
    ]
    return lines


def _format_rate(what: str, of: Sequence[MutantResult], found: Sequence[MutantResult]) -> str:
    return f"{what}: {len(found)} of {len(of)} ({100 * len(found) / max(len(of), 1):.1f} %)"


def _format_result(result: MutantResult) -> str:
    return (
        f"{'found   ' if result.is_killed else 'SURVIVED'} {result.path}:{result.line} {result.before}  ->  {result.after}\n"
        f"         {result.describe(TESTS)[:150]}; {result.describe(SEEDS)[:150]}"
    )
