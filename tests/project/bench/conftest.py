"""Fixtures for the tests of the benchmark."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

BENCH = Path(__file__).parents[3] / "bench"


@pytest.fixture
def report(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Any:
    """Return the module bench/report.py, patched to write to temporary copies of the documentation."""
    monkeypatch.syspath_prepend(str(BENCH))
    import report

    for name in ("PAGE", "RESULTS", "README"):
        (tmp_path / name).write_text(getattr(report, name).read_text())
        monkeypatch.setattr(report, name, tmp_path / name)
    (tmp_path / "results").write_text(report.published.PATH.read_text())
    monkeypatch.setattr(report.published, "PATH", tmp_path / "results")
    return report
