"""Runs a set of mutants against the quick tests and the simulator, skipping work whose results are already recorded."""

from __future__ import annotations

import hashlib
import json
from collections import defaultdict
from typing import TYPE_CHECKING, Any

from holdfast_jepsen.mutation import child_process, detectors, switches, targets
from holdfast_jepsen.mutation.results import SEEDS, TESTS, Book, Judgement

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast_jepsen.mutation.operators import Change


class Trial:
    """A mutation testing campaign that runs a set of named mutants against the detectors and records the results."""

    def __init__(
        self,
        mutants: Mapping[str, Change],
        sources: Mapping[str, str],
        book: Book,
        say: Callable[[str], None],
    ) -> None:
        self._names = dict(enumerate(mutants, 1))
        self._changes = {number: mutants[name] for number, name in self._names.items()}
        self._sources = sources
        self._book = book
        self._say = say
        self._switches = switches.Switches()
        self._placed: set[int] = set()
        """The mutants that can be switched on at run time. The others need a fresh import."""
        self._program = list(self._programs())
        child_process.load_outside()

    def _programs(self) -> Any:
        used = switches.names_of(self._changes.items())
        by_path: dict[str, dict[int, Change]] = defaultdict(dict)
        for number, each in self._changes.items():
            by_path[each.path][number] = each
        for path, text in self._sources.items():
            words = {number: word for number, word in used.items() if word.search(text)}
            if path in by_path or words:
                tree, placed = switches.with_switches(text, by_path[path], words)
                self._placed |= placed
                yield child_process.Changed(
                    targets.module_of(path),
                    str(targets.ROOT / path),
                    tree,
                    {switches.NAME: self._switches},
                )

    def _left(self, judge: str, asked: int, is_thorough: bool) -> list[int]:
        """Return the mutants that the detector still has to run; with `is_thorough`, also those that the other one killed."""
        self._book.read()
        left = []
        for number, name in self._names.items():
            known = self._book.of(name)
            own = known.get(judge, Judgement())
            is_found = any(each.found for each in known.values()) and not is_thorough
            if not (own.found or is_found) and (judge not in known or own.asked < asked):
                left.append(number)
        return left

    def _add(self, number: int, judge: str, found: str, asked: int, met: int) -> None:
        name = self._names[number]
        self._book.add(name, judge, Judgement(found, asked, met))
        self._say(f"{judge}: {found[:100] or 'nothing finds'} | {name[:200]}")

    def by_tests(self, *, is_thorough: bool) -> None:
        """Run the quick tests against the pending mutants; with `is_thorough`, also against those that a seed killed."""
        left = self._left(TESTS, 0, is_thorough)
        if not left:
            return
        digest = hashlib.blake2b(repr(self._names).encode(), digest_size=8).hexdigest()
        path = self._book.store / f"tests-{self._book.state}-{digest}.json"
        known: detectors.Met = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
        if not known:
            self._say("running the quick tests once, to see which mutants they meet")
        self._switches.awaited = set(self._names)
        placed = [number for number in left if number in self._placed]
        asked = self._switches, placed, known
        for message in child_process.messages_of(
            detectors.ask_tests, *asked, changed=self._program, is_limited=False
        ):
            if isinstance(message, str):
                raise RuntimeError(f"cannot run the quick tests: {message}")  # noqa: TRY004 - the str is an error message
            if isinstance(message, dict):
                known = message
                path.parent.mkdir(exist_ok=True)
                path.write_text(json.dumps(known), encoding="utf-8")
            else:
                number, failed, count = message
                self._add(number, TESTS, failed, len(known), count)
        for number in set(left) - self._placed:
            chosen = [name for name, (_, met) in known.items() if number in met]
            chosen.sort(key=lambda name: known[name][0])
            files = sorted({str(targets.ROOT / name.partition("::")[0]) for name in chosen})
            failed = (
                next(self._anew(number, detectors.try_tests, files, chosen), "") if chosen else ""
            )
            self._add(number, TESTS, failed, len(known), len(chosen))

    def _anew(self, number: int, work: Any, *arguments: Any) -> Any:
        """Run `work` in a child process that imports the mutated source, and return an iterator over its messages."""
        change = self._changes[number]
        text = change.apply(self._sources[change.path])
        path = str(targets.ROOT / change.path)
        changed = [child_process.Changed(targets.module_of(change.path), path, text)]
        return child_process.messages_of(work, *arguments, changed=changed)

    def by_seeds(self, count: int, at_once: int, *, is_thorough: bool) -> None:
        """Run `count` simulator seeds against the pending mutants, in up to `at_once` forks. An interrupted campaign resumes."""
        left = self._left(SEEDS, count, is_thorough)
        seeds = detectors.in_order(range(count))
        path = self._book.store / f"seeds-{self._book.state}.json"
        known: dict[str, dict[str, int]] = (
            json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
        )
        """For each seed, the mutants that survived it, and whether it reached each."""
        placed = {number for number in left if number in self._placed}
        plan = []
        for seed in seeds:
            done = known.get(str(seed), {})
            asked = [number for number in placed if self._names[number] not in done]
            if asked:
                plan.append((seed, asked))
        work = child_process.messages_of(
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
                self._add(number, SEEDS, f"seed {seed} is {results[number]}", count, 1)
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
        for number in set(left) - self._placed:
            found, tried = "", 0
            for message in self._anew(number, detectors.simulate_one, seeds):
                seed, violation = message if isinstance(message, tuple) else ("of them", message)
                tried += 1
                found = violation and f"seed {seed} is {violation}"
            self._add(number, SEEDS, found, count, tried)
