"""Tests that the manual is complete. `make docs` checks that its links and `:::` directives resolve."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import holdfast

ROOT = Path(__file__).parents[3]
DOCS = ROOT / "docs"


def documented_names(page: str) -> list[str]:
    return re.findall(r"^::: (\S+)$", (DOCS / "reference" / page).read_text(), re.MULTILINE)


def test_every_export_is_in_the_python_reference() -> None:
    exports = {f"holdfast.{name}" for name in holdfast.__all__}
    assert exports - set(documented_names("python.md")) == set()


def test_every_public_module_is_in_the_python_reference() -> None:
    public = set(runpy.run_path(str(ROOT / "tools" / "public_surface.py"))["MODULES"])
    assert public - set(documented_names("python-modules.md")) == {"holdfast", "holdfast.client"}


def test_every_page_is_in_the_navigation_and_the_table_of_contents() -> None:
    pages = {str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md")}
    navigation = re.findall(r'"(?!repository/)(\S+\.md)"', (ROOT / "zensical.toml").read_text())
    contents = re.findall(r"\]\((\S+\.md)\)", (DOCS / "index.md").read_text())
    assert set(navigation) == pages
    assert pages - set(contents) == {"index.md"}
