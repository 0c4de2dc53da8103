"""User callbacks of the blocking API, which run on worker threads so that they may block and use the client."""

from __future__ import annotations

import asyncio
import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING

from holdfast.runtime.threads import CALLBACK_EXECUTOR

if TYPE_CHECKING:
    from collections.abc import Callable


def wrap_threaded_callback[**P](callback: Callable[P, object] | None) -> Callable[P, object] | None:
    """Wrap a callback so that it runs on a worker thread instead of the event loop, passing None through."""
    return None if callback is None else ThreadedCallback(callback)


@dataclass(frozen=True)
class ThreadedCallback[**P]:
    """A wrapper that runs a callback on a worker thread. Unlike a closure, it can be pickled."""

    callback: Callable[P, object]

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> asyncio.Future[object]:
        """Start the callback on a worker thread and return its future."""
        work = functools.partial(self.callback, *args, **kwargs)
        return asyncio.get_running_loop().run_in_executor(CALLBACK_EXECUTOR, work)
