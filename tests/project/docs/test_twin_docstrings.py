"""The blocking API takes its documentation from the asynchronous API."""

from __future__ import annotations

import ast
import inspect
import re
import subprocess
import sys
import textwrap
import tomllib
from pathlib import Path
from typing import Any

import griffe
import pytest

import holdfast
from holdfast import blocking

ROOT = Path(__file__).parents[3]
ORIGINALS = {
    "Client": holdfast.AsyncClient,
    "BlockingElection": holdfast.Election,
    "BlockingGrant": holdfast.AsyncGrant,
    "BlockingLeadership": holdfast.Leadership,
    "BlockingLock": holdfast.Lock,
    "BlockingWatch": holdfast.Watch,
}
TIMEOUT_ENTRY = re.compile(r"timeout: Seconds without |ValueError: `timeout` ")


def find_twins() -> dict[str, tuple[Any, Any]]:
    """Pair each public function of the blocking package with its original. One that has none raises."""
    twins = {"connect_sync": (holdfast.connect_sync, holdfast.connect)}
    for class_name in sorted(set(blocking.__all__) - {"connect_sync"}):
        original = ORIGINALS[class_name]
        for name, member in inspect.getmembers(getattr(blocking, class_name)):
            function = member.fget if isinstance(member, property) else member
            is_own = inspect.isfunction(function) and function.__module__.startswith(
                "holdfast.blocking"
            )
            if is_own and not name.startswith("_"):
                other = getattr(original, name if hasattr(original, name) else f"a{name}")
                twins[f"{class_name}.{name}"] = function, getattr(other, "fget", other)
    return twins


TWINS = find_twins()
each_twin = pytest.mark.parametrize(("twin", "original"), TWINS.values(), ids=TWINS)


def parse_sections(docstring: str | None) -> dict[str, list[str]]:
    found = re.findall(r"^(\w+):\n((?: {4}.*\n?)+)", docstring or "", re.MULTILINE)
    assert len(dict(found)) == len(found), "a section occurs twice"
    return {title: re.split(r"\n {4}(?=\S)", body.strip()) for title, body in found}


def read_source_docstring(function: Any) -> str:
    definition: Any = ast.parse(textwrap.dedent(inspect.getsource(function))).body[0]
    return ast.get_docstring(definition) or ""


@each_twin
def test_blocking_and_async_docstrings_have_the_same_sections_except_for_timeout_entries(
    twin: Any, original: Any
) -> None:
    shared = {
        title: kept
        for title, entries in parse_sections(inspect.getdoc(twin)).items()
        if (kept := [each for each in entries if not TIMEOUT_ENTRY.match(each)])
    }
    assert shared == parse_sections(inspect.getdoc(original))


@each_twin
def test_sync_api_docstrings_document_every_argument(twin: Any, original: Any) -> None:
    arguments = parse_sections(inspect.getdoc(twin)).get("Args", [])
    definition: Any = ast.parse(textwrap.dedent(inspect.getsource(twin))).body[0]
    names = {each.arg for each in ast.walk(definition.args) if isinstance(each, ast.arg)}
    assert {each.partition(":")[0].lstrip("*") for each in arguments} == names - {"self"}


@each_twin
def test_sync_method_reuses_the_async_docstring_but_keeps_its_own_summary_line(
    twin: Any, original: Any
) -> None:
    assert re.search(rf"@share_docstring\({original.__qualname__}\)", inspect.getsource(twin))
    own, shown = read_source_docstring(twin), inspect.getdoc(twin) or ""
    assert own.splitlines()[0] == shown.splitlines()[0]
    assert own.splitlines()[0].endswith(".")
    for paragraph in (inspect.getdoc(original) or "").split("\n\n")[1:]:
        assert shown.count(paragraph) == (0 if paragraph.startswith("With asyncio,") else 1)


def test_sync_api_docstrings_never_describe_asyncio() -> None:
    documented = [
        *(twin for twin, _ in TWINS.values()),
        *(getattr(blocking, name) for name in ORIGINALS),
    ]
    words = re.compile(
        r"async (with|for)|await|asynchronous|asyncio|AsyncClient|\btasks?\b(?! or thread)",
        re.IGNORECASE,
    )
    assert [each.__qualname__ for each in documented if words.search(each.__doc__)] == []


def test_client_classes_can_be_imported_when_python_strips_docstrings() -> None:
    program = (
        "import holdfast; print(holdfast.Client.lock.__doc__, holdfast.AsyncClient.lock.__doc__)"
    )
    done = subprocess.run(  # noqa: S603
        [sys.executable, "-OO", "-c", program], capture_output=True, text=True, check=True
    )
    assert done.stdout == "None None\n"


@pytest.mark.slow
def test_docs_site_and_python_help_show_the_same_docstrings() -> None:

    site = tomllib.loads((ROOT / "zensical.toml").read_text())["project"]
    paths = site["plugins"]["mkdocstrings"]["handlers"]["python"]["options"]["extensions"]
    extensions = griffe.load_extensions(*(str(ROOT / path) for path in paths))
    package = griffe.load("holdfast", search_paths=[ROOT / "client"], extensions=extensions)
    for name, (twin, _) in TWINS.items():
        assert package[name].docstring.value == inspect.getdoc(twin)
