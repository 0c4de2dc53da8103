"""Tests that a client finishes all its work when it has more calls than its store accepts at a time, on every store."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import holdfast
from holdfast.stores.connection import admission
from kit.waiting import until

CALLS = 60


@pytest.fixture(autouse=True)
def small_capacity(monkeypatch):
    for name in (f"{each}_CAPACITY" for each in ("TABLE", "HTTP", "REDIS", "SQL", "POSTGRES")):
        monkeypatch.setattr(admission, name, getattr(admission, name)._replace(places=4, seats=10))


def choose_key(key, number):
    """Return one contended key for every fourth call, and a unique key for each other call."""
    return f"{key}/{number if number % 4 else 'hot'}"


@pytest.mark.slow
async def test_tasks_beyond_the_capacity_all_get_their_locks(clients, key):
    hf = clients()

    async def cycle(number):
        async with hf.lock(choose_key(key, number), wait=60) as grant:
            return grant.token

    assert len(set(await asyncio.gather(*map(cycle, range(CALLS))))) == CALLS
    assert hf._core.requester.admission.lines == {}


@pytest.mark.slow
def test_threads_beyond_the_capacity_all_get_their_locks(address, store, key):
    with holdfast.connect_sync(address, stream=store != "plain") as hf:

        def cycle(number):
            with hf.lock(choose_key(key, number), wait=60) as grant:
                return grant.token

        with ThreadPoolExecutor(CALLS) as pool:
            assert len(set(pool.map(cycle, range(CALLS)))) == CALLS


@pytest.mark.slow
async def test_waiter_beyond_the_seats_gets_its_key_while_all_standbys_go_on_waiting(clients, key):
    hf, active = clients(), clients()
    shards = [f"{key}/{number}" for number in range(16)]

    async def stand_by(shard):
        async with hf.lock(shard, wait=None):
            return shard

    assert all([await active.acquire_lock(each) for each in shards])
    standbys = [asyncio.create_task(stand_by(each)) for each in shards]
    await until(lambda: hf._core.requester.admission.turns.queued)
    await active.release_lock(shards[-1])
    assert await standbys[-1] == shards[-1]
    assert all([await active.release_lock(each) for each in shards[:-1]])
    assert await asyncio.gather(*standbys) == shards
