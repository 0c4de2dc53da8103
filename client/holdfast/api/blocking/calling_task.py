"""Detection of the asyncio task that made a blocking call, either directly or through a worker thread (`asyncio.to_thread`)."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import weakref
from types import MethodType
from typing import TYPE_CHECKING, Any, Final, cast

from holdfast.locks.sessions.callers import Origin, find_origin
from holdfast.runtime.background import find_running_task
from holdfast.runtime.call_sites import CallSite, find_call_site
from holdfast.runtime.context import call_with_value
from holdfast.runtime.functions import FunctionProxy

if TYPE_CHECKING:
    from collections.abc import Callable


type _Lookup = tuple[weakref.ref[asyncio.Task[Any]], CallSite | None]

_delegating: Final[contextvars.ContextVar[_Lookup | None]] = contextvars.ContextVar(
    "holdfast delegating task", default=None
)
"""The task that has looked up the running method, and the line in which it did."""


def find_calling_task() -> asyncio.Task[Any] | None:
    """Return the running asyncio task or, on a worker thread, the task that delegated this call. Otherwise return None."""
    task, lookup = find_running_task(), _delegating.get()
    return lookup[0]() if task is None and lookup is not None else task


def find_blocking_origin() -> Origin:
    """Return the callers of the running blocking method."""
    lookup = _delegating.get()
    return find_origin(find_running_task(), None if lookup is None else lookup[0]())


def find_blocking_call_site() -> CallSite | None:
    """Return the line that has called the running method. For a pool's thread, that is the line of the task that has sent it."""
    lookup = _delegating.get()
    return find_call_site() if lookup is None else lookup[1]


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
        lookup = weakref.ref(task), find_call_site()
        call = functools.partial(call_with_value, _delegating, lookup, method)
        return MethodType(functools.update_wrapper(call, method), instance)
