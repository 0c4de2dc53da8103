"""Inspection of the functions that users decorate, and a wrapper that `inspect` treats as the wrapped function.

Invariant: nothing here needs an annotation to be evaluable. An annotation may name something that is defined
later, or only for type checkers.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
from annotationlib import Format
from typing import TYPE_CHECKING, Any, Final, cast

from holdfast.runtime.blocks import guarded_contextmanager

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return the signature of a user's function or class. Annotations may be forward references or strings."""
    return _inspect_leniently(inspect.signature, function, "annotation_format")


def annotations_of(kind: type) -> dict[str, Any]:
    """Return the annotations in the body of a user's class. They may be forward references or strings."""
    return _inspect_leniently(inspect.get_annotations, kind, "format")


def _inspect_leniently[T](read: Callable[..., T], subject: object, format_option: str) -> T:
    try:
        return read(subject, **{format_option: Format.FORWARDREF})
    except Exception:  # noqa: BLE001 - an annotation is any expression, such as a class that only its stubs make generic
        return read(subject, **{format_option: Format.STRING})


def innermost_function(function: Any) -> Any:
    """Unwrap decorators, partials and callable objects, and return the underlying function that carries the type annotations."""
    function = inspect.unwrap(function)
    if isinstance(function, functools.partial):
        return innermost_function(function.func)
    if inspect.isroutine(function) or isinstance(function, type):
        return function
    return innermost_function(type(function).__call__)


def unwrap_bound_method(function: Callable[..., object]) -> Callable[..., object]:
    """Return the bound method that `function` stands for under Django's `method_decorator`, or else `function` itself.

    Django passes `wraps(method)(partial(bound_method))` to a decorator. Its signature lists `self`, which no call passes.
    """
    inner = inspect.unwrap(
        function, stop=lambda each: _is_plain_partial(each) or hasattr(each, "__signature__")
    )
    return inner.func if _is_plain_partial(inner) and hasattr(inner, "__wrapped__") else function


def _is_plain_partial(function: object) -> bool:
    """Return whether `function` is a partial of a bound method that adds no arguments."""
    return (
        isinstance(function, functools.partial)
        and inspect.ismethod(function.func)
        and not (function.args or function.keywords)
    )


def is_method_decorator_probe(function: Callable[..., object]) -> bool:
    """Return whether `function` is the plain `def` that Django's `method_decorator` decorates at import, and never calls."""
    origin = getattr(function, "__module__", None), getattr(function, "__name__", None)
    return origin == ("django.utils.decorators", "dummy")


def is_coroutine_or_generator(function: Callable[..., object]) -> bool:
    """Return whether calling `function` only creates a coroutine or a generator."""
    return (
        inspect.iscoroutinefunction(function)
        or inspect.isgeneratorfunction(function)
        or inspect.isasyncgenfunction(function)
    )


def find_context_manager_kind(function: Callable[..., object]) -> str | None:
    """Return `"blocking"` if `contextmanager` has made `function`, `"async"` if `asynccontextmanager` has, or else None."""
    return _CONTEXT_MANAGER_KINDS.get(getattr(function, "__code__", None))


def find_wrapped_context_manager_kind(function: Callable[..., object]) -> str | None:
    """Like `find_context_manager_kind`, but also behind other decorators, which may or may not pass the context manager on."""
    return find_context_manager_kind(inspect.unwrap(function, stop=find_context_manager_kind))


_CONTEXT_MANAGER_KINDS: Final[dict[object, str]] = {
    contextlib.contextmanager(cast("Any", print)).__code__: "blocking",
    guarded_contextmanager(cast("Any", print)).__code__: "blocking",
    contextlib.asynccontextmanager(cast("Any", print)).__code__: "async",
}
"""The code that all functions share which these decorators return."""


def function_name(function: Callable[..., object]) -> str:
    """Return the name of `function` for messages."""
    return getattr(function, "__qualname__", type(function).__name__)


def package_of(frame: FrameType) -> str:
    """Return the top-level package of the code that a frame runs."""
    return str(frame.f_globals.get("__name__")).partition(".")[0]


class FunctionProxy:
    """A base class for method wrappers. `inspect` and `unittest.mock` treat an instance as if it were the wrapped function."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.__wrapped__: Callable[..., Any] = function
        functools.update_wrapper(self, function)
        self._function = function

    @property  # type: ignore[misc]  # `isinstance` reads it, and nothing sets it
    def __class__(self) -> type:
        return self._function.__class__

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_function"), name)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the wrapped function."""
        return self._function(*args, **kwargs)
