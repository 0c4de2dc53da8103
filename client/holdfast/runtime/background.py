"""Supervision of the client's background tasks, such as renewals and callbacks.

Each task is named, strongly referenced (asyncio may drop it otherwise) and ends with its owner. Failures are always logged.
A task serves all callers, so it carries the context variables of none.
"""

from __future__ import annotations

import asyncio
import inspect
from contextvars import Context
from typing import TYPE_CHECKING, Any

from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable


find_running_loop: Callable[[], asyncio.AbstractEventLoop | None] = asyncio._get_running_loop  # noqa: SLF001 - exported by asyncio


def start_task[T](work: Coroutine[Any, Any, T], what: str) -> asyncio.Task[T]:
    """Start a named task in an empty context. Not with `context=`, which an application's task factory may not accept."""
    return Context().run(asyncio.get_running_loop().create_task, work, name=f"holdfast: {what}")


async def stop_tasks(*tasks: asyncio.Task[Any] | None) -> None:
    """Cancel the unfinished ones of `tasks`, and wait until they have ended."""
    if running := [each for each in tasks if each is not None and each.cancel()]:
        await asyncio.gather(*running, return_exceptions=True)


def raise_if_cancelled() -> None:
    """Raise a cancellation of the current task that other code has suppressed, or has replaced by another error."""
    task = asyncio.current_task()
    if task is not None and task.cancelling():
        raise asyncio.CancelledError


class BackgroundTasks:
    """A group of background tasks that can be cancelled and awaited together."""

    def __init__(self) -> None:
        # A dict keeps the start order, so that cancellation is deterministic in simulations.
        self._tasks: dict[asyncio.Task[Any], None] = {}

    def __contains__(self, task: object) -> bool:
        """Return whether `task` is an unfinished task of this group."""
        return task in self._tasks

    def spawn[T](
        self, work: Coroutine[Any, Any, T], what: str, *, awaited: bool = False
    ) -> asyncio.Task[T]:
        """Start a named background task. Its failure is logged unless it is `awaited` by a caller."""
        task = start_task(work, what)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop, context=Context())
        task.add_done_callback(_retrieve_exception if awaited else _log_failure, context=Context())
        return task

    def spawn_callbacks(
        self,
        hooks: Iterable[Callable[..., object]],
        *values: object,
        context: Context | None = None,
    ) -> None:
        """Run each user callback, synchronous or asynchronous, in a background task that has the variables of `context`."""
        for hook in hooks:
            self.spawn(_run_callback(hook, context or Context(), *values), "callback")

    def cancel_all(self) -> None:
        """Cancel all background tasks except the current one."""
        current = asyncio.current_task()
        for task in [each for each in self._tasks if each is not current]:
            task.cancel()

    async def wait_for_all(self) -> None:
        """Wait until all background tasks except the current one have ended."""
        current = asyncio.current_task()
        while rest := {each for each in self._tasks if each is not current}:
            await asyncio.wait(rest)


async def _run_callback(callback: Callable[..., object], context: Context, *values: object) -> None:
    for variable, value in context.items():
        variable.set(value)
    outcome = callback(*values)
    if inspect.isawaitable(outcome):
        await outcome


def _retrieve_exception(task: asyncio.Task[Any]) -> None:
    """Retrieve a task's exception, so that asyncio prints no traceback if its awaiting caller was cancelled."""
    if not task.cancelled():
        task.exception()


def _log_failure(task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        log.error("background task %s failed: %s", task.get_name(), error, exc_info=error)


def find_running_task() -> asyncio.Task[Any] | None:
    """Return the asyncio task that is running on this thread, or None."""
    return None if (loop := find_running_loop()) is None else asyncio.current_task(loop)
