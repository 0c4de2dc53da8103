"""The Lua standard library functions available to scripts.

Work that grows with the size of a string or table is charged to the script's step budget.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.redis.lua.syntax import call_function, table_pairs
from holdfast_coordinator.redis.lua.values import (
    Function,
    LuaError,
    StepBudget,
    Table,
    Value,
    coerce_number,
    coerce_string,
    format_number,
    is_true,
    type_name,
)

if TYPE_CHECKING:
    from collections.abc import Callable


LIBRARY_NAMES: Final = frozenset(
    {
        *("tonumber", "tostring", "type", "error", "assert", "pcall", "pairs", "ipairs", "unpack"),
        *("math", "string", "table"),
    }
)
"""The global names of the Lua library, which is only built for scripts that use one of them."""


def build_library(budget: StepBudget) -> dict[str, Value]:
    """Build the Lua standard library for one script run, keyed by global name."""

    def lua_pairs(arguments: list[Value]) -> list[Value]:
        """Implement Lua's `table_pairs`, iterating over a snapshot of the table."""
        table = _table_argument(arguments, "pairs")
        found = table_pairs(table)
        budget.spend(len(found))
        iterator = iter(found)
        return [lambda _: list(next(iterator, (None,)))]

    def lua_ipairs(arguments: list[Value]) -> list[Value]:
        """Implement Lua's `ipairs`, iterating until the first nil."""
        table = _table_argument(arguments, "ipairs")

        def step(state: list[Value]) -> list[Value]:
            number = _number_argument(state, 1, "ipairs") + 1
            value = table.get(number)
            return [None] if value is None else [number, value]

        return [step, table, 0.0]

    def unpack(arguments: list[Value]) -> list[Value]:
        values = _table_argument(arguments, "unpack").array()
        budget.spend(len(values))
        return values

    def lua_pcall(arguments: list[Value]) -> list[Value]:
        """Implement Lua's `pcall`, returning errors as values."""
        depth = budget.depth
        try:
            return [True, *call_function(_argument_at(arguments, 0), arguments[1:], budget)]
        except LuaError as error:
            budget.depth = depth
            budget.spend()  # raises again if the budget is exhausted, so pcall cannot evade it
            return [False, str(error).encode() if error.value is None else error.value]

    return {
        "tonumber": _wrap_result_in_list(_to_number),
        "tostring": _wrap_result_in_list(_lua_tostring),
        "type": _wrap_result_in_list(lambda values: type_name(_argument_at(values, 0)).encode()),
        "error": _raise_lua_error,
        "assert": _assert,
        "pcall": lua_pcall,
        "pairs": lua_pairs,
        "ipairs": lua_ipairs,
        "unpack": unpack,
        "math": _make_table(
            floor=_wrap_result_in_list(
                lambda values: _round_if_finite(math.floor, _number_argument(values, 0, "floor"))
            ),
            ceil=_wrap_result_in_list(
                lambda values: _round_if_finite(math.ceil, _number_argument(values, 0, "ceil"))
            ),
            abs=_wrap_result_in_list(lambda values: abs(_number_argument(values, 0, "abs"))),
            max=_wrap_result_in_list(lambda values: max(_number_arguments(values, "max"))),
            min=_wrap_result_in_list(lambda values: min(_number_arguments(values, "min"))),
            huge=math.inf,
        ),
        "string": _make_table(
            len=_wrap_result_in_list(lambda values: float(len(_string_argument(values, 0, "len")))),
            lower=_wrap_result_in_list(
                lambda values: budget.spend_steps_for_string(
                    _string_argument(values, 0, "lower").lower()
                )
            ),
            upper=_wrap_result_in_list(
                lambda values: budget.spend_steps_for_string(
                    _string_argument(values, 0, "upper").upper()
                )
            ),
            sub=_wrap_result_in_list(
                lambda values: budget.spend_steps_for_string(_substring(values))
            ),
        ),
        "table": _make_table(
            unpack=unpack,
            insert=lambda values: _table_insert(values, budget),
            concat=_wrap_result_in_list(lambda values: _table_concat(values, budget)),
            getn=_wrap_result_in_list(
                lambda values: float(_table_argument(values, "getn").length())
            ),
        ),
    }


def _make_table(**members: Value) -> Table:
    table = Table()
    for name, value in members.items():
        table.set(name.encode(), value)
    return table


def _wrap_result_in_list(function: Callable[[list[Value]], Value]) -> Function:
    """Adapt a function with one result to Lua's convention of a result list."""
    return lambda arguments: [function(arguments)]


def _argument_at(values: list[Value], index: int) -> Value:
    return values[index] if index < len(values) else None


def _number_argument(values: list[Value], index: int, name: str) -> float:
    number = coerce_number(_argument_at(values, index))
    if number is None:
        raise LuaError(
            f"{name!r} needs a number, not a {type_name(_argument_at(values, index))} value"
        )
    return number


def _number_arguments(values: list[Value], name: str) -> list[float]:
    return [_number_argument(values, index, name) for index in range(max(1, len(values)))]


def _string_argument(values: list[Value], index: int, name: str) -> bytes:
    text = coerce_string(_argument_at(values, index))
    if text is None:
        raise LuaError(f"{name!r} needs text, not a {type_name(_argument_at(values, index))} value")
    return text


def _table_argument(values: list[Value], name: str) -> Table:
    table = _argument_at(values, 0)
    if not isinstance(table, Table):
        raise LuaError(f"{name!r} needs a table, not a {type_name(table)} value")
    return table


def _to_number(values: list[Value]) -> Value:
    base = 10.0 if _argument_at(values, 1) is None else _number_argument(values, 1, "tonumber")
    if base == 10:
        return coerce_number(_argument_at(values, 0))
    text = _string_argument(values, 0, "tonumber")
    if not 2 <= base <= 36 or len(text) > 64:
        raise LuaError("'tonumber' takes a base from 2 to 36, and up to 64 digits")
    try:
        return float(int(text, int(base)))
    except ValueError:
        return None


def _lua_tostring(values: list[Value]) -> Value:
    value = _argument_at(values, 0)
    if isinstance(value, float):
        return format_number(value)
    if isinstance(value, bytes):
        return value
    if value is None or isinstance(value, bool):
        return {None: b"nil", True: b"true", False: b"false"}[value]
    return type_name(value).encode()


def _raise_lua_error(values: list[Value]) -> list[Value]:
    value = _argument_at(values, 0)
    raise LuaError((coerce_string(value) or b"error").decode(errors="replace"), value)


def _assert(values: list[Value]) -> list[Value]:
    if not is_true(_argument_at(values, 0)):
        _raise_lua_error(values[1:2] or [b"assertion failed!"])
    return values


def _round_if_finite(rounding: Callable[[float], int], number: float) -> float:
    return float(rounding(number)) if math.isfinite(number) else number


def _substring(values: list[Value]) -> bytes:
    """Implement Lua's `string.sub`: positions are inclusive, and negative ones count from the end."""
    text = _string_argument(values, 0, "sub")
    last = -1.0 if _argument_at(values, 2) is None else _number_argument(values, 2, "sub")
    places = [_number_argument(values, 1, "sub"), last]
    length = len(text)
    begin, end = (int(max(-length - 1, min(length + 1, place))) for place in places)
    begin = max(1, begin + length + 1 if begin < 0 else begin)
    end = end + length + 1 if end < 0 else end
    return text[begin - 1 : max(0, end)]


def _table_insert(values: list[Value], budget: StepBudget) -> list[Value]:
    table = _table_argument(values, "insert")
    length = table.length()
    place = (
        length + 1
        if len(values) < 3
        else int(max(1, min(length + 1, _number_argument(values, 1, "insert"))))
    )
    budget.spend(1 + length - place + 1 + length // 16)
    for number in range(length, place - 1, -1):
        table.set(float(number + 1), table.get(float(number)))
    table.set(float(place), values[-1])
    return []


def _table_concat(values: list[Value], budget: StepBudget) -> bytes:
    parts = _table_argument(values, "concat").array()
    budget.spend(len(parts))
    separator = b"" if _argument_at(values, 1) is None else _string_argument(values, 1, "concat")
    result = b""
    for index in range(len(parts)):
        result = budget.spend_steps_for_string(
            result + (separator if index else b"") + _string_argument(parts, index, "concat")
        )
    return result
