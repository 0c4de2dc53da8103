"""Tests that a cancelled acquire raises and leaves no lock, at whichever turn of the event loop it is cancelled."""

import asyncio

import pytest

STORES = ("memory", "sqlite", "postgres", "redis", "cluster", "plain")

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("wait", [0, 30])
async def test_cancelled_acquire_raises_and_leaves_its_key_free(clients, key, wait):
    hf, other, cancelled = clients(), clients(), []
    for turns in [1, *range(1, 40)]:
        call = asyncio.create_task(hf.acquire_lock(own := f"{key}/{len(cancelled)}", wait))
        for _ in range(turns):
            await asyncio.sleep(0)
        if call.cancel():
            cancelled.append(own)
            with pytest.raises(asyncio.CancelledError):
                await call
        else:
            assert await hf.release_lock(own)
        await hf.is_locked(own)  # opens a connection for the next round
    assert cancelled
    assert all([await other.acquire_lock(each, wait=30) for each in cancelled])
