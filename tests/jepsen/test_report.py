"""Tests of the self-contained HTML report of a harness run."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from lock_histories import honest

from holdfast_jepsen.checker import linearizability
from holdfast_jepsen.command import main
from holdfast_jepsen.history import Belief, History, Lease
from holdfast_jepsen.history.history import Operation
from holdfast_jepsen.report.lanes import Bar, pack_lanes
from holdfast_jepsen.report.linearization import (
    assign_points,
    smallest_illegal_prefix,
)
from holdfast_jepsen.report.page import _build_hold_bars, render_page
from holdfast_jepsen.report.run_summary import summarize_simulated_run
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.run import RunResult

if TYPE_CHECKING:
    from pathlib import Path

    import pytest


def outcome_of(history: History, culprits: tuple[Operation, ...] = ()) -> RunResult:
    return RunResult(
        5, "invalid", ["key <b>: no"], "hot", 3, 1.0, 1, 2, Counter(), [], "", history, culprits
    )


def test_html_report_escapes_markup_and_is_self_contained() -> None:
    one = Operation("c1", "acquire", ("<b>",), "s1", 1, 2, "ok", 7)
    text = render_page(summarize_simulated_run(outcome_of(History([one])), "replay 5"))
    assert "<b>" not in text
    assert "&lt;b&gt;" in text
    assert "http" not in text
    assert "src=" not in text


def test_report_shows_shortest_non_linearizable_prefix() -> None:
    history = History(
        [
            Operation("a", "acquire", ("k",), "a", 0, 1, "ok", token=1),
            Operation("b", "acquire", ("k",), "b", 2, 3, "ok", token=2),
            Operation("b", "release", ("k",), "b", 4, 5, "ok", token=2),
            Operation("a", "release", ("k",), "a", 6, 7, "ok", token=1),
        ],
        [Lease("a", 0, 1_000_000), Lease("b", 0, 1_000_000)],
    )
    verdict = linearizability.check(history)[0]
    assert verdict.answer == "illegal"
    prefix = smallest_illegal_prefix(history, ("k",))
    assert prefix is not None
    assert prefix.last == history.operations[1]
    assert [each.called for each in prefix.operations] == [0, 2]
    text = render_page(summarize_simulated_run(outcome_of(history, verdict.culprits), "replay 5"))
    assert text.count("<tr class='culprit'>") == 1
    assert "2 operations" in text
    assert "4 operations, 4 of them answered" in text


def test_report_groups_keys_of_multi_key_violation() -> None:
    """When a violation involves a lock on two keys, the HTML report must show both keys in one section.

    Here client c is granted keys x and y together, although no valid order of the operations has both free:
    time 0: client a acquires y
    time 2: client c requests x and y
    time 10: client b is granted x, with a higher fencing token than c gets
    time 20: client a releases y
    """
    history = History(
        [
            Operation("a", "acquire", ("y",), "a", 0, 1, "ok", token=1),
            Operation("c", "acquire", ("x", "y"), "c", 2, 30, "ok", token=2),
            Operation("b", "acquire", ("x",), "b", 10, 11, "ok", token=3),
            Operation("a", "release", ("y",), "a", 20, 21, "ok", token=1),
            Operation("b", "release", ("x",), "b", 40, 41, "ok", token=3),
        ],
        [Lease("a", 0, 1_000_000), Lease("b", 0, 1_000_000)],
    )
    prefix = smallest_illegal_prefix(history, ("x", "y"))
    assert prefix is not None
    assert prefix.last in history.operations[1:4]
    assert history.operations[4] not in prefix.operations
    text = render_page(summarize_simulated_run(outcome_of(history), "replay 5"))
    assert "<h3>x, y</h3>" in text
    assert "<td>acquire x, y</td>" in text


def test_hold_is_drawn_until_its_own_client_releases_it_or_stops_relying_on_it() -> None:
    operations = [
        Operation("c1", "acquire", ("k",), "s1", 0, 1, "ok", token=1),
        Operation("c2", "acquire", ("k",), "s2", 4, 5, "ok", token=1),
        Operation("c1", "release", ("k",), "s1", 6, 7, "not_held", token=1),
        Operation("c2", "release", ("k",), "s2", 8, 9, "ok", token=1),
    ]
    bars = _build_hold_bars(History(operations, [], [Belief("s1", "k", 1, 1, 3)]), "k", 0, 10)
    assert [(bar.begin, bar.end) for bar in bars] == [(1, 3), (5, 8)]


def test_linearizable_history_has_no_illegal_prefix() -> None:
    assert smallest_illegal_prefix(honest(Rng(4, "honest"), 40), ("k",)) is None


def test_linearization_points_lie_between_call_and_return() -> None:
    history = honest(Rng(4, "honest"), 60)
    for verdict in linearizability.check(history):
        points = assign_points(verdict.order)
        assert points
        assert [at for _, at in points] == sorted(at for _, at in points)
        for operation, at in points:
            assert operation.called <= at
            assert operation.returned is None or at <= operation.returned
    assert assign_points([]) == []


def test_overlapping_timeline_bars_get_separate_lanes() -> None:
    bars = [Bar(0, 10, "", ""), Bar(5, 15, "", ""), Bar(11, 20, "", "")]
    placed, lanes = pack_lanes(bars, 0)
    assert [lane for _, lane in placed] == [0, 1, 0]
    assert lanes == 2


def test_simulator_writes_an_html_report_for_a_run_that_found_a_violation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spoiled = RunResult(5, "invalid", ["no"], "hot", 3, 1.0, 1, 2, Counter(), [], "", History())
    monkeypatch.setattr("holdfast_jepsen.sim.run.run", lambda seed, **_: spoiled)
    assert main(["sim", "--start", "5", "--seeds", "1", "--reports", str(tmp_path)]) == 1
    assert "Seed 5" in (tmp_path / "seed-5.html").read_text()
