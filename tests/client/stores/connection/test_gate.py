"""Tests of the contract of `Gate`."""

import asyncio

from holdfast.stores.connection.gate import Gate


async def start(coroutine):
    task = asyncio.create_task(coroutine)
    await asyncio.sleep(0)
    return task


async def test_gate_beyond_its_limit_admits_nobody_until_it_is_below_the_limit():
    gate = Gate(1)
    assert [gate.try_enter(), gate.try_enter()] == [True, False]
    gate.enter_now()
    queued = await start(gate.enter())
    gate.leave()
    assert len(gate.queued) == 1
    gate.leave()
    await queued
    assert gate.free == 0


async def test_permit_that_is_left_soon_stays_taken_until_the_next_iteration_of_the_loop():
    gate = Gate(1)
    gate.enter_now()
    gate.leave_soon()
    assert not gate.has_room()
    await asyncio.sleep(0)
    assert gate.free == 1


async def test_caller_that_leaves_to_reenter_takes_the_permit_ahead_of_the_queue():
    gate = Gate(1)
    gate.enter_now()
    queued = await start(gate.enter())
    gate.leave_to_reenter()
    assert gate.try_enter()
    await asyncio.sleep(0)
    assert len(gate.queued) == 1
    queued.cancel()


async def test_queue_gets_the_permit_of_a_caller_that_does_not_reenter():
    gate = Gate(1)
    gate.enter_now()
    queued = await start(gate.enter())
    gate.leave_to_reenter()
    await asyncio.sleep(0)
    assert (gate.free, len(gate.queued)) == (0, 0)
    await queued
