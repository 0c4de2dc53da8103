"""The `holdfast-jepsen mutants` subcommand, which mutates the core at random and counts the mutants that tests and seeds kill.

Results are stored in `.mutants/`, so that an interrupted run can resume. Survivors are retried once the source tree has changed.

The score leaves out the mutants of jepsen_like/equivalents.toml. That list is model-labelled, and may excuse too many.
"""

from __future__ import annotations

import hashlib
import sys
import tomllib
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.mutation import targets
from holdfast_jepsen.mutation.campaign import Campaign
from holdfast_jepsen.mutation.operators import Mutation, compiles, find_mutations
from holdfast_jepsen.mutation.results import SEEDS, TESTS, MutantResult, ResultLog

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterator, Sequence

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
    parser.add_argument("--jobs", type=int, default=1, help="mutants tried at once (default: 1)")
    parser.add_argument(
        "--thorough",
        action="store_true",
        help="run both tests and seeds on every mutant, even a killed one",
    )
    parser.add_argument(
        "--only", default="", help="only mutate files whose path contains this, such as table/"
    )
    parser.add_argument(
        "--since", metavar="REVISION", help="only mutate lines changed since this commit or tag"
    )
    parser.add_argument(
        "--list", action="store_true", help="show the results that there are, and try nothing"
    )


def run(options: argparse.Namespace) -> int:
    """Run mutation testing, print the score, and return the exit code: 1 for a survivor, and 2 for an unfinished run."""
    try:
        if not (targets.ROOT / "tests").is_dir():
            raise ValueError("mutants are made from a clone: the tests are not installed")
        sources = targets.read_sources()
        candidates = _list_candidates(sources, options.only, options.since)
    except ValueError as error:
        print(f"holdfast-jepsen: {error}", file=sys.stderr)
        return 2
    chosen = dict(_sample(candidates, sources, options.count, options.sample))
    print(f"drew {len(chosen)} of {len(candidates)} possible mutants", flush=True)
    equivalents = _load_equivalents()
    wanted = {
        name: change
        for name, change in chosen.items()
        if (change.path, *change.before_and_after(sources[change.path])) not in equivalents
    }
    book = ResultLog(RESULTS_DIRECTORY, targets.hash_sources())
    book.read()
    if not options.list:
        trial = Campaign(wanted, sources, book, at_once=options.jobs, is_thorough=options.thorough)
        try:
            trial.run_seeds(min(options.seeds, FIRST_SEEDS))
            trial.run_tests()
            trial.run_seeds(options.seeds)
        except KeyboardInterrupt:
            print("stopped; the same command goes on from here")
    results = [_build_result(name, change, sources, book) for name, change in chosen.items()]
    scored = [each for each in results if each.is_killed or each.name in wanted]
    done = [each for each in scored if each.is_final]
    print("\n".join(format_score(done, len(results) - len(scored))))
    if not all(each.is_killed for each in done):
        return 1
    return 0 if options.list or len(done) == len(scored) else 2


def _list_candidates(sources: dict[str, str], only: str, since: str | None) -> list[Mutation]:
    """Return the mutations that `--only` and `--since` allow, or raise `ValueError` if there is none."""
    paths = [path for path in sources if only in path]
    changed = None if since is None else targets.find_changed_lines(since)
    candidates = [
        change
        for path in paths
        if changed is None or path in changed
        for change in find_mutations(path, sources[path])
        if changed is None or not changed[path].isdisjoint(change.list_lines(sources[path]))
    ]
    if candidates:
        return candidates
    if since is None or not paths:
        raise ValueError(f"--only {only!r} matches no code to mutate; see mutation/targets.py")
    raise ValueError(f"no line to mutate has changed since {since}; name an earlier revision")


def _sample(
    candidates: list[Mutation], sources: dict[str, str], count: int, seed: int
) -> Iterator[tuple[str, Mutation]]:
    """Yield a seeded random sample of `count` distinct mutants that compile, each with its name.

    For one seed, a smaller sample is a prefix of a larger one. Editing the source does not reorder the mutants of unchanged lines.
    """
    named = [(_name_mutant(change, sources[change.path]), change) for change in candidates]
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


def _load_equivalents() -> dict[tuple[str, str, str], str]:
    """Return the reason why each listed mutant is equivalent, by (path, original line, mutated line)."""
    entries = tomllib.loads(EQUIVALENTS.read_text(encoding="utf-8"))["equivalent"]
    return {(each["path"], each["before"], each["after"]): each["why"] for each in entries}


# Output formatting.


def format_score(counted: Sequence[MutantResult], equivalents: int) -> list[str]:
    """Format the mutation score as lines of text: the surviving mutants, most dangerous first, and then the kill rates."""
    survivors = [each for each in counted if not each.is_killed]
    lines = [f"{len(survivors)} survived{':' if survivors else ''}"]
    lines += [
        _format_survivor(each)
        for each in sorted(survivors, key=lambda each: (each.danger, each.path, each.line))
    ]
    inside = [each for each in counted if each.path not in targets.NOT_SIMULATED_FILES]
    lines += [
        f"{len(counted)} mutants, and {equivalents} that make no difference (jepsen_like/equivalents.toml)",
        _format_rate("found", counted, TESTS, SEEDS),
        _format_rate("found by the quick tests", counted, TESTS),
        _format_rate("found by the simulator", counted, SEEDS),
        _format_rate("found by the simulator, of the code that it runs", inside, SEEDS),
    ]
    return lines


def _format_rate(what: str, of: Sequence[MutantResult], *detectors: str) -> str:
    found = [each for each in of if any(map(each.killed_by, detectors))]
    return f"{what}: {len(found)} of {len(of)} ({100 * len(found) / max(len(of), 1):.1f} %)"


def _format_survivor(result: MutantResult) -> str:
    return (
        f"SURVIVED {result.path}:{result.line} {result.before}  ->  {result.after}\n"
        f"         {result.describe(TESTS)[:150]}; {result.describe(SEEDS)[:150]}"
    )
