"""Tests that the blocking API inherits its docstrings from the asynchronous API."""

from __future__ import annotations

import inspect
import subprocess
import sys
import tomllib
from operator import attrgetter
from pathlib import Path

import griffe
import pytest

import holdfast

ROOT = Path(__file__).parents[3]


@pytest.mark.slow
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
    for name in ("connect_sync", "Client.lock", "Client.once", "BlockingGrant.complete"):
        shown = inspect.getdoc(attrgetter(name)(holdfast))
        assert "Args:" in shown
        assert package[name].docstring.value == shown
