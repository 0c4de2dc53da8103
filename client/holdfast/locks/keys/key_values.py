"""Checks that the string form of an argument is unique and stable enough to be part of a lock key.

A value is rejected if different values print alike (a masked secret, an unsaved model), or if equal values print differently (a
memory address, a set). A nested value is checked only if it appears in the string, so `__str__` may leave out a secret field.
Error messages never quote the string. This module imports neither pydantic nor Django.
"""

from __future__ import annotations

import gc
import re
from collections import deque
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from itertools import islice
from numbers import Number
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final
from uuid import UUID

from holdfast.runtime.masking import MASK, is_secret, is_secret_class

PARTS_MAX: Final = 512
"""The number of parts of one value that are examined. A key has 512 bytes, so it cannot show more."""

OBJECT_DEPTH_MAX: Final = 4
"""How many objects deep parts are examined, not counting containers. An object may refer to the whole application."""

_STABLE_TYPES: Final = frozenset({str, int, bool, UUID, date, datetime, time, timedelta})
_CONTAINERS: Final = (list, tuple, set, frozenset, deque, dict)
_OPAQUE_TYPES: Final = (type, ModuleType, FunctionType, MethodType, str, bytes, Number)

_MASKED: Final = "a secret, which prints as a mask, so different secrets would share one lock"
_UNSAVED: Final = "an unsaved model, so different objects would share one lock"
_ADDRESS: Final = "an address in memory, which differs in each process"

_TELLTALES: Final = (
    (MASK, _MASKED),
    (re.compile(r" object \(None\)"), _UNSAVED),
    (re.compile(r"\bat 0x[0-9a-fA-F]{6,16}\b"), _ADDRESS),
    (re.compile(r"<SimpleLazyObject: "), "a lazy object, whose text changes when it is first used"),
)


def unstable_text_reason(value: object, text: str) -> str | None:
    """Return why `text`, the string form of `value`, is unfit for a lock key, as a phrase like "is NaN". Return None if fit."""
    if type(value.value if isinstance(value, Enum) else value) in _STABLE_TYPES:
        return None
    kind = value.__class__  # for a lazy object or a proxy, the class of what it stands for
    if (fault := _find_fault(value, kind, text)) is not None:
        return f"is rendered with {fault}" if fault is _ADDRESS else f"is {fault}"
    if issubclass(kind, Number) and not issubclass(kind, Enum):
        return None
    strings = [str.__str__(value)] if issubclass(type(value), str) else []
    for part in list_parts(value, kind):
        if type(part) is str:
            strings.append(part)
        elif type(part) not in _STABLE_TYPES:
            fault = _find_fault(part, type(part), text)
            if fault is _ADDRESS or (fault is not None and is_shown(part, text)):
                return f"contains {fault}"
    for pattern, fault in _TELLTALES:
        for found in pattern.findall(text):
            if not any(found in each for each in strings):
                return f"is rendered with {fault}"
    return None


def _find_fault(value: Any, kind: type, text: str) -> str | None:
    """Return why `value` is unfit for a lock key, or None. Values nested in `value` are not examined."""
    if is_secret_class(kind) or is_secret(value):
        return _MASKED
    if issubclass(kind, Number):
        is_nan = value.is_nan() if issubclass(kind, Decimal) else value != value
        return "NaN, so every such call would share one lock" if is_nan else None
    if issubclass(kind, set | frozenset):
        # A subclass may print its members sorted.
        is_listed = 1 < len(value) <= len(text) and ", ".join(map(repr, value)) in text
        is_plain = kind in (set, frozenset) or f"{kind.__name__}({{" in text
        return "a set, whose order varies" if is_listed and is_plain else None
    if _is_unsaved_model(value, kind):
        return _UNSAVED
    if f"{id(value):x}" in text.lower() or str(id(value)) in text:
        return _ADDRESS
    return None


def _is_unsaved_model(value: Any, kind: type) -> bool:
    """Return whether `value` is an unsaved Django model, whose primary key is missing or may be a generated default."""
    bases = {(base.__module__, base.__name__) for base in kind.__mro__}
    if ("django.contrib.auth.models", "AnonymousUser") in bases:
        return True
    if ("django.db.models.base", "Model") not in bases:
        return False
    # Despite their underscores, `_state.adding` and `_meta` are documented parts of Django.
    meta, state = value._meta, value._state  # noqa: SLF001 - see above
    for field in getattr(meta, "pk_fields", None) or [meta.pk]:
        key = getattr(value, field.attname)
        if key is None:
            return True
        is_made_up = field.has_default() or key == "" or hasattr(key, "resolve_expression")
        if state.adding and is_made_up:
            return True
    return False


def list_parts(value: Any, kind: type, *, only_compared: bool = False) -> list[Any]:
    """Return the objects nested in `value`, in breadth-first order, without running any of their code.

    `only_compared` leaves out the parts of an object that equals only itself.
    """
    found = [(value, 0)]
    if kind is not type(value) and issubclass(kind, _CONTAINERS):  # behind a proxy
        found += [(each, 0) for each in islice(value, PARTS_MAX)]
    seen = {id(value)}
    for whole, depth in found:
        whole_kind: Any = type(whole)
        if only_compared and whole_kind.__eq__ is object.__eq__:
            continue
        if issubclass(whole_kind, Enum):
            parts = [whole.value]
        elif whole_kind in _CONTAINERS:
            parts = list(islice(whole, PARTS_MAX))
            parts += islice(whole.values(), PARTS_MAX) if whole_kind is dict else ()
        elif depth < OBJECT_DEPTH_MAX and not issubclass(whole_kind, _OPAQUE_TYPES):
            parts, depth = gc.get_referents(whole), depth + 1  # noqa: PLW2901 - that of the parts
        else:
            continue
        for part in parts:
            if id(part) not in seen and len(found) <= PARTS_MAX and type(part) is not type:
                seen.add(id(part))
                found.append((part, depth))
        if len(found) > PARTS_MAX:
            break
    return [part for part, _ in found[1:]]


def is_shown(part: object, text: str) -> bool:
    """Return whether `str(part)` or `repr(part)` appears in `text` as a whole word. "10.0.0.1" does not show 0.0."""
    try:
        forms = {str(part), repr(part)} - {""}
    except Exception:  # noqa: BLE001 - the whole could be printed, so it does not print this part
        return False
    before, after = r"(?<![^\W_])", r"(?![^\W_])"
    if issubclass(type(part), Number):
        before, after = rf"{before}(?<!\d\.)", rf"{after}(?!\.\d)"
    return any(re.search(before + re.escape(each) + after, text) for each in forms)
