"""Inspection of the functions that users decorate."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return the signature of a user's function."""
    return inspect.signature(function)


def is_coroutine_or_generator(function: Callable[..., object]) -> bool:
    """Return whether calling `function` only creates a coroutine or a generator."""
    return (
        inspect.iscoroutinefunction(function)
        or inspect.isgeneratorfunction(function)
        or inspect.isasyncgenfunction(function)
    )


def function_name(function: Callable[..., object]) -> str:
    """Return the name of `function` for messages."""
    return getattr(function, "__qualname__", type(function).__name__)
