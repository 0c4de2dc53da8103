"""Warns of a value in a lock key that has a *twin*: an equal value with another text, and therefore another lock.

    time 0  a view gets `Region.EU`, a member of a `(str, Enum)`, and locks "stock/Region.EU"
    time 1  a task gets the same value from JSON as "eu", and locks "stock/eu"
    time 2  both change the same row

The key stays as it is, because running workers and f-strings share it. The two callers are often in different processes, so neither
can see the other. Each kind of value therefore has one *plain form*, which is never reported. The other forms
that this module knows are.
"""

from __future__ import annotations

import contextlib
from datetime import UTC, date, datetime, time, timedelta
from decimal import Context, Decimal
from enum import Enum
from fractions import Fraction
from typing import Any, Final, NamedTuple
from uuid import UUID

from holdfast.keys.key_values import is_shown, list_parts
from holdfast.runtime.logs import log

PLACEHOLDERS_MAX: Final = 4096
"""The most placeholders that one process reports. A program may make a function with a new name for each request."""

TYPES_WITHOUT_TWINS: Final = frozenset({str, int, UUID, date, timedelta})
"""The types whose values are always in their plain form."""

_DECIMAL_DIGITS: Final = 28
"""The default precision of `decimal`, with which a program follows the remedy."""

_NAME_THE_PARTS: Final = "give each of its parts a placeholder of its own"

_reported: Final[set[tuple[str, str]]] = set()
"""The functions and placeholders that were reported. They belong to the process, as `method_decorator` decorates for each call."""


class _PlainForm(NamedTuple):
    """The plain form of a value, and how a program gets it. `{0}` in the remedy stands for the placeholder's name."""

    value: object
    remedy: str


class _Twin(NamedTuple):
    """The text of a twin, or None if it must not be logged, and the remedy as in `_PlainForm`."""

    text: str | None
    remedy: str


def warn_of_twin(function: str, path: str, value: object, text: str) -> None:
    """Log a warning if `value`, which the placeholder `path` of `function` renders as `text`, is not in its plain form."""
    if (function, path) in _reported or len(_reported) >= PLACEHOLDERS_MAX:
        return
    twin = None
    # A conversion may overflow, or run the program's own code. The key is valid all the same.
    with contextlib.suppress(Exception):
        twin = _find_twin(value, text)
    if twin is not None:
        _reported.add((function, path))
        log.warning(
            "the lock key of %s renders {%s} as %r, but an equal value as %s, so two callers can hold different locks for one "
            "thing; %s. That changes the key, so change it for all its users at once. This is logged once",
            function,
            path,
            text,
            "another text" if twin.text is None else repr(twin.text),
            twin.remedy.format(path),
        )


def _find_twin(value: Any, text: str) -> _Twin | None:
    """Return the twin that has the plain form of `value`, or of a part that `text` shows. Return None if all are plain."""
    plain = _find_plain_form(value, text)
    if plain is not None and str(plain.value) != text:
        is_hidden = isinstance(value, str) and not isinstance(value, Enum)  # perhaps a secret
        return _Twin(None if is_hidden else str(plain.value), plain.remedy)
    is_compared_by_parts = value.__class__.__eq__ is not object.__eq__
    if is_compared_by_parts and not isinstance(value, str | int | float | Decimal | date | time):
        return _find_twin_by_part(value, text)
    return None


def _find_twin_by_part(whole: object, text: str) -> _Twin | None:
    """Return the twin of a container or record in which one part that `text` shows has its plain form."""
    for part in list_parts(whole, whole.__class__):
        if type(part) in TYPES_WITHOUT_TWINS or type(part) is bool:
            continue
        if isinstance(part, str) and not isinstance(part, Enum):  # it may hide a secret
            continue
        plain = _find_plain_form(part, text)
        if plain is None or not is_shown(part, text):
            continue
        render = repr if repr(part) in text else str
        if render(plain.value) != render(part):
            return _Twin(text.replace(render(part), render(plain.value)), _NAME_THE_PARTS)
    return None


def _find_plain_form(value: Any, text: str) -> _PlainForm | None:
    """Return the plain form of `value`, which may be `value` itself. Return None if its kind has none."""
    if isinstance(value, Enum):
        return _find_plain_member(value, text)
    if isinstance(value, str):
        return _PlainForm(str.__str__(value), "pass `str.__str__({0})`")
    if isinstance(value, int | float | Decimal | Fraction):
        return _find_plain_number(value)
    if isinstance(value, date | time):
        return _find_plain_time(value)
    if isinstance(value, dict | tuple) or type(value) is frozenset:
        return _find_plain_container(value, text)
    return None


def _find_plain_member(member: Enum, text: str) -> _PlainForm | None:
    if member != member.value:  # an enum without a data type equals nothing else
        return None
    plain = _find_plain_form(member.value, text)
    if plain is not None and str(plain.value) != str(member.value):
        return _PlainForm(plain.value, plain.remedy.replace("{0}", "{0}.value"))
    return _PlainForm(
        member.value,
        "write {{{0}.value}} if every caller passes a member, or else pass `{0}.value`",
    )


def _find_plain_number(number: int | float | Decimal | Fraction) -> _PlainForm | None:
    if isinstance(number, bool):
        return _PlainForm(
            int(number), "write {{{0}.real}}, or annotate it as bool if no caller passes a number"
        )
    if isinstance(number, int):
        return _PlainForm(int(number), "pass `int({0})`")
    if isinstance(number, Fraction) and number != float(number):
        return None
    if isinstance(number, float | Fraction):
        plain = int(number) if number % 1 == 0 else float(number)
        return _PlainForm(plain, "pass `int({0}) if {0} % 1 == 0 else float({0})`")
    # Alone, `normalize` turns 1000 into 1E+3, and keeps the sign of -0.
    exact = Context(prec=max(len(number.as_tuple().digits), _DECIMAL_DIGITS))
    return _PlainForm(exact.add(exact.normalize(number), 0), "pass `{0}.normalize() + 0`")


def _find_plain_time(moment: date | time) -> _PlainForm | None:
    """Return the built-in type, in UTC if `moment` has an offset."""
    plain, expression = _convert_to_builtin_time(moment)
    if plain != moment:  # a subclass may have nanoseconds
        return None
    if isinstance(plain, datetime) and plain.utcoffset() is not None:
        return _PlainForm(plain.astimezone(UTC), f"pass `{expression}.astimezone(UTC)`")
    if isinstance(plain, time) and plain.utcoffset() is not None:
        return _PlainForm(
            datetime.combine(date(2000, 1, 1), plain).astimezone(UTC).timetz(),
            "pass `datetime.combine(date.today(), {0}).astimezone(UTC).timetz()`",
        )
    return _PlainForm(plain, f"pass `{expression}`")


def _convert_to_builtin_time(moment: date | time) -> tuple[date | time, str]:
    """Return `moment` without its subclass, which may have a text of its own, and the expression that converts it."""
    if type(moment) in (datetime, date, time):
        return moment, "{0}"
    if isinstance(moment, datetime):
        return datetime.combine(moment, moment.timetz()), "datetime.combine({0}, {0}.timetz())"
    if isinstance(moment, date):
        return date.fromordinal(moment.toordinal()), "date.fromordinal({0}.toordinal())"
    return datetime.combine(date.min, moment).timetz(), "datetime.combine(date.min, {0}).timetz()"


def _find_plain_container(
    container: dict[Any, Any] | tuple[Any, ...] | frozenset[Any], text: str
) -> _PlainForm | None:
    """Return a `tuple`, a `set`, or a `dict` in the order of its keys; None if `text` leaves out a part, which may be a secret."""
    parts = (*container, *container.values()) if isinstance(container, dict) else container
    if not all(repr(each) in text for each in parts):
        return None
    if isinstance(container, tuple):
        return _PlainForm(tuple(container), _NAME_THE_PARTS)
    if isinstance(container, frozenset):
        return _PlainForm(set(container), _NAME_THE_PARTS)
    items = sorted(container.items(), key=lambda item: repr(item[0]))
    return _PlainForm(dict(items), _NAME_THE_PARTS)
