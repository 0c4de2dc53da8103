"""The two ways to detect (kill) a mutant: running the quick tests, and running simulator seeds.

A *case* is one test or seed. The public functions are the work of a `child_process.Task`. Those that measure run on instrumented
code, and send the entries of a `Reach`. Those that try a mutant send the name of each case before they run it, so that the last
message names the case that has failed, even if the process dies.

The quick tests are those in `TEST_PATHS` that are in the fast tier, and `SLOW_TEST_FILES`. The harness's tests are excluded.
Only tests can kill mutants in code that is not simulated: TLS, the real disk, the snapshot process and the offline journal reader.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import tempfile
import time
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.mutation import targets
from holdfast_jepsen.mutation.child_process import Task, limit_cpu, run_tasks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from pathlib import Path

    from holdfast_jepsen.mutation.reach import ReachRecorder

    Say = Callable[[Any], None]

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
    "transactions/test_transactions.py",
    "transactions/test_payment_transactions.py",
    "transactions/test_kept_holds.py",
    "transactions/test_transaction_locks.py",
)
SLOW_TEST_FILES: Final = (
    "tests/client/locks/acquiring/test_admission.py",
    "tests/client/once/test_scheduler.py",
    "tests/client/locks/sessions/test_ownership.py",
)
"""The files outside the fast tier that have the main tests of a target. They must need no server."""
PYTEST_OPTIONS: Final = (
    "-q", "-p", "no:cacheprovider", "-p", "no:xdist", "--capture=sys", "--timeout=0", "--tb=no",
    f"--rootdir={targets.ROOT}", "-W", "ignore",
)  # fmt: skip
"""The pytest options. Wall-clock timeouts are off, as a busy machine would trip them; `child_process` detects hangs."""
TEST_SECONDS_MAX: Final = 2.0
"""The CPU time limit of a quick test. A slower test is aborted and not used against mutants."""
HANG_ALLOWANCE: Final = (5, 10)
"""(factor, seconds): a test or seed counts as hung after `factor` times its usual CPU time plus `seconds`.

The usual time is measured on unmutated code. A fixed limit would count every mutant as killed on a slow machine.
"""

Reach = dict[str, tuple[float, list[int]]]
"""For each case, its usual CPU seconds and the numbers of the mutants that it reaches."""


def _begin_case(say: Say, name: str, usual_seconds: float) -> None:
    factor, seconds = HANG_ALLOWANCE
    say(name)
    limit_cpu(factor * usual_seconds + seconds)


# Seeds.


def measure_seed(say: Say, recorder: ReachRecorder, seed: str) -> str:
    """Measure a seed, which also reaches the mutants that the import has reached. Return its violation, if any."""
    violation = _simulate(seed)
    say((seed, (time.process_time(), sorted(recorder.reached))))
    return violation


def try_seeds(say: Say, usual_seconds: Mapping[str, float]) -> str:
    """Simulate the given seeds in order, and return the first violation."""
    for seed, seconds in usual_seconds.items():
        _begin_case(say, f"seed {seed}", seconds)
        if violation := _simulate(seed):
            return violation
    return ""


def _simulate(seed: str) -> str:
    from holdfast_jepsen.sim.run import run  # the child must import the changed product

    outcome = run(int(seed))
    return "" if outcome.verdict == "valid" else f"{outcome.verdict}: {outcome.reasons[0]}"


# Tests.


def measure_tests(say: Say, recorder: ReachRecorder, at_once: int) -> str:
    """Measure the quick tests, and send (path, entries, failure) for each file.

    Each file has its own process, so that an aborted test cannot harm those of other files.
    """

    def measure_files(runner: _TestRunner, items: Sequence[Any]) -> None:
        quick = [
            each
            for each in items
            if ("tier", "fast") in each.user_properties or each.nodeid.startswith(SLOW_TEST_FILES)
        ]
        files = itertools.groupby(sorted(quick, key=attrgetter("path")), attrgetter("path"))
        tasks = {
            path: Task(runner.measure, (recorder, list(of_file)), changed=None)
            for path, of_file in files
        }
        for result in run_tasks(tasks, at_once):
            say(result)

    return _TestRunner(measure_files).run(targets.ROOT / "tests" / each for each in TEST_PATHS)


def try_tests(say: Say, usual_seconds: Mapping[str, float]) -> str:
    """Run the given tests in order, and return the first failure."""

    def run_in_order(runner: _TestRunner, items: Sequence[Any]) -> None:
        by_name = {each.nodeid: each for each in items}
        chosen = [by_name[name] for name in usual_seconds if name in by_name]
        for item, following in itertools.zip_longest(chosen, chosen[1:]):
            _begin_case(say, item.nodeid, usual_seconds[item.nodeid])
            item.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
            if runner.failure:
                break

    files = {targets.ROOT / name.partition("::")[0] for name in usual_seconds}
    return _TestRunner(run_in_order).run(sorted(files))


class TooSlow(BaseException):
    """Aborts a test that exceeds its CPU time limit. It is a BaseException, so that `except Exception` does not catch it."""


class _TestRunner:
    """A pytest plugin that passes the collected tests to `loop` instead of running them, and records failures."""

    def __init__(self, loop: Callable[[_TestRunner, Sequence[Any]], None]) -> None:
        self.failure = ""
        self._loop = loop

    def run(self, paths: Iterable[Path]) -> str:
        """Run pytest on the paths, and return the failure, if any."""
        import pytest

        with tempfile.TemporaryDirectory(prefix="mutants-", ignore_cleanup_errors=True) as root:
            os.environ["PYTEST_DEBUG_TEMPROOT"] = root
            code = pytest.main([*PYTEST_OPTIONS, *map(str, paths)], plugins=[self])
        return self.failure or (f"pytest ends with {code}" if code else "")

    def pytest_configure(self) -> None:
        """Make Hypothesis deterministic, and stop it at the first failing example without shrinking."""
        from hypothesis import HealthCheck, Phase, settings

        phases = (Phase.explicit, Phase.generate)
        settings.register_profile(
            "mutants", derandomize=True, database=None, deadline=None, phases=phases,
            report_multiple_bugs=False, suppress_health_check=list(HealthCheck),
        )  # fmt: skip
        settings.load_profile("mutants")

    def pytest_collectreport(self, report: Any) -> None:
        """Record a test file that fails to import."""
        if report.failed:
            self.failure = f"{report.nodeid} cannot be imported"

    def pytest_runtestloop(self, session: Any) -> bool:
        """Replace pytest's main loop."""
        if not self.failure:
            self._loop(self, session.items)
        return True

    def pytest_runtest_logreport(self, report: Any) -> None:
        """Record a test that fails or errors."""
        if report.failed:
            self.failure = "it fails"

    def measure(self, say: Say, recorder: ReachRecorder, items: Sequence[Any]) -> str:
        """Run the tests, and send an entry of `Reach` for each that passes in time."""

        def give_up(*_: object) -> None:
            self.failure = "it is too slow"
            raise TooSlow

        signal.signal(signal.SIGPROF, give_up)
        for item, following in itertools.zip_longest(items, items[1:]):
            self.failure = ""
            recorder.reached.clear()
            began = time.process_time()
            signal.setitimer(signal.ITIMER_PROF, TEST_SECONDS_MAX, 0.2)
            with contextlib.suppress(BaseException):  # TooSlow may be raised inside pytest itself
                item.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
            signal.setitimer(signal.ITIMER_PROF, 0)
            if not self.failure:
                say((item.nodeid, (time.process_time() - began, sorted(recorder.reached))))
        return ""
