"""Normalization of single values in cluster.yml, with correction hints for common mistakes.

A null setting gets its default here, and `empty_settings` decides whether null is allowed. Enum values are case-insensitive.
Numbers that YAML reads in a surprising base (010, 10:00) are rejected. Ranges are checked elsewhere.
"""

from __future__ import annotations

import re
import types
import unicodedata
from dataclasses import dataclass
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from holdfast.runtime.text import spelling

_WHOLE_NUMBER: Final = "; write a whole number"
_SHOWN_CHARS_MAX: Final = 80
_TYPOGRAPHIC_QUOTES: Final = "\u201c\u201d\u201e\u201f\u2018\u2019\u201a\u201b\u00ab\u00bb"
_NUMBER_WITH_UNIT: Final = re.compile(r"([0-9]+(?:\.[0-9]+)?)\s*([a-z]*)")
_GROUPED_DIGITS: Final = re.compile(r"[0-9]{1,3}(?:[,'\s][0-9]{3})+")

_MILLISECONDS_PER_UNIT: Final = {
    **dict.fromkeys(("ms", "msec", "millis", "milliseconds"), 1),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1_000),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60_000),
    **dict.fromkeys(("h", "hour", "hours"), 3_600_000),
}
_BYTES_PER_UNIT: Final = {
    **dict.fromkeys(("b", "byte", "bytes"), 1),
    **{f"{letter}b": 1000**power for power, letter in enumerate("kmgt", 1)},
    **{
        f"{letter}{end}": 1024**power
        for power, letter in enumerate("kmgt", 1)
        for end in ("", "ib")
    },
}
_UNITS: Final = (
    ("_ms_", _MILLISECONDS_PER_UNIT, 1, "milliseconds"),
    ("_bytes_", _BYTES_PER_UNIT, 1, "bytes"),
    ("_mib_", _BYTES_PER_UNIT, 2**20, "MiB"),
)
"""Unit conversions for error hints: marker in the setting name, factors by suffix, divisor, and target unit."""


class InvalidSettingValue(ValueError):
    """The value of the setting at path `where` is ambiguous or has the wrong type."""

    def __init__(self, where: str, detail: str) -> None:
        super().__init__(detail)
        self.where = where


@dataclass(frozen=True, slots=True)
class AmbiguousInteger:
    """An integer literal that YAML 1.1 reads as octal or base 60, such as `010` or `10:00`."""

    literal: str
    value: int

    @property
    def remedy(self) -> str:
        """The error message that explains how to write the number unambiguously."""
        if ":" in self.literal:
            return (
                f"YAML reads {self.literal} as base 60, giving {self.value}; write {self.value}, or the number that "
                "you mean"
            )
        decimal = int(self.literal.replace("_", ""))
        return f"YAML reads {self.literal} as octal, giving {self.value}; write {self.value} or {decimal}"


def mark_ambiguous_integer(literal: str, value: int) -> int | AmbiguousInteger:
    """Return a YAML integer, wrapped in `AmbiguousInteger` if it was written as octal or base 60."""
    digits = literal.lstrip("+-").replace("_", "")
    is_octal = digits.startswith("0") and digits.isdecimal() and abs(value) != int(digits)
    return AmbiguousInteger(literal, value) if is_octal or ":" in digits else value


def normalize_value(value: Any, hint: Any, where: str) -> Any:
    """Normalize a parsed YAML value for conversion to the type `hint`, or raise `InvalidSettingValue`."""
    origin = get_origin(hint)
    inner = get_args(hint)
    if origin is Annotated:
        return normalize_value(value, inner[0], where)
    if origin in {Union, types.UnionType}:
        return _normalize_union(value, inner, where)
    if isinstance(hint, type) and issubclass(hint, msgspec.Struct):
        return _normalize_section(value, hint, where) if isinstance(value, dict) else value
    if origin is list and isinstance(value, list):
        return [
            normalize_value(each, inner[0], f"{where}[{number}]")
            for number, each in enumerate(value)
        ]
    if origin is dict and isinstance(value, dict):
        return {
            name: normalize_value(each, inner[1], f"{where}.{name}") for name, each in value.items()
        }
    if origin is Literal and isinstance(value, str):
        return _normalize_enum(value, inner, where)
    return _check_scalar(value, hint, where)


def suggest_integer_spelling(where: str, value: object) -> str:
    """Return an error message suffix that suggests how to write `value` as an integer."""
    if isinstance(value, float):
        return "; write a whole number, without a point"
    if not isinstance(value, str):
        return ""
    if len(value) > _SHOWN_CHARS_MAX:
        return _WHOLE_NUMBER
    text = unicodedata.normalize("NFKC", value).strip().lower().replace("_", "")
    if _GROUPED_DIGITS.fullmatch(text):
        return f"; write {re.sub(r'[^0-9]', '', text)}"
    match = _NUMBER_WITH_UNIT.fullmatch(text)
    if match is None:
        return _WHOLE_NUMBER
    number, unit = match.groups()
    if not unit and number.isdecimal():
        return f"; write {int(number)} without quotation marks"
    for part, units, divisor, unit_name in _UNITS:
        if part in f"{where}_" and unit in units:
            amount = float(number) * units[unit] / divisor
            return f"; write {amount:.0f} ({unit_name})" if amount.is_integer() else _WHOLE_NUMBER
    return "; write the number alone" if unit else _WHOLE_NUMBER


def format_value(where: str, value: object) -> str:
    """Format a value for an error message, truncating long values and hiding possible secrets."""
    if "secret" in where or "sha256" in where or (where == "$" and isinstance(value, str)):
        # A file that is one string may be the secret file, passed as the configuration by mistake.
        return "(the value is not shown)"
    # A misplaced list or mapping may contain the secret, so show only its type.
    if isinstance(value, dict | list):
        return "got a mapping" if isinstance(value, dict) else "got a list"
    text = value.literal if isinstance(value, AmbiguousInteger) else repr(value)
    return text if len(text) <= _SHOWN_CHARS_MAX else text[:_SHOWN_CHARS_MAX] + "..."


def _normalize_union(value: Any, members: tuple[Any, ...], where: str) -> Any:
    """Normalize the value of an optional setting. A choice between several types is left to the conversion."""
    choices = [each for each in members if each is not types.NoneType]
    if value is None or len(choices) > 1:
        return value
    return normalize_value(value, choices[0], where)


def _normalize_section(
    value: dict[Any, Any], struct: type[msgspec.Struct], where: str
) -> dict[Any, Any]:
    hints = get_type_hints(struct, include_extras=True)
    fields = {each.encode_name: each for each in msgspec.structs.fields(struct)}
    normalized = {}
    for name, each in value.items():
        if isinstance(name, str) and (invisible := spelling.find_invisible_character(name)):
            raise InvalidSettingValue(
                where,
                f"{name!r} has {spelling.describe_character(invisible[0])}; type an ordinary space",
            )
        field = fields.get(name)
        if field is None:
            normalized[name] = each  # msgspec reports the unknown setting during conversion
        elif each is not None or field.required:
            normalized[name] = normalize_value(each, hints[field.name], f"{where}.{name}")
    return normalized


def _normalize_enum(value: str, known: tuple[str, ...], where: str) -> str:
    word = value.strip().lower()
    if word not in known:
        raise InvalidSettingValue(
            where, f"Invalid enum value {format_value(where, value)}; it may be {', '.join(known)}"
        )
    return word


def _check_scalar(value: Any, hint: Any, where: str) -> Any:
    """Return `value`, or raise `InvalidSettingValue` if it is a string or number with a common mistake."""
    if hint is str:
        return _check_string(value, where)
    if isinstance(value, AmbiguousInteger):
        raise InvalidSettingValue(where, value.remedy)
    if hint is int and isinstance(value, str | float):
        if isinstance(value, str):
            _check_string(value, where)
        detail = f"Expected `int`, got `{type(value).__name__}`: {format_value(where, value)}"
        raise InvalidSettingValue(where, detail + suggest_integer_spelling(where, value))
    return value


def _check_string(value: Any, where: str) -> Any:
    if isinstance(value, str):
        if "secret" in where and not where.endswith("_file"):
            return value
        invisible = spelling.find_invisible_character(value)
        if invisible is not None and not invisible[0].isascii():
            raise InvalidSettingValue(
                where,
                f"{value!r} has {spelling.describe_character(invisible[0])}; delete it, or type an ordinary space",
            )
        if len(value) > 1 and value[0] in _TYPOGRAPHIC_QUOTES and value[-1] in _TYPOGRAPHIC_QUOTES:
            raise InvalidSettingValue(
                where, f'{value!r} has typographic quotation marks; write " or none'
            )
        return value
    if isinstance(value, dict | list):
        return value
    if value is None:
        detail = "the value is empty or ~, which YAML reads as null"
    elif isinstance(value, bool):
        detail = "YAML reads yes, no, on and off as booleans; write it in quotation marks"
    else:
        detail = "write it in quotation marks"
    kind = {"NoneType": "null", "AmbiguousInteger": "int"}.get(
        type(value).__name__, type(value).__name__
    )
    raise InvalidSettingValue(
        where, f"Expected `str`, got `{kind}`: {format_value(where, value)}; {detail}"
    )
