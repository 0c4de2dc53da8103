"""Tests of the mutation testing tool: which mutants it generates, and how it runs and scores them."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from holdfast_jepsen.cli import mutants as command
from holdfast_jepsen.mutation import child_process, detectors, targets
from holdfast_jepsen.mutation.campaign import Campaign
from holdfast_jepsen.mutation.forks import ForkPool
from holdfast_jepsen.mutation.operators import compiles, find_mutations
from holdfast_jepsen.mutation.results import SEEDS, TESTS, DetectorResult, MutantResult, ResultLog
from holdfast_jepsen.mutation.switches import SWITCHES_GLOBAL, Switches, instrument

LIMITS = "client/holdfast/table/limits/definitions.py"
FORKS = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")


def texts(source: str) -> set[str]:
    """Return the mutated line of each mutation of `source`."""
    return {each.before_and_after(source)[1] for each in find_mutations("a.py", source)}


def test_mutator_changes_comparisons_constants_operators_and_statements() -> None:
    source = "def f(a, b):\n    if a < b + 1:\n        a.go()\n"
    assert {
        "if (a <= b + 1):",
        "if True:",
        "if a < (b - 1):",
        "if a < b + (2):",
        "pass",
    } <= texts(source)
    swapped = "def f(a):\n    a.go()\n    a.x = 1\n"
    assert "a.x = 1 a.go()" in texts(swapped)


@pytest.mark.parametrize(
    "line",
    [
        '"""Up to 3 < 4."""',
        'raise ValueError(f"{a + 1}")',
        "assert a < 1",
        'log.info("x", a=a + 1)',
    ],
)
def test_mutator_skips_strings_logging_and_assertions(line: str) -> None:
    assert texts(f"def f(a):\n    {line}\n") == set()


def test_mutator_does_not_swap_side_effect_free_assignments() -> None:
    source = """
class C:
    def f(self, a):
        self.one = a
        self.two = [a, None]
        self.{} = {}
    def three(self): ...
"""

    def swaps(name: str, value: str) -> int:
        found = find_mutations("a.py", source.format(name, value))
        return sum(each.kind == "order" for each in found)

    assert swaps("four", "a") == 0
    assert swaps("three", "a") == 1
    assert swaps("four", "a()") == 1
    assert swaps("four", "self.two") == 1
    assert swaps("two", "a") == 1


def test_mutator_changes_a_returned_minus_one_only_to_zero_but_shifts_an_index_both_ways() -> None:
    """The mutation testing tool must not change `return -1` to `return -2`, which callers would treat the same.

    It must change an index of -1 in both directions, because each index selects a different element.
    """
    assert texts("def f():\n    return -1\n") == {"return (0)"}
    assert texts("def f(a):\n    return a[-1]\n") == {"return a[-(2)]", "return a[-(0)]"}


def test_mutator_skips_large_named_constants() -> None:
    assert texts("ENTRIES_MAX = 64\n") == set()
    assert texts("FIRST = 1\n") == {"FIRST = (2)", "FIRST = (0)"}


def test_every_mutation_changes_the_source_and_over_90_percent_compile() -> None:
    path = "client/holdfast/table/rules/repeats.py"
    source = targets.read_sources()[path]
    changes = find_mutations(path, source)
    assert len(changes) > 50
    changed = [each.apply(source) for each in changes]
    assert source not in changed
    assert sum(map(compiles, changed)) > 0.9 * len(changed)


SOURCE = """
def f(a, b, into):
    "What it does."
    if a < b:
        into.append(a)
        into.sort()
    return FIRST
"""


def f_with(switches: Switches, *wanted: str) -> tuple[Any, dict[str, int]]:
    """Return the function of `SOURCE` instrumented with the wanted mutants, and the number of each mutant."""
    offered = {each.before_and_after(SOURCE)[1]: each for each in find_mutations("a.py", SOURCE)}
    changes = {number: offered[after] for number, after in enumerate(wanted, 1)}
    used = {9: re.compile(r"\bFIRST\b")}
    tree, placed = instrument(SOURCE, changes, used)
    assert placed == set(changes)
    known: dict[str, Any] = {SWITCHES_GLOBAL: switches, "FIRST": 1}
    exec(compile(tree, "a.py", "exec"), known)  # noqa: S102 - what the test is about
    return known["f"], {after: number for number, after in enumerate(wanted, 1)}


def test_mutant_counts_as_reached_only_once_execution_could_differ_from_the_original() -> None:
    """In mutation testing, a code change counts as reached only once it could have altered the program's behaviour.

    A changed comparison is reached when its result differs, a changed statement when it runs, and a changed constant when
    it is used.
    """
    switches, met = Switches(), []
    switches.on_reached = lambda number: met.append(number) is not None
    f, numbers = f_with(switches, "if (a <= b):", "pass", "into.sort() into.append(a)")
    switches.unreached = {1, 2, 3, 9}
    f(0, 5, [])
    assert sorted(met) == [numbers["pass"], numbers["into.sort() into.append(a)"], 9]
    assert f(5, 5, []) == 1
    assert met[-1] == numbers["if (a <= b):"]


def test_only_activated_mutant_changes_behavior() -> None:
    switches = Switches()
    f, _ = f_with(switches, "if (a >= b):", "into.sort() into.append(a)")
    found = {}
    for switches.active in (0, 1, 2):
        found[switches.active] = [5, 4]
        f(1, 2, found[switches.active])
    assert found == {0: [1, 4, 5], 1: [5, 4], 2: [4, 5, 1]}


@pytest.mark.slow
def test_code_instrumented_for_mutation_gives_the_same_trace_when_no_mutant_is_active() -> None:
    chosen = dict(command._sample(targets.read_sources(), 60, 1))
    trial = Campaign(chosen, targets.read_sources(), ResultLog(Path("nowhere"), ""), print)
    assert len(trial._switchable) > 50
    program = trial._program
    [changed], [as_ever] = (
        list(child_process.run_in_child(traces, changed=each)) for each in (program, ())
    )
    assert changed == as_ever


def traces(say: Callable[[str], None]) -> None:
    """Report the trace hash of a short simulated run. This function runs in the child process."""
    from holdfast_jepsen.sim.run import run

    say(run(10, fault_seconds=2).trace_hash)


def what_it_sees(say: Callable[[int], None]) -> None:
    """Report the value of `INCARNATION_BITS`. This function runs in the child process."""
    from holdfast.table.limits import definitions

    say(definitions.INCARNATION_BITS)


def breaks(say: Callable[[int], None]) -> None:
    del say
    raise OSError("no")


@pytest.mark.slow
@FORKS
def test_mutant_is_isolated_in_child_process() -> None:
    source = targets.read_sources()[LIMITS]
    text = source.replace("INCARNATION_BITS: Final = 40", "INCARNATION_BITS: Final = 39")
    assert text != source
    changed = child_process.MutatedModuleLoader(
        targets.module_of(LIMITS), str(targets.ROOT / LIMITS), text
    )
    assert list(child_process.run_in_child(what_it_sees, changed=[changed])) == [39]
    assert list(child_process.run_in_child(what_it_sees)) == [40]


@pytest.mark.slow
@FORKS
def test_unit_tests_in_the_child_process_import_the_mutated_module_and_fail() -> None:
    """During mutation testing, unit tests must import the mutated code, not Holdfast's original files.

    Holdfast contains a pytest plugin, so by default pytest would load the whole package from disk with its own importer.
    """
    path, test = (
        "client/holdfast/table/containers/swept_heap.py",
        "tests/table/containers/test_swept_heap.py",
    )
    name = f"{test}::test_each_sweep_examines_a_bounded_number_of_items"
    source = targets.read_sources()[path]
    text = source.replace("heappush(self.items, item)", "raise OSError", 1)
    assert text != source
    changed = child_process.MutatedModuleLoader(
        targets.module_of(path), str(targets.ROOT / path), text
    )
    asked = [str(targets.ROOT / test)], [name]
    assert list(
        child_process.run_in_child(
            detectors.run_tests_on_imported_mutant, *asked, changed=[changed]
        )
    ) == [name]


@FORKS
def test_crashing_mutant_reports_its_exception() -> None:
    assert list(child_process.run_in_child(breaks)) == ["it breaks: OSError('no')"]


@FORKS
def test_fork_that_ends_without_a_result_reports_how_it_ended() -> None:
    forks = ForkPool(1)
    if forks.fork(1, 60):
        os.kill(os.getpid(), signal.SIGKILL)
    if forks.fork(2, 60):
        os._exit(3)
    killed, exited = forks.finish().values()
    assert killed.startswith("its process died of signal 9 (")
    assert exited == "its process exited with status 3"
    assert "CPU time limit" in child_process.describe_death(-signal.SIGXCPU)


@pytest.mark.slow
@FORKS
def test_simulation_detects_a_harmful_mutant_and_passes_an_equivalent_mutant(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(detectors, "sort_seeds_by_cost", lambda _: [1])  # a short run
    wanted = {
        "if occupant is not None and (can_share_or_recover_key(occupant, terms)):": "client/holdfast/table/table.py",
        "_checkpoints_of(checkpoints, keys) if True else (),": "client/holdfast/table/table.py",
    }
    mutants = {}
    for after, path in wanted.items():
        source = targets.read_sources()[path]
        change = next(
            c for c in find_mutations(path, source) if c.before_and_after(source)[1] == after
        )
        mutants[after] = change
    book = ResultLog(tmp_path, "now")
    Campaign(mutants, targets.read_sources(), book, print).run_seeds(1, 1, is_thorough=False)
    grants_twice, harmless = (book.results_for(name)[SEEDS] for name in mutants)
    assert grants_twice.found.startswith("seed 1: invalid")
    assert harmless == DetectorResult("", 1, 1)


def result(path: str, **found: str) -> MutantResult:
    judged = {judge: DetectorResult(found.get(judge, "")) for judge in (TESTS, SEEDS)}
    return MutantResult(path, path, 1, "1", "2", targets.SEVERITY.get(path, 0), judged)


def test_mutation_report_sorts_survivors_by_risk_and_omits_equivalent_mutants_from_the_score() -> (
    None
):
    views, table, same = (f"client/holdfast/table/{name}.py" for name in ("views", "table", "same"))
    results = [result(views), result(table), result(same), result("found", tests="a test")]
    lines = command.format_score(results, {(same, "1"): {"*": "why"}})
    assert lines[0] == "2 survived:"
    assert [line.split()[1] for line in lines[1:3]] == [f"{table}:1", f"{views}:1"]
    assert lines[3].startswith("3 mutants, and 1 that make no difference")
    assert lines[4] == "found: 1 of 3 (33.3 %)"


def test_listed_equivalent_mutants_match_source_and_have_reasons() -> None:
    """Each code mutation that is listed as harmless must give a reason and refer to source text that still exists.

    This forces a new review of the mutation whenever that source text changes.
    """
    sources = targets.read_sources()
    for (path, before), reasons in command._load_equivalents(command.EQUIVALENTS).items():
        lines = " ".join(sources[path].split())
        assert before in lines, f"{path}: {before}"
        assert all(reasons.values())


def test_every_file_that_the_mutation_targets_name_exists() -> None:
    named = {
        *targets.FILES,
        *targets.EXCLUDED_FILES,
        *targets.NOT_SIMULATED_FILES,
        *targets.SEVERITY,
    }
    assert [each for each in named if not (targets.ROOT / each).is_file()] == []
