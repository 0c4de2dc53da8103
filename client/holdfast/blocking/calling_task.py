"""Detection of the asyncio task that made a blocking call, either directly or through a worker thread (`asyncio.to_thread`)."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import math
import weakref
from types import MethodType
from typing import TYPE_CHECKING, Any, Final, cast

from holdfast.runtime.background import find_running_task
from holdfast.runtime.context import call_with_value
from holdfast.runtime.functions import FunctionProxy
from holdfast.sessions.evidence import moments

if TYPE_CHECKING:
    from collections.abc import Callable


_delegating: Final[contextvars.ContextVar[tuple[weakref.ref[asyncio.Task[Any]], int] | None]] = (
    contextvars.ContextVar("holdfast delegating task", default=None)
)
"""The task that has looked up the running method, and the moment at which it did."""


def find_calling_task() -> asyncio.Task[Any] | None:
    """Return the running asyncio task or, on a worker thread, the task that delegated this call. Otherwise return None."""
    task, lookup = find_running_task(), _delegating.get()
    return lookup[0]() if task is None and lookup is not None else task


def find_lookup_moment() -> float:
    """Return the moment at which a task looked up the method that this thread runs for it, or infinity for a direct call."""
    lookup = _delegating.get()
    return math.inf if lookup is None or find_running_task() else lookup[1]


def acts_for_task[F: Callable[..., object]](method: F) -> F:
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
        lookup = weakref.ref(task), next(moments)
        call = functools.partial(call_with_value, _delegating, lookup, method)
        return MethodType(functools.update_wrapper(call, method), instance)
