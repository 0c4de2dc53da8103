"""Tests that no further module of the client reads stack frames.

The client reads frames only for these purposes:

* to tell the jobs of a thread pool apart;
* to name the file and line of a worker that has not released its lost lock;
* to find the classes that the string annotations of a handler name, among the local variables around it;
* to ignore an exception that a handler's caller had caught before, when it looks for a timeout behind an exception;
* to recover a stored msgspec `Struct` whose `__post_init__` has raised;
* to count `sys.exit(0)` in a signal handler as failed work;
* to tell a signal handler's exception from that of a socket or an exporter;
* to notice a finalizer or signal handler that has interrupted the table of `memory://`;
* to point a `RuntimeWarning` at the user's line;
* to warn of `hf.lock(key)` on a line of its own, and to report a missing `await`;
* to make a handler's SQL statements fail in `check_handler`.
"""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
CLIENT = ROOT / "client"

FRAME_ACCESS = re.compile(
    r"_getframe\w*|_current_frames|currentframe|get(outer|inner)frames|getargvalues|get\w+locals"
    r"|(walk|extract|format|print|get)_stack|(walk|extract)_tb|set(profile|trace)\w*"
    r"|f_(back|builtins|code|globals|lasti|lineno|locals)|(ag|cr|gi|tb)_frame"
)
QUALIFIED_FRAME_ACCESS = {"inspect.stack", "inspect.trace", "sys.monitoring"}

MODULES = {
    "holdfast/once/provider_errors.py",
    "holdfast/once/serialization/annotations.py",
    "holdfast/once/serialization/record_classes.py",
    "holdfast/runtime/call_sites.py",
    "holdfast/runtime/contexts.py",
    "holdfast/runtime/functions.py",
    "holdfast/runtime/mistakes.py",
    "holdfast/runtime/signals.py",
    "holdfast/stores/memory/node.py",
    "holdfast/stores/redis/direct_connections.py",
    "holdfast/testing/checker/databases.py",
}
"""The modules that read frames. CONTRIBUTING.md allows no new ones."""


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
    assert found == MODULES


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
