"""Errors that name the remedy for `with`, `async with` or `await` on an object that does not support it.

Python calls a special method for each of these, so the object needs that method to explain itself. But programs and frameworks
also look for the method to decide how to use an object:

    if inspect.isawaitable(result): result = await result
    if hasattr(lock, "__aenter__"): ...

Invariant: the methods that are added here stay hidden from `isinstance`, from `inspect.isawaitable` and from type checkers. Those
of the two `with` statements are also hidden from `hasattr` and `dir` of an instance.
"""

from __future__ import annotations

import sys
from abc import ABCMeta
from typing import TYPE_CHECKING, Final, Literal, NoReturn, Protocol, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

    _ProtocolType = ABCMeta
else:
    # With this metaclass, a subclass of a client may also inherit from a protocol or from `ABC`.
    _ProtocolType = type(Protocol)

C = TypeVar("C", bound=type)

_FIRST_METHODS: Final = (
    {"with": "__exit__", "async with": "__aexit__"}
    if sys.version_info >= (3, 14)
    else {"with": "__enter__", "async with": "__aenter__"}
)
"""The method that Python looks up first for each statement. Without the other one, a class counts as no context manager."""


class UnsupportedStatement(TypeError, AttributeError):
    """The `TypeError` for a statement that an object does not support. To `hasattr`, it means that the method is missing."""


class _MissingMethod:
    """A method that instances lack. Its class has it, because tools read every name that `dir` lists for a class."""

    def __init__(self, message: str) -> None:
        self._message = message

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., NoReturn]:
        return self._refuse if instance is None else self._refuse()

    def _refuse(self, *_: object) -> NoReturn:
        raise UnsupportedStatement(self._message)


def _list_attributes(instance: object) -> list[str]:
    """Return the names for `dir`, without those of missing methods."""
    missing = {name for name in _FIRST_METHODS.values() if not hasattr(instance, name)}
    return [name for name in object.__dir__(instance) if name not in missing]


def refuse_statement(statement: Literal["with", "async with"], message: str) -> Callable[[C], C]:
    """Return a class decorator after which `statement` on an instance raises a `TypeError` with `message`."""

    def decorate(cls: C) -> C:
        setattr(cls, _FIRST_METHODS[statement], _MissingMethod(message))
        setattr(cls, "__dir__", _list_attributes)  # noqa: B010 - mypy refuses to assign a method
        return cls

    return decorate


def refuse_async_with(what: str) -> Callable[[C], C]:
    """Return the decorator for a class of the blocking API that needs a plain `with`."""
    return refuse_statement(
        "async with",
        f"this {what} is blocking: write `with`, or use a client from holdfast.connect for `async with`",
    )


class _HidesAwait(_ProtocolType):
    """Leaves `RefusesAwait` out of `__mro__`, which `inspect.isawaitable` searches. `await` does not read that attribute."""

    if not TYPE_CHECKING:
        # On Python 3.11, the check of `Protocol` fails for a class that does not derive from it.
        __instancecheck__ = ABCMeta.__instancecheck__

        @property
        def __mro__(cls):
            return tuple(each for each in cls.mro() if each is not RefusesAwait)


class RefusesAwait(metaclass=_HidesAwait):
    """A base class of the clients, for which `await connect()` raises a `TypeError` with the remedy."""

    if not TYPE_CHECKING:

        def __await__(self):
            raise TypeError(
                "a client is not awaited, because it connects at its first call: remove `await`, and write "
                "`hf = holdfast.connect(...)` or `async with holdfast.connect(...) as hf:`. "
                "A client from connect_sync takes a plain `with`"
            )
