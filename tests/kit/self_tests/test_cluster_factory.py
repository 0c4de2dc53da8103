"""Tests that real clusters are started only through the kit's fixtures, so that requirements are known at collection."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[2]
LAUNCHERS = frozenset({"LocalCluster", "LiveCluster"})


def find_constructions(source: str) -> list[int]:
    """Return the lines on which `source` calls or subclasses a cluster launcher."""
    if not any(name in source for name in LAUNCHERS):
        return []
    nodes = list(ast.walk(ast.parse(source)))
    used = [node.func for node in nodes if isinstance(node, ast.Call)]
    used += [base for node in nodes if isinstance(node, ast.ClassDef) for base in node.bases]
    return [each.lineno for each in used if ast.unparse(each).rpartition(".")[2] in LAUNCHERS]


def test_only_the_shared_test_helpers_construct_a_cluster_directly():
    places = [
        f"{path.relative_to(TESTS)}:{line}"
        for path in sorted(TESTS.rglob("*.py"))
        if path.parent != TESTS / "kit"
        for line in find_constructions(path.read_text())
    ]
    assert not places, "use the fixture new_cluster or new_shared_cluster"


@pytest.mark.parametrize(
    "source", ["LocalCluster(path)", "module.LocalCluster(path)", "class Own(LocalCluster): ..."]
)
def test_source_scan_finds_instantiations_and_subclasses_of_local_cluster(source):
    assert find_constructions(source) == [1]
