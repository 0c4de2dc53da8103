"""Runs a hook around a method of a class, whatever the order of its base classes.

Overriding a method is not enough to intercept it: a base class that comes earlier in the method resolution order may never call
`super()`, or may commit a transaction after `super()` has returned.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable


def intercept_method(owner: type, name: str, hook: Callable[..., Any]) -> None:
    """Turn `instance.name(*args, **kwargs)` into `hook(instance, method, args, kwargs)` for direct instances of `owner`.

    Call this for each subclass. The hook then runs once per call, outside all overrides. Repeating it has no effect.
    """
    if not isinstance(vars(owner).get(name), _InterceptedMethod):
        setattr(owner, name, _InterceptedMethod(owner, name, hook))


class _InterceptedMethod:
    """A descriptor that returns the original method when it is reached through the class or through `super()`."""

    def __init__(self, owner: type, name: str, hook: Callable[..., Any]) -> None:
        self._owner: Any = owner
        self._name = name
        self._hook = hook
        self._original = vars(owner).get(name)

    def __get__(self, instance: object, cls: type) -> Any:
        method = self._original
        if method is None:
            method = getattr(super(self._owner, cls if instance is None else instance), self._name)
        elif hasattr(method, "__get__"):
            method = method.__get__(instance, cls)
        if type(instance) is not self._owner:
            return method

        @functools.wraps(method)
        def intercepted(*args: Any, **kwargs: Any) -> Any:
            return self._hook(instance, method, args, kwargs)

        return intercepted
