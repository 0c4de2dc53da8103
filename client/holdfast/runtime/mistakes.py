"""Checks for a forgotten `await` or `with`, which leaves a truthy object although no lock was acquired.

    if hf.acquire_lock(key):    # without `await`: a coroutine, which is true although nothing was requested
    if hf.lock(key):            # a lock that was never entered, which is true as well

Both raise `TypeError`. So does `if lock:` for an optional lock, which looks the same. False would be no answer, because
`with lock or nullcontext():` would then run without the lock.
"""

from __future__ import annotations

import dis
import inspect
import sys
import warnings
from collections.abc import Coroutine
from types import CoroutineType, MethodType
from typing import TYPE_CHECKING, Any, ClassVar, Final, NoReturn

from holdfast.runtime.functions import FunctionProxy, package_of
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import Callable, Generator


_OWN_PACKAGES: Final = ("holdfast", "holdfast_ledger")


def warn_at_caller(message: str) -> None:
    """Issue a `RuntimeWarning` that points at the line of application code that called Holdfast."""
    frame, level = inspect.currentframe(), 1
    while frame and package_of(frame) in _OWN_PACKAGES:
        frame, level = frame.f_back, level + 1
    warnings.warn(message, RuntimeWarning, stacklevel=level)


def refuse_plain_with(what: str) -> NoReturn:
    """Raise the `TypeError` for `with` on an object that needs `async with`."""
    raise TypeError(
        f"this {what} is asynchronous: write `async with`, or use a client from holdfast.connect_sync"
    )


class NotACondition:
    """A base class whose instances raise `TypeError` when used as a condition, as in `if lock:`. `_truth_remedy` has the advice."""

    __slots__ = ()

    _truth_remedy: ClassVar[str]

    def __bool__(self) -> bool:
        raise TypeError(
            f"a {type(self).__name__} is not a condition: {self._truth_remedy}. To test an optional one, write `is not None`"
        )


class ActsWhenUsed(NotACondition):
    """A base class for locks and decorators that logs a statement that drops one, such as `hf.lock(key)` on a line of its own.

    Only a finalizer sees that mistake, and a finalizer cannot raise.
    """

    _is_used = False
    _has_logged: ClassVar[bool] = False

    def __del__(self) -> None:
        if self._is_used or sys.is_finalizing():
            return
        frame = getattr(inspect.currentframe(), "f_back", None)
        is_dropped = frame and dis.opname[frame.f_code.co_code[frame.f_lasti]] == "POP_TOP"
        if is_dropped and not self._has_logged:
            type(self)._has_logged = True  # noqa: SLF001 - its own class
            log.warning(
                "a %s was created and never used: %s. This is logged once",
                type(self).__name__,
                self._truth_remedy,
            )


class LockDecorator(ActsWhenUsed):
    """The decorator that `locked` and `once` return. It raises if it is mistaken for an acquire."""

    _truth_remedy = (
        "`locked` and `once` act only as decorators of a function; to acquire a lock call acquire_lock(key), "
        "and to see whether it is held call is_locked(key)"
    )

    def __init__(self, decorate: Callable[[Any], Any]) -> None:
        self._decorate = decorate

    def __call__(self, function: Any) -> Any:
        """Return the decorated function."""
        self._is_used = True
        return self._decorate(function)


class UnawaitedCall[T](Coroutine[Any, Any, T]):
    """A coroutine wrapper that raises `TypeError` when used as a condition before it has started, to catch a missing `await`."""

    __slots__ = ("__weakref__", "_call", "_name")

    def __init__(self, call: Coroutine[Any, Any, T], name: str) -> None:
        self._call = call
        self._name = name

    @property  # type: ignore[misc]  # `inspect.iscoroutine` reads it, and nothing sets it
    def __class__(self) -> type:
        return CoroutineType

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_call"), name)

    def __await__(self) -> Generator[Any, None, T]:
        return self._call.__await__()

    def send(self, value: Any) -> Any:
        """Resume the coroutine."""
        return self._call.send(value)

    def throw(self, *error: Any) -> Any:
        """Raise an error in the coroutine."""
        return self._call.throw(*error)

    def close(self) -> None:
        """Close the coroutine."""
        self._call.close()

    def __bool__(self) -> bool:
        frame = inspect.currentframe()
        # In newer versions of Python, the `repr` of a task tests its coroutine, which may not have started yet.
        is_asyncio = frame and frame.f_back and package_of(frame.f_back) == "asyncio"
        if is_asyncio or inspect.getcoroutinestate(self._call) != inspect.CORO_CREATED:
            return True
        self._call.close()  # Python's own warning would only repeat the error
        raise TypeError(
            f"{self._name}() was not awaited, so it has done nothing: write `await` before the call, "
            "or use the blocking API, as in holdfast.connect_sync"
        )

    def __eq__(self, other: object) -> bool:
        return bool(self) is other if isinstance(other, bool) else self is other

    def __hash__(self) -> int:
        return hash(self._call)

    def __repr__(self) -> str:
        return repr(self._call)


class _AwaitCheckingMethod(FunctionProxy):
    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., object]:
        return self.__wrapped__ if instance is None else MethodType(self, instance)

    def __call__(self, *args: Any, **kwargs: Any) -> UnawaitedCall[Any]:
        method = self.__wrapped__
        return UnawaitedCall(method(*args, **kwargs), method.__name__)


def begins_when_called[F: Callable[..., object]](method: F) -> F:
    """Mark a `def` that does its first steps at once and returns a coroutine, so that `inspect` takes it for an `async def`.

    Frameworks and `unittest.mock` decide by that whether to await it.
    """
    return inspect.markcoroutinefunction(method)


def detect_unawaited_calls[C: type](cls: C) -> C:
    """Decorate a class so that each of its public `async def` methods returns an `UnawaitedCall`."""
    for name, member in list(vars(cls).items()):
        if not name.startswith("_") and inspect.iscoroutinefunction(member):
            setattr(cls, name, _AwaitCheckingMethod(member))
    return cls
