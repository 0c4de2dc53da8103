"""Tests that the manual is complete. `make docs` checks that its links and `:::` directives resolve."""

from __future__ import annotations

import re
import shutil
import tomllib
from pathlib import Path

import manual
import pytest
import yaml
from manual_http import write_http_reference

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


@pytest.fixture
def openapi() -> dict:
    return yaml.load(manual.OPENAPI.read_bytes(), yaml.CSafeLoader)


@pytest.fixture
def reference(tmp_path: Path) -> Path:
    """Return a folder with a copy of the pages of the HTTP reference."""
    shutil.copytree(DOCS / "reference" / "http", tmp_path / "http")
    return tmp_path


def test_every_call_and_schema_stands_once_in_the_http_reference(
    openapi: dict, reference: Path
) -> None:
    write_http_reference(openapi, reference)
    text = "".join(page.read_text() for page in reference.glob("http/*.md"))
    calls = [f"{verb.upper()} {path}" for path, item in openapi["paths"].items() for verb in item]
    schemas = [
        name
        for name, schema in openapi["components"]["schemas"].items()
        if "'properties'" in repr(schema) or "description" in schema
    ]
    assert sorted(re.findall(r"^## `(.+)`$", text, re.MULTILINE)) == sorted(calls)
    assert sorted(re.findall(r"^### Schema `(.+)`$", text, re.MULTILINE)) == sorted(schemas)


def test_new_call_stands_on_the_page_of_its_tag_above_its_body(
    openapi: dict, reference: Path
) -> None:
    openapi["components"]["schemas"]["Paused"] = {"type": "string", "description": "A pause."}
    body = {"application/json": {"schema": {"$ref": "#/components/schemas/Paused"}}}
    responses = {"200": {"description": "Paused.", "content": body}}
    call = {"tags": ["sessions"], "summary": "Pause.", "responses": responses}
    openapi["paths"]["/v1/pause"] = {"post": call}
    write_http_reference(openapi, reference)
    headings = re.findall(r"^#+ (.+)$", (reference / "http/sessions.md").read_text(), re.MULTILINE)
    assert headings[-2:] == ["`POST /v1/pause`", "Schema `Paused`"]


def test_call_and_schema_without_a_page_fail_the_build(openapi: dict, reference: Path) -> None:
    openapi["paths"]["/v1/pause"] = {"post": {"tags": ["pauses"]}}
    openapi["components"]["schemas"]["Paused"] = {"type": "string", "description": "A pause."}
    with pytest.raises(SystemExit, match="POST /v1/pause stands 0 times, Paused stands 0 times"):
        write_http_reference(openapi, reference)


@pytest.mark.parametrize(
    ("directive", "fault"),
    [
        ("GET /healthz", "GET /healthz stands 2 times"),
        ("schema Problem", "Problem stands 2 times"),
        ("GET /health", "'::: GET /health' is not in openapi.yaml"),
        ("tag session", "'::: tag session' is not in openapi.yaml"),
    ],
)
def test_repeated_or_unknown_directive_fails_the_build(
    openapi: dict, reference: Path, directive: str, fault: str
) -> None:
    (reference / "http/more.md").write_text(f"::: {directive}\n")
    with pytest.raises(SystemExit, match=fault):
        write_http_reference(openapi, reference)
