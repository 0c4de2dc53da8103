"""Tests of the demo's progress counters and terminal display."""

from __future__ import annotations

import io

from rich.console import Console

from holdfast_demo.messages.message_file import Message
from holdfast_demo.output.display import ProgressDisplay, render
from holdfast_demo.state import DemoState, FrozenWorker, GrantGapTracker, NodeRow, WorkerRow

ONE = Message("p-1", "1", "collect", 500, "EUR")


def a_good_scene(messages: int) -> DemoState:
    frozen = FrozenWorker("w1", 1, ONE.order, ONE.lock_key, overtaken_by="w2", late_write="stale")
    return DemoState(
        {"n1": NodeRow("leader", 1, 10)},
        {f"w{number}": WorkerRow() for number in range(1, 15)},
        messages,
        stale_writes=1,
        acknowledged=messages,
        leader_killed="n1",
        leader_back=True,
        frozen=frozen,
    )


def test_demo_event_log_fits_small_terminal() -> None:
    scene = a_good_scene(322)
    scene.nodes = {f"n{number}": NodeRow("no answer", 2, 1000) for number in range(1, 4)}
    scene.workers = {
        f"w{number}": WorkerRow("working", "collect pay-0057", 10) for number in range(1, 9)
    }
    address = "see its lock: http://127.0.0.1:26463/ui/#/lock/payments%2Fpay-0057%2Fcollect"
    for line in [*["w5: woken up (SIGCONT), in the middle of its write"] * 7, address]:
        scene.log_event(line)
    terminal = Console(width=80, height=24, file=io.StringIO())
    terminal.print(render(scene))
    lines = terminal.file.getvalue().splitlines()  # type: ignore[attr-defined]
    assert len(lines) <= 24
    assert sum("collect pay-0057" in line for line in lines) == 8
    assert address in lines[-2]


def test_longest_gap_between_lock_grants_excludes_the_time_before_the_first_grant() -> None:
    """The demo reports the longest time without a lock grant, to show how long the cluster was unavailable.

    The time before the first grant must not count, because the workers are still starting then.
    """
    gaps = GrantGapTracker()
    gaps.set_work_pending(True, 0.0)
    gaps.record_grant(10.0)
    gaps.record_grant(10.5)
    gaps.record_grant(12.0)
    gaps.record_grant(12.1)
    assert gaps.longest_seconds == 1.5


def test_time_without_pending_work_does_not_count_as_a_gap_between_lock_grants() -> None:
    gaps = GrantGapTracker()
    gaps.record_grant(0.0)
    gaps.set_work_pending(False, 1.0)
    gaps.record_grant(50.0)
    gaps.set_work_pending(True, 60.0)
    gaps.record_grant(62.0)
    assert gaps.longest_seconds == 2.0


def test_progress_display_writes_plain_lines_when_output_is_not_a_terminal() -> None:
    out = io.StringIO()
    view = ProgressDisplay(Console(file=out, width=40))
    scene = a_good_scene(1)
    with view:
        scene.log_event(
            "w1: something about [bold]p-1[/bold], longer than the forty columns of this console"
        )
        view.update(scene)
        view.update(scene)
    assert (
        out.getvalue().count("[bold]p-1[/bold], longer than the forty columns of this console\n")
        == 1
    )


def test_progress_display_draws_tables_on_a_terminal() -> None:
    out = io.StringIO()
    scene = a_good_scene(1)
    scene.workers["w14"].state = "frozen"
    scene.log_event("w14: FROZEN")
    with ProgressDisplay(Console(file=out, force_terminal=True, width=120, height=50)) as view:
        view.update(scene)
    shown = out.getvalue()
    for text in (
        "n1",
        "leader",
        "w14",
        "frozen",
        "and 6 more",
        "w14: FROZEN",
        "1/1 messages settled",
    ):
        assert text in shown


def test_progress_display_writes_nothing_in_quiet_mode() -> None:
    """`holdfast demo --json` must show no progress, so that its standard output contains only the JSON result."""
    out = io.StringIO()
    with ProgressDisplay(Console(file=out), quiet=True) as view:
        view.print_line("x")
        view.update(a_good_scene(1))
    assert out.getvalue() == ""
