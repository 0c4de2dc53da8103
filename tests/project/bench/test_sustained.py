"""Tests of the sustained load benchmark."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

BENCH = Path(__file__).parents[3] / "bench"


@pytest.fixture
def sustained(monkeypatch):
    monkeypatch.syspath_prepend(str(BENCH))
    import sustained

    return sustained


@pytest.mark.release
@pytest.mark.usefixtures("node_processes")
def test_short_run_of_payments_prints_a_table_and_no_error_for_each_load(tmp_path):
    """A slow machine may leave arrivals unserved, which the table counts as failed. But no cycle may raise an error."""
    options = ["--work=payment", "--seconds=1", "--warm-up=0", "--rate=50", "--tasks=8"]
    command = [sys.executable, BENCH / "sustained.py", *options, "--directory", tmp_path]
    output = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True, timeout=240)  # noqa: S603 - our own program
    assert "1 s at saturation | Holdfast |" in output
    assert "1 s at 50 a second | Holdfast |" in output
    assert output.count("| cycles that failed or were never served |") == 2
    errors = re.findall(r"^Holdfast, (\w+): .* errors: (.*)$", output, re.MULTILINE)
    assert set(errors) == {("saturation", "none"), ("fixed", "none")}


@pytest.mark.parametrize("unserved", [0, 3])
def test_load_at_a_fixed_rate_counts_exactly_its_unserved_arrivals_as_failed(
    sustained, monkeypatch, tmp_path, unserved
):
    from drivers import timed_cycles

    monkeypatch.setattr(timed_cycles, "perf_counter", lambda: 0.0)
    load = sustained.Load("etcd", address=None, processes=1, tasks=1, seconds=1, rate=50)
    arrivals = list(timed_cycles.schedule_arrivals(load, index=0, start=0.0))
    recording = sustained.Recording()
    for due in arrivals[unserved:]:
        recording.times.extend((due, due + 0.001))
    usage = sustained.NodeUsage([os.getpid()], tmp_path)
    assert sustained.summarize(load, 0.0, [recording], usage)["failed"] == unserved


def test_worst_second_shows_a_pause_that_spans_two_whole_seconds(sustained):
    rates = sustained.summarize_rates([0.15, 0.45, 1.55, 1.95, 2.5], seconds=2)
    assert rates == {"per_second": 2, "worst_second": 0, "best_second": 2, "each_second": [2, 2]}


def test_latency_counts_in_the_second_in_which_its_cycle_was_due(sustained):
    cycles = [(10.1, 10.102), (10.9, 12.4), (12.5, 12.504), (13.0, 13.1)]
    series = sustained.summarize_latencies(cycles, start=10, seconds=3)
    assert series == {"each_p50_ms": [2, None, 4], "each_p99_ms": [1500, None, 4]}


def test_table_has_ratios_to_the_last_system_and_empty_cells_for_missing_figures(sustained):
    ours, theirs = {"worst_second": 30, "overlap_seconds": 4}, {"worst_second": 20}
    table = sustained.format_table("locks", {"Holdfast": ours, "etcd": theirs})
    assert "| worst second | 30 | 20 | 1.50 |" in table
    assert "| seconds in which two or three nodes take a snapshot | 4.0 |  |  |" in table


def test_one_node_with_a_subprocess_counts_as_a_snapshot_but_not_as_an_overlap(sustained, tmp_path):
    from measuring import read_proportional_mib

    with subprocess.Popen([sys.executable, "-c", "open(0).read()"], stdin=subprocess.PIPE) as child:
        usage = sustained.NodeUsage([os.getpid(), child.pid], tmp_path)
        usage.sample(now=0)
    assert [usage.count_snapshot_seconds(nodes) for nodes in (1, 2)] == [0.2, 0]
    assert read_proportional_mib(os.getpid()) > read_proportional_mib(child.pid) == 0


def test_consecutive_samples_with_a_subprocess_form_one_span_of_snapshots(sustained, tmp_path):
    starter = "import subprocess\nfor _ in range(2): input(); subprocess.run(['sh', '-c', 'echo; read _']); print()\ninput()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen([sys.executable, "-u", "-c", starter], **pipes) as node:  # noqa: S603 - ours
        usage = sustained.NodeUsage([node.pid], tmp_path)
        for instants in ([10.1, 10.3], [10.5], [10.7], [10.9]):
            node.stdin.write(b"\n")  # starts the subprocess, or ends it
            node.stdout.readline()
            for now in instants:
                usage.sample(now)
        node.stdin.write(b"\n")
    assert usage.list_snapshot_spans(start=10) == [(0, 0.4), (0.6, 0.8)]
