"""Tests of the mutation testing tool: which mutants it generates, and how it runs and scores them."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from holdfast_jepsen.cli import mutants as command
from holdfast_jepsen.command import main
from holdfast_jepsen.mutation import child_process, detectors, targets
from holdfast_jepsen.mutation.campaign import Campaign
from holdfast_jepsen.mutation.child_process import MutatedModuleLoader, Task, run_task, run_tasks
from holdfast_jepsen.mutation.operators import compiles, find_mutations
from holdfast_jepsen.mutation.reach import RECORDER_GLOBAL, ReachRecorder, instrument
from holdfast_jepsen.mutation.results import SEEDS, TESTS, DetectorResult, MutantResult, ResultLog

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
FIRST = 1
def f(a, b, into):
    "What it does."
    if a < b:
        into.append(a)
        into.sort()
    return FIRST
"""


def test_mutant_counts_as_reached_only_once_execution_could_differ_from_the_original() -> None:
    """In mutation testing, a code change counts as reached only once it could have altered the program's behaviour.

    A changed comparison is reached when its result differs, a changed statement when it runs, and a changed constant when
    it is used.
    """
    offered = {each.before_and_after(SOURCE)[1]: each for each in find_mutations("a.py", SOURCE)}
    wanted = "FIRST = (2)", "if (a <= b):", "pass", "into.sort() into.append(a)"
    tree = instrument("a.py", SOURCE, dict(enumerate(offered[each] for each in wanted)))
    assert tree is not None
    recorder = ReachRecorder()
    known: dict[str, Any] = {RECORDER_GLOBAL: recorder}
    exec(compile(tree, "a.py", "exec"), known)  # noqa: S102 - what the test is about
    assert recorder.reached == {0}
    for a, expected in ((6, {0}), (5, {0, 1}), (4, {0, 2, 3})):
        recorder.reached.clear()
        assert known["f"](a, 5, []) == 1
        assert recorder.reached == expected


@pytest.mark.release
def test_code_instrumented_for_mutation_gives_the_same_trace() -> None:
    sources = targets.read_sources()
    chosen = dict(command._sample(command._list_candidates(sources, "", None), sources, 60, 1))
    program = Campaign(chosen, sources, ResultLog(Path("nowhere"), ""))._instrumented
    assert len(program) > 30
    [as_ever], _ = run_task(Task(traces))
    assert run_task(Task(traces, changed=program)) == ([as_ever], "")


def traces(say: Callable[[str], None]) -> str:
    """Report the trace hash of a short simulated run. This function runs in the child process."""
    from holdfast_jepsen.sim.run import run

    say(run(10, fault_seconds=2).trace_hash)
    return ""


def what_it_sees(say: Callable[[int], None]) -> str:
    """Report the value of `INCARNATION_BITS`. This function runs in the child process."""
    from holdfast.table.limits import definitions

    say(definitions.INCARNATION_BITS)
    return ""


@pytest.mark.release
@FORKS
def test_mutant_is_isolated_in_child_process() -> None:
    source = targets.read_sources()[LIMITS]
    text = source.replace("INCARNATION_BITS: Final = 40", "INCARNATION_BITS: Final = 39")
    assert text != source
    assert run_task(Task(what_it_sees, changed=[MutatedModuleLoader(LIMITS, text)])) == ([39], "")
    assert run_task(Task(what_it_sees)) == ([40], "")


@pytest.mark.release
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
    task = Task(detectors.try_tests, ({name: 1.0},), [MutatedModuleLoader(path, text)])
    assert run_task(task) == ([name], "it fails")


@FORKS
def test_child_that_ends_without_a_result_reports_its_messages_and_how_it_ended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def work(say: Callable[[str], None], end: Callable[[], str]) -> str:
        say("begun")
        return end()

    monkeypatch.setattr(child_process, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(child_process, "IDLE_SECONDS_MAX", 0.05)
    ends = {
        "it breaks: OSError('no')": Mock(side_effect=OSError("no")),
        "its process died of signal 9 (": lambda: signal.raise_signal(signal.SIGKILL),
        "its process exited with status 3": lambda: os._exit(3),
        "it waits without end": lambda: threading.Event().wait(60),
    }
    tasks = {how: Task(work, (end,), may_idle="waits" not in how) for how, end in ends.items()}
    results = {how: (said, failure[: len(how)]) for how, said, failure in run_tasks(tasks, 2)}
    assert results == {how: (["begun"], how) for how in ends}
    assert "CPU time limit" in child_process.describe_death(-signal.SIGXCPU)


@pytest.mark.release
@FORKS
def test_simulation_detects_a_harmful_mutant_and_passes_an_equivalent_mutant(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    simulate = detectors._simulate
    monkeypatch.setattr(detectors, "_simulate", lambda _: simulate("1"))  # a short run
    wanted = {
        "if occupant is not None and (can_share_or_recover_key(state, occupant, terms)):": "client/holdfast/table/table.py",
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
    Campaign(mutants, targets.read_sources(), book).run_seeds(1)
    grants_twice, harmless = (book.results_for(name)[SEEDS] for name in mutants)
    assert grants_twice.found.startswith("seed 0: invalid")
    assert harmless == DetectorResult("", 1, 1)


def result(path: str, **found: str) -> MutantResult:
    judged = {judge: DetectorResult(found.get(judge, "")) for judge in (TESTS, SEEDS)}
    return MutantResult(path, path, 1, "1", "2", targets.SEVERITY.get(path, 0), judged)


def test_mutation_report_sorts_survivors_by_risk() -> None:
    views, table = f"{targets.TABLE}/queries/views.py", f"{targets.TABLE}/table.py"
    lines = command.format_score([result(views), result(table), result("found", tests="a test")], 1)
    assert lines[0] == "2 survived:"
    assert [line.split()[1] for line in lines[1:3]] == [f"{table}:1", f"{views}:1"]
    assert lines[3].startswith("3 mutants, and 1 that make no difference")
    assert lines[4] == "found: 1 of 3 (33.3 %)"


@pytest.mark.slow
def test_each_listed_equivalent_is_exactly_one_mutant_and_has_a_reason() -> None:
    """A reason holds for one place, so an entry must not also excuse an equal line elsewhere in the file."""
    sources, equivalents = targets.read_sources(), command._load_equivalents()
    mutants = Counter(
        (path, *change.before_and_after(sources[path]))
        for path in {path for path, _, _ in equivalents}
        for change in find_mutations(path, sources[path])
    )
    assert [each for each, why in equivalents.items() if mutants[each] != 1 or not why] == []


def test_every_file_that_the_mutation_targets_name_exists() -> None:
    named = {
        *(each.partition("*")[0] for patterns in targets.AREAS.values() for each in patterns),
        *targets.EXCLUDED_FILES,
        *targets.NOT_SIMULATED_FILES,
        *targets.SEVERITY,
        *detectors.SLOW_TEST_FILES,
        *(f"tests/{each}" for each in detectors.TEST_PATHS),
    }
    assert [each for each in named if not (targets.ROOT / each).exists()] == []


RULE = "def f(a):\n    b = a + a\n    c = b * b\n    return (\n        b\n        - c\n    )\n"


def git(*arguments: str) -> None:
    options = ["-c", "user.name=Test", "-c", "user.email=test@example.invalid"]
    subprocess.run(["git", *options, *arguments], cwd=targets.ROOT, check=True, timeout=60)  # noqa: S603, S607


@pytest.fixture
def rule(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Make a new repository the source tree, and return its only target, which is committed with the tag `v1`."""
    for name in [each for each in os.environ if each.startswith("GIT_")]:
        monkeypatch.delenv(name)  # in a hook, they would name the real repository
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    monkeypatch.setattr(targets, "ROOT", tmp_path)
    monkeypatch.setattr(command, "RESULTS_DIRECTORY", tmp_path / ".mutants")
    (tmp_path / "tests").mkdir()
    path = tmp_path / targets.TABLE / "rule.py"
    path.parent.mkdir(parents=True)
    path.write_text(RULE, encoding="utf-8")
    for arguments in ("init -q", "add .", "commit -qm first", "tag v1"):
        git(*arguments.split())
    return path


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("b * b", "b * a", ["(b // a)"]),
        ("    c =", "    d = a | b\n    e = a & d\n    c =", ["(a & b)", "(a | d)"]),
        ("- c", "- a", ["(b + a)"]),
    ],
    ids=["changed line", "added lines", "last line of an expression"],
)
def test_since_draws_only_from_changed_lines_also_after_a_move_and_a_commit(
    rule: Path, old: str, new: str, expected: list[str]
) -> None:
    def draw() -> list[str]:
        return [each.text for each in command._list_candidates(targets.read_sources(), "", "v1")]

    rule.write_text(RULE.replace(old, new), encoding="utf-8")
    assert draw() == expected
    git("mv", str(rule), str(rule.with_name("moved.py")))
    git("commit", "-qam", "second")
    assert draw() == expected


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--since=v2", "--since 'v2' must name a commit or tag"),
        ("--since=", "--since '' must name a commit or tag"),
        ("--since=--cached", "--since '--cached' must name a commit or tag"),
        ("--since=v1", "no line to mutate has changed since v1"),
        ("--only=nowhere", "--only 'nowhere' matches no code"),
    ],
)
def test_campaign_with_nothing_to_draw_from_says_why_and_exits_2(
    rule: Path, option: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    rule.write_text("# A comment.\n" + RULE.replace("    c = b * b\n", ""), encoding="utf-8")
    assert main(["mutants", option]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.usefixtures("rule")
def test_interrupted_campaign_does_not_pass_and_counts_equivalent_mutants_apart(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    equivalent = f"{targets.TABLE}/rule.py", "c = b * b", "c = (b // b)"
    monkeypatch.setattr(command, "_load_equivalents", lambda: {equivalent: "a reason"})
    monkeypatch.setattr(Campaign, "run_seeds", Mock(side_effect=KeyboardInterrupt))
    assert main(["mutants"]) == 2
    assert "0 mutants, and 1 that make no difference" in capsys.readouterr().out


@pytest.mark.release
@FORKS
def test_broken_test_is_reported_and_kills_no_mutant(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    path, source = "client/sample_rule.py", "def f():\n    return 1\n"
    header = "import os\nfrom sample_rule import f\ndef test(): "
    files = {
        "sample_rule.py": source,
        "test_bad.py": header + "os._exit(3)",
        "test_flaky.py": header + "f(); os.mkdir(__file__ + '.ran')",
        "test_good.py": header + "assert f() > 0",
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text, encoding="utf-8")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setattr(targets, "ROOT", tmp_path)
    monkeypatch.setattr(detectors, "PYTEST_OPTIONS", (f"--rootdir={tmp_path}",))
    monkeypatch.setattr(detectors, "TEST_PATHS", (tmp_path,))
    monkeypatch.setattr(detectors, "SLOW_TEST_FILES", tuple(files))
    mutants = {each.text: each for each in find_mutations(path, source)}
    book = ResultLog(tmp_path, "now")
    Campaign(mutants, {path: source}, book).run_tests()
    found = {name: book.results_for(name)[TESTS].found for name in mutants}
    assert found == {"(0)": "test_good.py::test: it fails", "(2)": ""}
    output = capsys.readouterr().out
    assert "test_bad.py: its process exited with status 3" in output
    assert "not using test_flaky.py::test" in output

    (tmp_path / "test_bad.py").write_text("raise OSError", encoding="utf-8")
    with pytest.raises(RuntimeError, match=r"test_bad\.py cannot be imported"):
        Campaign(mutants, {path: source}, ResultLog(tmp_path, "later")).run_tests()
