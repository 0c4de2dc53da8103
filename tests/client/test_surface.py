"""Tests that a program that follows the manual of the latest release finds its names, options, routes, fields and settings."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import griffe
import pytest
from manual_names import find_names, find_opaque_classes, read_manual
from public_surface import RECORD, compare, find_breaks, read_documented_surface

import holdfast
from holdfast.cli.app import command
from holdfast_coordinator.redis.commands.command_table import COMMANDS

ROOT = Path(__file__).parents[2]


def test_tree_has_everything_that_the_manual_of_the_latest_release_shows() -> None:
    assert find_breaks(ROOT / RECORD) == [], (
        f"restore these. If users gain from the break, edit {RECORD}, and add an upgrade step to CHANGELOG.md"
    )


@pytest.mark.slow
def test_removed_name_option_and_command_and_a_changed_call_are_breaks(monkeypatch) -> None:
    monkeypatch.delattr(holdfast.Client, "lock")
    monkeypatch.setattr(holdfast.Client, "read_lock", lambda _self, key, *, node: (key, node))
    monkeypatch.setattr(holdfast.Client, "added", lambda _self: None, raising=False)
    monkeypatch.setattr(command, "params", [])
    monkeypatch.delitem(COMMANDS, b"GETDEL")
    breaks = find_breaks(ROOT / RECORD)
    assert {
        "python: holdfast.Client.lock(): gone",
        "python: holdfast.Client.read_lock(): node: is new, and required",
        "command: holdfast: --version: gone",
        "redis: GETDEL: gone",
    } <= set(breaks)
    assert not [each for each in breaks if "added" in each]


@pytest.mark.slow
def test_missing_module_and_constant_are_breaks(tmp_path) -> None:
    record = tmp_path / "record.json"
    names = ("holdfast.DAY", "holdfast.WEEKS", "holdfast.moved.call()")
    record.write_text(json.dumps({"python": {name: {} for name in names}}))
    assert find_breaks(record) == [f"python: {name}: gone" for name in names[1:]]


def test_names_are_found_in_entries_imports_and_text() -> None:
    page = (
        "::: holdfast.connect\n"
        "::: holdfast.tracing\n"
        "from holdfast_ledger import One, Two as Other  # a comment\n"
        "from holdfast.fencing import (\n    Three,\n)\n"
        "Call `holdfast.tls_context()`, and edit `holdfast.env`.\n"
    )
    assert find_names(page) == {
        *("holdfast.connect", "holdfast.tls_context"),
        *("holdfast.tracing", "holdfast.tracing.instrument", "holdfast.tracing.uninstrument"),
        *("holdfast_ledger.One", "holdfast_ledger.Two"),
        *("holdfast.fencing", "holdfast.fencing.Three"),
    }


@pytest.mark.slow
def test_class_without_members_in_the_manual_is_recorded_with_its_own_entries_only() -> None:
    page = "::: holdfast.Client\n    options:\n      members: false\n\n::: holdfast.Client.close\n"
    python = read_documented_surface(page)["python"]
    assert python.keys() == {"holdfast.Client", "holdfast.Client.close()"}
    assert python["holdfast.Client"].keys() == {"__enter__", "close"}


@pytest.mark.slow
def test_next_record_has_every_member_that_the_reference_shows() -> None:
    """The reference takes members from the source, so it also shows those that only an instance has."""
    manual = read_manual(ROOT)
    python = read_documented_surface(manual)["python"]
    loader = griffe.GriffeLoader(search_paths=[ROOT / "client"])
    for package in ("holdfast", "holdfast_ledger"):
        loader.load(package)
    shown = {
        (name, member)
        for name in find_names(manual) - find_opaque_classes(manual)
        if loader.modules_collection[name].is_class
        for member in loader.modules_collection[name].all_members
        if not member.startswith("_")
    }
    assert {("holdfast.NotAcquired", "holders"), ("holdfast.fencing.Stale", "highest")} <= shown
    assert [(name, member) for name, member in shown if member not in python[name]] == []


def changed(**pieces: Any) -> dict[str, Any]:
    return {"python": {"connect()": pieces}}


def test_api_check_detects_every_kind_of_breaking_change() -> None:
    old = changed(ttl="optional", node="always", owner="optional", endpoints="required")
    new = changed(ttl="required", node="there", endpoints="optional", cluster="required")
    assert compare(old, new) == [
        "python: connect(): ttl: was optional, and is required",
        "python: connect(): node: may be missing from a response",
        "python: connect(): owner: gone",
        "python: connect(): cluster: is new, and required",
    ]
    assert compare(old, {"python": {}}) == ["python: connect(): gone"]


def test_api_check_accepts_compatible_additions() -> None:
    old = changed(ttl="optional")
    new = changed(ttl="optional", color="optional")
    new["python"]["reconnect()"] = {"endpoints": "required"}
    assert compare(old, new) == []


def test_api_check_accepts_renamed_but_not_removed_variadic_parameters() -> None:
    old = changed(**{"*args": "optional", "**kwargs": "optional"})
    assert compare(old, changed(**{"*more": "optional", "**options": "optional"})) == []
    assert compare(old, changed(**{"*args": "optional"})) == ["python: connect(): **kwargs: gone"]
