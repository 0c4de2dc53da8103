"""Tests of how the benchmark report computes and publishes its results."""

from __future__ import annotations

import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import holdfast

BENCH = Path(__file__).parents[3] / "bench"


def summary(*rates: int, other_cores: float = 0.0) -> dict[str, Any]:
    costs = {"client_us": 100, "server_us": 200, "client_mib": 30, "other_cores": other_cores}
    costs["stolen_cores"] = 0
    return {"rates": list(rates), "per_second": sorted(rates)[len(rates) // 2], **costs}


def shapes(**changed: Any) -> dict[str, Any]:
    row = {"holdfast": summary(900, 900), "etcd": summary(200, 200), "redis": summary(1000, 1000)}
    return {"comparisons": {"32 processes": {**row, "redis-port": summary(500, 500), **changed}}}


def datacenter(report: Any) -> dict[str, Any]:
    """Return results in which Holdfast has 0.8 times etcd's latency and 1.2 times its rate."""
    row = {
        name: summary(rate, rate, other_cores=0.4) | {"p50_ms": p50, "p99_ms": 3 * p50}
        for name, rate, p50 in (("holdfast", 120, 8), ("etcd", 100, 10), ("redis", 300, 2))
    }
    return {"versions": {}, "comparisons": dict.fromkeys(report.DATACENTER_LOADS, row)}


def test_pages_with_figures_match_published_results(report: Any) -> None:
    pages = report.PAGE, report.RESULTS, report.README
    before = [page.read_text() for page in pages]
    report.publish(report.published.read())
    assert [page.read_text() for page in pages] == before


def test_pages_list_and_measure_every_fast_path_that_the_benchmark_can_switch_off(
    report: Any,
) -> None:
    import fleet

    table = report.PAGE.read_text().partition("## Fast paths")[2]
    first_cells = "".join(re.findall(r"^\| (`.*?) \|", table, re.MULTILINE))
    assert set(re.findall(r"`(.*?)`", first_cells)) == set(fleet.FAST_PATHS)
    measured = report.published.combine(report.published.read()["fast-paths"])["comparisons"]
    assert set(measured) >= set(report.FAST_PATH_ROWS) == set(fleet.FAST_PATHS)


def test_throughput_ratio_compares_measurements_from_the_same_benchmark_round(report: Any) -> None:
    assert report.compute_ratio(summary(10, 400, 90), summary(5, 200, 300))[1] == 2


def test_the_readme_shows_the_rows_in_which_holdfast_is_slower(report: Any) -> None:
    runs = report.published.read()
    runs["shapes"] = [
        runs["shapes"][0] | {"comparisons": {"1 process": shapes()["comparisons"]["32 processes"]}}
    ]
    report.publish(runs)
    assert "| lock cycles a second, 1 process | 900 | 200 | 1,000 |" in report.README.read_text()


def test_datacenter_table_divides_latencies_and_rates_by_those_of_etcd(report: Any) -> None:
    text = report.render_terminal({"datacenter": datacenter(report)})
    assert "at 50 a second, ms | 8.0 | 10.0 | 2.0 | 0.80 |\n| p99 | 24.0 | 30.0 | 6.0 |" in text
    assert "1 process | 120 | 100 | 300 | 1.20 |" in text
    assert "Other programs" not in text


def test_terminal_report_shows_cpu_used_by_other_programs(report: Any) -> None:
    text = report.render_terminal({"shapes": shapes(etcd=summary(200, 200, other_cores=0.4))})
    assert "Other programs used up to 0.40 cores during `shapes`." in text


def test_cpu_ratio_of_a_store_counts_clients_and_servers(report: Any) -> None:
    row = {"holdfast": summary(50, 50) | {"server_us": 1100}, "peer": summary(100, 100)}
    assert report.render_stores({"comparisons": {"SQLite": row}}).endswith("| 0.25 |")


def test_payment_on_a_cluster_is_compared_with_dbos(report: Any) -> None:
    row = dict.fromkeys(report.PAYMENTS, summary(290, 290)) | {"dbos": summary(100, 100)}
    part = {"versions": {"DBOS": "3", "PostgreSQL": "15"}, "comparisons": {"16 processes": row}}
    text = report.render_terminal({"payments": part})
    assert "| `payment` on three nodes | 290 (100 + 200) | 2.90 (2.90 to 2.90) |" in text
    assert "| `payment` on PostgreSQL | 290 (100 + 200) |" in text


def test_once_on_mysql_is_compared_with_its_rate_on_postgresql(report: Any) -> None:
    row = dict.fromkeys(report.PAYMENTS, summary(300, 300)) | {"dbos": summary(100, 100)}
    row |= {"mysql-once": summary(120, 120), "mariadb-once": summary(180, 180)}
    versions = {"DBOS": "3", "PostgreSQL": "15", "MySQL": "9", "MariaDB": "10"}
    part = {"versions": versions, "comparisons": {"16 processes": row}}
    text = report.render_terminal({"payments": part})
    assert "on MySQL 9 | 120 (100 + 200) | 1.20 (1.20 to 1.20) | 0.40 (0.40 to 0.40) |" in text
    assert "on MariaDB 10 | 180 (100 + 200) | 1.80 (1.80 to 1.80) | 0.60 (0.60 to 0.60) |" in text


def test_payment_cycle_fails_if_a_stored_outcome_spares_it_the_work(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.syspath_prepend(str(BENCH))
    from drivers import clients

    with holdfast.connect_sync(f"sqlite:///{tmp_path}/locks.db") as client:
        monkeypatch.setattr(clients, "_connect_cluster_or_sql", lambda _: client)
        cycle = clients.connect_holdfast_payment("")
        assert cycle("p1") < cycle("p2")
        with pytest.raises(KeyError, match="p1"):
            cycle("p1")


def test_start_table_shows_milliseconds_and_a_slower_process_below_one(report: Any) -> None:
    row = dict.fromkeys(report.SHORT_LIVED_PROCESSES, summary(4, 4)) | {"peer": summary(5, 5)}
    text = report.render_start({"comparisons": {"one lock": row}})
    assert "| a script on Redis | 250 | 0.80 (0.80 to 0.80) |" in text


def test_report_warns_of_cpu_time_stolen_by_hypervisor(report: Any) -> None:
    assert "hypervisor" not in report.render_terminal({"shapes": shapes()})
    stolen = shapes(redis=summary(200, 200) | {"stolen_cores": 0.9})
    assert "took up to 0.90 cores during `shapes`." in report.render_terminal({"shapes": stolen})


def test_measured_latency_includes_time_spent_queued_behind_a_stalled_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.syspath_prepend(str(BENCH))
    import worker

    now, durations = 0.0, iter([3.5, 0, 0, 0, 0])

    def sleep(seconds: float) -> None:
        nonlocal now
        now += seconds

    def cycle(_payment: str) -> float:
        sleep(next(durations))
        return now

    monkeypatch.setattr(worker, "time", SimpleNamespace(sleep=sleep, perf_counter=lambda: now))
    assert worker.run_arrivals(cycle, first=0, interval=1, end=5) == [3.5, 2.5, 1.5, 0.5, 0]
