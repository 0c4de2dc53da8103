"""Sets a context variable for one call, and restores the earlier value even if a signal handler raises."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextvars import ContextVar


def call_with_value[T, **P, R](
    variable: ContextVar[T],
    value: T,
    function: Callable[P, R],
    /,
    *args: P.args,
    **kwargs: P.kwargs,
) -> R:
    """Call a blocking function while `variable`, which must have a default, holds `value`.

    This is no context manager, because a signal handler can raise inside `__enter__` or at the start of `__exit__`. The thread
    would then keep the value for its next job.
    """
    outer = variable.get()
    try:
        variable.set(value)
        return function(*args, **kwargs)
    finally:
        variable.set(outer)
