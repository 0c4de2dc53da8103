"""Tests of the benchmark that simulates a shop's month-end payments."""

from __future__ import annotations

from pathlib import Path

import pytest

BENCH = Path(__file__).parents[3] / "bench"


@pytest.mark.release
@pytest.mark.usefixtures("node_processes")
async def test_small_month_end_ends_with_agreeing_books_and_each_missed_target_is_named(
    tmp_path, monkeypatch
):
    monkeypatch.syspath_prepend(str(BENCH))
    import month_end

    size = month_end.Size(100, 60, 90, (30,), idle=0.2, outage=0.1, older_than=0.5, every=0.2)
    result = await month_end.measure("cluster", tmp_path, size)
    assert "| 0, 0, 0 |" in month_end.format_table({"cluster": result})
    steady = result | {"idle_cpu_ms": [1, 2], "rates": {60: (8, 10)}}
    assert month_end.find_failures(steady) == []
    missed = {"idle_cpu_ms": [1, 2.1], "rates": {60: (7, 10)}, "doubt_delay_seconds": 60}
    assert len(month_end.find_failures(steady | missed | {"charged_twice": 1})) == 4
