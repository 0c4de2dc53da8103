"""Resolution of a function's return annotation, and of the classes that it mentions."""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Callable
from enum import Enum
from types import SimpleNamespace, UnionType
from typing import Any

from holdfast.once.serialization.records import record_field_names
from holdfast.once.serialization.tagged import BUILT_IN, LITERALS


def classes_in_defining_scopes(function: Callable[..., object]) -> dict[str, Any]:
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
    function = getattr(function, "func", function)  # of a partial
    return _evaluate_hint(annotation, getattr(inspect.unwrap(function), "__globals__", {}), scope)


def collect_result_classes(annotation: Any, scope: dict[str, Any]) -> dict[str, type]:
    """Return the types that a result may contain, by name. Raise `TypeError` if the annotation requires an unsupported class."""
    classes, seen = dict(BUILT_IN), set[Any]()
    # Optional types come last and may be unsupported: subclasses, and the fields of pydantic models, which encode themselves.
    required, optional = [annotation], list[Any]()
    while pending := required or optional:
        each = pending.pop()
        origin, arguments = typing.get_origin(each), typing.get_args(each)
        if origin is typing.Literal:
            pending += map(type, arguments)
        elif origin not in (None, each):
            pending += (origin, *arguments)
        elif id(each) not in seen:
            seen.add(id(each))
            try:
                pending += _register_record_or_enum(each, classes, scope, optional)
            except (TypeError, NameError):
                if pending is required:
                    raise
    return classes


def _register_record_or_enum(
    kind: Any, classes: dict[str, type], scope: dict[str, Any], optional: list[Any]
) -> list[Any]:
    """Add a record class or an enum to `classes`, and return the further types that it requires."""
    if kind is typing.Self:
        raise TypeError("Self does not name a class")
    if not isinstance(kind, type):  # perhaps a NewType or a type alias
        return [getattr(kind, "__supertype__", None) or getattr(kind, "__value__", None)]
    if hasattr(kind, "__required_keys__"):  # a TypedDict
        return list(typing.get_type_hints(kind, localns=scope).values())
    names = () if issubclass(kind, Enum) else record_field_names(kind)
    if names is None:
        is_general = kind in (object, UnionType) or kind.__module__ in ("typing", "collections.abc")
        if not (is_general or kind in LITERALS or kind in BUILT_IN.values()):
            raise TypeError(f"{kind.__name__} cannot be stored")
        return []
    classes.setdefault(kind.__name__, kind)
    classes[f"{kind.__module__}.{kind.__qualname__}"] = kind
    optional += (*kind.__subclasses__(), *getattr(kind, "__orig_bases__", ()))
    if hasattr(kind, "model_fields"):
        optional += [field.annotation for field in kind.model_fields.values()]
        return []
    return [
        _evaluate_hint(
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


def _evaluate_hint(annotation: Any, module: dict[str, Any], scope: dict[str, Any]) -> Any:
    """Evaluate one annotation alone, because those beside it may name imports that only type checkers see."""
    holder = SimpleNamespace(__annotations__={"value": annotation})
    return typing.get_type_hints(holder, module, {"Any": Any, "typing": typing} | scope)["value"]
