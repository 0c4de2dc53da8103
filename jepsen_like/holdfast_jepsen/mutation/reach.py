"""Instruments the unmutated code, so that one run of a test or seed shows which mutants it reaches. It can kill no others.

A mutated expression without side effects counts as reached when its value first differs from the original's; any other mutant,
when it is first executed. A mutant of import-time code also counts as reached wherever the name that it defines is used.
"""

from __future__ import annotations

import ast
import re
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.mutation.operators import Mutation, SourcePositions, is_docstring

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

RECORDER_GLOBAL: Final = "_mutants_"
"""The global name under which instrumented modules find their `ReachRecorder`."""
PURE_FUNCTIONS: Final = frozenset({"len", "min", "max", "any", "all", "isinstance", "int", "bool", "sum", "sorted",
                                   "abs", "tuple", "set",
                             "get", "items", "keys", "values", "startswith", "endswith"})  # fmt: skip
PURE_PREFIXES: Final = ("is_", "has_", "may_", "can_")
"""The name prefixes of functions that, like `PURE_FUNCTIONS`, are assumed to have no side effects and may be called again."""


class ReachRecorder:
    """Collects the numbers of the mutants that instrumented code reaches."""

    def __init__(self) -> None:
        self.reached: set[int] = set()

    def record(self, number: int) -> None:
        """Record that a mutant is reached."""
        self.reached.add(number)

    def compare(self, number: int, value: Any, other: Callable[[], Any]) -> Any:
        """Return an expression's original `value`, and record the mutant if its own value, `other()`, differs."""
        if number not in self.reached and _differs(value, other):
            self.record(number)
        return value


def _differs(value: Any, other: Callable[[], Any]) -> bool:
    try:
        return bool(other() != value)
    except Exception:  # noqa: BLE001 - the mutant raises here
        return True


def instrument(path: str, source: str, mutants: Mapping[int, Mutation]) -> ast.Module | None:
    """Return a file's syntax tree with calls of the recorder, or None if none of the numbered `mutants` concerns the file."""
    own = {number: each for number, each in mutants.items() if each.path == path}
    names = {
        number: each.name for number, each in mutants.items() if each.name and each.name in source
    }
    if not own and not names:
        return None
    tree: ast.Module = _Instrumenter(source, own, names).visit(ast.parse(source))
    return ast.fix_missing_locations(tree)


class _Instrumenter(ast.NodeTransformer):
    def __init__(self, source: str, mutants: dict[int, Mutation], names: dict[int, str]) -> None:
        self._positions = SourcePositions(source)
        self._unplaced = mutants
        self._names = names

    def visit(self, node: ast.AST) -> Any:
        if isinstance(node, ast.expr):
            return self._instrument_expression(node)
        self.generic_visit(node)
        if isinstance(node, ast.stmt) and not is_docstring(node):
            return [*self._build_markers(node), node]
        return node

    def _instrument_expression(self, node: ast.expr) -> ast.expr:
        span = self._positions.find_span(node)
        own = self._take(lambda each: (each.start, each.end) == span and each.text != "pass")
        is_comparable = bool(own) and _is_pure(node)
        self.generic_visit(node)
        for number, change in own.items():
            other = ast.parse(f"lambda: ({change.text})", mode="eval").body
            if not (is_comparable and _is_pure(other)):
                node = ast.BoolOp(ast.Or(), [_call("record", number), node])
                continue
            if change.text in ("True", "False"):  # only the truth of a condition matters
                node = ast.UnaryOp(ast.Not(), ast.UnaryOp(ast.Not(), node))
            node = _call("compare", number, node, other)
        return node

    def _build_markers(self, statement: ast.stmt) -> list[ast.stmt]:
        """Return statements that record the remaining mutants of a statement, and those of the names in its first line."""
        start, end = self._positions.find_span(statement)
        words = re.findall(r"\w+", self._positions.lines[statement.lineno - 1])
        numbers = [number for number, name in self._names.items() if name in words]
        numbers += self._take(lambda each: start <= each.start < end)
        return [ast.copy_location(ast.Expr(_call("record", each)), statement) for each in numbers]

    def _take(self, is_here: Callable[[Mutation], bool]) -> dict[int, Mutation]:
        numbers = [number for number, each in self._unplaced.items() if is_here(each)]
        return {number: self._unplaced.pop(number) for number in numbers}


def _is_pure(node: ast.expr) -> bool:
    for each in ast.walk(node):
        if isinstance(each, ast.Await | ast.Yield | ast.YieldFrom | ast.NamedExpr):
            return False
        if isinstance(each, ast.Call):
            name = getattr(each.func, "id", getattr(each.func, "attr", ""))
            if name not in PURE_FUNCTIONS and not name.startswith(PURE_PREFIXES):
                return False
    return True


def _call(method: str, number: int, *arguments: ast.expr) -> ast.Call:
    function = ast.Attribute(ast.Name(RECORDER_GLOBAL, ast.Load()), method, ast.Load())
    return ast.Call(function, [ast.Constant(number), *arguments], [])
