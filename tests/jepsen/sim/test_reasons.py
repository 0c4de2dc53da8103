"""Tests that an invalid run reports true reasons, at the right times, and that its files describe the same run."""

from __future__ import annotations

import json
import pickle
import re
from dataclasses import replace

import pytest

from holdfast_jepsen.checker import ledger, linearizability, ordering, watches
from holdfast_jepsen.command import main
from holdfast_jepsen.history import Belief, History, Lease, Operation, Violation
from holdfast_jepsen.history.payments import Write
from holdfast_jepsen.history.violations import format_violation, kind_of
from holdfast_jepsen.nemesis.schedule import Fault
from holdfast_jepsen.report.page import render_page
from holdfast_jepsen.report.run_summary import merge_actions, summarize_simulated_run
from holdfast_jepsen.sim import verdict
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import run
from holdfast_jepsen.units import SECOND

SHORT = RunOptions(
    workload="hot-key",
    pace=20,
    plan=(Fault(2 * SECOND, "isolate", SECOND, 1),),
    model_checked_share=0.0,
)


def test_checkers_date_a_violation_by_the_event_that_shows_it():
    history = History(
        [
            Operation("a", "acquire", ("k",), "a", 0, 1, "ok", token=2),
            Operation("b", "acquire", ("k",), "b", 2, 3, "ok", token=1),
        ],
        [Lease("a", 0, SECOND), Lease("b", 0, SECOND)],
        [Belief("a", "k", 2, 1, 9), Belief("b", "k", 1, 4, 9)],
    )
    writes = [Write("a", "k", "p", 2, 5, "ok"), Write("b", "k", "p", 1, 6, "ok")]
    assert [each.at for each in ordering.check_token_order(history)] == [3]
    assert [each.at for each in ordering.check_mutual_exclusion(history)] == [4]
    assert [each.at for each in ledger.check(history, writes, ())] == [6, 6]
    assert [each.at for each in watches.check(history, {}, caught_up=watches.CaughtUp(9, 0))] == [
        1,
        3,
    ]
    history.operations[1].token = 3
    assert [each.at for each in linearizability.judge(history)[0]] == [3]


def test_violation_keeps_its_time_when_it_is_pickled_or_reported_again():
    copy = pickle.loads(pickle.dumps(Violation("wrong", SECOND)))  # noqa: S301 - our own
    assert format_violation(Violation(copy, 2 * SECOND)) == "at 1.000000 s: wrong"


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ("n1 lost entry 7 at 1.5 s", "n3 lost entry 12 at 2.25 s", True),
        ("payments/p1/collect: under tokens 1, 2", "payments/p2/refund-1: under tokens 3, 4, 5", True),
        ("Acquire(keys=('a',), terms=Terms(mode='shared'))", "Acquire(keys=('b', 'c'), terms=None)", True),
        ("token 1 was granted, and nobody told", "token 1 was released, and nobody told", False),
        ("KeyError(7) at table.py:10", "KeyError(8) at table.py:10", True),
        ("KeyError(7) at table.py:10", "KeyError(7) at table.py:20", False),
        ("Broken('no holder') at table.py:10", "Broken('no session') at table.py:10", False),
    ],
)  # fmt: skip
def test_kind_of_a_violation_ignores_only_names_and_values(one, other, is_same):
    assert (kind_of(one) == kind_of(other)) == is_same


def test_actions_of_one_live_fault_form_one_band():
    fault = Fault(0, "slow-disks", 10, 1)
    (band,) = merge_actions([(fault, 5, "the syncs hang"), (fault, 17, "no lock was lost")])
    assert (band.begin, band.end) == (5, 17)


@pytest.mark.release
@pytest.mark.parametrize("raises", [False, True])
def test_run_that_stops_at_a_violation_gives_no_further_reason(raises):
    def spoil(cluster):
        if raises:
            raise RuntimeError("planted")
        cluster.invariants.report_violation("planted")

    options = replace(SHORT, on_start=lambda cluster, _: cluster.world.at(SECOND, spoil, cluster))
    summary = summarize_simulated_run(run(1, run_options=options, fault_seconds=0.1), "")
    (reason,) = summary.summarize_reasons()
    assert re.match(r"at 1\.000000 s: .*planted", reason)
    assert [band.end for band in summary.bands] == ([] if raises else [42 * SECOND])  # the heal
    assert "<path class='first'" in render_page(summary)


@pytest.mark.release
def test_final_check_that_uses_up_its_time_is_a_violation(monkeypatch):
    monkeypatch.setattr(verdict, "FINAL_CHECK_TIMEOUT", 0)
    result = run(1, run_options=SHORT, fault_seconds=0.1)
    assert result.reasons == [
        "without a minority not every key could be had: k0",
        "after the heal not every key could be had: k0",
    ]


@pytest.mark.release
def test_files_of_a_shrunk_run_agree_with_each_other_and_with_its_replay(tmp_path, capsys):
    options = ["--stock", "--nemesis", "power-all", "--fault-seconds", "2", "--shrink"]
    assert main(["replay", "3", *options, "--out", str(tmp_path)]) == 1
    printed, page = capsys.readouterr().out, (tmp_path / "report.html").read_text()
    assert "run 1 of at most" in printed
    assert printed.endswith("\ninvalid\n")
    left, planned = re.search(r"shrunk to (\d+) of (\d+) faults", page).groups()
    assert 0 < int(left) < int(planned)

    rows = map(json.loads, (tmp_path / "history.jsonl").read_text().splitlines())
    results = [row["result"] for row in rows if row["type"] == "operation"]
    answered = len(results) - results.count("unknown")
    assert f"{len(results)} operations, {answered} of them answered" in page
    times = re.findall(r"^  at ([\d.]+ s):", printed, re.MULTILINE)
    assert times
    assert all(f"\n{at} VIOLATION" in (tmp_path / "trace.txt").read_text() for at in times)

    command = re.search(r"<pre>holdfast-jepsen (.* --only [\d,]+)</pre>", page)[1]
    assert main([*command.split(), "--out", str(tmp_path / "again")]) == 1
    assert re.search(r"^trace \w+", capsys.readouterr().out, re.MULTILINE)[0] in page
    for name in ("trace.txt", "history.jsonl"):
        assert (tmp_path / "again" / name).read_text() == (tmp_path / name).read_text()


@pytest.mark.parametrize("option", ["--only", "--mutant"])
def test_replay_refuses_a_value_that_it_does_not_know(option, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["replay", "1", option, "3-7"])
    assert "'3-7' is" in capsys.readouterr().err
