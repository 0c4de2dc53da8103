"""Tests that the reference lists every module of the client that reads stack frames."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
CLIENT = ROOT / "client"
PAGE = ROOT / "docs" / "reference" / "client.md"

FRAME_ACCESS = re.compile(
    r"_getframe\w*|_current_frames|currentframe|get(outer|inner)frames|getargvalues|get\w+locals"
    r"|(walk|extract|format|print|get)_stack|(walk|extract)_tb|set(profile|trace)\w*"
    r"|f_(back|builtins|code|globals|lasti|lineno|locals)|(ag|cr|gi|tb)_frame"
)
QUALIFIED_FRAME_ACCESS = {"inspect.stack", "inspect.trace", "sys.monitoring"}

ROWS_BY_MODULE = {
    "holdfast/exits.py": ["an exit from a signal handler"],
    "holdfast/once/provider_errors.py": ["the handler's caller had caught"],
    "holdfast/once/serialization/annotations.py": ["string annotations"],
    "holdfast/once/serialization/record_classes.py": ["the rejected object"],
    "holdfast/runtime/call_sites.py": ["has not released its lost lock"],
    "holdfast/runtime/contexts.py": ["the jobs of a thread pool"],
    "holdfast/runtime/functions.py": [],  # `package_of` reads a frame for the other modules
    "holdfast/runtime/mistakes.py": ["at your line", "on a line of its own", "a missing `await`"],
    "holdfast/runtime/signals.py": ["from a socket's"],
    "holdfast/stores/memory/node.py": ["has interrupted the table"],
    "holdfast/stores/redis/direct_connections.py": ["from a socket's"],
    "holdfast/testing/checker/databases.py": ["SQL statements fail"],
}
"""For each module that reads frames, a phrase from each of its rows in the page's table. CONTRIBUTING.md allows no new ones."""


def list_names(node: ast.AST) -> list[str]:
    """Return the names that a node imports or reads as attributes, both plain and with their owner."""
    match node:
        case ast.Attribute(value=ast.Name(id=owner), attr=name):
            return [name, f"{owner}.{name}"]
        case ast.Attribute(attr=name) | ast.Constant(value=str(name)):  # a string, for `getattr`
            return [name]
        case ast.ImportFrom(module=module, names=names):
            return [each for it in names for each in (it.name, f"{module}.{it.name}")]
    return []


def reads_frames(source: str) -> bool:
    names = {name for node in ast.walk(ast.parse(source)) for name in list_names(node)}
    return any(FRAME_ACCESS.fullmatch(name) or name in QUALIFIED_FRAME_ACCESS for name in names)


@pytest.mark.slow
def test_modules_that_read_frames_are_exactly_the_listed_ones() -> None:
    found = {
        path.relative_to(CLIENT).as_posix()
        for path in CLIENT.glob("holdfast*/**/*.py")
        if reads_frames(path.read_text())
    }
    assert found == set(ROWS_BY_MODULE)


def test_table_of_the_reference_has_exactly_the_rows_of_the_listed_modules() -> None:
    section = PAGE.read_text().partition("### Stack frames\n")[2].partition("\n#")[0]
    _heading, _rule, *rows = re.findall(r"^\|.*", section, re.MULTILINE)
    phrases = {phrase for each in ROWS_BY_MODULE.values() for phrase in each}
    assert [phrase for phrase in phrases if not any(phrase in row for row in rows)] == []
    assert [row for row in rows if not any(phrase in row for phrase in phrases)] == []


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("sys._getframe(1)", True),
        ("from inspect import stack", True),
        ("task.get_coro().cr_frame", True),
        ("getattr(frame, 'f_back', None)", True),
        ("self.stack.append(encode_frame(data))  # no f_back", False),
    ],
)
def test_search_finds_frame_access_in_code_only(source: str, is_found: bool) -> None:
    assert reads_frames(source) is is_found
