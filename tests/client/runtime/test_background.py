"""Tests of a client's background tasks: failures that no caller awaits, and the order of cancellation."""

from __future__ import annotations

import asyncio
import gc
from typing import Any

from holdfast.runtime.background import BackgroundTasks


async def test_background_failure_after_caller_cancellation_is_not_reported() -> None:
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
    """The client must cancel its background tasks in a fixed order.

    An order that depended on memory addresses would make simulation tests differ between runs with the same random seed.
    """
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
