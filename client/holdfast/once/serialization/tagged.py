"""A JSON form that names the type of each value, for results that plain JSON would change: a Decimal in a dict, for example.

Text, integers, booleans and null stand for themselves; everything else is `[type, content]`. Invariant: stored text can only
select among the built-in types below and the classes that the caller passes in. Nothing is imported by name.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final
from uuid import UUID

from holdfast.once.serialization.records import build_record, field_values_by_name

LITERALS: Final = frozenset({str, int, bool, type(None)})

_SCALARS: Final[dict[type, tuple[Callable[[Any], Any], Callable[[Any], Any]]]] = {
    float: (repr, float),
    Decimal: (str, Decimal),
    UUID: (str, UUID),
    bytes: (bytes.hex, bytes.fromhex),
    datetime: (datetime.isoformat, datetime.fromisoformat),
    date: (date.isoformat, date.fromisoformat),
    time: (time.isoformat, time.fromisoformat),
    timedelta: (lambda it: [it.days, it.seconds, it.microseconds], lambda it: timedelta(*it)),
}
_MAPPINGS: Final = (dict, OrderedDict)
_COLLECTIONS: Final = (list, tuple, set, frozenset)

BUILT_IN: Final[dict[str, type]] = {
    each.__name__: each for each in (*_SCALARS, *_MAPPINGS, *_COLLECTIONS)
}


def to_tagged(value: Any, classes: Mapping[str, type]) -> Any:
    """Convert a value to JSON data with type tags, raising `TypeError` for a type that is not in `classes`."""
    kind = type(value)
    if kind in LITERALS:
        return value
    name = kind.__name__
    if classes.get(name) is not kind:
        name = f"{kind.__module__}.{kind.__qualname__}"
        if classes.get(name) is not kind:
            raise TypeError(
                f"{kind.__name__} is neither plain data nor a class of the return annotation"
            )
    if kind in _SCALARS:
        return [name, _SCALARS[kind][0](value)]
    if kind in _MAPPINGS:
        return [
            name,
            [[to_tagged(key, classes), to_tagged(each, classes)] for key, each in value.items()],
        ]
    if kind in _COLLECTIONS:
        items = [to_tagged(each, classes) for each in value]
        return [name, sorted(items, key=repr) if kind in (set, frozenset) else items]
    if isinstance(value, Enum):
        return [name, to_tagged(value.value, classes)]
    fields = field_values_by_name(value) or {}
    return [name, {field: to_tagged(each, classes) for field, each in fields.items()}]


def from_tagged(tagged: Any, classes: Mapping[str, type]) -> Any:
    """Rebuild a value from JSON data with type tags."""
    if type(tagged) in LITERALS:
        return tagged
    name, content = tagged
    kind = classes[name]
    if kind in _SCALARS:
        return _SCALARS[kind][1](content)
    if kind in _MAPPINGS:
        return kind(
            [(from_tagged(key, classes), from_tagged(each, classes)) for key, each in content]
        )
    if kind in _COLLECTIONS:
        return kind([from_tagged(each, classes) for each in content])
    if issubclass(kind, Enum):
        return kind(from_tagged(content, classes))
    return build_record(
        kind, {field: from_tagged(each, classes) for field, each in content.items()}
    )
