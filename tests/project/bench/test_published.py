"""Tests that published figures come from the same runs, and that a repeated run cannot replace a worse one."""

from __future__ import annotations

import copy
import itertools
from types import SimpleNamespace
from unittest.mock import Mock

import pytest


@pytest.fixture
def parts(report):
    """Return one real result of each part, which a test may change."""
    runs = report.published.read()
    whole = report.published.combine(runs["fast-paths"]) | {"is_partial": False}
    return {name: each[0] for name, each in runs.items()} | {"fast-paths": whole}


@pytest.fixture
def publish(report, parts, monkeypatch, tmp_path):
    """Return a function that runs `make bench-publish` with `parts` as its measurements. A part that is missing there fails."""
    import run

    def measure_part(name, _arguments):
        if name not in parts:
            raise RuntimeError("no port")
        return copy.deepcopy(parts[name])

    def publish(*names, code="new", **machine):
        monkeypatch.setattr(report.published, "digest_code", lambda: code)
        monkeypatch.setattr(
            report.published, "machine_facts", lambda _: parts["once"]["machine"] | machine
        )
        options = {"directory": tmp_path, "quick": False, "publish": True, "json": False}
        return run.run(SimpleNamespace(only=list(names), **options))

    monkeypatch.setattr(run, "measure_part", measure_part)
    return publish


def list_new_parts(report):
    return {name for name, runs in report.published.read().items() if runs[-1].get("code") == "new"}


def set_p99(parts, milliseconds):
    parts["latency"]["comparisons"]["local"]["holdfast"]["p99_ms"] = milliseconds


def test_figures_of_the_readme_come_from_the_same_runs(report):
    runs = report.published.read()
    starts = {frozenset(part["at"] for part in runs[name]) for name in report.README_PARTS}
    assert len(starts) == 1


@pytest.mark.parametrize("name", ["datacenter", "latency"])
def test_published_latency_is_the_median_of_at_least_three_runs(report, name):
    assert len(report.published.read()[name]) >= 3


def test_publishing_without_names_measures_every_part(report, parts, publish):
    assert publish() == 0
    assert list_new_parts(report) == set(parts)
    assert report.RESULTS.read_text().count(", all parts: ") == 1


def test_publishing_one_part_of_the_readme_measures_its_other_parts_too(report, publish):
    assert publish("failover") == 0
    assert list_new_parts(report) == set(report.README_PARTS)


def test_publishing_the_stores_alone_updates_their_rates_in_the_readme(report, parts, publish):
    parts["stores"]["comparisons"]["SQLite, 8 processes"]["holdfast"]["per_second"] = 77_777
    assert publish("stores") == 0
    assert list_new_parts(report) == {"stores"}
    assert "77,777" in report.README.read_text()


def test_partial_run_replaces_its_own_rows_and_keeps_the_others(report, parts, publish):
    before = report.published.combine_runs(report.published.read())["fast-paths"]["comparisons"]
    parts["fast-paths"] |= {"is_partial": True, "comparisons": {"http": before["client"]}}
    assert publish("fast-paths") == 0
    after = report.published.combine_runs(report.published.read())["fast-paths"]["comparisons"]
    assert after == before | {"http": before["client"]}
    assert "`fast-paths` (only http)" in " ".join(report.RESULTS.read_text().split())


@pytest.mark.parametrize("failing", ["payments", "shapes"])
def test_failed_part_keeps_its_old_figures_and_those_that_stand_beside_them(
    report, parts, publish, failing
):
    del parts[failing]
    assert publish(failing, "once") == 1
    assert list_new_parts(report) == {"once"}


def test_part_of_another_run_is_listed_with_the_sync_time_of_that_run(report, publish):
    publish("once", fdatasync_us=7777)
    page = " ".join(report.RESULTS.read_text().split())
    assert "took 7777 µs" in page.rpartition(", `once`: ")[2]
    assert page.count("took 7777 µs") == 1


@pytest.mark.parametrize(("p99s", "shown"), [([1640, 80], 860), ([1640, 950, 80], 950)])
def test_repeated_runs_publish_their_median_instead_of_the_last(
    report, parts, publish, p99s, shown
):
    for p99 in p99s:
        set_p99(parts, p99)
        publish("latency")
    assert f" / {shown}.0 / " in report.RESULTS.read_text()


@pytest.mark.parametrize("change", [{"code": "newer"}, {"cores": 64}, {"file_system": "tmpfs"}])
def test_run_of_other_code_or_on_another_machine_replaces_the_earlier_runs(
    report, parts, publish, change
):
    publish("latency")
    set_p99(parts, 1640)
    publish("latency", **change)
    assert " / 1640.0 / " in report.RESULTS.read_text()


def test_new_version_of_one_peer_leaves_the_parts_of_the_readme_with_the_same_runs(
    report, parts, publish
):
    publish("shapes")
    parts["shapes"]["versions"]["Redis"] = "99"
    publish("shapes")
    counts = {name: len(report.published.read()[name]) for name in report.README_PARTS}
    assert counts == dict.fromkeys(report.README_PARTS, 2) | {"datacenter": 6}


@pytest.mark.parametrize("p99s", list(itertools.permutations([1640, 950, 80])))
def test_one_disturbed_run_does_not_set_a_published_latency(
    report, parts, publish, monkeypatch, p99s
):
    runs = []
    for p99 in p99s:
        set_p99(parts, p99)
        runs.append(copy.deepcopy(parts["latency"]))
    monkeypatch.setattr("run.measure_part", Mock(side_effect=runs))
    assert publish("latency") == 0
    assert " / 950.0 / " in report.RESULTS.read_text()


def test_latency_part_with_a_failed_run_is_not_published(report, parts, publish, monkeypatch):
    runs = [parts["latency"], RuntimeError("no port"), parts["latency"]]
    monkeypatch.setattr("run.measure_part", Mock(side_effect=runs))
    assert publish("latency") == 1
    assert list_new_parts(report) == set()


def test_interrupted_run_publishes_its_finished_parts(report, parts, publish, monkeypatch):
    monkeypatch.setattr("run.measure_part", Mock(side_effect=[parts["once"], KeyboardInterrupt]))
    assert publish("once", "poolers", "payments") == 2
    assert list_new_parts(report) == {"once"}


def test_lock_lost_in_one_of_three_runs_is_published(report, parts, publish):
    for lost, longest in ((0, 10), (1, 99_000), (0, 10)):
        parts["failover"]["rows"][0] |= {"locks_lost": lost, "max_ms": longest}
        publish()
    (row,) = [line for line in report.PAGE.read_text().splitlines() if "(99,000)" in line]
    assert row.endswith("| 1 of 24 |")


def test_ratio_of_repeated_runs_still_compares_rates_of_the_same_round(report):
    slow_day = {"ours": {"rates": [10, 30]}, "theirs": {"rates": [10, 10]}}
    fast_day = {"ours": {"rates": [500, 700]}, "theirs": {"rates": [100, 100]}}
    both = report.published.combine([slow_day, fast_day])
    assert report.compute_ratio(both["ours"], both["theirs"])[1] == 4
