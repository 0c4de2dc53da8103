"""Tests of the programs on a virtual clock in docs/guide/testing_workers.md and examples/recipes/stalled-worker.md."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = ("docs/guide/testing_workers.md", "examples/recipes/stalled-worker.md")
TEXT = "".join((ROOT / page).read_text() for page in PAGES)
FILES = dict(re.findall(r"```(?:python|ini)\n# (\w+\.\w+)\n(.*?)```", TEXT, re.DOTALL))
del FILES["test_collect.py"]  # test_checker_page.py runs it

WITHOUT = [
    argument for name in ("cacheprovider", "schemathesis") for argument in ("-p", f"no:{name}")
]
"""Plugins that only cost time there."""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """Write the guide's example files into a temporary project directory, and return it."""
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    return tmp_path


def run(project: Path) -> str:
    """Run pytest in the project directory, and return its output."""
    # Without a folder of its own, pytest may spend the time limit on deleting the files of earlier test runs.
    temporary = f"--basetemp={project / 'temporary'}"
    return subprocess.run(  # noqa: S603 - the page's own code
        [sys.executable, "-m", "pytest", "-v", "--tb=short", temporary, *WITHOUT],
        cwd=project,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    ).stdout


@pytest.mark.slow
def test_guide_example_fails_without_fencing_token_and_passes_with_it(project: Path) -> None:
    assert set(FILES) == {
        "worker.py",
        "test_worker.py",
        "pytest.ini",
        "test_losing.py",
    }
    told = run(project)
    assert "[with_the_fence] PASSED" in told, told
    assert "[without_the_fence] FAILED" in told, told
    assert "assert ['p-1', 'p-1'] == ['p-1']" in told
    assert "1 failed, 2 passed" in told, told
