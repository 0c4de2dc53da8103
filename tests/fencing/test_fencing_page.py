"""Tests that the Python blocks of docs/guide/fencing.md run in order and print the output that the page shows."""

from __future__ import annotations

import contextlib
import io
import re
import tempfile
from pathlib import Path
from typing import Any

import psycopg
import pytest

from holdfast.stores.memory import store as memory

PAGE = Path(__file__).parents[2] / "docs" / "guide" / "fencing.md"
TRIGGER = Path(__file__).parents[2] / "examples" / "recipes" / "postgresql-trigger.md"
"""This recipe continues the page's program."""
ADDRESS = "postgresql://localhost/payments"


def blocks(page: str) -> list[tuple[str, str]]:
    """Return the language and text of each fenced code block of a Markdown page."""
    return re.findall(r"^```(\w+)\n(.*?)^```$", page, flags=re.MULTILINE | re.DOTALL)


def test_fencing_guide_code_prints_documented_output_twice_on_one_database(
    postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    for _ in range(2):
        with monkeypatch.context() as process:
            run_page(postgres_url, process)


def run_page(postgres_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the page's Python blocks as one program, with the in-memory store reset as in a new process."""
    monkeypatch.setattr(memory, "_tables", {})  # fences begin at 1
    opened: list[psycopg.Connection[Any]] = []
    connect = psycopg.connect

    def to_the_tests_database(address: str) -> psycopg.Connection[Any]:
        assert address == ADDRESS
        opened.append(connect(postgres_url.replace("+psycopg", "", 1)))
        return opened[-1]

    monkeypatch.setattr(psycopg, "connect", to_the_tests_database)
    namespace: dict[str, Any] = {"__name__": "page"}
    printed, ran, compared = "", 0, 0
    for language, text in blocks(PAGE.read_text() + TRIGGER.read_text()):
        if language == "python":
            assert not printed, "what a block prints stands below it"
            output = io.StringIO()
            with contextlib.redirect_stdout(output):
                exec(compile(text, PAGE.name, "exec"), namespace)  # noqa: S102 - our own page
            printed = output.getvalue()
            ran += 1
        else:
            assert language == "text", f"a block of {language} that nobody runs"
            assert printed == text
            printed = ""
            compared += 1
    assert not printed
    assert (ran, compared) == (4, 2)
    namespace["engine"].dispose()
    for each in opened:
        each.close()
