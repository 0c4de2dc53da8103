"""The Lua standard library functions available to scripts.

Work that grows with the size of a string or table is charged to the script's step budget.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.redis.lua.syntax import called, pairs
from holdfast_coordinator.redis.lua.values import (
    Budget,
    Function,
    LuaError,
    Table,
    Value,
    is_true,
    number_of,
    number_text,
    text_of,
    type_name,
)

if TYPE_CHECKING:
    from collections.abc import Callable


LIBRARY: Final = frozenset(
    {
        *("tonumber", "tostring", "type", "error", "assert", "pcall", "pairs", "ipairs", "unpack"),
        *("math", "string", "table"),
    }
)
"""The global names of the Lua library, which is only built for scripts that use one of them."""


def library(budget: Budget) -> dict[str, Value]:
    """Build the Lua standard library for one script run, keyed by global name."""

    def both(arguments: list[Value]) -> list[Value]:
        """Implement Lua's `pairs`, iterating over a snapshot of the table."""
        table = _table(arguments, "pairs")
        found = pairs(table)
        budget.spend(len(found))
        following = iter(found)
        return [lambda _: list(next(following, (None,)))]

    def counted(arguments: list[Value]) -> list[Value]:
        """Implement Lua's `ipairs`, iterating until the first nil."""
        table = _table(arguments, "ipairs")

        def step(state: list[Value]) -> list[Value]:
            number = _number(state, 1, "ipairs") + 1
            value = table.get(number)
            return [None] if value is None else [number, value]

        return [step, table, 0.0]

    def unpack(arguments: list[Value]) -> list[Value]:
        values = _table(arguments, "unpack").array()
        budget.spend(len(values))
        return values

    def protected(arguments: list[Value]) -> list[Value]:
        """Implement Lua's `pcall`, returning errors as values."""
        depth = budget.depth
        try:
            return [True, *called(_at(arguments, 0), arguments[1:], budget)]
        except LuaError as error:
            budget.depth = depth
            budget.spend()  # raises again if the budget is exhausted, so pcall cannot evade it
            return [False, str(error).encode() if error.value is None else error.value]

    functions: dict[str, Value] = {
        "tonumber": _one(_to_number),
        "tostring": _one(_to_text),
        "type": _one(lambda values: type_name(_at(values, 0)).encode()),
        "error": _raise,
        "assert": _assert,
        "pcall": protected,
        "pairs": both,
        "ipairs": counted,
        "unpack": unpack,
        "math": _named(
            floor=_one(lambda values: _rounded(math.floor, _number(values, 0, "floor"))),
            ceil=_one(lambda values: _rounded(math.ceil, _number(values, 0, "ceil"))),
            abs=_one(lambda values: abs(_number(values, 0, "abs"))),
            max=_one(lambda values: max(_numbers(values, "max"))),
            min=_one(lambda values: min(_numbers(values, "min"))),
            huge=math.inf,
        ),
        "string": _named(
            len=_one(lambda values: float(len(_text(values, 0, "len")))),
            lower=_one(lambda values: budget.charge_string(_text(values, 0, "lower").lower())),
            upper=_one(lambda values: budget.charge_string(_text(values, 0, "upper").upper())),
            sub=_one(lambda values: budget.charge_string(_part(values))),
        ),
        "table": _named(
            unpack=unpack,
            insert=lambda values: _insert(values, budget),
            concat=_one(lambda values: _concatenated(values, budget)),
            getn=_one(lambda values: float(_table(values, "getn").length())),
        ),
    }
    return functions


def _named(**members: Value) -> Table:
    table = Table()
    for name, value in members.items():
        table.set(name.encode(), value)
    return table


def _one(function: Callable[[list[Value]], Value]) -> Function:
    """Adapt a function with one result to Lua's convention of a result list."""
    return lambda arguments: [function(arguments)]


def _at(values: list[Value], index: int) -> Value:
    return values[index] if index < len(values) else None


def _number(values: list[Value], index: int, name: str) -> float:
    number = number_of(_at(values, index))
    if number is None:
        raise LuaError(f"{name!r} needs a number, not a {type_name(_at(values, index))} value")
    return number


def _numbers(values: list[Value], name: str) -> list[float]:
    return [_number(values, index, name) for index in range(max(1, len(values)))]


def _text(values: list[Value], index: int, name: str) -> bytes:
    text = text_of(_at(values, index))
    if text is None:
        raise LuaError(f"{name!r} needs text, not a {type_name(_at(values, index))} value")
    return text


def _table(values: list[Value], name: str) -> Table:
    table = _at(values, 0)
    if not isinstance(table, Table):
        raise LuaError(f"{name!r} needs a table, not a {type_name(table)} value")
    return table


def _to_number(values: list[Value]) -> Value:
    base = 10.0 if _at(values, 1) is None else _number(values, 1, "tonumber")
    if base == 10:
        return number_of(_at(values, 0))
    text = _text(values, 0, "tonumber")
    if not 2 <= base <= 36 or len(text) > 64:
        raise LuaError("'tonumber' takes a base from 2 to 36, and up to 64 digits")
    try:
        return float(int(text, int(base)))
    except ValueError:
        return None


def _to_text(values: list[Value]) -> Value:
    value = _at(values, 0)
    if isinstance(value, float):
        return number_text(value)
    if isinstance(value, bytes):
        return value
    if value is None or isinstance(value, bool):
        return {None: b"nil", True: b"true", False: b"false"}[value]
    return type_name(value).encode()


def _raise(values: list[Value]) -> list[Value]:
    value = _at(values, 0)
    raise LuaError((text_of(value) or b"error").decode(errors="replace"), value)


def _assert(values: list[Value]) -> list[Value]:
    if not is_true(_at(values, 0)):
        _raise(values[1:2] or [b"assertion failed!"])
    return values


def _rounded(how: Callable[[float], int], number: float) -> float:
    return float(how(number)) if math.isfinite(number) else number


def _part(values: list[Value]) -> bytes:
    """Implement Lua's `string.sub`: positions are inclusive, and negative ones count from the end."""
    text = _text(values, 0, "sub")
    last = -1.0 if _at(values, 2) is None else _number(values, 2, "sub")
    places = [_number(values, 1, "sub"), last]
    length = len(text)
    begin, end = (int(max(-length - 1, min(length + 1, place))) for place in places)
    begin = max(1, begin + length + 1 if begin < 0 else begin)
    end = end + length + 1 if end < 0 else end
    return text[begin - 1 : max(0, end)]


def _insert(values: list[Value], budget: Budget) -> list[Value]:
    table = _table(values, "insert")
    length = table.length()
    place = (
        length + 1
        if len(values) < 3
        else int(max(1, min(length + 1, _number(values, 1, "insert"))))
    )
    budget.spend(1 + length - place + 1 + length // 16)
    for number in range(length, place - 1, -1):
        table.set(float(number + 1), table.get(float(number)))
    table.set(float(place), values[-1])
    return []


def _concatenated(values: list[Value], budget: Budget) -> bytes:
    parts = _table(values, "concat").array()
    budget.spend(len(parts))
    between = b"" if _at(values, 1) is None else _text(values, 1, "concat")
    made = b""
    for index in range(len(parts)):
        made = budget.charge_string(made + (between if index else b"") + _text(parts, index, "concat"))
    return made
