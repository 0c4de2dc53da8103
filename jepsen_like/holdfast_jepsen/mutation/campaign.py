"""Runs a set of mutants against the quick tests and the simulator, skipping work whose results are already recorded."""

from __future__ import annotations

import hashlib
import json
from collections import defaultdict
from typing import TYPE_CHECKING, Any

from holdfast_jepsen.mutation import child_process, detectors, switches, targets
from holdfast_jepsen.mutation.results import SEEDS, TESTS, DetectorResult, ResultLog

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast_jepsen.mutation.operators import Mutation


class Campaign:
    """A mutation testing campaign, which runs the quick tests and simulator seeds against mutants and records the results."""

    def __init__(
        self,
        mutants: Mapping[str, Mutation],
        sources: Mapping[str, str],
        book: ResultLog,
        say: Callable[[str], None],
    ) -> None:
        self._names = dict(enumerate(mutants, 1))
        self._changes = {number: mutants[name] for number, name in self._names.items()}
        self._sources = sources
        self._results = book
        self._say = say
        self._switches = switches.Switches()
        self._switchable: set[int] = set()
        """The mutants that can be switched on at run time. The others need a fresh import."""
        self._program = list(self._programs())
        child_process.preload_dependencies()

    def _programs(self) -> Any:
        used = switches.import_time_name_patterns(self._changes.items())
        by_path: dict[str, dict[int, Mutation]] = defaultdict(dict)
        for number, each in self._changes.items():
            by_path[each.path][number] = each
        for path, text in self._sources.items():
            words = {number: word for number, word in used.items() if word.search(text)}
            if path in by_path or words:
                tree, placed = switches.instrument(text, by_path[path], words)
                self._switchable |= placed
                yield child_process.MutatedModuleLoader(
                    targets.module_of(path),
                    str(targets.ROOT / path),
                    tree,
                    {switches.SWITCHES_GLOBAL: self._switches},
                )

    def _pending_mutants(self, detector: str, asked: int, is_thorough: bool) -> list[int]:
        """Return the surviving mutants that `detector` (tests or seeds) has not tried, or tried with fewer than `asked` cases.

        With `is_thorough`, a mutant that only the other detector has killed counts as surviving.
        """
        self._results.read()
        left = []
        for number, name in self._names.items():
            known = self._results.results_for(name)
            own = known.get(detector, DetectorResult())
            is_found = any(each.found for each in known.values()) and not is_thorough
            if not (own.found or is_found) and (detector not in known or own.asked < asked):
                left.append(number)
        return left

    def _add(self, number: int, detector: str, found: str, asked: int, met: int) -> None:
        name = self._names[number]
        self._results.add(name, detector, DetectorResult(found, asked, met))
        self._say(f"{detector}: {found[:100] or 'nothing finds'} | {name[:200]}")

    def run_tests(self, *, is_thorough: bool) -> None:
        """Run the quick tests against each untested mutant. Unless `is_thorough`, skip those that the simulator killed."""
        left = self._pending_mutants(TESTS, 0, is_thorough)
        if not left:
            return
        digest = hashlib.blake2b(repr(self._names).encode(), digest_size=8).hexdigest()
        path = self._results.directory / f"tests-{self._results.source_hash}-{digest}.json"
        known: detectors.ReachByTest = (
            json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
        )
        if not known:
            self._say("running the quick tests once, to see which mutants they meet")
        self._switches.unreached = set(self._names)
        placed = [number for number in left if number in self._switchable]
        asked = self._switches, placed, known
        for message in child_process.run_in_child(
            detectors.run_quick_tests, *asked, changed=self._program, is_limited=False
        ):
            if isinstance(message, str):
                raise RuntimeError(f"cannot run the quick tests: {message}")  # noqa: TRY004 - the str is an error message
            if isinstance(message, Warning):
                self._say(str(message))
            elif isinstance(message, dict):
                known = message
                path.parent.mkdir(exist_ok=True)
                path.write_text(json.dumps(known), encoding="utf-8")
            else:
                number, failed, count = message
                self._add(number, TESTS, failed, len(known), count)
        for number in set(left) - self._switchable:
            chosen = [name for name, (_, met) in known.items() if number in met]
            chosen.sort(key=lambda name: known[name][0])
            files = sorted({str(targets.ROOT / name.partition("::")[0]) for name in chosen})
            failed = (
                next(
                    self._run_with_fresh_import(
                        number, detectors.run_tests_on_imported_mutant, files, chosen
                    ),
                    "",
                )
                if chosen
                else ""
            )
            self._add(number, TESTS, failed, len(known), len(chosen))

    def _run_with_fresh_import(self, number: int, work: Any, *arguments: Any) -> Any:
        """Run `work` in a child process that imports the mutated source, and return an iterator over its messages."""
        change = self._changes[number]
        text = change.apply(self._sources[change.path])
        path = str(targets.ROOT / change.path)
        changed = [child_process.MutatedModuleLoader(targets.module_of(change.path), path, text)]
        return child_process.run_in_child(work, *arguments, changed=changed)

    def run_seeds(self, count: int, at_once: int, *, is_thorough: bool) -> None:
        """Run `count` simulator seeds against the pending mutants, in up to `at_once` forks. An interrupted campaign resumes."""
        left = self._pending_mutants(SEEDS, count, is_thorough)
        seeds = detectors.sort_seeds_by_cost(range(count))
        path = self._results.directory / f"seeds-{self._results.source_hash}.json"
        known: dict[str, dict[str, int]] = (
            json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
        )
        """For each seed, the mutants that survived it, and whether it reached each."""
        placed = {number for number in left if number in self._switchable}
        plan = []
        for seed in seeds:
            done = known.get(str(seed), {})
            asked = [number for number in placed if self._names[number] not in done]
            if asked:
                plan.append((seed, asked))
        work = child_process.run_in_child(
            detectors.simulate,
            self._switches,
            plan,
            at_once,
            changed=self._program,
            is_limited=False,
        )
        for message in work if plan else ():
            if isinstance(message, str):
                raise RuntimeError(f"cannot simulate: {message}")  # noqa: TRY004 - the str is an error message
            seed, results = message
            for number in [each for each in results if results[each]]:
                self._add(number, SEEDS, f"seed {seed}: {results[number]}", count, 1)
                placed.discard(number)
            done = known.setdefault(str(seed), {})
            for number in dict(plan)[seed]:
                if number in placed:
                    done[self._names[number]] = int(number in results)
            path.parent.mkdir(exist_ok=True)
            path.write_text(json.dumps(known), encoding="utf-8")
            self._say(f"seed {seed}: {len(results)} met, {len(placed)} left")
        for number in placed:
            met = sum(known[str(seed)].get(self._names[number], 0) for seed in seeds)
            self._add(number, SEEDS, "", count, met)
        for number in set(left) - self._switchable:
            found, tried = "", 0
            for message in self._run_with_fresh_import(
                number, detectors.simulate_imported_mutant, seeds
            ):
                running = seeds[min(tried, count - 1)]
                seed, violation = message if isinstance(message, tuple) else (running, message)
                tried += 1
                found = violation and f"seed {seed}: {violation}"
            self._add(number, SEEDS, found, count, tried)
