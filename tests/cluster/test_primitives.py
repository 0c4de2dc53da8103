"""Tests of the blocking client, deadlock detection, watches and force releases against three real nodes."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import holdfast
from holdfast.verifying import verify
from holdfast_coordinator.local_cluster import LocalCluster
from kit.waiting import until

pytestmark = pytest.mark.timeout(240)


def test_sync_client_supports_shared_locks_semaphores_elections_watches_and_history(
    cluster: LocalCluster,
) -> None:
    with (
        holdfast.connect_sync(cluster.endpoints, owner="one") as one,
        holdfast.connect_sync(cluster.endpoints, owner="two") as two,
        one.watch("blocking/", timeout=60) as watch,
    ):
        with one.shared("blocking/r") as first, two.shared("blocking/r") as second:
            assert first.fence == second.fence
        with one.semaphore("blocking/s", 1) as permit:
            assert permit.fence is None
            with pytest.raises(holdfast.NotAcquired), two.semaphore("blocking/s", 1):
                pytest.fail("a second permit of one")
        with one.lock("blocking/k") as grant:
            grant.checkpoint("half")
            explained = two.explain("blocking/k")
            assert explained.lock.checkpoint == holdfast.Checkpoint(grant.token, "half")
            assert explained.lock.holders[0].context == "thread 1"
            grant.complete("psp-1", retain=60)
        with pytest.raises(holdfast.AlreadyDone) as done, two.lock("blocking/k"):
            pytest.fail("worked again")
        assert done.value.result == "psp-1"
        assert [each.key for each in two.closures("blocking/", by="done").closed] == ["blocking/k"]
        assert two.resolve("blocking/k", token=grant.token, reason="r", operator="o")
        with one.election("blocking/e").campaign() as leadership:
            observing = two.election("blocking/e").observe(timeout=60)
            assert next(observing) == holdfast.Leader("one", leadership.epoch)
            assert leadership.resign()
            assert next(observing) is None
            observing.close()
            assert not leadership.is_leader
        with pytest.raises(holdfast.Refused) as refused:
            two.force_release("blocking/e", reason="r", operator="o")
        assert refused.value.code == "not_held"
        seen = []
        for event in watch:
            seen.append((event.kind, event.ended))
            if event.keys == ("blocking/e",) and event.kind == "ended":
                break
        assert seen.count(("ended", "completed")) == 1
        kinds = [record.kind for record in one.history("blocking/k")]
        assert kinds == ["granted", "ended", "resolved"]
        found = verify(b"".join(one.export_history()).splitlines())
        assert found.last_revision >= (watch.revision or 0)


def test_deadlock_between_two_threads_is_detected(cluster: LocalCluster) -> None:
    """If two threads each hold one lock and wait for the other's, one of them must get a `Deadlock` error.

    The threads share one client, so the cluster can tell them apart only by the caller name in each acquire.
    """
    both = threading.Barrier(2)
    with holdfast.connect_sync(cluster.endpoints) as hf, ThreadPoolExecutor(2) as threads:

        def transfer(source: str, target: str) -> str:
            with hf.lock(source):
                both.wait(60)
                try:
                    with hf.lock(target, wait=60):
                        return "done"
                except holdfast.Deadlock as deadlock:
                    return f"deadlock of {len(deadlock.cycle)}"

        one, other = (
            threads.submit(transfer, *keys)
            for keys in (("thread/a", "thread/b"), ("thread/b", "thread/a"))
        )
        assert sorted([one.result(), other.result()]) == ["deadlock of 2", "done"]


def test_two_tasks_with_the_same_context_string_are_not_reported_as_deadlocked(
    cluster: LocalCluster, runner: asyncio.Runner
) -> None:
    """Two asyncio tasks that label themselves with the same `context` string must not be mistaken for one caller.

    The cluster would otherwise report a deadlock here:

    time 0: task A holds lock k, and task B holds lock j
    time 1: A waits for j, which is no deadlock, because B waits for nothing
    time 2: B releases j, and A gets it
    """

    async def story() -> int:
        async with holdfast.connect(cluster.endpoints) as hf:
            held, waiting = asyncio.Event(), asyncio.Event()

            async def holder() -> None:
                async with hf.lock("same/j", context="collect") as grant:
                    held.set()
                    await waiting.wait()
                    await until(lambda: hf.read_lock("same/j"), lambda lock: lock.waiters)
                    assert grant.remaining() > 0

            holding = asyncio.create_task(holder())
            await held.wait()
            async with hf.lock("same/k", context="collect"):
                waiting.set()
                async with hf.lock("same/j", wait=60, context="collect") as grant:
                    await holding
                    return grant.token

    assert runner.run(story()) > 0


def test_a_watch_survives_the_death_of_its_node(
    cluster: LocalCluster, runner: asyncio.Runner
) -> None:
    async def story() -> tuple[list[int], list[int]]:
        tokens: list[int] = []
        seen: list[int] = []
        async with (
            holdfast.connect(cluster.endpoints, ttl=60, timeout=60) as worker,
            holdfast.connect(cluster.endpoints, timeout=60) as observer,
            observer.watch("turn/") as watch,
        ):

            async def follow() -> None:
                async for event in watch:
                    if isinstance(event, holdfast.Record) and event.kind == "granted":
                        seen.append(event.token)
                        if event.keys == ("turn/last",):
                            return

            following = asyncio.create_task(follow())
            for name in cluster.names:
                for number in range(5):
                    async with worker.lock(f"turn/{number}", wait=60) as grant:
                        tokens.append(grant.token)
                await cluster.kill(name)
                async with worker.lock("turn/between", wait=60) as grant:
                    tokens.append(grant.token)
                await cluster.start(name)
            async with worker.lock("turn/last", wait=60) as grant:
                tokens.append(grant.token)
            await following
        return tokens, seen

    tokens, seen = runner.run(story())
    assert seen == tokens


def test_force_releasing_one_lock_does_not_affect_other_locks_of_the_same_session(
    cluster: LocalCluster, runner: asyncio.Runner
) -> None:
    async def story() -> None:
        async with (
            holdfast.connect(cluster.endpoints, ttl=9) as worker,
            holdfast.connect(cluster.endpoints) as admin,
            worker.lock("forced/other") as other,
        ):
            with pytest.raises(holdfast.LockLost) as lost:  # noqa: PT012 - raised when the block is left
                async with worker.lock("forced/k"):
                    forced = await admin.force_release("forced/k", reason="hung", operator="olga")
                    await asyncio.get_running_loop().create_future()
            assert lost.value.code == holdfast.LossCode.FORCED
            assert other.remaining() > 0
            async with admin.lock("forced/k") as grant:
                assert grant.token > forced.floor
                assert grant.previous == holdfast.Previous(forced.tokens[0], "forced", forced.floor)

    runner.run(story())
