"""The two ways to detect (kill) a mutant: running the quick tests, and running simulator seeds.

Both work in a process that contains all mutants behind run-time switches (see `switches`), stream their results to the parent, and
run only the tests or seeds that reach a mutant. Tests are collected once, and the process forks for each mutant. A seed is
simulated once for all mutants: the process forks where a mutant is first reached, and the fork stops at the first violation.

The quick tests are those in `TEST_PATHS` that are in the fast tier, and `SLOW_TEST_FILES`. The harness's tests are excluded.
Only tests can kill mutants in code that is not simulated: TLS, the real disk, the snapshot process and the offline journal reader.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import os
import resource
import signal
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn

from holdfast_jepsen.mutation import targets
from holdfast_jepsen.mutation.forks import ForkPool
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.workload.catalog import RENEW_STORM, draw

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from holdfast_jepsen.mutation.switches import Switches
    from holdfast_jepsen.sim.run import RunResult

TEST_PATHS: Final = (
    "table",
    "coordinator/node",
    "coordinator/raft",
    "client",
    "testing",
    "upgrade",
    "interruption",
    "coordinator/http",
    "coordinator/record_store",
    "conformance",
    "contrib/test_transactions.py",
    "contrib/test_payment_transactions.py",
    "contrib/test_kept_holds.py",
)
SLOW_TEST_FILES: Final = (
    "tests/client/locking/test_admission.py",
    "tests/client/once/test_scheduler.py",
    "tests/client/sessions/test_ownership.py",
)
"""The files outside the fast tier that have the main tests of a target. They must need no server."""
PYTEST_OPTIONS: Final = (
    "-q", "-p", "no:cacheprovider", "-p", "no:xdist", "--capture=sys", "--timeout=0", "--tb=no",
    f"--rootdir={targets.ROOT}", "-W", "ignore",
)  # fmt: skip
"""The pytest options. Wall-clock timeouts are off, as a busy machine would trip them; `child_process` and `forks` detect hangs."""
TEST_SECONDS_MAX: Final = 2.0
"""The CPU time limit of a quick test. A slower test is aborted and not used against mutants."""
TEST_BUDGET_SECONDS: Final = 5.0
"""The CPU time budget of all tests for one mutant, measured on unmutated code."""
HANG_ALLOWANCE: Final = (5, 10)
"""(factor, seconds): a test or seed counts as hung after `factor` times its usual CPU time plus `seconds`.

The usual time is measured on unmutated code. A fixed limit would count every mutant as killed on a slow machine.
"""

MEASURING_SECONDS_MAX: Final = 3_000

ReachByTest = dict[str, tuple[float, list[int]]]
"""For each test id, the test's CPU seconds and the numbers of the mutants that it reaches."""


def _allow_seconds(usual_seconds: float) -> int:
    factor, seconds = HANG_ALLOWANCE
    return math.ceil(factor * usual_seconds + seconds)


# Seeds.


def sort_seeds_by_cost(seeds: Iterable[int]) -> list[int]:
    """Sort the seeds so that the expensive lease renewal storm workloads come last, when most mutants are already killed."""
    return sorted(seeds, key=_is_storm)


def _is_storm(seed: int) -> bool:
    return draw(Rng(seed, "run"), Rng(seed, "ledgers")).name == RENEW_STORM


def simulate(
    say: Callable[[tuple[int, dict[int, str]]], None],
    switches: Switches,
    plan: Sequence[tuple[int, Iterable[int]]],
    at_once: int,
) -> None:
    """Time each seed on unmutated code, then simulate it again and fork the run for every surviving mutant that it reaches.

    Args:
        say: Called after each seed with (seed, the violation of each reached mutant). The violation is empty for a survivor.
        switches: The switches of the mutants in this process.
        plan: The seeds, each with the mutants to try unless an earlier seed has killed them.
        at_once: The maximum number of concurrent forks.

    Raises:
        RuntimeError: A seed is not valid on unmutated code.
    """
    from holdfast_jepsen.sim.checker.raft_invariants import RaftInvariants

    forks = ForkPool(at_once)
    _hide_forks()
    remember = RaftInvariants.report_violation

    def violated(self: RaftInvariants, what: str) -> None:
        if switches.active:
            forks.report_and_exit(f"invalid: {what}")
        remember(self, what)

    def on_met(number: int) -> bool:
        if not forks.fork(number, seconds_max):
            return False
        switches.active = number
        switches.unreached.clear()
        return True

    RaftInvariants.report_violation = violated  # type: ignore[method-assign]
    switches.on_reached = on_met
    found: set[int] = set()
    seconds_max = 0
    for seed, left in plan:
        switches.unreached = set()
        seconds_max = _allow_seconds(_time_unmutated_run(seed))
        switches.unreached = set(left) - found
        outcome = run_without_threads(seed)
        if switches.active:
            forks.report_and_exit(_first_violation(outcome))
        results = forks.finish()
        found |= {number for number, what in results.items() if what}
        say((seed, results))


def _time_unmutated_run(seed: int) -> float:
    """Simulate a seed on unmutated code, and return its CPU seconds. Raise `RuntimeError` if the run is not valid."""
    began = time.process_time()
    if violation := _first_violation(run_without_threads(seed)):
        raise RuntimeError(f"seed {seed} without a mutant is {violation}")
    return time.process_time() - began


def run_without_threads(seed: int) -> RunResult:
    """Simulate a seed and return the result. If the seed's scenario starts threads, which a fork would lose, use no scenario."""
    from holdfast_jepsen.sim import reach
    from holdfast_jepsen.sim.options import RunOptions
    from holdfast_jepsen.sim.run import run

    has_threads = reach.choose_scenario(seed) == reach.clients.THREADS
    return run(seed, run_options=RunOptions(scenario="" if has_threads else None))


def _hide_forks() -> None:
    """Freeze `os.getpid`, so that simulated clients do not detect the fork of the whole simulation and drop their sessions."""
    pid = os.getpid()
    os.getpid = lambda: pid


def simulate_imported_mutant(say: Callable[[tuple[int, str]], None], seeds: Sequence[int]) -> None:
    """Simulate seeds under a mutant applied at import time, reporting (seed, violation) for each until one kills it."""
    for seed in seeds:
        violation = _first_violation(run_without_threads(seed))
        say((seed, violation))
        if violation:
            return


def _first_violation(outcome: RunResult) -> str:
    return "" if outcome.verdict == "valid" else f"{outcome.verdict}: {outcome.reasons[0]}"


# Tests.


def run_quick_tests(
    say: Callable[[Any], None],
    switches: Switches,
    pending: Sequence[int],
    known: ReachByTest,
) -> None:
    """Run the quick tests against each mutant in `pending`, and report the results through `say`.

    If `known` is empty, the first messages are a `Warning` for each test file that cannot be used, and the measured `ReachByTest`.
    Each further message is (mutant number, id of the failed test or "", number of selected tests).

    Raises:
        RuntimeError: pytest could not collect or run the tests.
    """
    import pytest

    with tempfile.TemporaryDirectory(prefix="mutants-") as directory:
        os.environ["PYTEST_DEBUG_TEMPROOT"] = directory
        folders = [str(targets.ROOT / "tests" / each) for each in TEST_PATHS]
        plugin = _ForkingPlugin(say, switches, pending, known, directory)
        if code := pytest.main([*PYTEST_OPTIONS, *folders], plugins=[plugin]):
            raise RuntimeError(plugin.failed or f"pytest ends with {code}")


def run_tests_on_imported_mutant(
    say: Callable[[str], None], files: Sequence[str], chosen: Sequence[str]
) -> None:
    """Run the `chosen` tests under a mutant applied at import time, and report the first failure through `say`."""
    import pytest

    plugin = _SelectionPlugin(chosen)
    code = pytest.main([*PYTEST_OPTIONS, "-x", *files], plugins=[plugin])
    if plugin.failed or code not in (0, 5):
        say(plugin.failed or f"pytest ends with {code}")


class TooSlow(BaseException):
    """Aborts a test that exceeds its CPU time limit. It is a BaseException, so that `except Exception` does not catch it."""


class _FailureRecorder:
    """A pytest plugin that records the id of the first failed test."""

    failed = ""

    def pytest_configure(self) -> None:
        """Make Hypothesis deterministic, and stop it at the first failing example without shrinking."""
        from hypothesis import HealthCheck, Phase, settings

        phases = (Phase.explicit, Phase.generate)
        settings.register_profile(
            "mutants", derandomize=True, database=None, deadline=None, phases=phases,
            report_multiple_bugs=False, suppress_health_check=list(HealthCheck),
        )  # fmt: skip
        settings.load_profile("mutants")

    def pytest_runtest_logreport(self, report: Any) -> None:
        """Record the first test that fails or errors, which no test does on unmutated code."""
        if report.failed and not self.failed:
            self.failed = report.nodeid

    def pytest_collectreport(self, report: Any) -> None:
        """Record a test file that fails to import as a failure."""
        if report.failed and not self.failed:
            self.failed = f"{report.nodeid} (its import)"


class _SelectionPlugin(_FailureRecorder):
    def __init__(self, chosen: Sequence[str]) -> None:
        self._order = {name: number for number, name in enumerate(chosen)}

    def pytest_collection_modifyitems(self, items: list[Any]) -> None:
        """Keep only the chosen tests, in their given order (cheapest first)."""
        items[:] = sorted(
            (each for each in items if each.nodeid in self._order),
            key=lambda each: self._order[each.nodeid],
        )


class _ForkingPlugin(_FailureRecorder):
    """A pytest plugin that collects all tests once, and forks for each mutant to run the tests that reach it."""

    def __init__(
        self,
        say: Callable[[Any], None],
        switches: Switches,
        left: Sequence[int],
        known: ReachByTest,
        directory: str,
    ) -> None:
        self._say = say
        self._switches = switches
        self._left = left
        self._known = known
        self._directory = Path(directory)
        self._forks = ForkPool(1)

    def pytest_runtestloop(self, session: Any) -> bool:
        """Replace pytest's main loop: measure which tests reach which mutants if unknown, then test each pending mutant."""
        if self.failed:
            return True  # a file could not be imported
        items = {
            each.nodeid: each
            for each in session.items
            if ("tier", "fast") in each.user_properties or each.nodeid.startswith(SLOW_TEST_FILES)
        }
        if not self._known:
            for _, of_file in itertools.groupby(items.values(), key=lambda each: each.path):
                self._measure_file(list(of_file))
            self._say(self._known)
        for number in self._left:
            chosen = self._select_tests(number, items)
            failed = self._first_failure(number, chosen)
            while failed in items and self._first_failure(0, [items[failed]]):
                # The test also fails without the mutant: it is flaky, or the machine is busy.
                chosen.remove(items[failed])
                failed = self._first_failure(number, chosen)
            self._say((number, failed, len(chosen)))
        return True

    def _measure_file(self, items: Sequence[Any]) -> None:
        """Measure the tests of one file in a fork, so that an aborted test cannot harm those of other files."""
        path = self._directory / "met.json"
        if self._forks.fork(0, MEASURING_SECONDS_MAX):
            try:
                path.write_text(json.dumps(self._measure_reach(items)), encoding="utf-8")
            except BaseException as error:  # noqa: BLE001 - reported to the parent as the result
                self._forks.report_and_exit(repr(error))
            self._forks.report_and_exit("")
        if failure := self._forks.finish()[0]:
            self._say(Warning(f"not using {items[0].path}: {failure}"))
        else:
            self._known |= json.loads(path.read_text(encoding="utf-8"))

    def _measure_reach(self, items: Sequence[Any]) -> ReachByTest:
        """Run every test on unmutated code. For each that passes in time, return its CPU seconds and the mutants it reaches."""
        every = set(self._switches.unreached)
        met: set[int] = set()

        def on_met(number: int) -> bool:
            met.add(number)
            return False

        def give_up(*_: object) -> None:
            self.failed = "it is too slow"
            raise TooSlow

        self._switches.on_reached = on_met
        signal.signal(signal.SIGPROF, give_up)
        found = {}
        for item, following in itertools.zip_longest(items, items[1:]):
            self.failed, self._switches.unreached = "", set(every)
            met.clear()
            began = time.process_time()
            signal.setitimer(signal.ITIMER_PROF, TEST_SECONDS_MAX, 0.2)
            with contextlib.suppress(BaseException):  # TooSlow may be raised inside pytest itself
                item.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
            signal.setitimer(signal.ITIMER_PROF, 0)
            if not self.failed:
                found[item.nodeid] = time.process_time() - began, sorted(met)
        return found

    def _select_tests(self, number: int, items: dict[str, Any]) -> list[Any]:
        """Select tests that reach the mutant within the time budget, preferring cheap tests that reach few other mutants."""
        chosen, left = [], TEST_BUDGET_SECONDS
        in_order = sorted(self._known.items(), key=lambda each: each[1][0] * len(each[1][1]))
        for name, (seconds, met) in in_order:
            if number in met and name in items and left > 0:
                chosen.append(items[name])
                left -= seconds
        return chosen

    def _first_failure(self, number: int, chosen: Sequence[Any]) -> str:
        """Run the chosen tests in a fork with the mutant active, and return the id of the first failure, or "" if all pass."""
        if not chosen:
            return ""
        if self._forks.fork(number, MEASURING_SECONDS_MAX):
            self._switches.active = number
            self._switches.unreached = set()
            self._run(chosen)
        return self._forks.finish()[number]

    def _run(self, chosen: Sequence[Any]) -> NoReturn:
        try:
            for item, following in itertools.zip_longest(chosen, chosen[1:]):
                usual, _ = self._known[item.nodeid]
                seconds = int(time.process_time()) + _allow_seconds(usual)
                resource.setrlimit(resource.RLIMIT_CPU, (seconds, resource.RLIM_INFINITY))
                item.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
                if self.failed:
                    break
        except BaseException as error:  # noqa: BLE001 - reported to the parent as the result
            self.failed = f"pytest breaks: {error!r}"
        self._forks.report_and_exit(self.failed)
