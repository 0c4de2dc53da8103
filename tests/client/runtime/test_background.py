"""Tests of a client's background tasks: failures that no caller awaits, and the order of cancellation."""

from __future__ import annotations

import asyncio
import gc
from typing import Any

from holdfast.runtime.background import BackgroundTasks


async def test_background_failure_after_caller_cancellation_is_not_reported() -> None:
    """A background failure that only results from closing the client must not print a traceback.

    time 0: a caller waits for a session to be opened
    time 1: the caller is cancelled, and the client is closed
    time 2: opening the session fails because the client is closed
    """
    reported: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
    chores = BackgroundTasks()

    async def fail() -> None:
        raise RuntimeError("the client was closed")

    chores.spawn(fail(), "open", awaited=True)
    await chores.wait_for_all()
    await asyncio.sleep(0)
    gc.collect()
    await asyncio.sleep(0)
    assert reported == []


async def test_tasks_are_cancelled_in_the_order_in_which_they_began() -> None:
    """Cancelling tasks in the order of their memory addresses would make seeded simulator runs irreproducible."""
    ended: list[int] = []
    chores = BackgroundTasks()

    async def wait(number: int) -> None:
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            ended.append(number)

    for number in range(100):
        chores.spawn(wait(number), "wait")
    await asyncio.sleep(0)
    chores.cancel_all()
    await chores.wait_for_all()
    assert ended == list(range(100))
