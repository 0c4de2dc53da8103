"""Tests that the packages have no import cycles, even in imports for type checking."""

from __future__ import annotations

from graphlib import CycleError, TopologicalSorter

import grimp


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
