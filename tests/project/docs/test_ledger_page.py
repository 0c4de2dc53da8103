"""Tests that the Python examples of docs/guide/ledger.md run as one program."""

from __future__ import annotations

import re
import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

PAGE = Path(__file__).parents[3] / "docs" / "guide" / "ledger.md"


def joined(language: str) -> str:
    return "".join(
        re.findall(
            rf"^```{language}\n(.*?)^```$",
            PAGE.read_text(encoding="utf-8"),
            re.MULTILINE | re.DOTALL,
        )
    )


@pytest.mark.slow
def test_ledger_guide_code_prints_documented_output_twice_in_one_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    for _ in range(2):
        run_page(capsys)


def run_page(capsys: pytest.CaptureFixture[str]) -> None:
    """Run the page's Python code, and assert that neither the duplicate nor the excessive refund reaches the provider."""
    names: dict[str, Any] = {"__name__": "page", "mock": mock}
    source = joined("python").replace("= Provider()", "= mock.Mock(wraps=Provider())")
    code = compile(source, PAGE.name, "exec", dont_inherit=True)
    try:
        exec(code, names)  # noqa: S102 - our own page
    finally:
        for name in names.keys() & {"hf", "ledger"}:
            names[name].close()
    assert capsys.readouterr().out == joined("text")
    assert (names["provider"].charge.call_count, names["provider"].refund.call_count) == (1, 2)
