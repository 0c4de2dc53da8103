"""Lua values and their conversions: nil is None, numbers are floats, and strings are bytes.

Invalid operations raise `LuaError` and no other exception.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Union

STEPS_MAX: Final = 20_000
"""Maximum interpreter steps per script run, which take a few milliseconds."""

STRING_BYTES_PER_STEP: Final = 256
"""Bytes of a new string that count as one interpreter step."""

TEXT_BYTES_MAX: Final = 64 * 1024

DEPTH_MAX: Final = 50
"""Maximum nesting depth of Lua calls, blocks and expressions."""


class LuaError(Exception):
    """A Lua syntax or runtime error; `value` is the error value if the script raised one itself."""

    def __init__(self, message: str, value: Value = None) -> None:
        super().__init__(message)
        self.value = value


@dataclass(slots=True)
class StepBudget:
    """The remaining interpreter steps and the current call depth of one script run."""

    steps: int = STEPS_MAX
    depth: int = 0

    def spend(self, steps: int = 1) -> None:
        """Deduct interpreter steps, and raise `LuaError` if the budget is exhausted."""
        self.steps -= steps
        if self.steps < 0:
            raise LuaError(f"the script takes more than {STEPS_MAX} steps")

    def spend_steps_for_string(self, text: bytes) -> bytes:
        """Charge the budget for a newly built string and return that string."""
        if len(text) > TEXT_BYTES_MAX:
            raise LuaError(f"the script builds a string of more than {TEXT_BYTES_MAX} bytes")
        self.spend(len(text) // STRING_BYTES_PER_STEP)
        return text


class Table:
    """A Lua table without a metatable; nil values are never stored."""

    __slots__ = ("items",)

    def __init__(self, values: list[Value] | None = None) -> None:
        self.items: dict[Key, Value] = {
            float(number): value
            for number, value in enumerate(values or (), 1)
            if value is not None
        }

    def get(self, key: Value) -> Value:
        """Return the value at `key`, or None for nil."""
        return None if key is None else self.items.get((key,) if isinstance(key, bool) else key)

    def set(self, key: Value, value: Value) -> None:
        """Store `value` at `key`; a nil value removes the entry."""
        if key is None or key != key:
            raise LuaError("table index is nil or NaN")
        if value is None:
            self.items.pop(_to_dict_key(key), None)
        else:
            self.items[_to_dict_key(key)] = value

    def length(self) -> int:
        """Return the length of the table's array part, as Lua's `#` operator does."""
        low = len(self.items)
        if low and float(low) in self.items and float(low + 1) not in self.items:
            return low
        count = 0
        while float(count + 1) in self.items:
            count += 1
        return count

    def array(self) -> list[Value]:
        """Return the values at the indexes 1 to `length()`."""
        return [self.items[float(number)] for number in range(1, self.length() + 1)]


Function = Callable[[list["Value"]], list["Value"]]
Value = Union[None, bool, float, bytes, Table, Function]  # noqa: UP007 - a recursive alias
Key = Union[tuple[bool], float, bytes, Table, Function]  # noqa: UP007


def _to_dict_key(key: bool | float | bytes | Table | Function) -> Key:
    """Convert a Lua key to a dict key, wrapping booleans because Python treats True as equal to 1."""
    return (key,) if isinstance(key, bool) else key


def from_dict_key(key: Key) -> Value:
    """Convert a dict key back to its Lua value."""
    return key[0] if isinstance(key, tuple) else key


def type_name(value: Value) -> str:
    """Return the Lua type name of a value."""
    if value is None:
        return "nil"
    names = {bool: "boolean", float: "number", bytes: "string", Table: "table"}
    return names.get(type(value), "function")


def is_true(value: Value) -> bool:
    """Return whether a value is truthy in Lua, where only nil and false are not."""
    return value is not None and value is not False


def format_number(number: float) -> bytes:
    """Format a number as Lua's `tostring` does."""
    if math.isnan(number):
        return b"nan"
    if math.isinf(number):
        return b"inf" if number > 0 else b"-inf"
    return b"%.14g" % number


def coerce_string(value: Value) -> bytes | None:
    """Coerce a Lua string or number to a string; return None for other types."""
    if isinstance(value, bytes):
        return value
    return format_number(value) if isinstance(value, float) else None


def coerce_number(value: Value) -> float | None:
    """Coerce a Lua number or numeric string to a number; return None for other values."""
    if isinstance(value, float):
        return value
    if not isinstance(value, bytes) or len(value) > 64 or b"_" in value:
        return None
    text = value.strip().lower()
    sign = -1.0 if text[:1] == b"-" else 1.0
    try:
        if text.lstrip(b"+-")[:2] == b"0x":
            return sign * int(text.lstrip(b"+-"), 16)
        return None if text.lstrip(b"+-")[:1] in (b"i", b"n") else float(text)
    except (ValueError, OverflowError):
        return None


def apply_arithmetic(operator: str, left: Value, right: Value) -> float:
    """Apply a Lua arithmetic operator, coercing numeric strings."""
    a, b = coerce_number(left), coerce_number(right)
    if a is None or b is None:
        wrong = left if a is None else right
        raise LuaError(f"attempt to perform arithmetic on a {type_name(wrong)} value")
    try:
        match operator:
            case "+":
                return a + b
            case "-":
                return a - b
            case "*":
                return a * b
            case "/":
                return a / b
            case "%":
                return a - math.floor(a / b) * b
            case _:
                return float(a**b)
    except ZeroDivisionError:
        return math.nan if operator == "%" or a == 0 or a != a else math.copysign(math.inf, a)
    except (OverflowError, ValueError, TypeError):
        return math.nan


def is_less(left: Value, right: Value, *, or_equal: bool) -> bool:
    """Compare two numbers or two strings with Lua's `<` or `<=`."""
    if isinstance(left, float) and isinstance(right, float):
        return left <= right if or_equal else left < right
    if isinstance(left, bytes) and isinstance(right, bytes):
        return left <= right if or_equal else left < right
    raise LuaError(f"attempt to compare {type_name(left)} with {type_name(right)}")


def is_equal(left: Value, right: Value) -> bool:
    """Compare two values with Lua's `==`, under which a boolean never equals a number."""
    if isinstance(left, bool) or isinstance(right, bool):
        return left is right
    return left == right
