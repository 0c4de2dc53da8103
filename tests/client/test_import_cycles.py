"""Tests that the packages have no import cycles, and that the SQL store keeps its order, even in imports for type checking."""

from __future__ import annotations

import tomllib
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import grimp

PYPROJECT = Path(__file__).parents[2] / "pyproject.toml"
SQL_STORE = "holdfast.stores.sql"


def circles(imports: dict[str, set[str]]) -> list[str]:
    """Return each cycle in the graph `imports` as `a -> b -> a`, modifying the graph in the process."""
    found = []
    while True:
        try:
            TopologicalSorter(imports).prepare()
        except CycleError as error:
            circle = error.args[1]
            found.append(" -> ".join(reversed(circle)))
            imports[circle[1]].discard(circle[0])
        else:
            return found


def test_cycle_detector_finds_indirect_cycle() -> None:
    assert circles({"a": {"b"}, "b": {"c"}, "c": {"a"}, "d": {"a"}}) in (
        ["a -> b -> c -> a"],
        ["b -> c -> a -> b"],
        ["c -> a -> b -> c"],
    )


def test_modules_have_no_import_cycles() -> None:
    graph = grimp.build_graph(
        "holdfast", "holdfast_coordinator", "holdfast_ledger", "holdfast_jepsen", cache_dir=None
    )
    imports = {each: set(graph.find_modules_directly_imported_by(each)) for each in graph.modules}
    assert circles(imports) == []


def find_imports_against_sql_order(graph: grimp.ImportGraph) -> set[tuple[str, str]]:
    """Return the pairs of the SQL store's parts whose imports break its contract in pyproject.toml."""
    contracts = tomllib.loads(PYPROJECT.read_text())["tool"]["importlinter"]["contracts"]
    (order,) = (each["layers"] for each in contracts if each.get("containers") == [SQL_STORE])
    layers = [set(line.split(" | ")) for line in order]
    found = graph.find_illegal_dependencies_for_layers(layers, containers={SQL_STORE})
    return {(each.importer, each.imported) for each in found}


def test_sql_store_keeps_its_order_in_imports_for_type_checking() -> None:
    """`lint-imports` is configured to skip these imports."""
    graph = grimp.build_graph("holdfast", cache_dir=None)
    assert find_imports_against_sql_order(graph) == set()

    graph.add_import(importer=f"{SQL_STORE}.runner.kept", imported=f"{SQL_STORE}.sqlite.pool")
    assert find_imports_against_sql_order(graph) == {(f"{SQL_STORE}.runner", f"{SQL_STORE}.sqlite")}
