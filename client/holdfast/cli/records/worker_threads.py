"""The threads on which `holdfast reconcile` runs blocking functions, while its scheduler runs on an event loop.

The main thread is the first worker, because an application may have opened a connection at import that only this thread can use.
The other workers are daemons, so that a hanging lookup cannot keep the process from exiting. The scheduler bounds their number.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
from concurrent.futures import Future
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

type _Inbox = SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None]
"""The next job of one worker, or None to end the worker."""


class WorkerThreads:
    """A pool of threads that grows on demand, and includes the main thread."""

    def __init__(self) -> None:
        self._main: _Inbox = SimpleQueue()
        self._is_main_idle = True
        self._idle: list[_Inbox] = []
        self._others: list[_Inbox] = []

    def serve_during(
        self, loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, None]
    ) -> None:
        """Run `work` on `loop` in another thread, and serve as the main worker until it ends. An interrupt cancels it."""
        task = loop.create_task(work)

        def run_loop() -> None:
            try:
                loop.run_until_complete(asyncio.wait([task]))
            finally:
                for inbox in (self._main, *self._others):
                    inbox.put(None)

        thread = threading.Thread(target=run_loop, name="holdfast scheduler", daemon=True)
        thread.start()
        try:
            _serve(self._main)
        finally:
            loop.call_soon_threadsafe(task.cancel)
            thread.join()
        task.result()

    async def call(
        self, function: Callable[[Any], Any], argument: Any, *, prefers_main: bool
    ) -> Any:
        """Call `function(argument)` on an idle worker or a new one, and return its result."""
        if prefers_main and self._is_main_idle:
            inbox, self._is_main_idle = self._main, False
        elif self._idle:
            inbox = self._idle.pop()
        else:
            self._others.append(inbox := SimpleQueue())
            threading.Thread(
                target=_serve, args=(inbox,), name="holdfast reconcile", daemon=True
            ).start()
        ended, context = Future[Any](), contextvars.copy_context()
        ended.set_running_or_notify_cancel()
        inbox.put((ended, lambda: context.run(function, argument)))
        try:
            return await asyncio.wrap_future(ended)
        finally:
            if inbox is self._main:
                self._is_main_idle = True
            else:
                self._idle.append(inbox)


def _serve(inbox: _Inbox) -> None:
    while (job := inbox.get()) is not None:
        ended, work = job
        try:
            ended.set_result(work())
        except Exception as error:  # noqa: BLE001 - the caller of `call` gets it
            ended.set_exception(error)
        except BaseException as error:
            if threading.current_thread() is threading.main_thread():
                raise
            ended.set_exception(RuntimeError(f"a lookup has raised {error!r}"))
