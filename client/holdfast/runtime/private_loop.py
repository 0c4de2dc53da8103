"""An event loop on a thread of the client, for connections that must be closed after the application's loop has closed.

asyncio closes a connection only on the loop that opened it, and redis-py does not give access to its sockets:

    time 0  a worker runs one task with `run_until_complete`, and calls `loop.close()`
    time 1  the next loop discards the old connections, but closing them raises "Event loop is closed"
    time 2  their sockets stay open until a full garbage collection, which a large process rarely runs

So once a process has closed a loop under such connections, further ones are opened on a `PrivateLoop`, which makes their calls
slower.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Any

from holdfast.errors import ClientClosed
from holdfast.runtime.threads import ClientThread, is_patched_by_gevent, is_serving_calls

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from concurrent.futures import Future


_closes_loops_by_hand = False


def note_loop_closed_by_hand() -> None:
    """Record that this process has closed an event loop on which such connections were still open."""
    global _closes_loops_by_hand  # noqa: PLW0603 - a program may create a new client for each loop
    _closes_loops_by_hand = True


def needs_private_loop() -> bool:
    """Return whether the running loop may be closed by hand. The blocking client's never is, and gevent allows no second one."""
    return _closes_loops_by_hand and not (is_serving_calls() or is_patched_by_gevent())


class PrivateLoop:
    """Runs coroutines for any other event loop, until `close` is called."""

    def __init__(self) -> None:
        self._loop = asyncio.SelectorEventLoop()
        try:
            ClientThread(self._serve, "holdfast: connections").start()
        except RuntimeError:
            self._loop.close()
            raise

    async def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` on the private loop, and return its result. A cancellation cancels `work` too."""
        outcome = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return await _wait_for_result(outcome)
        finally:
            outcome.cancel()

    async def close(self, last_work: Coroutine[Any, Any, None]) -> None:
        """Run `last_work`, and then end the loop and its thread. Both happen even if the caller is cancelled."""
        outcome = asyncio.run_coroutine_threadsafe(last_work, self._loop)
        outcome.add_done_callback(lambda _: self._loop.call_soon_threadsafe(self._loop.stop))
        await _wait_for_result(outcome)

    def _serve(self) -> None:
        with contextlib.closing(self._loop):
            self._loop.run_forever()
            if unfinished := asyncio.all_tasks(self._loop):
                for task in unfinished:
                    task.cancel()
                self._loop.run_until_complete(asyncio.wait(unfinished))


async def _wait_for_result[T](outcome: Future[T]) -> T:
    """Wait like `asyncio.wrap_future`, which would log an error if the waiting loop has closed meanwhile."""
    loop, has_ended = asyncio.get_running_loop(), asyncio.Event()

    def wake(_: object) -> None:
        with contextlib.suppress(RuntimeError):  # the loop has closed, so nobody waits
            loop.call_soon_threadsafe(has_ended.set)

    outcome.add_done_callback(wake)
    await has_ended.wait()
    if outcome.cancelled():
        raise ClientClosed("the client was closed")
    return outcome.result()
