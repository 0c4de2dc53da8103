"""The two judges of mutants: the quick tests, and seeds of the simulator. Each works in a process in which all mutants are present
(`switches`), and says what it sees as it goes.

Rule: a judge asks only what meets a mutant. The tests are collected once, and each mutant is a fork of the process that has them
loaded. A seed is run once for all mutants: each is a fork of that run at the moment in which it is met, and ends with the first
violation.

`quick`: tests of the folders `TESTS` that are marked neither `slow` nor `cluster`. Those of the harness itself are not among them.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import resource
import signal
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn

from holdfast_jepsen.mutation import targets
from holdfast_jepsen.mutation.forks import Forks
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.workload.catalog import STORM, draw

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from holdfast_jepsen.mutation.switches import Switches
    from holdfast_jepsen.sim.run import Outcome

TESTS: Final = (
    "table",
    "node",
    "raft",
    "client",
    "testing",
    "upgrade",
    "interruption",
)
OPTIONS: Final = (
    "-q", "-p", "no:cacheprovider", "-p", "no:xdist", "--capture=sys", "--timeout=0", "--tb=no",
    f"--rootdir={targets.ROOT}", "-m", "not slow and not cluster", "-W", "ignore",
)  # fmt: skip
"""Without a limit of wall time: on a busy machine it would say nothing of a mutant. `child` and `forks` see what hangs."""
TEST_SECONDS_MAX: Final = 2.0
"""Of processor time. One that takes longer is not quick: it is broken off, and not asked."""
TESTS_SECONDS_MAX: Final = 5.0
"""Of processor time, of all tests for one mutant, as long as they take without it."""
SLACK: Final = (5, 10)
"""A test of so many times its usual time, and seconds more, does not end."""
SEED_SECONDS_MAX: Final = 8
"""Of processor time, for what is left of a run when it meets a mutant. Most take one."""
STORM_SECONDS_MAX: Final = 60

MEASURING_SECONDS_MAX: Final = 3_000

Met = dict[str, tuple[float, list[int]]]
"""By test: its seconds of processor time, and the mutants that it meets."""


# Seeds.


def in_order(seeds: Iterable[int]) -> list[int]:
    """Those that cost several times what others do come last: most mutants are found before."""
    return sorted(seeds, key=_is_storm)


def _is_storm(seed: int) -> bool:
    return draw(Rng(seed, "run"), Rng(seed, "ledgers")).name == STORM


def simulate(
    say: Callable[[tuple[int, dict[int, str]]], None],
    switches: Switches,
    plan: Sequence[tuple[int, Iterable[int]]],
    at_once: int,
) -> None:
    """`plan`: seeds, each with the mutants that are tried there, as long as nothing has found them. Says after each which were met,
    and what gave them away; empty: nothing did."""
    from holdfast_jepsen.sim.checker.raft_invariants import RaftInvariants
    from holdfast_jepsen.sim.run import run

    forks = Forks(at_once)
    _hide_forks()
    remember = RaftInvariants.violated

    def violated(self: RaftInvariants, what: str) -> None:
        if switches.active:
            forks.tell(f"invalid: {what}")
        remember(self, what)

    def on_met(number: int) -> bool:
        if not forks.fork(number, seconds_max):
            return False
        switches.active = number
        switches.awaited.clear()
        return True

    RaftInvariants.violated = violated  # type: ignore[method-assign]
    switches.on_met = on_met
    found: set[int] = set()
    seconds_max = SEED_SECONDS_MAX
    for seed, left in plan:
        switches.awaited = set(left) - found
        seconds_max = STORM_SECONDS_MAX if _is_storm(seed) else SEED_SECONDS_MAX
        outcome = run(seed)
        if switches.active:
            forks.tell(_wrong(outcome))
        told = forks.finish()
        if outcome.verdict != "valid":
            raise RuntimeError(f"seed {seed} without a mutant is {_wrong(outcome)}")
        found |= {number for number, what in told.items() if what}
        say((seed, told))


def _hide_forks() -> None:
    """The client library notices that its process was forked, and gives up what it has. Simulated clients are not: the fork is that
    of their whole world."""
    pid = os.getpid()
    os.getpid = lambda: pid


def simulate_one(say: Callable[[tuple[int, str]], None], seeds: Sequence[int]) -> None:
    """The same for a mutant that was there at the import."""
    from holdfast_jepsen.sim.run import run

    for seed in seeds:
        wrong = _wrong(run(seed))
        say((seed, wrong))
        if wrong:
            return


def _wrong(outcome: Outcome) -> str:
    return "" if outcome.verdict == "valid" else f"{outcome.verdict}: {outcome.reasons[0]}"


# Tests.


def ask_tests(
    say: Callable[[Any], None],
    switches: Switches,
    left: Sequence[int],
    known: Met,
) -> None:
    """Says which tests meet which mutants, as `known` afterwards, if that is empty; then for each mutant that is left: its number,
    the test that fails, or nothing, and how many were asked."""
    import pytest

    with tempfile.TemporaryDirectory(prefix="mutants-") as directory:
        os.environ["PYTEST_DEBUG_TEMPROOT"] = directory
        folders = [str(targets.ROOT / "tests" / each) for each in TESTS]
        pytest.main([*OPTIONS, *folders], plugins=[_Judge(say, switches, left, known, directory)])


def try_tests(say: Callable[[str], None], files: Sequence[str], chosen: Sequence[str]) -> None:
    """The first of the `chosen` tests that fails, if any does, for a mutant that was there at the import."""
    import pytest

    judge = _Chosen(chosen)
    code = pytest.main([*OPTIONS, "-x", *files], plugins=[judge])
    if judge.failed or code not in (0, 5):
        say(judge.failed or f"pytest ends with {code}")


class TooSlow(BaseException):
    """A test that is not quick. Not an Exception: nothing is to survive it."""


class _Reports:
    """Of the test that runs."""

    failed = ""

    def pytest_configure(self) -> None:
        """Every run of a test draws the same examples, and is over as soon as one fails."""
        from hypothesis import HealthCheck, Phase, settings

        phases = (Phase.explicit, Phase.generate)
        settings.register_profile(
            "mutants", derandomize=True, database=None, deadline=None, phases=phases,
            report_multiple_bugs=False, suppress_health_check=list(HealthCheck),
        )  # fmt: skip
        settings.load_profile("mutants")

    def pytest_runtest_logreport(self, report: Any) -> None:
        """A test that fails, or that breaks: on the product as it is it does neither."""
        if report.failed and not self.failed:
            self.failed = report.nodeid


class _Chosen(_Reports):
    def __init__(self, chosen: Sequence[str]) -> None:
        self._order = {name: number for number, name in enumerate(chosen)}

    def pytest_collection_modifyitems(self, items: list[Any]) -> None:
        """Only these, the cheapest first."""
        items[:] = sorted(
            (each for each in items if each.nodeid in self._order),
            key=lambda each: self._order[each.nodeid],
        )

    def pytest_collectreport(self, report: Any) -> None:
        """A file that cannot be imported any more."""
        if report.failed and not self.failed:
            self.failed = f"{report.nodeid} (its import)"


class _Judge(_Reports):
    """All tests are collected; each mutant is a fork in which those run that meet it."""

    def __init__(
        self,
        say: Callable[[Any], None],
        switches: Switches,
        left: Sequence[int],
        known: Met,
        directory: str,
    ) -> None:
        self._say = say
        self._switches = switches
        self._left = left
        self._known = known
        self._directory = Path(directory)
        self._forks = Forks(1)

    def pytest_runtestloop(self, session: Any) -> bool:
        """Instead of running them one after the other."""
        items = {each.nodeid: each for each in session.items}
        if not self._known:
            path = self._directory / "met.json"
            if self._forks.fork(0, MEASURING_SECONDS_MAX):
                try:
                    path.write_text(json.dumps(self._measured(session.items)), encoding="utf-8")
                finally:
                    self._forks.tell("")
            self._forks.finish()
            self._known = json.loads(path.read_text(encoding="utf-8"))
            self._say(self._known)
        for number in self._left:
            chosen = self._chosen(number, items)
            failed = self._failed(number, chosen)
            while failed in items and self._failed(0, [items[failed]]):
                # It fails without the mutant too: the machine is busy, or it is a matter of chance.
                chosen.remove(items[failed])
                failed = self._failed(number, chosen)
            self._say((number, failed, len(chosen)))
        return True

    def _measured(self, items: Sequence[Any]) -> Met:
        """Which mutants each test meets."""
        every = set(self._switches.awaited)
        met: set[int] = set()

        def on_met(number: int) -> bool:
            met.add(number)
            return False

        def give_up(*_: object) -> None:
            self.failed = "it is too slow"
            raise TooSlow

        self._switches.on_met = on_met
        signal.signal(signal.SIGPROF, give_up)
        found = {}
        for item, following in itertools.zip_longest(items, items[1:]):
            self.failed, self._switches.awaited = "", set(every)
            met.clear()
            began = time.process_time()
            signal.setitimer(signal.ITIMER_PROF, TEST_SECONDS_MAX, 0.2)
            with contextlib.suppress(BaseException):  # what is broken off in pytest breaks that
                item.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
            signal.setitimer(signal.ITIMER_PROF, 0)
            if not self.failed:
                found[item.nodeid] = time.process_time() - began, sorted(met)
        return found

    def _chosen(self, number: int, items: dict[str, Any]) -> list[Any]:
        """Those that meet it: first the cheap ones, and those that meet few others and so are about this place."""
        chosen, left = [], TESTS_SECONDS_MAX
        in_order = sorted(self._known.items(), key=lambda each: each[1][0] * len(each[1][1]))
        for name, (seconds, met) in in_order:
            if number in met and name in items and left > 0:
                chosen.append(items[name])
                left -= seconds
        return chosen

    def _failed(self, number: int, chosen: Sequence[Any]) -> str:
        """The first test that fails under it."""
        if not chosen:
            return ""
        if self._forks.fork(number, MEASURING_SECONDS_MAX):
            self._switches.active = number
            self._switches.awaited = set()
            self._run(chosen)
        return self._forks.finish()[number]

    def _run(self, chosen: Sequence[Any]) -> NoReturn:
        try:
            for item, following in itertools.zip_longest(chosen, chosen[1:]):
                usual, _ = self._known[item.nodeid]
                seconds = int(time.process_time() + SLACK[0] * usual + SLACK[1])
                resource.setrlimit(resource.RLIMIT_CPU, (seconds, resource.RLIM_INFINITY))
                item.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
                if self.failed:
                    break
        except BaseException as error:  # noqa: BLE001 - this process has nobody to tell it to
            self.failed = f"pytest breaks: {error!r}"
        self._forks.tell(self.failed)
