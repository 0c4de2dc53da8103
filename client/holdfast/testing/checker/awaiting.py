"""Helpers with which blocking and async handlers share the checker's coroutines.

With a blocking handler no `await` suspends, so all runs on the caller's thread.
"""

from __future__ import annotations

import inspect
from typing import Any


async def resolve(value: Any) -> Any:
    """Return a value, or its result if it is awaitable."""
    return await value if inspect.isawaitable(value) else value


def run_blocking(work: Any) -> Any:
    """Return the result of a coroutine that does not suspend."""
    try:
        work.send(None)
    except StopIteration as end:
        return end.value
    work.close()
    raise TypeError("the handler is a blocking function, so reset and later must be too")
