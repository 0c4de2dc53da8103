"""The *plain text* of a value in a lock key: one text for all values that are equal.

    the value                                             its plain text is that of
    a member of an enum with a data type                  the member's value
    a number                                              the first of `int`, `float`, `Decimal` and `Fraction` that equals it
    a date, a time, a duration or a UUID                  the built-in type, in UTC if it has an offset
    a named tuple, a `frozenset`, or a mapping            a `tuple`, a `set`, or a `dict` in the order of its keys

A value whose plain text is unknown, or must not be shown, raises `NoPlainText`. Plain texts are part of keys that running workers
share, so a change to one needs an upgrade step.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import UTC, date, datetime, time, timedelta
from decimal import MAX_EMAX, MIN_EMIN, Context, Decimal
from enum import Enum
from fractions import Fraction
from numbers import Complex, Integral, Number, Real
from typing import Any, Final
from uuid import UUID

from holdfast import wire
from holdfast.locks.keys.key_values import is_shown, list_parts

PLAIN_TYPES: Final = frozenset({str, int, UUID, date, timedelta})
"""The types whose values always print their plain text."""

_SCALARS: Final = (Enum, Number, date, time, timedelta, UUID)

_DIGITS_MAX: Final = 2 * wire.KEY_BYTES_MAX
"""The most digits that a number is expanded to. Every `float` has fewer, and "1E+999999999" would fill a gigabyte."""

_LITERAL: Final = r"""Decimal\('[^']*'\)|Fraction\(-?\d+, \d+\)|\bTrue\b|\bFalse\b|'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\""""
"""Matches the `repr` of an exact number or a bool, and also quoted strings, so that nothing inside of them is taken for one."""


class NoPlainText(Exception):
    """A value is unfit for the key of a lock. The message is a phrase to follow its name, and never quotes the value."""


def find_plain_text(value: Any, text: str) -> str:
    """Return the plain text of `value`, which prints as `text`. Raise `NoPlainText` if it has none."""
    if isinstance(value, str) and not isinstance(value, Enum):
        if issubclass(type(value), str) and not str.__eq__(value, text):
            raise NoPlainText(
                f"is a {type(value).__name__}, which prints another text than the string that it equals, so the two would "
                "take different locks; pass a built-in str, or name an attribute with its id in the template"
            )
        return text
    if isinstance(value, _SCALARS):
        plain = _find_plain_scalar(value)
        if plain is value:
            return text
        return find_plain_text(plain, str(plain)) if isinstance(value, Enum) else str(plain)
    is_compared_by_parts = value.__class__.__eq__ is not object.__eq__
    return _find_plain_text_by_parts(value, text) if is_compared_by_parts else text


def _find_plain_text_by_parts(whole: object, text: str) -> str:
    """Return the plain text of a container or a record. Only bools and exact numbers have a form that is safe to replace in it."""
    replacements = {}
    for part in list_parts(whole, whole.__class__, only_compared=True):
        kind: Any = type(part)  # `isinstance` would evaluate a lazy object
        if kind in PLAIN_TYPES or not (issubclass(kind, (str, *_SCALARS)) and is_shown(part, text)):
            continue
        plain = _find_plain_scalar(part)
        render = repr if repr(part) in text else str
        if kind in (bool, Fraction) or (type(part) is Decimal and _is_shortest(part)):
            replacements[repr(part)] = repr(plain)
        elif render(plain) != render(part):
            raise NoPlainText(
                f"contains a {kind.__name__} that prints differently than an equal value, so equal arguments "
                "would take different locks; give each of its parts a placeholder of its own"
            )
    if (reshaped := _reshape(whole, text)) is not whole:
        text = str(reshaped)
    return re.sub(_LITERAL, lambda found: replacements.get(found[0], found[0]), text)


def _is_shortest(number: Decimal) -> bool:
    """Return whether `number` has no trailing zeros in its fraction, no positive exponent, and no minus before a zero."""
    return not re.search(r"\.\d*0(E|$)|E\+|^-0$|^0E", str(number))


def _reshape(value: Any, text: str, outer: tuple[int, ...] = ()) -> Any:
    """Return `value` as built-in containers. Keep one of which `text` leaves out a part, because that may be a secret."""
    if not isinstance(value, Mapping | tuple | list | frozenset) or id(value) in outer:
        return value
    if len(value) > len(text):
        return value
    parts = [*value, *value.values()] if isinstance(value, Mapping) else value
    if not all(repr(each) in text for each in parts):
        return value
    outer = (*outer, id(value))
    if isinstance(value, Mapping):
        items = [(key, _reshape(each, text, outer)) for key, each in value.items()]
        return dict(sorted(items, key=lambda item: repr(_find_plain_scalar(item[0]))))
    if isinstance(value, frozenset):
        return set(value) if type(value) is frozenset else value
    reshaped = [_reshape(each, text, outer) for each in value]
    return tuple(reshaped) if isinstance(value, tuple) else reshaped


def _find_plain_scalar(value: Any) -> Any:
    """Return the plain form of a value without parts, or `value` itself if it has no other form."""
    if isinstance(value, Enum):
        # An enum without a data type equals nothing else.
        return _find_plain_scalar(value.value) if value == value.value else value
    if issubclass(type(value), str):
        return str.__str__(value)
    if isinstance(value, Number):
        plain = _find_plain_number(value)
        return plain if plain == value else value  # a typed id may equal only its own kind
    if isinstance(value, UUID):
        return UUID(int=value.int)
    if isinstance(value, date | time | timedelta):
        return _find_plain_time(value)
    return value


def _find_plain_number(number: Any) -> Any:
    if isinstance(number, Integral):
        try:
            return int(number.numerator)  # a lazy object passes on attributes, but not `int`
        except AttributeError, TypeError:  # such as numpy's `timedelta64`
            return number
    if isinstance(number, Complex) and not isinstance(number, Real):
        pair = complex(number)
        if pair.imag:
            return complex(pair.real + 0.0, pair.imag)  # the sum has no negative zero
        number = pair.real
    if not hasattr(number, "as_integer_ratio") or (isinstance(number, Decimal) and number.is_nan()):
        return number
    if isinstance(number, Decimal) and number.is_finite() and abs(number.adjusted()) > _DIGITS_MAX:
        exact = Context(prec=len(number.as_tuple().digits), Emax=MAX_EMAX, Emin=MIN_EMIN)
        return number.normalize(exact) if number else 0
    try:
        ratio = Fraction(*number.as_integer_ratio())
    except OverflowError, ValueError:  # an infinity or NaN
        return float(number)
    if ratio.is_integer():
        return ratio.numerator
    if abs(ratio) < 2**53 and float(ratio) == ratio:  # larger floats are whole
        return float(ratio)
    decimal = Context(prec=_DIGITS_MAX).divide(ratio.numerator, ratio.denominator)
    return decimal if Fraction(decimal) == ratio else ratio


def _find_plain_time(value: date | time | timedelta) -> date | time | timedelta:
    plain = _convert_to_builtin_time(value)
    if plain != value:  # a subclass may have nanoseconds
        return value
    if isinstance(plain, datetime) and plain.utcoffset() is not None:
        try:
            return plain.astimezone(UTC)
        except OverflowError:  # the first and the last day have no form in UTC
            return plain
    if isinstance(plain, time) and plain.utcoffset() is not None:
        return datetime.combine(date(2000, 1, 1), plain).astimezone(UTC).timetz()
    return plain


def _convert_to_builtin_time(value: date | time | timedelta) -> date | time | timedelta:
    """Return `value` without its subclass, which may have a text of its own."""
    if type(value) in (datetime, date, time, timedelta):
        return value
    if isinstance(value, timedelta):
        return timedelta(value.days, value.seconds, value.microseconds)
    if isinstance(value, datetime):
        return datetime.combine(date.fromordinal(value.toordinal()), value.timetz())
    if isinstance(value, date):
        return date.fromordinal(value.toordinal())
    return time(
        value.hour, value.minute, value.second, value.microsecond, value.tzinfo, fold=value.fold
    )
