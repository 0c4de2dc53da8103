"""Tests of the sustained load benchmark."""

from __future__ import annotations

from pathlib import Path

import pytest

BENCH = Path(__file__).parents[3] / "bench"


@pytest.mark.usefixtures("node_processes")
async def test_sustained_benchmark_reports_every_node_and_fails_above_the_memory_bound(
    tmp_path, monkeypatch
):
    monkeypatch.syspath_prepend(str(BENCH))
    import sustained

    result = await sustained.measure(tmp_path, 300, 16)
    assert sustained.find_failures(result) == []
    assert "| n3 | " in sustained.format_result(result)
    monkeypatch.setattr(sustained, "NODE_MIB_MAX", 10)
    assert len(sustained.find_failures(result | {"done_records": 299})) == 4
