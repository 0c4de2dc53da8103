"""A Lua parser that compiles each expression and statement into a Python closure.

A syntax error raises `LuaError` with its line. Names resolve from the innermost scope outwards, ending at the globals that
the caller supplies. Scripts cannot assign globals.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from holdfast_coordinator.redis.lua.values import (
    DEPTH_MAX,
    LuaError,
    StepBudget,
    Table,
    Value,
    apply_arithmetic,
    coerce_number,
    coerce_string,
    from_dict_key,
    is_equal,
    is_less,
    is_true,
    type_name,
)

_TOKEN: Final = re.compile(
    rb"""(?P<space>\s+ | --\[\[.*?\]\] | --(?!\[\[)[^\n]*)
    |(?P<name>[A-Za-z_][A-Za-z0-9_]*)
    |(?P<number>0[xX][0-9a-fA-F]+ | (?:\d+\.?\d* | \.\d+)(?:[eE][+-]?\d+)?)
    |(?P<text>"(?:[^"\\\n]|\\.)*" | '(?:[^'\\\n]|\\.)*' | \[\[.*?\]\])
    |(?P<sign>\.\.\.|\.\.|==|~=|<=|>=|[-+*/%^\#<>=(){}\[\];:,.])""",
    re.VERBOSE | re.DOTALL,
)
_KEYWORDS: Final = frozenset(
    {
        *("and", "break", "do", "else", "elseif", "end", "false", "for", "function", "if", "in"),
        *("local", "nil", "not", "or", "repeat", "return", "then", "true", "until", "while"),
    }
)
_ESCAPE: Final = re.compile(rb"\\(\d{1,3}|.)", re.DOTALL)
_ESCAPES: Final = {
    b"n": b"\n",
    b"t": b"\t",
    b"r": b"\r",
    b"a": b"\a",
    b"b": b"\b",
    b"f": b"\f",
    b"v": b"\v",
}

_BINARY_PRECEDENCE: Final = {
    "or": (1, 1), "and": (2, 2), "<": (3, 3), ">": (3, 3), "<=": (3, 3), ">=": (3, 3), "~=": (3, 3), "==": (3, 3),
    "..": (5, 4), "+": (6, 6), "-": (6, 6), "*": (7, 7), "/": (7, 7), "%": (7, 7), "^": (10, 9),
}  # fmt: skip
"""The left and right precedence of each binary operator."""
_UNARY_PRECEDENCE: Final = 8


class Token(NamedTuple):
    """A lexical token of a Lua script."""

    kind: str
    text: str
    line: int
    value: Value = None


class Scope:
    """The local variables of a Lua block, linked to the enclosing scope."""

    __slots__ = ("budget", "names", "outer")

    def __init__(self, outer: Scope | None, budget: StepBudget) -> None:
        self.names: dict[str, Value] = {}
        self.outer = outer
        self.budget = budget

    def declare(self, names: list[str], values: list[Value]) -> None:
        """Bind local variables in order; those without a value are nil."""
        for number, name in enumerate(names):
            self.names[name] = values[number] if number < len(values) else None

    def find(self, name: str) -> Scope | None:
        """Return the innermost scope that defines `name`, or None."""
        scope: Scope | None = self
        while scope is not None and name not in scope.names:
            scope = scope.outer
        return scope


class BlockExit(Exception):
    """The control-flow exception for a Lua `return` (with `values`) or `break` (`values` is None)."""

    def __init__(self, values: list[Value] | None) -> None:
        super().__init__()
        self.values = values


class Expression(NamedTuple):
    """A compiled Lua expression: `one` evaluates to its first value, `all` to all values of a multi-value call."""

    one: Callable[[Scope], Value]
    all: Callable[[Scope], list[Value]]


Statement = Callable[[Scope], None]
Block = list[Statement]


class Script(NamedTuple):
    """A compiled Lua script, with the names of all variables that it references."""

    block: Block
    names: frozenset[str]


def compile_script(script: bytes) -> Script:
    """Compile Lua source code, or raise `LuaError`."""
    parser = _Parser(script)
    return Script(parser.parse_script(), frozenset(parser.names))


def normalize_tokens(script: bytes) -> tuple[tuple[str, Value], ...]:
    """Return a script's tokens for comparison, ignoring whitespace, comments, quote style and the case of strings."""
    return tuple(
        (token.text, token.value.lower() if isinstance(token.value, bytes) else token.value)
        for token in _tokenize(script)
    )


def run_compiled(script: Script, global_values: dict[str, Value], budget: StepBudget) -> Value:
    """Run a compiled script with the given globals and return its first result, or raise `LuaError`."""
    outermost = Scope(None, budget)
    outermost.names = global_values
    try:
        _run_block(script.block, Scope(outermost, budget))
    except BlockExit as left:
        return left.values[0] if left.values else None
    except RecursionError:
        raise LuaError("the script is nested too deeply") from None
    return None


def _run_block(block: Block, scope: Scope) -> None:
    scope.budget.spend(len(block))
    for statement in block:
        statement(scope)


def _tokenize(script: bytes) -> Iterator[Token]:
    position, line = 0, 1
    while position < len(script):
        found = _TOKEN.match(script, position)
        if found is None or found.lastgroup is None:
            raise LuaError(f"line {line}: unexpected character {chr(script[position])!a}")
        kind, text = found.lastgroup, found.group()
        if kind == "number":
            yield Token(kind, text.decode(), line, coerce_number(text))
        elif kind == "text":
            yield Token(kind, "text", line, _unquote_string(text))
        elif kind != "space":
            word = text.decode()
            yield Token("word" if word in _KEYWORDS else kind, word, line)
        line += text.count(b"\n")
        position = found.end()
    yield Token("end", "the end", line)


def _unquote_string(text: bytes) -> bytes:
    if text[:1] == b"[":
        return text[2:-2].removeprefix(b"\n")
    return _ESCAPE.sub(_decode_escape, text[1:-1])


def _decode_escape(found: re.Match[bytes]) -> bytes:
    escape = found.group(1)
    return bytes([int(escape) & 255]) if escape.isdigit() else _ESCAPES.get(escape, escape)


class _Parser:
    def __init__(self, script: bytes) -> None:
        self._tokens = list(_tokenize(script))
        self._position = 0
        self._depth = 0
        self.names: set[str] = set()

    # -- reading tokens ----------------------------------------------------------------------------------------------------

    @property
    def _lookahead(self) -> Token:
        return self._tokens[self._position]

    def _consume_token(self) -> Token:
        token = self._lookahead
        self._position += 1
        return token

    def _is_next_token(self, *texts: str) -> bool:
        return self._lookahead.kind in ("sign", "word") and self._lookahead.text in texts

    def _consume_token_if_matches(self, text: str) -> bool:
        found = self._is_next_token(text)
        self._position += found
        return found

    def _syntax_error(self, detail: str) -> LuaError:
        return LuaError(f"line {self._lookahead.line}: {detail}")

    def _expect_token(self, text: str) -> None:
        if not self._consume_token_if_matches(text):
            raise self._syntax_error(f"{text!r} is expected near {self._lookahead.text!r}")

    def _parse_name(self) -> str:
        if self._lookahead.kind != "name":
            raise self._syntax_error(f"a name is expected near {self._lookahead.text!r}")
        return self._consume_token().text

    def _increase_depth(self) -> None:
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise self._syntax_error("the script is nested too deeply")

    # -- statements --------------------------------------------------------------------------------------------------------

    def parse_script(self) -> Block:
        block = self._parse_block()
        if self._lookahead.kind != "end":
            raise self._syntax_error(f"{self._lookahead.text!r} is not expected here")
        return block

    def _parse_block(self) -> Block:
        self._increase_depth()
        block: Block = []
        while self._lookahead.kind != "end" and not self._is_next_token(
            "end", "else", "elseif", "until"
        ):
            if self._consume_token_if_matches(";"):
                continue
            block.append(self._parse_statement())
        self._depth -= 1
        return block

    def _parse_block_until_end(self) -> Block:
        block = self._parse_block()
        self._expect_token("end")
        return block

    def _parse_statement(self) -> Statement:
        if self._consume_token_if_matches("local"):
            return self._parse_local()
        if self._consume_token_if_matches("if"):
            return self._parse_if()
        if self._consume_token_if_matches("while"):
            return self._parse_while()
        if self._consume_token_if_matches("for"):
            return self._parse_for()
        if self._consume_token_if_matches("repeat"):
            return self._parse_repeat()
        if self._consume_token_if_matches("do"):
            block = self._parse_block_until_end()
            return lambda scope: _run_block(block, Scope(scope, scope.budget))
        if self._consume_token_if_matches("return"):
            return self._parse_return()
        if self._consume_token_if_matches("break"):
            return _break
        if self._is_next_token("function"):
            raise self._syntax_error("only local functions are supported")
        return self._parse_assignment_or_call()

    def _parse_local(self) -> Statement:
        if self._consume_token_if_matches("function"):
            name, make = self._parse_name(), self._parse_function()

            def define(scope: Scope) -> None:
                scope.names[name] = None
                scope.names[name] = make.one(scope)

            return define
        names = [self._parse_name()]
        while self._consume_token_if_matches(","):
            names.append(self._parse_name())
        values = self._parse_expressions() if self._consume_token_if_matches("=") else []

        return lambda scope: scope.declare(names, _evaluate_all(values, scope))

    def _parse_if(self) -> Statement:
        branches: list[tuple[Expression, Block]] = []
        otherwise: Block = []
        while True:
            condition = self._parse_expression()
            self._expect_token("then")
            branches.append((condition, self._parse_block()))
            if self._consume_token_if_matches("elseif"):
                continue
            if self._consume_token_if_matches("else"):
                otherwise = self._parse_block()
            self._expect_token("end")
            break

        def run_if(scope: Scope) -> None:
            for condition, block in branches:
                if is_true(condition.one(scope)):
                    return _run_block(block, Scope(scope, scope.budget))
            return _run_block(otherwise, Scope(scope, scope.budget))

        return run_if

    def _parse_while(self) -> Statement:
        condition = self._parse_expression()
        self._expect_token("do")
        block = self._parse_block_until_end()

        def loop(scope: Scope) -> None:
            while is_true(condition.one(scope)):
                if not _run_iteration(block, Scope(scope, scope.budget)):
                    break

        return loop

    def _parse_repeat(self) -> Statement:
        block = self._parse_block()
        self._expect_token("until")
        condition = self._parse_expression()

        def loop(scope: Scope) -> None:
            while True:
                inner = Scope(scope, scope.budget)
                if not _run_iteration(block, inner) or is_true(condition.one(inner)):
                    break

        return loop

    def _parse_for(self) -> Statement:
        names = [self._parse_name()]
        if self._consume_token_if_matches("="):
            bounds = self._parse_expressions()
            self._expect_token("do")
            return _compile_numeric_for(names[0], bounds, self._parse_block_until_end())
        while self._consume_token_if_matches(","):
            names.append(self._parse_name())
        self._expect_token("in")
        over = self._parse_expressions()
        self._expect_token("do")
        return _compile_generic_for(names, over, self._parse_block_until_end())

    def _parse_return(self) -> Statement:
        is_last = self._lookahead.kind == "end" or self._is_next_token(
            "end", "else", "elseif", "until", ";"
        )
        values = [] if is_last else self._parse_expressions()
        self._consume_token_if_matches(";")

        def run_return(scope: Scope) -> None:
            raise BlockExit(_evaluate_all(values, scope))

        return run_return

    def _parse_assignment_or_call(self) -> Statement:
        line = self._lookahead.line
        begin = self._position
        expression, target = self._parse_index_and_call_chain()
        if not self._is_next_token("=", ","):
            if target is not None or self._position == begin:
                raise LuaError(
                    f"line {line}: a statement is expected near {self._lookahead.text!r}"
                )
            return lambda scope: _discard_results(expression.all(scope))
        targets = [target]
        while self._consume_token_if_matches(","):
            targets.append(self._parse_index_and_call_chain()[1])
        self._expect_token("=")
        values = self._parse_expressions()
        assigns = [each for each in targets if each is not None]
        if len(assigns) < len(targets):
            raise LuaError(f"line {line}: cannot assign to a function call")

        def assign(scope: Scope) -> None:
            found = _evaluate_all(values, scope)
            for number, each in enumerate(assigns):
                each(scope, found[number] if number < len(found) else None)

        return assign

    # -- expressions -------------------------------------------------------------------------------------------------------

    def _parse_expressions(self) -> list[Expression]:
        found = [self._parse_expression()]
        while self._consume_token_if_matches(","):
            found.append(self._parse_expression())
        return found

    def _parse_expression(self, precedence: int = 0) -> Expression:
        self._increase_depth()
        is_unary = self._is_next_token("not", "-", "#")
        left = (
            _compile_unary(self._consume_token().text, self._parse_expression(_UNARY_PRECEDENCE))
            if is_unary
            else self._parse_operand()
        )
        while (
            self._lookahead.kind in ("sign", "word") and self._lookahead.text in _BINARY_PRECEDENCE
        ):
            to_left, to_right = _BINARY_PRECEDENCE[self._lookahead.text]
            if to_left <= precedence:
                break
            operator = self._consume_token().text
            left = _compile_binary(operator, left, self._parse_expression(to_right))
        self._depth -= 1
        return left

    def _parse_operand(self) -> Expression:
        if self._lookahead.kind in ("number", "text"):
            value = self._consume_token().value
            return _compile_constant(value)
        for word, constant in (("nil", None), ("true", True), ("false", False)):
            if self._consume_token_if_matches(word):
                return _compile_constant(constant)
        if self._is_next_token("{"):
            return self._parse_table()
        if self._consume_token_if_matches("function"):
            return self._parse_function()
        return self._parse_index_and_call_chain()[0]

    def _parse_table(self) -> Expression:
        self._expect_token("{")
        named: list[tuple[Expression, Expression]] = []
        values: list[Expression] = []
        while not self._consume_token_if_matches("}"):
            following = self._tokens[self._position + 1]
            if (
                self._lookahead.kind == "name"
                and following.kind == "sign"
                and following.text == "="
            ):
                name = _compile_constant(self._parse_name().encode())
                self._expect_token("=")
                named.append((name, self._parse_expression()))
            elif self._consume_token_if_matches("["):
                key = self._parse_expression()
                self._expect_token("]")
                self._expect_token("=")
                named.append((key, self._parse_expression()))
            else:
                values.append(self._parse_expression())
            if (
                not self._consume_token_if_matches(",")
                and not self._consume_token_if_matches(";")
                and not self._is_next_token("}")
            ):
                self._expect_token("}")

        def make(scope: Scope) -> Value:
            found = _evaluate_all(values, scope)
            scope.budget.spend(len(found) + len(named))
            table = Table(found)
            for key, value in named:
                table.set(key.one(scope), value.one(scope))
            return table

        return _make_single_value_expression(make)

    def _parse_function(self) -> Expression:
        self._expect_token("(")
        names: list[str] = []
        while not self._consume_token_if_matches(")"):
            names.append(self._parse_name())
            if not self._is_next_token(")"):
                self._expect_token(",")
        block = self._parse_block_until_end()

        def make(scope: Scope) -> Value:
            def function(arguments: list[Value]) -> list[Value]:
                inner = Scope(scope, scope.budget)
                inner.declare(names, arguments)
                try:
                    _run_block(block, inner)
                except BlockExit as left:
                    return left.values or []
                return []

            return function

        return _make_single_value_expression(make)

    def _parse_index_and_call_chain(
        self,
    ) -> tuple[Expression, Callable[[Scope, Value], None] | None]:
        """Parse an expression with index and call suffixes; return it with its setter, or None if it is not assignable."""
        assign: Callable[[Scope, Value], None] | None = None
        if self._consume_token_if_matches("("):
            inside = self._parse_expression()
            self._expect_token(")")
            expression = _make_single_value_expression(inside.one)
        else:
            name = self._parse_name()
            self.names.add(name)
            expression, assign = _compile_variable(name)
        while True:
            if self._consume_token_if_matches("."):
                expression, assign = _compile_index(
                    expression, _compile_constant(self._parse_name().encode())
                )
            elif self._consume_token_if_matches("["):
                inside = self._parse_expression()
                self._expect_token("]")
                expression, assign = _compile_index(expression, inside)
            elif self._consume_token_if_matches(":"):
                method: Value = self._parse_name().encode()
                self.names.add("string")  # ("text"):len()
                expression = _compile_method_call(expression, method, self._parse_arguments())
                assign = None
            elif self._is_next_token("(", "{") or self._lookahead.kind == "text":
                expression, assign = _compile_call(expression, self._parse_arguments()), None
            else:
                return expression, assign

    def _parse_arguments(self) -> list[Expression]:
        if self._lookahead.kind == "text" or self._is_next_token("{"):
            return [self._parse_operand()]
        self._expect_token("(")
        if self._consume_token_if_matches(")"):
            return []
        found = self._parse_expressions()
        self._expect_token(")")
        return found


# -- closures for run time -------------------------------------------------------------------------------------------------


def _make_single_value_expression(one: Callable[[Scope], Value]) -> Expression:
    return Expression(one, lambda scope: [one(scope)])


def _compile_constant(value: Value) -> Expression:
    return _make_single_value_expression(lambda _: value)


def _make_multi_value_expression(give_all: Callable[[Scope], list[Value]]) -> Expression:
    def one(scope: Scope) -> Value:
        values = give_all(scope)
        return values[0] if values else None

    return Expression(one, give_all)


def _discard_results(_values: list[Value]) -> None:
    """Discard the results of a function call that is used as a statement."""


def _evaluate_all(expressions: list[Expression], scope: Scope) -> list[Value]:
    """Evaluate a Lua expression list, in which only the last expression expands to multiple values."""
    if not expressions:
        return []
    values = [each.one(scope) for each in expressions[:-1]]
    values += expressions[-1].all(scope)
    return values


def _break(_scope: Scope) -> None:
    raise BlockExit(None)


def _run_iteration(block: Block, scope: Scope) -> bool:
    """Run one iteration of a loop body, and return False after a `break`."""
    scope.budget.spend()
    try:
        _run_block(block, scope)
    except BlockExit as left:
        if left.values is None:
            return False
        raise
    return True


def _compile_numeric_for(name: str, bounds: list[Expression], block: Block) -> Statement:
    def loop(scope: Scope) -> None:
        numbers = [coerce_number(each) for each in _evaluate_all(bounds, scope)]
        first, last, step = (*numbers, 1.0)[:3] if len(numbers) > 1 else (None, None, None)
        if first is None or last is None or not step:
            raise LuaError("'for' needs two numbers, and a step that is not 0")
        number = first
        while number <= last if step > 0 else number >= last:
            inner = Scope(scope, scope.budget)
            inner.names[name] = number
            if not _run_iteration(block, inner):
                break
            number += step

    return loop


def _compile_generic_for(names: list[str], over: list[Expression], block: Block) -> Statement:
    def loop(scope: Scope) -> None:
        function, state, control = (*_evaluate_all(over, scope), None, None, None)[:3]
        while True:
            values = call_function(function, [state, control], scope.budget)
            if not values or values[0] is None:
                return
            control = values[0]
            inner = Scope(scope, scope.budget)
            inner.declare(names, values)
            if not _run_iteration(block, inner):
                return

    return loop


def _compile_unary(operator: str, operand: Expression) -> Expression:
    def evaluate(scope: Scope) -> Value:
        value = operand.one(scope)
        if operator == "not":
            return not is_true(value)
        if operator == "-":
            return apply_arithmetic("-", 0.0, value)
        if isinstance(value, Table):
            scope.budget.spend(len(value.items) // 16)
            return float(value.length())
        if isinstance(value, bytes):
            return float(len(value))
        raise LuaError(f"attempt to get length of a {type_name(value)} value")

    return _make_single_value_expression(evaluate)


def _compile_binary(operator: str, left: Expression, right: Expression) -> Expression:
    def evaluate(scope: Scope) -> Value:
        scope.budget.spend()
        a = left.one(scope)
        if operator == "and":
            return right.one(scope) if is_true(a) else a
        if operator == "or":
            return a if is_true(a) else right.one(scope)
        return _apply_operator(operator, a, right.one(scope), scope.budget)

    return _make_single_value_expression(evaluate)


def _apply_operator(operator: str, a: Value, b: Value, budget: StepBudget) -> Value:
    match operator:
        case "==":
            return is_equal(a, b)
        case "~=":
            return not is_equal(a, b)
        case "<" | "<=":
            return is_less(a, b, or_equal=operator == "<=")
        case ">" | ">=":
            return is_less(b, a, or_equal=operator == ">=")
        case "..":
            before, after = coerce_string(a), coerce_string(b)
            if before is None or after is None:
                wrong = a if before is None else b
                raise LuaError(f"attempt to concatenate a {type_name(wrong)} value")
            return budget.spend_steps_for_string(before + after)
    return apply_arithmetic(operator, a, b)


def _compile_variable(name: str) -> tuple[Expression, Callable[[Scope, Value], None]]:
    def read(scope: Scope) -> Value:
        if (found := scope.find(name)) is not None:
            return found.names[name]
        raise LuaError(
            f"{name!r} is not defined: the Redis port supports only the subset of Lua that lock clients use"
        )

    def assign(scope: Scope, value: Value) -> None:
        found = scope.find(name)
        if found is None or found.outer is None:
            raise LuaError(f"a script cannot set the global variable {name!r}")
        found.names[name] = value

    return _make_single_value_expression(read), assign


def _compile_index(
    container: Expression, key: Expression
) -> tuple[Expression, Callable[[Scope, Value], None]]:
    def read(scope: Scope) -> Value:
        table, name = container.one(scope), key.one(scope)
        if type(table) is Table and type(name) in (bytes, float):
            return table.items.get(name)  # type: ignore[arg-type]  # which `_get_member` would find as well
        return _get_member(table, name, scope)

    def assign(scope: Scope, value: Value) -> None:
        table = container.one(scope)
        if not isinstance(table, Table):
            raise LuaError(f"attempt to index a {type_name(table)} value")
        scope.budget.spend()
        table.set(key.one(scope), value)

    return _make_single_value_expression(read), assign


def _get_member(container: Value, key: Value, scope: Scope) -> Value:
    if isinstance(container, bytes):
        found = scope.find("string")
        container = None if found is None else found.names["string"]
    if not isinstance(container, Table):
        raise LuaError(f"attempt to index a {type_name(container)} value")
    return container.get(key)


def _compile_method_call(
    container: Expression, name: Value, arguments: list[Expression]
) -> Expression:
    def call(scope: Scope) -> list[Value]:
        value = container.one(scope)
        function = _get_member(value, name, scope)
        return call_function(function, [value, *_evaluate_all(arguments, scope)], scope.budget)

    return _make_multi_value_expression(call)


def _compile_call(function: Expression, arguments: list[Expression]) -> Expression:
    return _make_multi_value_expression(
        lambda scope: call_function(
            function.one(scope), _evaluate_all(arguments, scope), scope.budget
        )
    )


def call_function(function: Value, arguments: list[Value], budget: StepBudget) -> list[Value]:
    """Call a Lua function and return its results, enforcing the step budget and the call depth limit."""
    if function is None or isinstance(function, bool | float | bytes | Table):
        raise LuaError(f"attempt to call a {type_name(function)} value")
    budget.spend(1 + len(arguments) // 8)
    budget.depth += 1
    if budget.depth > DEPTH_MAX:
        raise LuaError(f"the script calls too deeply: the call depth limit is {DEPTH_MAX}")
    try:
        return function(arguments)
    finally:
        budget.depth -= 1


def table_pairs(table: Table) -> list[tuple[Value, Value]]:
    """Return the key-value pairs of a Lua table."""
    return [(from_dict_key(key), value) for key, value in table.items.items()]
