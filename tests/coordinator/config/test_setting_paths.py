"""Tests of deriving the valid setting paths of cluster.yml from types, and of finding a setting's line in the file."""

from __future__ import annotations

from typing import Annotated

import msgspec
import pytest

from holdfast_coordinator.config.setting_paths import (
    find_setting_line,
    section_type_at_path,
    setting_names_at,
    walk_sections,
)


class Right(msgspec.Struct, frozen=True):
    prefix: str | None = None


class Person(msgspec.Struct):
    name: str
    may: list[Right] = []


class Access(msgspec.Struct, rename={"is_open": "open"}):
    people: list[Person]
    is_open: bool = False


class File(msgspec.Struct):
    cluster: str
    access: Access | None = None
    extra: Annotated[Right, "a note"] = Right("x")


def test_walk_sections_finds_optional_repeated_and_nested_sections() -> None:
    found = {path: [field.path for field in fields] for path, fields in walk_sections(File)}
    assert found == {
        "": ["cluster", "access", "extra"],
        "access": ["access.people[]", "access.open"],
        "access.people[]": ["access.people[].name", "access.people[].may[]"],
        "access.people[].may[]": ["access.people[].may[].prefix"],
        "extra": ["extra.prefix"],
    }


def test_walk_sections_reports_struct_defaults() -> None:
    (_, fields), *_ = walk_sections(File)
    assert [field.default for field in fields] == [msgspec.NODEFAULT, None, Right("x")]


@pytest.mark.parametrize(
    ("where", "struct"),
    [
        ("$", File),
        ("$.access", Access),
        ("$.access.people[7]", Person),
        ("$.access.people[0].may[1]", Right),
        ("$.cluster", None),
        ("$.nothing.at[0].all", None),
    ],
)
def test_setting_path_resolves_to_section_type(where: str, struct: type | None) -> None:
    assert section_type_at_path(File, where) is struct


def test_setting_names_use_yaml_spelling() -> None:
    assert setting_names_at(File, "$.access") == ["people", "open"]
    assert setting_names_at(File, "$.cluster") == []


TEXT = """\
cluster: c
access:
  people:
    - name: a
    - name: b
      may:
        - {prefix: x}
"""


@pytest.mark.parametrize(
    ("where", "line"),
    [
        ("$.cluster", 1),
        ("$.access.people[1].name", 5),
        ("$.access.people[1].may[0].prefix", 7),
        ("$.access.people[0].missing", 4),
        ("$.access.people[9]", 3),
        ("$.nowhere", None),
        ("$", None),
    ],
)
def test_setting_path_resolves_to_line_number(where: str, line: int | None) -> None:
    """An error message about a setting names that setting's line in the configuration file.

    If the setting is missing from the file, the message names the line of the section in which the setting belongs.
    """
    assert find_setting_line(TEXT, where) == line


@pytest.mark.slow
def test_line_lookup_returns_none_for_invalid_yaml() -> None:
    """Looking up a setting's line number in a configuration file must never raise, even if the YAML is invalid.

    The lookup runs while a configuration error is being reported, and an exception would hide that error.
    """
    assert find_setting_line("a: [", "$.a") is None
    assert find_setting_line("[" * 100_000, "$[0]") is None
