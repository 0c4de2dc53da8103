"""Resolution of a function's return annotation, and of the classes that it mentions."""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Callable
from enum import Enum
from types import SimpleNamespace
from typing import Any

from holdfast.serialization.records import field_names
from holdfast.serialization.tagged import BUILT_IN, LITERALS


def local_classes(function: Callable[..., object]) -> dict[str, Any]:
    """Return the classes of the scopes that are defining `function`, which its string annotations may refer to."""
    name, found = getattr(function, "__qualname__", ""), dict[str, Any]()
    frame = inspect.currentframe()
    while frame is not None:
        if name.startswith(frame.f_code.co_qualname + "."):
            found = {
                key: each for key, each in frame.f_locals.items() if isinstance(each, type)
            } | found
        frame = frame.f_back
    return found


def return_type(function: Callable[..., object], scope: dict[str, Any]) -> Any:
    """Return the resolved return annotation of `function`, or `Any`. Raise `NameError` if it names something undefined."""
    annotation = inspect.signature(function).return_annotation
    if annotation is inspect.Signature.empty:
        return Any
    return _resolve(annotation, getattr(inspect.unwrap(function), "__globals__", {}), scope)


def collect_result_classes(annotation: Any, scope: dict[str, Any]) -> dict[str, type]:
    """Return the types that a result may contain, by name. Raise `TypeError` if the annotation requires an unsupported class."""
    classes, seen, pending = dict(BUILT_IN), set[Any](), [annotation]
    while pending:
        each = pending.pop()
        origin, arguments = typing.get_origin(each), typing.get_args(each)
        if origin is typing.Literal:
            pending += map(type, arguments)
        elif origin is not None:
            pending += arguments
            if isinstance(origin, type) and field_names(origin) is not None:
                pending.append(origin)
        elif not isinstance(each, type):
            alias = getattr(each, "__supertype__", None) or getattr(each, "__value__", None)
            if alias is not None and each not in seen:
                seen.add(each)
                pending.append(alias)
        elif each not in seen:
            seen.add(each)
            pending += _register(each, classes, scope)
    return classes


def _register(kind: type, classes: dict[str, type], scope: dict[str, Any]) -> list[Any]:
    """Add a record class or an enum to `classes`, and return the types of its fields."""
    if typing.is_typeddict(kind):
        return list(typing.get_type_hints(kind, localns=scope).values())
    names = () if issubclass(kind, Enum) else field_names(kind)
    if names is None:
        is_general = kind in (Any, object) or kind.__module__ == "collections.abc"
        if not (is_general or kind in LITERALS or kind in BUILT_IN.values()):
            raise TypeError(f"{kind.__name__} cannot be stored")
        return []
    classes.setdefault(kind.__name__, kind)
    classes[f"{kind.__module__}.{kind.__qualname__}"] = kind
    return [
        _resolve(
            annotation,
            getattr(sys.modules.get(base.__module__), "__dict__", {}),
            scope | _nested_classes(base),
        )
        for base in kind.__mro__
        for name, annotation in inspect.get_annotations(base).items()
        if name in names
    ]


def _nested_classes(kind: type) -> dict[str, Any]:
    return {name: each for name, each in vars(kind).items() if isinstance(each, type)}


def _resolve(annotation: Any, module: dict[str, Any], scope: dict[str, Any]) -> Any:
    """Evaluate one annotation alone, because those beside it may name imports that only type checkers see."""
    holder = SimpleNamespace(__annotations__={"value": annotation})
    return typing.get_type_hints(holder, module, {"Any": Any} | scope)["value"]
