"""Detection of the asyncio task that made a blocking call, either directly or through a worker thread (`asyncio.to_thread`)."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import weakref
from types import MethodType
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from holdfast.runtime.context import call_with_value
from holdfast.runtime.functions import FunctionProxy

if TYPE_CHECKING:
    from collections.abc import Callable

F = TypeVar("F", bound="Callable[..., object]")

_delegating: Final[contextvars.ContextVar[weakref.ref[asyncio.Task[Any]] | None]] = (
    contextvars.ContextVar("holdfast delegating task", default=None)
)


def find_running_task() -> asyncio.Task[Any] | None:
    """Return the asyncio task that is running on this thread, or None."""
    try:
        return asyncio.current_task()
    except RuntimeError:  # no event loop runs here
        return None


def find_calling_task() -> asyncio.Task[Any] | None:
    """Return the running asyncio task or, on a worker thread, the task that delegated this call. Otherwise return None."""
    task, reference = find_running_task(), _delegating.get()
    return reference() if task is None and reference is not None else task


def acts_for_task(method: F) -> F:
    """Decorate a blocking method to remember the asyncio task that accessed the method, even if another thread runs the call.

    In `await asyncio.to_thread(hf.acquire_lock, key)`, only the attribute access runs in the task itself. The call runs
    in a copy of the task's context, so the task never sees a context variable that the call sets.
    """
    return cast("F", _TaskBoundMethod(method))


class _TaskBoundMethod(FunctionProxy):
    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., object]:
        method = self.__wrapped__
        if instance is None:
            return method
        if (task := find_running_task()) is None:
            return MethodType(method, instance)
        call = functools.partial(call_with_value, _delegating, weakref.ref(task), method)
        return MethodType(functools.update_wrapper(call, method), instance)
