"""Tests of the contract of `Gate`."""

import asyncio

from holdfast.connection.gate import Gate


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


async def test_caller_that_has_waited_for_room_takes_the_permit_ahead_of_the_queue():
    async def wait_and_enter():
        await gate.wait_for_room(0.0, 0.0)
        return gate.try_enter()

    gate = Gate(0)
    first = await start(wait_and_enter())
    second = await start(gate.enter())
    gate.leave()
    assert await first
    assert len(gate.queued) == 1
    second.cancel()


async def test_queue_gets_the_permit_that_a_caller_has_waited_for_but_not_taken():
    gate = Gate(0)
    first = await start(gate.wait_for_room(0.0, 0.0))
    second = await start(gate.enter())
    gate.leave()
    await first
    assert (gate.free, len(gate.queued)) == (0, 0)
    await second
