"""Tests of a stream whose event loop ends while the stream opens."""

from __future__ import annotations

import asyncio
import gc
import warnings

import pytest

import holdfast


def has_stream_reader() -> bool:
    return any(each.get_name() == "holdfast: stream, reading" for each in asyncio.all_tasks())


@pytest.mark.parametrize("steps", range(4))
def test_loop_that_ends_just_after_the_handshake_closes_its_stream(cluster_endpoints, steps):
    """With 0 steps, the stream's reader is cancelled before its first step, so its `finally` never runs."""

    async def end_after_the_handshake() -> None:
        request = asyncio.create_task(hf.acquire_lock(f"loop-end/{steps}"))
        while not has_stream_reader():
            assert not request.done()
            await asyncio.sleep(0)
        for _ in range(steps):
            await asyncio.sleep(0)
        for each in asyncio.all_tasks() - {asyncio.current_task()}:
            each.cancel()  # as `asyncio.run` does, but at this very step

    hf = holdfast.connect(cluster_endpoints)
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always", ResourceWarning)
        asyncio.run(end_after_the_handshake())
        asyncio.run(hf.aclose())
        gc.collect()
    assert [str(each.message) for each in heard] == []
