"""The mutation operators, which change comparisons, conditions, constants, arithmetic and order, or delete statements.

The functions are pure. A mutation replaces a span of source text, so the reported change is exactly the one that runs.
Annotations, docstrings, log calls, error messages and assertions are not mutated.

Module and class constants of ten or more are also skipped: they are limits and periods, for which another value is equally valid.
The simulator checks that by drawing thresholds at random (`sim/sizes.py`).
"""

from __future__ import annotations

import ast
import copy
import itertools
from dataclasses import dataclass
from typing import Final

COMPARISONS: Final[dict[type[ast.cmpop], tuple[type[ast.cmpop], ...]]] = {
    ast.Lt: (ast.LtE, ast.GtE),
    ast.LtE: (ast.Lt, ast.Gt),
    ast.Gt: (ast.GtE, ast.LtE),
    ast.GtE: (ast.Gt, ast.Lt),
    ast.Eq: (ast.NotEq,),
    ast.NotEq: (ast.Eq,),
    ast.Is: (ast.IsNot,),
    ast.IsNot: (ast.Is,),
    ast.In: (ast.NotIn,),  # codespell:ignore notin
    ast.NotIn: (ast.In,),  # codespell:ignore notin
}
OPERATORS: Final[dict[type[ast.operator], type[ast.operator]]] = {
    ast.Add: ast.Sub,
    ast.Sub: ast.Add,
    ast.Mult: ast.FloorDiv,
    ast.FloorDiv: ast.Mult,
    ast.BitOr: ast.BitAnd,
    ast.BitAnd: ast.BitOr,
}
CALLS: Final = {"min": "max", "max": "min", "any": "all", "all": "any", "sorted": "list"}
METHODS: Final = {"popleft": "pop", "appendleft": "append", "setdefault": "get"}
TUNING_VALUE_MIN: Final = 10
"""The smallest integer that counts as a tuning parameter: skipped in a named constant, and doubled or halved elsewhere."""
LOGGERS: Final = frozenset({"log", "logger", "logging", "warnings"})


@dataclass(frozen=True, slots=True)
class Mutation:
    """One mutation: the replacement of a span of a source file by `text`.

    Attributes:
        start: The character offset at which the span begins.
        end: The character offset after the span.
        name: The name that the statement defines if it runs only at import time, otherwise empty.
    """

    path: str
    line: int
    start: int
    end: int
    text: str
    kind: str
    name: str = ""

    def apply(self, source: str) -> str:
        """Return the source text with this mutation applied."""
        return source[: self.start] + self.text + source[self.end :]

    def list_lines(self, source: str) -> range:
        """Return the numbers of the lines of the replaced span."""
        return range(self.line, self.line + source.count("\n", self.start, self.end) + 1)

    def before_and_after(self, source: str) -> tuple[str, str]:
        """Return the affected source lines before and after the mutation, each collapsed into one line."""
        first = source.rfind("\n", 0, self.start) + 1
        last = source.find("\n", self.end)
        last = len(source) if last < 0 else last
        after = source[first : self.start] + self.text + source[self.end : last]
        return _one_line(source[first:last]), _one_line(after)


def _one_line(text: str) -> str:
    return " ".join(text.split())


def find_mutations(path: str, source: str) -> list[Mutation]:
    """Return all mutations of a source file, ordered by position. A few may not compile; filter them with `compiles`."""
    offered = sorted(
        _Finder(path, source).found, key=lambda each: (each.start, each.end, each.text)
    )
    return list(dict.fromkeys(offered))


def compiles(source: str) -> bool:
    """Return whether the source text is syntactically valid Python."""
    try:
        compile(source, "changed", "exec", dont_inherit=True)
    except SyntaxError:
        return False
    return True


class SourcePositions:
    """Converts the positions of syntax nodes, which are lines and UTF-8 byte columns, to character offsets in the source."""

    def __init__(self, source: str) -> None:
        self.lines = source.splitlines(keepends=True)
        self._begins = [0, *itertools.accumulate(map(len, self.lines))]

    def find_span(self, node: ast.expr | ast.stmt) -> tuple[int, int]:
        """Return the offsets at which a node begins and ends."""
        end = self._offset(node.end_lineno or node.lineno, node.end_col_offset or 0)
        return self._offset(node.lineno, node.col_offset), end

    def _offset(self, line: int, column: int) -> int:
        return self._begins[line - 1] + len(self.lines[line - 1].encode()[:column].decode())


class _Finder(ast.NodeVisitor):
    def __init__(self, path: str, source: str) -> None:
        self.found: list[Mutation] = []
        self._path = path
        self._source = source
        self._positions = SourcePositions(source)
        self._depth = 0
        self._is_position = False
        self._name = ""
        tree = ast.parse(source)
        functions = ast.FunctionDef | ast.AsyncFunctionDef
        self._functions = {each.name for each in ast.walk(tree) if isinstance(each, functions)}
        self.visit(tree)

    def _offer(self, node: ast.expr | ast.stmt, text: str, kind: str) -> None:
        self._add(node.lineno, *self._positions.find_span(node), text, kind)

    def _add(self, line: int, start: int, end: int, text: str, kind: str) -> None:
        name = "" if self._depth else self._name
        self.found.append(Mutation(self._path, line, start, end, text, kind, name))

    def _instead(self, node: ast.expr, other: ast.expr, kind: str) -> None:
        self._offer(node, f"({ast.unparse(other)})", kind)

    # Code that is not mutated.

    def visit_If(self, node: ast.If) -> None:
        if isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING":
            return
        self._condition(node.test)
        self._body(node)

    def visit_Raise(self, node: ast.Raise) -> None: ...

    def visit_Assert(self, node: ast.Assert) -> None: ...

    def visit_AnnAssign(self, node: ast.AnnAssign) -> None:
        if node.value is not None:
            self._value(node.value)

    def visit_Assign(self, node: ast.Assign) -> None:
        self._value(node.value)

    def _value(self, value: ast.expr) -> None:
        if self._depth or not _is_tuning_value(value):
            self.visit(value)

    def visit_Call(self, node: ast.Call) -> None:
        if _is_logging(node):
            return
        function = node.func
        if isinstance(function, ast.Name) and function.id in CALLS:
            self._offer(function, CALLS[function.id], "order")
        elif isinstance(function, ast.Attribute) and function.attr in METHODS:
            other = copy.deepcopy(function)
            other.attr = METHODS[function.attr]
            self._offer(function, ast.unparse(other), "order")
        self.generic_visit(node)

    # Statements.

    def visit_Module(self, node: ast.Module) -> None:
        self._body(node)

    def visit_ClassDef(self, node: ast.ClassDef) -> None:
        self._body(node)

    def visit_FunctionDef(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> None:
        for default in (*node.args.defaults, *node.args.kw_defaults):
            if default is not None:
                self._value(default)
        self._depth += 1
        self._body(node)
        self._depth -= 1

    visit_AsyncFunctionDef = visit_FunctionDef

    def visit_While(self, node: ast.While) -> None:
        if not isinstance(node.test, ast.Constant):
            self._condition(node.test)
        self._body(node)

    def visit_For(self, node: ast.For) -> None:
        self.visit(node.iter)
        self._body(node)

    def visit_With(self, node: ast.With | ast.AsyncWith) -> None:
        for item in node.items:
            self.visit(item.context_expr)
        self._body(node)

    visit_AsyncWith = visit_With

    def visit_Try(self, node: ast.Try) -> None:
        self._body(node)
        for handler in node.handlers:
            self._statements(handler.body)

    def visit_match_case(self, node: ast.match_case) -> None:
        if node.guard is not None:
            self._condition(node.guard)
        self._statements(node.body)

    def _body(self, node: ast.AST) -> None:
        for part in ("body", "orelse", "finalbody"):
            self._statements(getattr(node, part, []))

    def _statements(self, body: list[ast.stmt]) -> None:
        for number, statement in enumerate(body):
            if is_docstring(statement):
                continue
            if not self._depth:
                self._name = _name_of(statement)
            if self._depth and _has_side_effect(statement):
                self._offer(statement, "pass", "left out")
                if number + 1 < len(body) and _has_side_effect(body[number + 1]):
                    self._swap(statement, body[number + 1])
            self.visit(statement)

    def _swap(self, one: ast.stmt, other: ast.stmt) -> None:
        stored = self._assigned_attribute(one), self._assigned_attribute(other)
        if all(stored) and stored[0] != stored[1]:
            return
        begin, first_end = self._positions.find_span(one)
        second, end = self._positions.find_span(other)
        source = self._source
        text = source[second:end] + source[first_end:second] + source[begin:first_end]
        self._add(one.lineno, begin, end, text, "order")

    def _assigned_attribute(self, statement: ast.stmt) -> str:
        """Return the attribute name if the statement assigns a plain value to an attribute of `self`, otherwise an empty string."""
        match statement:
            case ast.Assign([ast.Attribute(ast.Name("self"), attribute)], value) if (
                attribute not in self._functions and _is_plain(value)
            ):
                return attribute
        return ""

    # Expressions.

    def _condition(self, test: ast.expr) -> None:
        self._offer(test, "True", "condition")
        self._offer(test, "False", "condition")
        self.visit(test)

    def visit_IfExp(self, node: ast.IfExp) -> None:
        self._condition(node.test)
        self.visit(node.body)
        self.visit(node.orelse)

    def visit_Compare(self, node: ast.Compare) -> None:
        for number, operator in enumerate(node.ops):
            for other in COMPARISONS[type(operator)]:
                changed = copy.deepcopy(node)
                changed.ops[number] = other()
                self._instead(node, changed, "comparison")
        self.generic_visit(node)

    def visit_BoolOp(self, node: ast.BoolOp) -> None:
        changed = copy.deepcopy(node)
        changed.op = ast.Or() if isinstance(node.op, ast.And) else ast.And()
        self._instead(node, changed, "condition")
        for number in range(len(node.values)):
            left = copy.deepcopy(node)
            del left.values[number]
            self._instead(node, left if len(left.values) > 1 else left.values[0], "condition")
        self.generic_visit(node)

    def visit_UnaryOp(self, node: ast.UnaryOp) -> None:
        if isinstance(node.op, ast.Not):
            self._instead(node, node.operand, "condition")
        is_negative = isinstance(node.op, ast.USub) and isinstance(node.operand, ast.Constant)
        if is_negative and not self._is_position:
            # A negative constant is a sentinel for "no term" or "no index", so only 0 changes its meaning.
            self._offer(node, "(0)", "constant")
        else:
            self.generic_visit(node)

    def visit_Subscript(self, node: ast.Subscript) -> None:
        self.visit(node.value)
        before, self._is_position = self._is_position, True
        self.visit(node.slice)
        self._is_position = before

    def visit_BinOp(self, node: ast.BinOp) -> None:
        other = OPERATORS.get(type(node.op))
        if other is not None and not _is_text(node.left) and not _is_text(node.right):
            changed = copy.deepcopy(node)
            changed.op = other()
            self._instead(node, changed, "operator")
        self.generic_visit(node)

    def visit_JoinedStr(self, node: ast.JoinedStr) -> None: ...

    def visit_Constant(self, node: ast.Constant) -> None:
        value = node.value
        if isinstance(value, bool):
            self._offer(node, str(not value), "constant")
        elif isinstance(value, int):
            for other in (
                (value + 1, value - 1) if value < TUNING_VALUE_MIN else (value * 2, value // 2)
            ):
                self._offer(node, f"({other})", "constant")
        elif isinstance(value, float):
            self._offer(node, f"({value * 2 if value else 1.0})", "constant")


def _name_of(statement: ast.stmt) -> str:
    """Return the first name that a module-level or class-level statement defines, or an empty string."""
    if isinstance(statement, ast.Assign):
        first = statement.targets[0]
        while isinstance(first, ast.Tuple):
            first = first.elts[0]
        return first.id if isinstance(first, ast.Name) else ""
    if isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name):
        return statement.target.id
    return getattr(statement, "name", "")


def _has_side_effect(statement: ast.stmt) -> bool:
    """Return whether the statement has an effect other than binding a local name or logging."""
    if isinstance(statement, ast.Expr):
        value = statement.value
        return isinstance(value, ast.Call | ast.Await) and not (
            isinstance(value, ast.Call) and _is_logging(value)
        )
    if isinstance(statement, ast.Assign):
        return any(isinstance(each, ast.Attribute | ast.Subscript) for each in statement.targets)
    return isinstance(statement, ast.AugAssign | ast.Delete | ast.Continue | ast.Break)


def _is_plain(value: ast.expr) -> bool:
    """Return whether the expression consists only of names, constants and container literals, and so calls no code."""
    allowed = ast.Name | ast.Constant | ast.List | ast.Dict | ast.Set | ast.Tuple | ast.expr_context
    return all(isinstance(each, allowed) for each in ast.walk(value))


def is_docstring(statement: ast.stmt) -> bool:
    """Return whether a statement is a docstring, or another bare constant such as `...`."""
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def _is_logging(node: ast.Call) -> bool:
    function = node.func
    return (
        isinstance(function, ast.Attribute)
        and isinstance(function.value, ast.Name)
        and function.value.id in LOGGERS
    )


def _is_text(node: ast.expr) -> bool:
    return isinstance(node, ast.JoinedStr) or (
        isinstance(node, ast.Constant) and isinstance(node.value, str | bytes)
    )


def _is_tuning_value(value: ast.expr) -> bool:
    """Return whether the expression has only literals, and contains a float or an integer of `TUNING_VALUE_MIN` or more."""
    numbers = [each for each in ast.walk(value) if isinstance(each, ast.Constant)]
    is_computed = all(
        isinstance(each, ast.Constant | ast.BinOp | ast.operator | ast.Tuple | ast.Load)
        for each in ast.walk(value)
    )
    return (
        bool(numbers)
        and is_computed
        and any(
            isinstance(each.value, float)
            or (isinstance(each.value, int) and each.value >= TUNING_VALUE_MIN)
            for each in numbers
        )
    )
