"""Runs a set of mutants against the quick tests and the simulator, skipping work whose results are already recorded."""

from __future__ import annotations

import hashlib
import json
import math
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.mutation import detectors
from holdfast_jepsen.mutation.child_process import MutatedModuleLoader, Task, run_task, run_tasks
from holdfast_jepsen.mutation.reach import RECORDER_GLOBAL, ReachRecorder, instrument
from holdfast_jepsen.mutation.results import SEEDS, TESTS, DetectorResult, ResultLog

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast_jepsen.mutation.operators import Mutation

TEST_BUDGET_SECONDS: Final = 5.0
"""The usual CPU time of all tests for one mutant. A mutant of import-time code has no budget, because its reach is a guess."""


class Campaign:
    """A mutation testing campaign, which runs the quick tests and simulator seeds against mutants and records the results.

    Up to `at_once` processes work at a time. With `is_thorough`, each detector also tries the mutants that the other has killed.
    """

    def __init__(
        self,
        mutants: Mapping[str, Mutation],
        sources: Mapping[str, str],
        book: ResultLog,
        *,
        at_once: int = 1,
        is_thorough: bool = False,
    ) -> None:
        self._names = list(mutants)
        self._changes = dict(enumerate(mutants.values()))
        self._sources, self._results = sources, book
        self._at_once, self._is_thorough = at_once, is_thorough
        self._recorder = ReachRecorder()
        self._instrumented = [
            MutatedModuleLoader(path, tree, {RECORDER_GLOBAL: self._recorder})
            for path, source in sources.items()
            if (tree := instrument(path, source, self._changes))
        ]
        digest = hashlib.blake2b(repr(self._names).encode(), digest_size=8).hexdigest()
        self._reach_path = book.directory / f"reach-{book.source_hash}-{digest}.json"
        self._reach: dict[str, detectors.Reach] = {TESTS: {}, SEEDS: {}}
        if self._reach_path.exists():
            self._reach = json.loads(self._reach_path.read_bytes())

    def run_seeds(self, count: int) -> None:
        """Run those of the first `count` seeds against each pending mutant that it has not survived yet, the cheapest first."""
        pending, tasks = self._find_pending(SEEDS, count), {}
        if pending:
            self._measure_seeds(count)
        by_cost = sorted(self._reach[SEEDS].items(), key=lambda each: each[1])
        for number, before in pending.items():
            if seeds := {
                seed: seconds
                for seed, (seconds, met) in by_cost
                if number in met and before.asked <= int(seed) < count
            }:
                tasks[number] = self._build_task(number, detectors.try_seeds, seeds)
            else:
                self._record(number, SEEDS, count, [], "")
        for number, tried, failure in run_tasks(tasks, self._at_once):
            self._record(number, SEEDS, count, tried, failure)

    def run_tests(self) -> None:
        """Run the quick tests against each pending mutant. A mutant that fails a flaky test stays pending for another round."""
        reach = self._reach[TESTS]
        if not reach and self._find_pending(TESTS, 0):
            self._measure_tests()
        while pending := self._find_pending(TESTS, 0):
            chosen, tasks = {number: self._select_tests(number) for number in pending}, {}
            for number, tests in chosen.items():
                if tests:
                    tasks[number] = self._build_task(number, detectors.try_tests, tests)
                else:
                    self._record(number, TESTS, len(reach), [], "")
            for number, tried, failure in run_tasks(tasks, self._at_once):
                tests = {name: chosen[number][name] for name in tried} or chosen[number]
                if not failure or self._pass_unmutated(tests):
                    self._record(number, TESTS, len(reach), tried, failure)

    def _find_pending(self, detector: str, asked: int) -> dict[int, DetectorResult]:
        """Return the result so far of each survivor that `detector` has not tried, or tried with fewer than `asked` cases."""
        self._results.read()
        pending = {}
        for number, name in enumerate(self._names):
            known = self._results.results_for(name)
            own = known.get(detector, DetectorResult())
            is_found = any(each.found for each in known.values()) and not self._is_thorough
            if not (own.found or is_found) and (detector not in known or own.asked < asked):
                pending[number] = own
        return pending

    def _measure_seeds(self, count: int) -> None:
        tasks = {
            seed: Task(detectors.measure_seed, (self._recorder, seed), self._instrumented)
            for seed in map(str, range(count))
            if seed not in self._reach[SEEDS]
        }
        for seed, entries, failure in run_tasks(tasks, self._at_once):
            if failure:
                raise RuntimeError(f"seed {seed} fails without a mutant: {failure}")
            self._store_reach(SEEDS, dict(entries))
            print(f"seed {seed} meets {len(self._reach[SEEDS][seed][1])} mutants", flush=True)

    def _measure_tests(self) -> None:
        print("running the quick tests once, to see which mutants they meet", flush=True)
        arguments = self._recorder, self._at_once
        task = Task(detectors.measure_tests, arguments, self._instrumented, may_idle=True)
        files, failure = run_task(task)
        if failure:
            raise RuntimeError(f"cannot run the quick tests: {failure}")
        for path, _, failure in files:
            if failure:
                print(f"not using the rest of {path}: {failure}", flush=True)
        self._store_reach(TESTS, dict(each for _, entries, _ in files for each in entries))

    def _store_reach(self, detector: str, reach: detectors.Reach) -> None:
        self._reach[detector].update(reach)
        self._reach_path.parent.mkdir(exist_ok=True)
        self._reach_path.write_text(json.dumps(self._reach), encoding="utf-8")

    def _select_tests(self, number: int) -> dict[str, float]:
        """Select tests that reach the mutant within the time budget, preferring cheap tests that reach few other mutants."""
        chosen, left = {}, math.inf if self._changes[number].name else TEST_BUDGET_SECONDS
        in_order = sorted(self._reach[TESTS].items(), key=lambda each: each[1][0] * len(each[1][1]))
        for name, (seconds, met) in in_order:
            if number in met and left > 0:
                chosen[name] = seconds
                left -= seconds
        return chosen

    def _pass_unmutated(self, tests: dict[str, float]) -> bool:
        """Return whether the tests pass without a mutant. Stop using one that does not: it is flaky, or the machine is busy."""
        tried, failure = run_task(Task(detectors.try_tests, (tests,)))
        if failure and not tried:
            raise RuntimeError(f"cannot run the quick tests: {failure}")
        if failure:
            print(f"not using {tried[-1]}: without a mutant, {failure}", flush=True)
            self._reach[TESTS].pop(tried[-1], None)
        return not failure

    def _build_task(self, number: int, work: Callable[..., str], cases: dict[str, float]) -> Task:
        change = self._changes[number]
        loader = MutatedModuleLoader(change.path, change.apply(self._sources[change.path]))
        return Task(work, (cases,), [loader])

    def _record(
        self, number: int, detector: str, asked: int, tried: list[str], failure: str
    ) -> None:
        name, found = self._names[number], failure and ": ".join([*tried[-1:], failure])
        before = self._results.results_for(name).get(detector, DetectorResult())
        self._results.add(name, detector, DetectorResult(found, asked, before.met + len(tried)))
        print(f"{detector}: {found[:100] or 'nothing finds'} | {name[:200]}", flush=True)
