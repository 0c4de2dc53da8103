"""Tests of the timer that tells a frozen node from a client that was too busy to read its heartbeat."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from holdfast.stores.connection.silence import SilenceTimer


@pytest.fixture
def timer(clock: Any) -> SilenceTimer:
    timer = SilenceTimer(clock)
    timer.heartbeat_ms = 1_500
    return timer


async def test_message_that_arrives_while_the_loop_is_blocked_is_received(timer, clock):
    arrived = asyncio.Event()
    waiting = asyncio.create_task(timer.wait_for(arrived.wait, 25.0))
    for _ in range(5):  # each iteration of the loop takes a minute
        await asyncio.sleep(0)
        clock.advance(60.0)
    arrived.set()
    assert await waiting is True


async def test_silence_adds_up_over_cancelled_waits(timer, clock):
    began = clock.now()
    for _ in range(100):
        waiting = asyncio.create_task(timer.wait_for(asyncio.Event().wait, 25.0))
        await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.wait({waiting})
        if not waiting.cancelled():
            break
        clock.advance(0.125)
    assert isinstance(waiting.exception(), TimeoutError)
    assert 3.0 <= clock.now() - began <= 4.0


async def test_time_that_a_caller_spends_between_messages_is_no_silence(timer, clock):
    for _ in range(20):
        assert await timer.wait_for(lambda: asyncio.sleep(0, "heartbeat"), 25.0) == "heartbeat"
        clock.advance(60.0)
