"""Tests of the benchmark of a move."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

BENCH = Path(__file__).parents[3] / "bench"


@pytest.mark.release
async def test_transfer_benchmark_moves_its_records_and_reports_time_and_memory(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.syspath_prepend(str(BENCH))
    import transfer

    await transfer.measure(200, ["sqlite", "sqlite"], tmp_path)
    filled, moved = capsys.readouterr().out.splitlines()
    assert filled.startswith("filled sqlite with 200 records")
    wait, seconds, _, peak_mib = map(float, re.findall(r"[\d.]+", moved))
    assert 0 < wait < seconds
    assert 10 < peak_mib < 200
