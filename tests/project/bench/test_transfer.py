"""Tests of the export and import benchmark."""

from __future__ import annotations

from pathlib import Path

import pytest

BENCH = Path(__file__).parents[3] / "bench"


@pytest.mark.release
async def test_transfer_benchmark_moves_its_records_and_reports_time_and_memory(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.syspath_prepend(str(BENCH))
    import transfer

    await transfer.measure(200, ["sqlite"], tmp_path)
    *steps, summary = capsys.readouterr().out.splitlines()
    assert [each.split()[1] for each in steps] == ["import", "repeat", "export"]
    assert summary.startswith("moved 200 records: ")
    assert 10 < int(summary.split()[-2]) < 200
