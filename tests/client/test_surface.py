"""Tests that the names, arguments, flags, routes, fields and settings of earlier releases still exist."""

from __future__ import annotations

import json
import runpy
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
KEPT = sorted((ROOT / "tests" / "fixtures" / "surface").glob("*.json"))

tool = runpy.run_path(str(ROOT / "tools" / "public_surface.py"))
surface, broken = tool["surface"], tool["broken"]


@pytest.mark.slow
@pytest.mark.parametrize("path", KEPT, ids=lambda path: path.stem)
def test_public_api_of_earlier_releases_is_still_present(path: Path) -> None:
    """Code that was written for an earlier release must keep working, so no part of its public API may disappear.

    A JSON file records each release's API. If this test fails, restore the API instead of editing that file.
    """
    kept = json.loads(path.read_text())
    assert broken(kept, surface(kept["import"])) == []


def changed(**pieces: Any) -> dict[str, Any]:
    return {"python": {"connect()": pieces}}


def test_api_check_detects_every_kind_of_breaking_change() -> None:
    old = changed(ttl="optional", node="always", owner="optional", endpoints="required")
    new = changed(ttl="required", node="there", endpoints="optional", cluster="required")
    assert broken(old, new) == [
        "python: connect(): ttl: was optional, and is required",
        "python: connect(): node: may be missing from a response",
        "python: connect(): owner: gone",
        "python: connect(): cluster: is new, and required",
    ]
    assert broken(old, {"python": {}}) == ["python: connect(): gone"]


def test_api_check_accepts_compatible_additions() -> None:
    old = changed(ttl="optional")
    new = changed(ttl="optional", color="optional")
    new["python"]["reconnect()"] = {"endpoints": "required"}
    assert broken(old, new) == []


def test_api_check_accepts_renamed_but_not_removed_variadic_parameters() -> None:
    old = changed(**{"*args": "optional", "**kwargs": "optional"})
    assert broken(old, changed(**{"*more": "optional", "**options": "optional"})) == []
    assert broken(old, changed(**{"*args": "optional"})) == ["python: connect(): **kwargs: gone"]
