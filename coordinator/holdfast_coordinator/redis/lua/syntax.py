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
    Budget,
    Function,
    LuaError,
    Table,
    Value,
    arithmetic,
    is_equal,
    is_less,
    is_true,
    key_value,
    number_of,
    text_of,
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
_WORDS: Final = frozenset(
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

_BINARY: Final = {
    "or": (1, 1), "and": (2, 2), "<": (3, 3), ">": (3, 3), "<=": (3, 3), ">=": (3, 3), "~=": (3, 3), "==": (3, 3),
    "..": (5, 4), "+": (6, 6), "-": (6, 6), "*": (7, 7), "/": (7, 7), "%": (7, 7), "^": (10, 9),
}  # fmt: skip
"""The left and right precedence of each binary operator."""
_UNARY: Final = 8


class Token(NamedTuple):
    """A lexical token of a Lua script."""
    kind: str
    text: str
    line: int
    value: Value = None


class Scope:
    """The local variables of a Lua block, linked to the enclosing scope."""

    __slots__ = ("budget", "names", "outer")

    def __init__(self, outer: Scope | None, budget: Budget) -> None:
        self.names: dict[str, Value] = {}
        self.outer = outer
        self.budget = budget

    def find(self, name: str) -> Scope | None:
        """Return the innermost scope that defines `name`, or None."""
        scope: Scope | None = self
        while scope is not None and name not in scope.names:
            scope = scope.outer
        return scope


class Left(Exception):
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


def parse(script: bytes) -> Script:
    """Compile Lua source code, or raise `LuaError`."""
    parser = _Parser(script)
    return Script(parser.script(), frozenset(parser.names))


def words(script: bytes) -> tuple[tuple[str, Value], ...]:
    """Return a script's tokens for comparison, ignoring whitespace, comments, quote style and the case of strings."""
    return tuple(
        [
            (token.text, token.value.lower() if isinstance(token.value, bytes) else token.value)
            for token in _tokens(script)
        ]
    )


def run(script: Script, given: dict[str, Value], budget: Budget) -> Value:
    """Run a compiled script with the given globals and return its first result, or raise `LuaError`."""
    outermost = Scope(None, budget)
    outermost.names = given
    try:
        _run(script.block, Scope(outermost, budget))
    except Left as left:
        return left.values[0] if left.values else None
    except RecursionError:
        raise LuaError("the script is nested too deeply") from None
    return None


def _run(block: Block, scope: Scope) -> None:
    scope.budget.spend(len(block))
    for statement in block:
        statement(scope)


def _tokens(script: bytes) -> Iterator[Token]:
    position, line = 0, 1
    while position < len(script):
        found = _TOKEN.match(script, position)
        if found is None or found.lastgroup is None:
            raise LuaError(f"line {line}: unexpected character {chr(script[position])!a}")
        kind, text = found.lastgroup, found.group()
        if kind == "number":
            yield Token(kind, text.decode(), line, number_of(text))
        elif kind == "text":
            yield Token(kind, "text", line, _unquoted(text))
        elif kind != "space":
            word = text.decode()
            yield Token("word" if word in _WORDS else kind, word, line)
        line += text.count(b"\n")
        position = found.end()
    yield Token("end", "the end", line)


def _unquoted(text: bytes) -> bytes:
    if text[:1] == b"[":
        return text[2:-2].removeprefix(b"\n")
    return _ESCAPE.sub(_escaped, text[1:-1])


def _escaped(found: re.Match[bytes]) -> bytes:
    said = found.group(1)
    return bytes([int(said) & 255]) if said.isdigit() else _ESCAPES.get(said, said)


class _Parser:
    def __init__(self, script: bytes) -> None:
        self._tokens = list(_tokens(script))
        self._at = 0
        self._depth = 0
        self.names: set[str] = set()

    # -- reading tokens ----------------------------------------------------------------------------------------------------

    @property
    def _next(self) -> Token:
        return self._tokens[self._at]

    def _take(self) -> Token:
        token = self._next
        self._at += 1
        return token

    def _is(self, *texts: str) -> bool:
        return self._next.kind in ("sign", "word") and self._next.text in texts

    def _skip(self, text: str) -> bool:
        found = self._is(text)
        self._at += found
        return found

    def _expect(self, text: str) -> None:
        if not self._skip(text):
            raise LuaError(f"line {self._next.line}: {text!r} is expected near {self._next.text!r}")

    def _name(self) -> str:
        if self._next.kind != "name":
            raise LuaError(f"line {self._next.line}: a name is expected near {self._next.text!r}")
        return self._take().text

    def _deeper(self) -> None:
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise LuaError(f"line {self._next.line}: the script is nested too deeply")

    # -- statements --------------------------------------------------------------------------------------------------------

    def script(self) -> Block:
        block = self._block()
        if self._next.kind != "end":
            raise LuaError(f"line {self._next.line}: {self._next.text!r} is not expected here")
        return block

    def _block(self) -> Block:
        self._deeper()
        block: Block = []
        while self._next.kind != "end" and not self._is("end", "else", "elseif", "until"):
            if self._skip(";"):
                continue
            block.append(self._statement())
        self._depth -= 1
        return block

    def _body(self) -> Block:
        block = self._block()
        self._expect("end")
        return block

    def _statement(self) -> Statement:
        if self._skip("local"):
            return self._local()
        if self._skip("if"):
            return self._if()
        if self._skip("while"):
            return self._while()
        if self._skip("for"):
            return self._for()
        if self._skip("repeat"):
            return self._repeat()
        if self._skip("do"):
            block = self._body()
            return lambda scope: _run(block, Scope(scope, scope.budget))
        if self._skip("return"):
            return self._return()
        if self._skip("break"):
            return _break
        if self._is("function"):
            raise LuaError(f"line {self._next.line}: only local functions are supported")
        return self._assignment_or_call()

    def _local(self) -> Statement:
        if self._skip("function"):
            name, make = self._name(), self._function()

            def define(scope: Scope) -> None:
                scope.names[name] = None
                scope.names[name] = make.one(scope)

            return define
        names = [self._name()]
        while self._skip(","):
            names.append(self._name())
        values = self._expressions() if self._skip("=") else []

        if len(names) == len(values) == 1:
            (name,), (value,) = names, values
            return lambda scope: scope.names.__setitem__(name, value.one(scope))

        def declare(scope: Scope) -> None:
            found = _all(values, scope)
            for number, name in enumerate(names):
                scope.names[name] = found[number] if number < len(found) else None

        return declare

    def _if(self) -> Statement:
        branches: list[tuple[Expression, Block]] = []
        otherwise: Block = []
        while True:
            condition = self._expression()
            self._expect("then")
            branches.append((condition, self._block()))
            if self._skip("elseif"):
                continue
            if self._skip("else"):
                otherwise = self._block()
            self._expect("end")
            break

        def choose(scope: Scope) -> None:
            for condition, block in branches:
                if is_true(condition.one(scope)):
                    return _run(block, Scope(scope, scope.budget))
            return _run(otherwise, Scope(scope, scope.budget))

        return choose

    def _while(self) -> Statement:
        condition = self._expression()
        self._expect("do")
        block = self._body()

        def loop(scope: Scope) -> None:
            while is_true(condition.one(scope)):
                if not _goes_on(block, Scope(scope, scope.budget)):
                    break

        return loop

    def _repeat(self) -> Statement:
        block = self._block()
        self._expect("until")
        condition = self._expression()

        def loop(scope: Scope) -> None:
            while True:
                inner = Scope(scope, scope.budget)
                if not _goes_on(block, inner) or is_true(condition.one(inner)):
                    break

        return loop

    def _for(self) -> Statement:
        names = [self._name()]
        if self._skip("="):
            bounds = self._expressions()
            self._expect("do")
            return _counting(names[0], bounds, self._body())
        while self._skip(","):
            names.append(self._name())
        self._expect("in")
        over = self._expressions()
        self._expect("do")
        return _iterating(names, over, self._body())

    def _return(self) -> Statement:
        is_last = self._next.kind == "end" or self._is("end", "else", "elseif", "until", ";")
        values = [] if is_last else self._expressions()
        self._skip(";")

        def leave(scope: Scope) -> None:
            raise Left(_all(values, scope))

        return leave

    def _assignment_or_call(self) -> Statement:
        line = self._next.line
        begin = self._at
        expression, target = self._suffixed()
        if not self._is("=", ","):
            if target is not None or self._at == begin:
                raise LuaError(f"line {line}: a statement is expected near {self._next.text!r}")
            return lambda scope: _ignore(expression.all(scope))
        targets = [target]
        while self._skip(","):
            targets.append(self._suffixed()[1])
        self._expect("=")
        values = self._expressions()
        assigns = [each for each in targets if each is not None]
        if len(assigns) < len(targets):
            raise LuaError(f"line {line}: cannot assign to a function call")

        def assign(scope: Scope) -> None:
            found = _all(values, scope)
            for number, each in enumerate(assigns):
                each(scope, found[number] if number < len(found) else None)

        return assign

    # -- expressions -------------------------------------------------------------------------------------------------------

    def _expressions(self) -> list[Expression]:
        found = [self._expression()]
        while self._skip(","):
            found.append(self._expression())
        return found

    def _expression(self, binds: int = 0) -> Expression:
        self._deeper()
        is_unary = self._is("not", "-", "#")
        left = _unary(self._take().text, self._expression(_UNARY)) if is_unary else self._simple()
        while self._next.kind in ("sign", "word") and self._next.text in _BINARY:
            to_left, to_right = _BINARY[self._next.text]
            if to_left <= binds:
                break
            operator = self._take().text
            left = _binary(operator, left, self._expression(to_right))
        self._depth -= 1
        return left

    def _simple(self) -> Expression:
        if self._next.kind in ("number", "text"):
            value = self._take().value
            return _constant(value)
        for word, constant in (("nil", None), ("true", True), ("false", False)):
            if self._skip(word):
                return _constant(constant)
        if self._is("{"):
            return self._table()
        if self._skip("function"):
            return self._function()
        return self._suffixed()[0]

    def _table(self) -> Expression:
        self._expect("{")
        named: list[tuple[Expression, Expression]] = []
        values: list[Expression] = []
        while not self._skip("}"):
            following = self._tokens[self._at + 1]
            if self._next.kind == "name" and following.kind == "sign" and following.text == "=":
                name = _constant(self._name().encode())
                self._expect("=")
                named.append((name, self._expression()))
            elif self._skip("["):
                key = self._expression()
                self._expect("]")
                self._expect("=")
                named.append((key, self._expression()))
            else:
                values.append(self._expression())
            if not self._skip(",") and not self._skip(";") and not self._is("}"):
                self._expect("}")

        def make(scope: Scope) -> Value:
            found = _all(values, scope)
            scope.budget.spend(len(found) + len(named))
            table = Table(found)
            for key, value in named:
                table.set(key.one(scope), value.one(scope))
            return table

        return _single(make)

    def _function(self) -> Expression:
        self._expect("(")
        names: list[str] = []
        while not self._skip(")"):
            names.append(self._name())
            if not self._is(")"):
                self._expect(",")
        block = self._body()

        def make(scope: Scope) -> Value:
            def function(arguments: list[Value]) -> list[Value]:
                inner = Scope(scope, scope.budget)
                for number, name in enumerate(names):
                    inner.names[name] = arguments[number] if number < len(arguments) else None
                try:
                    _run(block, inner)
                except Left as left:
                    return left.values or []
                return []

            return function

        return _single(make)

    def _suffixed(self) -> tuple[Expression, Callable[[Scope, Value], None] | None]:
        """Parse an expression with index and call suffixes; return it with its setter, or None if it is not assignable."""
        assign: Callable[[Scope, Value], None] | None = None
        if self._skip("("):
            inside = self._expression()
            self._expect(")")
            expression = _single(inside.one)
        else:
            name = self._name()
            self.names.add(name)
            expression, assign = _variable(name)
        while True:
            if self._skip("."):
                expression, assign = _index(expression, _constant(self._name().encode()))
            elif self._skip("["):
                inside = self._expression()
                self._expect("]")
                expression, assign = _index(expression, inside)
            elif self._skip(":"):
                method: Value = self._name().encode()
                self.names.add("string")  # ("text"):len()
                expression, assign = _method(expression, method, self._arguments()), None
            elif self._is("(", "{") or self._next.kind == "text":
                expression, assign = _call(expression, self._arguments()), None
            else:
                return expression, assign

    def _arguments(self) -> list[Expression]:
        if self._next.kind == "text" or self._is("{"):
            return [self._simple()]
        self._expect("(")
        if self._skip(")"):
            return []
        found = self._expressions()
        self._expect(")")
        return found


# -- closures for run time -------------------------------------------------------------------------------------------------


def _single(one: Callable[[Scope], Value]) -> Expression:
    return Expression(one, lambda scope: [one(scope)])


def _constant(value: Value) -> Expression:
    return _single(lambda _: value)


def _several(give_all: Callable[[Scope], list[Value]]) -> Expression:
    def one(scope: Scope) -> Value:
        values = give_all(scope)
        return values[0] if values else None

    return Expression(one, give_all)


def _ignore(_values: list[Value]) -> None:
    """Discard the results of a function call that is used as a statement."""


def _all(expressions: list[Expression], scope: Scope) -> list[Value]:
    """Evaluate a Lua expression list, in which only the last expression expands to multiple values."""
    if not expressions:
        return []
    values = [each.one(scope) for each in expressions[:-1]]
    values += expressions[-1].all(scope)
    return values


def _break(_scope: Scope) -> None:
    raise Left(None)


def _goes_on(block: Block, scope: Scope) -> bool:
    """Run one iteration of a loop body, and return False after a `break`."""
    scope.budget.spend()
    try:
        _run(block, scope)
    except Left as left:
        if left.values is None:
            return False
        raise
    return True


def _counting(name: str, bounds: list[Expression], block: Block) -> Statement:
    def loop(scope: Scope) -> None:
        numbers = [number_of(each) for each in _all(bounds, scope)]
        first, last, step = (*numbers, 1.0)[:3] if len(numbers) > 1 else (None, None, None)
        if first is None or last is None or not step:
            raise LuaError("'for' needs two numbers, and a step that is not 0")
        number = first
        while number <= last if step > 0 else number >= last:
            inner = Scope(scope, scope.budget)
            inner.names[name] = number
            if not _goes_on(block, inner):
                break
            number += step

    return loop


def _iterating(names: list[str], over: list[Expression], block: Block) -> Statement:
    def loop(scope: Scope) -> None:
        function, state, control = (*_all(over, scope), None, None, None)[:3]
        while True:
            values = called(function, [state, control], scope.budget)
            if not values or values[0] is None:
                return
            control = values[0]
            inner = Scope(scope, scope.budget)
            for number, name in enumerate(names):
                inner.names[name] = values[number] if number < len(values) else None
            if not _goes_on(block, inner):
                return

    return loop


def _unary(operator: str, operand: Expression) -> Expression:
    def evaluate(scope: Scope) -> Value:
        value = operand.one(scope)
        if operator == "not":
            return not is_true(value)
        if operator == "-":
            return arithmetic("-", 0.0, value)
        if isinstance(value, Table):
            scope.budget.spend(len(value.items) // 16)
            return float(value.length())
        if isinstance(value, bytes):
            return float(len(value))
        raise LuaError(f"attempt to get length of a {type_name(value)} value")

    return _single(evaluate)


def _binary(operator: str, left: Expression, right: Expression) -> Expression:
    def evaluate(scope: Scope) -> Value:
        scope.budget.spend()
        a = left.one(scope)
        if operator == "and":
            return right.one(scope) if is_true(a) else a
        if operator == "or":
            return a if is_true(a) else right.one(scope)
        return _combined(operator, a, right.one(scope), scope.budget)

    return _single(evaluate)


def _combined(operator: str, a: Value, b: Value, budget: Budget) -> Value:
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
            before, after = text_of(a), text_of(b)
            if before is None or after is None:
                wrong = a if before is None else b
                raise LuaError(f"attempt to concatenate a {type_name(wrong)} value")
            return budget.charge_string(before + after)
    return arithmetic(operator, a, b)


def _variable(name: str) -> tuple[Expression, Callable[[Scope, Value], None]]:
    def read(scope: Scope) -> Value:
        around: Scope | None = scope
        while around is not None:
            if name in around.names:
                return around.names[name]
            around = around.outer
        raise LuaError(
            f"{name!r} is not defined: the Redis port supports only the subset of Lua that lock clients use"
        )

    def assign(scope: Scope, value: Value) -> None:
        found = scope.find(name)
        if found is None or found.outer is None:
            raise LuaError(f"a script cannot set the global variable {name!r}")
        found.names[name] = value

    return _single(read), assign


def _index(of: Expression, key: Expression) -> tuple[Expression, Callable[[Scope, Value], None]]:
    def read(scope: Scope) -> Value:
        table, name = of.one(scope), key.one(scope)
        if type(table) is Table and type(name) in (bytes, float):
            return table.items.get(name)  # type: ignore[arg-type]  # which `_member` would find as well
        return _member(table, name, scope)

    def assign(scope: Scope, value: Value) -> None:
        table = of.one(scope)
        if not isinstance(table, Table):
            raise LuaError(f"attempt to index a {type_name(table)} value")
        scope.budget.spend()
        table.set(key.one(scope), value)

    return _single(read), assign


def _member(of: Value, key: Value, scope: Scope) -> Value:
    if isinstance(of, bytes):
        found = scope.find("string")
        of = None if found is None else found.names["string"]
    if not isinstance(of, Table):
        raise LuaError(f"attempt to index a {type_name(of)} value")
    return of.get(key)


def _method(of: Expression, name: Value, arguments: list[Expression]) -> Expression:
    def call(scope: Scope) -> list[Value]:
        value = of.one(scope)
        function = _member(value, name, scope)
        return called(function, [value, *_all(arguments, scope)], scope.budget)

    return _several(call)


def _call(function: Expression, arguments: list[Expression]) -> Expression:
    return _several(lambda scope: called(function.one(scope), _all(arguments, scope), scope.budget))


def called(function: Value, arguments: list[Value], budget: Budget) -> list[Value]:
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


def pairs(table: Table) -> list[tuple[Value, Value]]:
    """Return the key-value pairs of a Lua table."""
    return [(key_value(key), value) for key, value in table.items.items()]


