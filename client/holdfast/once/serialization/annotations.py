"""Resolves return annotations and field annotations to types, including string annotations and deferred annotations."""

from __future__ import annotations

import collections.abc
import datetime
import decimal
import inspect
import sys
import typing
import uuid
from collections.abc import Callable
from typing import Any, Final

from holdfast.runtime.functions import annotations_of, innermost_function, signature_of

_STANDARD_NAMES: Final[dict[str, Any]] = {
    **{name: getattr(typing, name) for name in typing.__all__ if name[0].isupper()},
    **{name: getattr(collections.abc, name) for name in ("Collection", "Mapping", "Sequence")},
    **{name: getattr(datetime, name) for name in ("date", "datetime", "time", "timedelta")},
    "Decimal": decimal.Decimal,
    "UUID": uuid.UUID,
    "decimal": decimal,
    "typing": typing,
    "uuid": uuid,
}
"""Fallbacks for names in annotations that the user's module lacks. Linters move imports like these under `TYPE_CHECKING`."""


def classes_in_defining_scopes(function: Callable[..., object]) -> dict[str, Any]:
    """Return the classes of the scopes that are defining `function`, which its string annotations may refer to."""
    name, found = getattr(innermost_function(function), "__qualname__", ""), dict[str, Any]()
    frame = inspect.currentframe()
    while frame is not None:
        if name.startswith(frame.f_code.co_qualname + "."):
            found = _only_classes(frame.f_locals) | found
        frame = frame.f_back
    return found


def return_type(function: Callable[..., object], scope: dict[str, Any]) -> Any:
    """Return the resolved return annotation of `function`, or `Any`. Raise `NameError` if it names something undefined."""
    annotation = signature_of(function).return_annotation
    if annotation is inspect.Signature.empty:
        return Any
    return evaluate_function_hint(annotation, function, scope)


def evaluate_function_hint(annotation: Any, function: Any, scope: dict[str, Any]) -> Any:
    """Resolve one annotation of `function`. Raise `NameError` if it names something undefined."""
    function = innermost_function(function)
    module = getattr(function, "__globals__", {})
    return _evaluate_hint(annotation, module, scope | _type_parameters(function), has_extras=False)


def evaluate_field_hints(kind: type, scope: dict[str, Any]) -> list[tuple[str, Any]]:
    """Return (field name, type) pairs for `kind` and then its bases. An unresolvable annotation has its exception as the type."""
    return [
        (name, evaluate_class_hint(annotation, base, scope))
        for base in kind.__mro__
        for name, annotation in annotations_of(base).items()
    ]


def evaluate_class_hint(annotation: Any, kind: type, scope: dict[str, Any]) -> Any:
    """Resolve `annotation` in the namespace of the class `kind`. On failure, return the exception instead of raising it."""
    module = getattr(sys.modules.get(kind.__module__), "__dict__", {})
    own = {} if kind.__name__ in module else {kind.__name__: kind}
    names = own | scope | _type_parameters(kind) | _only_classes(vars(kind))
    try:
        return _evaluate_hint(annotation, module, names, has_extras=True)
    except (NameError, TypeError) as error:
        return error


def _only_classes(names: collections.abc.Mapping[str, Any]) -> dict[str, Any]:
    return {name: each for name, each in names.items() if issubclass(type(each), type)}


def _type_parameters(owner: object) -> dict[str, Any]:
    parameters = getattr(owner, "__type_params__", ())
    return {each.__name__: each for each in parameters} if type(parameters) is tuple else {}


def _evaluate_hint(
    annotation: Any, module: dict[str, Any], scope: dict[str, Any], *, has_extras: bool
) -> Any:
    """Evaluate `annotation` alone, because other annotations of the same object may use names imported only for type checking."""
    # Only a class may have `Final` and `ClassVar` in its annotations.
    holder = type("Holder", (), {"__annotations__": {"value": annotation}})
    missing = {name: each for name, each in _STANDARD_NAMES.items() if name not in module}
    if "datetime" in missing and "datetime." in str(annotation):
        missing["datetime"] = datetime
    try:
        return typing.get_type_hints(holder, module, missing | scope, has_extras)["value"]
    except (AttributeError, SyntaxError) as error:  # such as a submodule that is not imported
        raise NameError(str(error)) from error
