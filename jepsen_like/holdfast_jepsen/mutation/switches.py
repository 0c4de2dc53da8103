"""Mutant schemata: compiles many mutants into one program, each behind a run-time switch.

While no mutant is active, the code behaves as the original and reports which mutants it reaches. A mutated expression without side
effects counts as reached when its value first differs from the original's; any other mutant, when it is first executed. A test or
seed that never reaches a mutant cannot kill it, and is not run for it.

Mutants of import-time code cannot be switched. They count as reached where the name that they define is used.
"""

from __future__ import annotations

import ast
import copy
import re
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.mutation.operators import Mutation, SourcePositions

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

SWITCHES_GLOBAL: Final = "_mutants_"
"""The global name under which instrumented modules find their `Switches`."""
PURE_FUNCTIONS: Final = frozenset({"len", "min", "max", "any", "all", "isinstance", "int", "bool", "sum", "sorted",
                                   "abs", "tuple", "set",
                             "get", "items", "keys", "values", "startswith", "endswith", "is_on", "either"})  # fmt: skip
PURE_PREFIXES: Final = ("is_", "has_", "may_", "can_")
"""The name prefixes of functions that, like `PURE_FUNCTIONS`, are assumed to have no side effects and may be called again."""


class Switches:
    """The run-time state of a process's mutants: which one is active, and which have not been reached yet."""

    def __init__(self) -> None:
        self.active = 0
        """The number of the active mutant, or 0 for none."""
        self.unreached: set[int] = set()
        """The watched mutants that have not been reached yet."""
        self.on_reached: Callable[[int], bool] = lambda number: False
        """Called when a watched mutant is first reached. Returns whether the mutant is now active in this process."""

    def is_on(self, number: int) -> bool:
        """Record that execution has reached the mutant, and return whether it is active."""
        if number in self.unreached:
            self.unreached.discard(number)
            return self.on_reached(number)
        return number == self.active

    def either(self, number: int, value: Any, other: Callable[[], Any]) -> Any:
        """Choose between an expression's original `value` and `other()`, its value under mutant `number`.

        When the two first differ, the mutant is reported as reached. `other()` is returned only if that report activates it.
        """
        if number in self.unreached and _differs(value, other):
            self.unreached.discard(number)
            if self.on_reached(number):
                return other()
        return value


def _differs(value: Any, other: Callable[[], Any]) -> bool:
    try:
        return bool(other() != value)
    except Exception:  # noqa: BLE001 - the mutant raises here
        return True


def instrument(
    source: str, changes: dict[int, Mutation], used: dict[int, re.Pattern[str]]
) -> tuple[ast.Module, set[int]]:
    """Instrument a source file with switchable mutants, and return its syntax tree and the numbers of the inserted mutants.

    Args:
        source: The text of the file.
        changes: The file's mutants, by number.
        used: For each import-time mutant, a pattern that matches uses of the name that it defines.
    """
    builder = _Builder(source, changes, used)
    tree = ast.fix_missing_locations(builder.visit(ast.parse(source)))
    return tree, builder.placed


class _Builder(ast.NodeTransformer):
    def __init__(
        self, source: str, changes: dict[int, Mutation], used: dict[int, re.Pattern[str]]
    ) -> None:
        self.placed: set[int] = set()
        self._positions = SourcePositions(source)
        self._at: dict[tuple[int, int], list[tuple[int, Mutation]]] = {}
        for number, each in changes.items():
            if not each.name:
                self._at.setdefault((each.start, each.end), []).append((number, each))
        self._used = used
        self._depth = 0

    def visit(self, node: ast.AST) -> Any:
        """Instrument a node after its children, so that a mutant's replacement expression contains no other switch."""
        is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        found = (
            self._at.get(self._positions.find_span(node), []) if isinstance(node, ast.expr) else []
        )
        self._depth += is_function
        result: Any = self.generic_visit(node)
        for part in ("body", "orelse", "finalbody"):
            body = getattr(result, part, None)
            if self._depth and isinstance(body, list) and not isinstance(node, ast.ClassDef):
                setattr(result, part, self._statements(body))
        self._depth -= is_function
        for number, change in found:
            if change.text != "pass":
                other = ast.parse(f"({change.text})", mode="eval").body
                is_test = change.text in ("True", "False")  # only conditions are replaced by these
                result = _switched(number, result, _placed_at(other, node), is_test=is_test)
                self.placed.add(number)
        return result

    def _statements(self, body: list[ast.stmt]) -> list[ast.stmt]:
        result: list[ast.stmt] = []
        spans = [self._positions.find_span(each) for each in body]
        place = 0
        while place < len(body):
            statement, span = body[place], spans[place]
            result += self._uses(statement)
            following = spans[place + 1][1] if place + 1 < len(body) else -1
            swaps = self._at.get((span[0], following), [])
            whole: list[ast.stmt] = [self._left_out(statement, span)]
            if swaps:
                next_one = body[place + 1]
                whole.append(self._left_out(next_one, spans[place + 1]))
                for number, _ in swaps:
                    turned = [copy.deepcopy(next_one), copy.deepcopy(statement)]
                    whole = [_if(number, turned, whole, statement)]
                    self.placed.add(number)
                place += 1
            result += whole
            place += 1
        return result

    def _left_out(self, statement: ast.stmt, span: tuple[int, int]) -> ast.stmt:
        for number, change in self._at.get(span, []):
            if change.text == "pass":
                statement = _if(number, [ast.Pass()], [statement], statement)
                self.placed.add(number)
        return statement

    def _uses(self, statement: ast.stmt) -> list[ast.stmt]:
        if isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant):
            return []  # a docstring has to come first
        line = self._positions.lines[statement.lineno - 1]
        return [
            reach_marker(number, statement)
            for number, word in self._used.items()
            if word.search(line)
        ]


def reach_marker(number: int, at: ast.stmt) -> ast.stmt:
    """Build an AST statement that reports mutant or branch `number` as reached when it executes, located at the node `at`."""
    return ast.copy_location(ast.Expr(_call("is_on", ast.Constant(number))), at)


def _switched(number: int, node: ast.expr, other: ast.expr, *, is_test: bool) -> ast.expr:
    if isinstance(node, ast.Constant) or not (_is_pure(node) and _is_pure(other)):
        return ast.copy_location(ast.IfExp(_call("is_on", ast.Constant(number)), other, node), node)
    if is_test:
        node = ast.copy_location(ast.UnaryOp(ast.Not(), ast.UnaryOp(ast.Not(), node)), node)
    arguments = ast.arguments([], [], None, [], [], None, [])
    known = _call("either", ast.Constant(number), node, ast.Lambda(arguments, copy.deepcopy(other)))
    active = ast.Compare(
        ast.Attribute(ast.Name(SWITCHES_GLOBAL, ast.Load()), "active", ast.Load()),
        [ast.Eq()],
        [ast.Constant(number)],
    )
    return ast.copy_location(ast.IfExp(active, other, known), node)


def _is_pure(node: ast.expr) -> bool:
    for each in ast.walk(node):
        if isinstance(each, ast.Await | ast.Yield | ast.YieldFrom | ast.NamedExpr):
            return False
        if isinstance(each, ast.Call):
            name = getattr(each.func, "id", getattr(each.func, "attr", ""))
            if name not in PURE_FUNCTIONS and not name.startswith(PURE_PREFIXES):
                return False
    return True


def _call(method: str, *arguments: ast.expr) -> ast.Call:
    return ast.Call(
        ast.Attribute(ast.Name(SWITCHES_GLOBAL, ast.Load()), method, ast.Load()),
        list(arguments),
        [],
    )


def _if(number: int, then: list[ast.stmt], otherwise: list[ast.stmt], at: ast.stmt) -> ast.stmt:
    return ast.copy_location(ast.If(_call("is_on", ast.Constant(number)), then, otherwise), at)


def _placed_at(node: ast.expr, where: ast.AST) -> ast.expr:
    for each in ast.walk(node):
        if isinstance(each, ast.expr | ast.keyword):
            ast.copy_location(each, where)
    return node


def import_time_name_patterns(
    changes: Iterable[tuple[int, Mutation]],
) -> dict[int, re.Pattern[str]]:
    """Return, for each mutant of a module-level or class-level definition, a regular expression that matches the defined name."""
    return {
        number: re.compile(rf"\b{re.escape(each.name)}\b") for number, each in changes if each.name
    }
