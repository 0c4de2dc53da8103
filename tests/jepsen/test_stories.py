"""Tests of the Hypothesis state machine that drives a whole simulated cluster."""

import asyncio
import gc
from pathlib import Path

import pytest
from aiohttp import ClientSession

from holdfast.locks.watch import Watch
from holdfast_jepsen.command import main
from holdfast_jepsen.mutation.scoreboard.mutants import BY_NAME
from holdfast_jepsen.stories import search
from holdfast_jepsen.stories.machine import Story, StoryFailed
from holdfast_jepsen.workload import ledger
from holdfast_jepsen.workload.client import Client

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

README = Path(__file__).parents[2] / "jepsen_like" / "README.md"
STORY_LINES_MAX = 12


def run_pasted_test(source):
    names = {}
    exec(source, names)  # noqa: S102 - the harness's own output
    names["test_story"]()


def tell_of_a_stalled_worker():
    state = Story()
    state.start(nodes=3, seed=0)
    state.watch("eve")
    state.acquire("ann", "a")
    state.acquire("bob", "a", wait=5)
    state.pause("ann", 2)
    state.write()
    state.wait(1.5)
    state.pay("eve", order=1)
    state.wait(1)
    seen = state.cluster.world.trace_hash, state.cluster.gateway.ledger_services.writes
    state.teardown()
    return seen


@pytest.mark.release
def test_generated_stories_break_no_guarantee(capsys):
    code = main(["stories", "--seed", "0", "--examples", "30"])
    output = capsys.readouterr().out
    assert code == 0, output
    assert output.endswith("30 of 30 stories have passed\nvalid\n")


@pytest.mark.release
@pytest.mark.parametrize(
    ("mutant", "rule", "violation"),
    [
        ("cut-off-keeps-watches", "partition", "has lacked the event"),
        ("votes-forgotten", "crash", "after a start, knows of None"),
        ("first-send-unchecked", "pay", "without a lookup"),
        ("latest-first", "", "the outcome of an earlier request"),
        ("hopeful-renewals", "acquire", "were both trusted"),
    ],
)
def test_mutant_shrinks_to_a_short_test_that_passes_without_it(capsys, mutant, rule, violation):
    assert main(["stories", "--seed", "0", "--mutant", mutant]) == 1
    output = capsys.readouterr().out
    source, verdict = output[output.index("from holdfast_jepsen") :].split("\ninvalid: ")
    assert source.count("\n    state") <= STORY_LINES_MAX
    assert f"state.{rule}" in source
    assert violation in verdict
    with BY_NAME[mutant].run_options().around(), pytest.raises(StoryFailed) as failure:
        run_pasted_test(source)
    assert str(failure.value) == verdict.strip()
    run_pasted_test(source)


@pytest.mark.release
def test_story_in_the_readme_fails_only_with_its_mutant():
    source = README.read_text().split("```python\n")[1].split("```")[0]
    run_pasted_test(source)
    mutant = BY_NAME["hopeful-renewals"].run_options()
    with mutant.around(), pytest.raises(StoryFailed, match="were both trusted"):
        run_pasted_test(source)


@pytest.mark.release
def test_story_repeats_exactly_and_the_ledger_refuses_its_late_write():
    trace_hash, writes = tell_of_a_stalled_worker()
    assert tell_of_a_stalled_worker() == (trace_hash, writes)
    assert [each.answer for each in writes] == ["ok", "ok", "stale"]


async def hang(*_, **__):
    await asyncio.Event().wait()


@pytest.mark.release
@pytest.mark.parametrize(
    ("owner", "name", "bug", "violation"),
    [
        (ledger, "FencedLedger", ledger.UnfencedLedger, "the ledger took fence 1 of ann"),
        (Client, "hold", hang, "a lock call of ann has not returned"),
        (Watch, "__anext__", hang, "the watch of"),
    ],
)
def test_story_fails_on_a_late_write_a_hung_call_or_a_missing_event(
    monkeypatch, owner, name, bug, violation
):
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(StoryFailed, match=violation):
        tell_of_a_stalled_worker()
    assert gc.isenabled(), "a failed story must undo its changes to the process"


@pytest.mark.release
def test_shrinking_does_not_change_to_another_failure():
    steps = ("state.heal()", "raise ValueError('first')", "raise ValueError('second')")
    lines = ("state = Story()", "pass", *steps, "state.teardown()")
    shrunk = search.shrink(search.Failure(lines, ValueError("first")), None, print)
    assert shrunk.lines[2:-1] == ("raise ValueError('first')",)


def test_finished_story_leaves_no_open_session_that_could_warn_in_a_later_test():
    def find_open_sessions():
        return {it for it in gc.get_objects() if type(it) is ClientSession and not it.closed}

    before = find_open_sessions()
    tell_of_a_stalled_worker()
    assert find_open_sessions() <= before


@pytest.mark.release
def test_search_finds_a_ledger_that_ignores_fences(monkeypatch):
    monkeypatch.setattr(ledger, "FencedLedger", ledger.UnfencedLedger)
    assert "the ledger took fence" in str(search.find_failure(30, 0, None, print).error)


def test_fault_with_an_unknown_target_is_refused():
    state = Story()
    state.start(nodes=3, seed=0)
    with pytest.raises(ValueError, match="'n1' is unknown"):
        state.crash("n1")
