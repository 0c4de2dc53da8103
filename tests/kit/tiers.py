"""A pytest plugin that divides the tests into three tiers, and reports what a run left out and where its time went.

A test that is marked `release` is in the tier `release`, which `.ci/run` runs only with `--all`. Any other test is in the tier
`full` if it needs a fixture of `kit.requirements` or is marked `slow`, and otherwise in the tier `fast`.

The mark `sampled` thins out a matrix. It names the parameters that only vary the setting of a test, such as its store. Of the
marked cases of one test in the tier `full`, a sample stays there, and the others move to the tier `release`. The sample has every
value of each named parameter, and every combination of the other parameters. So each case still runs in some setting, and each
setting runs some case. With `per_file=True`, the marked tests of a file share one sample, so a test that has no other parameters
runs in one setting only.

`--tier` selects one tier. Without it every test runs, so that any printed id can be passed to pytest.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Any, Final

import pytest

from kit.requirements import find_requirements

BUDGET_SECONDS: Final = {"fast": 8.0, "full": 120.0, "release": 120.0}
"""The time of one test, with its fixtures, while all workers share two cores."""
SLOWEST_FILES_LISTED: Final = 25
_PROPERTY: Final = "tier"
_LEFT_OUT: Final = "left_out_by_tier"


def find_tier(item: pytest.Item) -> str:
    """Return the tier of a test."""
    if item.get_closest_marker("release"):
        return "release"
    return "full" if find_requirements(item) or item.get_closest_marker("slow") else "fast"


def list_covered_values(case: pytest.Function) -> set[tuple[str, str]]:
    """Return what a case adds to a sample: the value of each parameter that `sampled` names, and the combination of the others."""
    named = {name for mark in case.iter_markers("sampled") for name in mark.args}
    parameters = case.callspec.params
    others = [value for name, value in parameters.items() if name not in named]
    covered = {(name, repr(value)) for name, value in parameters.items() if name in named}
    return covered | {("the others", repr((case.nodeid.partition("[")[0], others)))}


def list_spare_cases(cases: list[pytest.Function]) -> list[pytest.Function]:
    """Choose a sample of the cases of one test or file, and return the remaining ones.

    Each step takes the case that adds the most values. Among equals it takes the one with the least used values, so that the
    settings share the work.
    """
    spare = {case: list_covered_values(case) for case in cases}
    missing = set().union(*spare.values())
    uses: Counter[tuple[str, str]] = Counter()

    def rank(case: pytest.Function) -> tuple[int, int]:
        return len(spare[case] & missing), -sum(uses[value] for value in spare[case])

    while missing:
        covered = spare.pop(max(spare, key=rank))
        missing -= covered
        uses.update(covered)
    return list(spare)


def move_spare_cases_to_release(items: list[pytest.Item]) -> None:
    """Mark as `release` the cases that the samples of their tests do not need."""
    cases_by_sample: defaultdict[str, list[pytest.Function]] = defaultdict(list)
    for item in items:
        if not isinstance(item, pytest.Function) or not hasattr(item, "callspec"):
            continue
        marks = list(item.iter_markers("sampled"))
        if marks and find_tier(item) == "full":
            is_per_file = any(mark.kwargs.get("per_file") for mark in marks)
            cases_by_sample[item.nodeid.partition("::" if is_per_file else "[")[0]].append(item)
    for cases in cases_by_sample.values():
        for case in list_spare_cases(cases):
            case.add_marker("release")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=list(BUDGET_SECONDS), help="run only the tests of this tier")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(BudgetReporter())
    if config.option.tier:
        config.pluginmanager.register(TierReporter(config))


@pytest.hookimpl(tryfirst=True)  # before `-k` and `-m`, which must not change a sample
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    move_spare_cases_to_release(items)
    selected, deselected = [], []
    for item in items:
        tier = find_tier(item)
        item.user_properties.append((_PROPERTY, tier))
        (selected if config.option.tier in (None, tier) else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


class BudgetReporter:
    """Lists the tests that took longer than their tier allows. They do not fail, because the load of the machine counts too."""

    def __init__(self) -> None:
        self._seconds: Counter[tuple[str, str]] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        # The report of a crashed worker has no properties.
        if tier := dict(report.user_properties).get(_PROPERTY):
            self._seconds[report.nodeid, tier] += report.duration

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        lines = [
            f"{seconds:6.1f} s, {tier} allows {BUDGET_SECONDS[tier]:g}: {test}"
            for (test, tier), seconds in self._seconds.most_common()
            if seconds > BUDGET_SECONDS[tier]
        ]
        if lines:
            terminalreporter.section("over budget: shorten these tests, or mark a computation slow")
            terminalreporter.write_line("\n".join(lines))


class TierReporter:
    """Lists the slowest files of the selected tier, and counts the tests of the other tiers.

    With xdist only the workers collect tests, so they send their counts to the process that prints the summary.
    """

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._seconds_by_file: Counter[str] = Counter()
        self._left_out: Counter[str] = Counter()

    def pytest_deselected(self, items: list[pytest.Item]) -> None:
        tiers = map(find_tier, items)
        self._left_out.update(tier for tier in tiers if tier != self._config.option.tier)

    def pytest_collection_finish(self) -> None:
        if hasattr(self._config, "workeroutput"):
            self._config.workeroutput[_LEFT_OUT] = dict(self._left_out)

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        # Every worker has the same counts, except that a crashed one has no output.
        self._left_out |= Counter(getattr(node, "workeroutput", {}).get(_LEFT_OUT))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds_by_file[report.fspath] += report.duration

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section(f"tier {self._config.option.tier}: the slowest files")
        for file, seconds in self._seconds_by_file.most_common(SLOWEST_FILES_LISTED):
            terminalreporter.write_line(f"{seconds:6.1f} s  {file}")
        for tier, count in sorted(self._left_out.items()):
            terminalreporter.write_line(f"left out: {count} of the tier {tier} (--tier {tier})")
