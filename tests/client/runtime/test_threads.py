"""Tests of `DaemonThreadPool`, the pool of daemon threads for blocking calls."""

from __future__ import annotations

import asyncio
import threading

import pytest

from holdfast.errors import ClientClosed
from holdfast.runtime.threads import DaemonThreadPool


async def test_long_queue_refuses_no_call_and_is_closed_to_application_threads() -> None:
    gate, ended = threading.Event(), threading.Event()
    few = DaemonThreadPool("test", 1, ended.set)
    first = few.submit(gate.wait)
    assert few.is_ready
    line = [few.submit(lambda: 1) for _ in range(2000)]
    assert not few.is_ready
    gate.set()
    await first
    assert await asyncio.gather(*line) == [1] * 2000
    few.close()
    await asyncio.to_thread(ended.wait)
    with pytest.raises(ClientClosed):
        await few.submit(lambda: 1)


async def test_cancelled_queued_call_never_runs() -> None:
    gate, ended, made = threading.Event(), threading.Event(), []
    few = DaemonThreadPool("test", 1, ended.set)
    first, second = few.submit(gate.wait), few.submit(lambda: made.append(1))
    second.cancel()
    await asyncio.gather(second, return_exceptions=True)
    gate.set()
    await first
    few.close()
    await asyncio.to_thread(ended.wait)
    assert made == []


async def test_worker_exception_propagates_to_caller() -> None:
    few = DaemonThreadPool("test", 2)

    def fail() -> None:
        raise KeyError("no such row")

    with pytest.raises(KeyError):
        await few.submit(fail)
    assert await few.submit(lambda: threading.current_thread().daemon)
    few.close()
