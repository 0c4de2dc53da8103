"""Reads the programs of the guide's pages, changes them for a control, and runs them."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Final

from sqlalchemy import NullPool, create_engine, text

if TYPE_CHECKING:
    import pytest

GUIDE: Final = Path(__file__).parents[3] / "docs" / "guide"
RECIPES: Final = Path(__file__).parents[3] / "examples" / "recipes"

Edit = tuple[str, str]
"""A text of a program, and its replacement."""


def read_blocks(page: str | Path) -> list[str]:
    return re.findall(
        r"^```python\n(.*?)^```$", (GUIDE / page).read_text(), re.MULTILINE | re.DOTALL
    )


def apply_edits(source: str, *edits: Edit) -> str:
    for old, new in edits:
        assert old in source, f"the page no longer has {old!r}"
        source = source.replace(old, new)
    return source


def import_program(source: str, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """Run `source` as a module that is importable until the test ends."""
    module = ModuleType("page")
    del module.__spec__  # Python 3.15 warns of an empty one when it formats a traceback
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(compile(source, "page", "exec", dont_inherit=True), vars(module))  # noqa: S102 - our own page
    return module


def run_tests_of_page(page: str, folder: Path, *edits: Edit, **environment: str) -> str:
    """Write the files of `page` and of the recipe with its tests into `folder`, run pytest there, and return its output.

    Each edit changes the blocks that have its text. The environment names a database and a store, as a developer's shell does,
    and the page's tests must touch neither.
    """
    tests = RECIPES / page.replace(".md", "-tests.md")
    for block in read_blocks(page) + read_blocks(tests):
        if name := re.match(r"# (\w+\.py)\n", block):
            fitting = [edit for edit in edits if edit[0] in block]
            (folder / name[1]).write_text(apply_edits(block, *fitting))
    real = {
        "DATABASE_URL": f"sqlite:///{folder}/real.db",
        "HOLDFAST_ENDPOINTS": f"sqlite:///{folder}/real-locks.db",
    }
    ended = subprocess.run(
        [sys.executable, "-m", "pytest", "-q"],
        cwd=folder,
        env=os.environ | real | environment | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert list(folder.glob("real*")) == []
    return ended.stdout


def count_users(url: str) -> int:
    with create_engine(url, poolclass=NullPool).connect() as connection:
        return connection.scalar(text("SELECT count(*) FROM users"))
