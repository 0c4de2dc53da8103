"""Tests of how `release()` finds its use when one lock object has many."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import holdfast
from holdfast.api.blocking.lock import BlockingLock
from holdfast.locks.lock import LockEntry
from holdfast.locks.sessions.callers import Origin
from holdfast.locks.sessions.claim_tables import ObjectClaims


def test_two_workers_that_release_at_once_end_different_uses(monkeypatch):
    """time 0  worker A lists the object's one use, and is preempted
    time 1  the dispatcher acquires again; worker B chooses the oldest use, and is preempted
    time 2  A must end the new use, which its list does not have
    """
    with holdfast.connect_sync("memory://") as hf, ThreadPoolExecutor(2) as pool:
        permits = hf.semaphore("two workers", limit=2)
        list_for_release, leave, chosen = ObjectClaims.list_for_release, BlockingLock._leave, []

        def list_and_be_overtaken(claims):
            listed = list_for_release(claims)
            monkeypatch.setattr(ObjectClaims, "list_for_release", list_for_release)
            pool.submit(permits.acquire).result()
            pool.submit(permits.release).result()
            return listed

        permits.acquire()
        monkeypatch.setattr(ObjectClaims, "list_for_release", list_and_be_overtaken)
        monkeypatch.setattr(BlockingLock, "_leave", lambda _, entry, __: chosen.append(entry))
        pool.submit(permits.release).result()

        assert len(set(chosen)) == 2
        for entry in chosen:
            leave(permits, entry, None)
        assert hf.acquire_lock("two workers")
        assert hf.release_lock("two workers")


async def test_a_release_does_not_look_at_the_uses_of_other_tasks(monkeypatch):
    count, looks = 50, []
    is_among, is_open = Origin.is_among, LockEntry.is_open.fget
    async with holdfast.connect("memory://") as hf:
        readers, barrier = hf.lock("many tasks", mode="shared"), asyncio.Barrier(count + 1)

        async def read(turn):
            grant = await readers.acquire()
            await barrier.wait()
            await turn.wait()
            await readers.release()
            assert grant.remaining() == 0.0

        turns = [asyncio.Event() for _ in range(count)]
        tasks = [asyncio.create_task(read(turn)) for turn in turns]
        await barrier.wait()
        monkeypatch.setattr(Origin, "is_among", lambda *it: looks.append(1) or is_among(*it))
        monkeypatch.setattr(
            LockEntry, "is_open", property(lambda it: looks.append(1) or is_open(it))
        )
        for turn in turns:
            turn.set()
        await asyncio.gather(*tasks)

    assert len(looks) <= 3 * count
