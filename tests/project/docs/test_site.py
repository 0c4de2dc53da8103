"""Tests that the manual is complete. `make docs` checks that its links and `:::` directives resolve."""

from __future__ import annotations

import re
import runpy
import tomllib
from pathlib import Path

import pytest

import holdfast

ROOT = Path(__file__).parents[3]
DOCS = ROOT / "docs"


def list_documented_names() -> list[str]:
    pages = (DOCS / "reference" / "python").glob("*.md")
    return re.findall(r"^::: (\S+)$", "".join(page.read_text() for page in pages), re.MULTILINE)


def list_navigation(entries: list[dict]) -> list[str]:
    """Return the pages of the navigation in order, as paths from docs/."""
    pages = []
    for entry in entries:
        (target,) = entry.values()
        is_page = isinstance(target, str)
        pages += [target.replace("repository/", "../")] if is_page else list_navigation(target)
    return pages


def test_every_export_is_in_the_python_reference() -> None:
    exports = {f"holdfast.{name}" for name in holdfast.__all__}
    assert exports - set(list_documented_names()) == set()


@pytest.mark.parametrize("client", [holdfast.Client, holdfast.AsyncClient])
def test_every_method_of_a_client_is_in_the_python_reference(client: type) -> None:
    public = (name for name in dir(client) if not name.startswith("_"))
    methods = {f"holdfast.{client.__name__}.{name}" for name in public}
    assert methods - set(list_documented_names()) == set()


def test_every_public_module_is_in_the_python_reference() -> None:
    public = set(runpy.run_path(str(ROOT / "tools" / "public_surface.py"))["MODULES"])
    assert public - set(list_documented_names()) == {"holdfast", "holdfast.client"}


def test_no_name_is_twice_in_the_python_reference() -> None:
    names = list_documented_names()
    assert sorted(names) == sorted(set(names))


def test_navigation_and_index_list_every_page_in_the_same_order() -> None:
    site = tomllib.loads((ROOT / "zensical.toml").read_text())["project"]
    navigation = list_navigation(site["nav"])
    pages = {str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md")}
    assert {page for page in navigation if not page.startswith("../")} == pages
    contents = re.findall(r"\]\((\S+\.md)\)", (DOCS / "index.md").read_text())
    assert ["index.md", *contents] == navigation
