"""The polls of the waiters of one client on a SQL or Redis store."""

from __future__ import annotations

import asyncio

from holdfast.stores.base import StoreAcquireRequest
from holdfast.stores.waiting import (
    POLLS_AT_ONCE_MAX,
    QueuedAcquireState,
    WaiterWakeups,
    wait_for_grant,
)
from holdfast.testing.clock import VirtualClock, VirtualTime
from kit.waiting import until


async def test_only_a_few_waiters_poll_at_a_time_but_a_notified_one_polls_at_once():
    time, wakes, polling = VirtualTime(), WaiterWakeups(), []

    async def has_no_notifications():
        return False

    def start_waiter(number):
        async def poll(first):
            if not first:
                polling.append(number)
                await asyncio.Event().wait()
            return QueuedAcquireState(number, 60_000, None)

        request = StoreAcquireRequest("session", number, (f"k{number}",), 60_000, -1, None, None)
        return asyncio.create_task(
            wait_for_grant(
                request, poll, wakes, has_no_notifications, VirtualClock(time), lambda: 0
            )
        )

    async def settle():
        for _ in range(20):
            await asyncio.sleep(0)

    waiters = [start_waiter(number) for number in range(20)]
    await settle()
    time.move_to(time.now() + 1)
    await settle()
    assert len(polling) == POLLS_AT_ONCE_MAX
    waiters.append(start_waiter(20))
    await until(lambda: 20 in wakes.by_number)
    wakes.wake(20)
    await settle()
    assert polling[POLLS_AT_ONCE_MAX:] == [20]
    for each in waiters:
        each.cancel()
    await asyncio.wait(waiters)
