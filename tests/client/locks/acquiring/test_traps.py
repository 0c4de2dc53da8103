"""Tests that Holdfast's client avoids bugs that were reported in other lock libraries.

Each test's docstring describes the bug and names projects in which it was seen. Two clients stand for two processes;
time and faults come from `holdfast.testing`.
"""

from __future__ import annotations

import asyncio
import gc
import threading
from typing import TYPE_CHECKING

import pytest

import holdfast
from holdfast.fencing import MemoryGuard, Stale
from kit.waiting import until

if TYPE_CHECKING:
    from holdfast.testing import Cluster


@pytest.fixture
def cluster(holdfast_cluster: Cluster) -> Cluster:
    return holdfast_cluster


class TestLosing:
    """Tests of a lock that is lost or about to be lost."""

    async def test_holder_is_notified_of_risk_and_then_of_loss(self, cluster: Cluster) -> None:
        told: list[str] = []
        hf = cluster.connect(
            on_at_risk=lambda *_: told.append("at risk"), on_lost=lambda _: told.append("lost")
        )
        with pytest.raises(holdfast.LockLost):  # noqa: PT012
            async with hf.lock("k"):
                cluster.partition(hf)
                await cluster.advance(60.0)
                told.append("went on")
        await cluster.settle()
        assert told == ["at risk", "lost"]

    async def test_a_lost_lock_never_looks_held(self, cluster: Cluster) -> None:
        hf = cluster.connect()
        assert await hf.acquire_lock("k")
        grant = hf.grant_of("k")
        assert grant is not None
        cluster.partition(hf)
        await cluster.advance(60.0)
        assert grant.is_lost
        assert grant.remaining() == 0.0
        assert not grant.safe_for(0.0)
        assert hf.grant_of("k") is None

    async def test_lease_deadline_counts_from_send_time(self, cluster: Cluster) -> None:
        """A client must count its lease from the time at which it sent the request, not from the arrival of the response.

        Here the response takes three seconds. Adding those to the lease would make the client trust its lock after the
        cluster has let it expire.
        """
        hf = cluster.connect(ttl=10.0)
        sent_at = cluster.now()
        entering = asyncio.create_task(hf.acquire_lock("k"))
        await until(lambda: cluster._node.query_table(lambda machine: bool(machine.state.sessions)))
        cluster.pause(hf)  # the cluster has opened the session, and the answer is on its way
        await cluster.advance(3.0)
        cluster.resume(hf)
        assert await entering
        assert cluster.now() == sent_at + 3.0
        assert hf._core.sessions._shared is not None
        assert hf._core.sessions._shared.lease.deadline < sent_at + 10.0

    @pytest.mark.slow
    async def test_partitioned_holder_loses_lock_before_next_grant(self, cluster: Cluster) -> None:
        """A holder that is cut off from the cluster must consider its lock lost before another client is granted it.

        For any lease length, there must be no instant at which two clients believe that they hold the lock.
        """
        for ttl in (1.0, 5.0, 30.0):
            old, new = cluster.connect(ttl=ttl), cluster.connect()
            key = f"k/{ttl}"
            assert await old.acquire_lock(key)
            grant = old.grant_of(key)
            assert grant is not None
            waiting = asyncio.create_task(new.acquire_lock(key, wait=120))
            await cluster.settle()
            cluster.partition(old)
            while not waiting.done():
                await cluster.advance(0.05)
                assert grant.remaining() == 0.0 or list(cluster.held().values()).count(grant.token)
            assert grant.remaining() == 0.0
            assert await waiting

    async def test_leader_election_does_not_lose_lock(self, cluster: Cluster) -> None:
        """A holder must keep its lock if the cluster is unreachable for half a lease, as it may be in a leader election."""
        hf = cluster.connect(ttl=9.0)
        async with hf.lock("k") as grant:
            await cluster.advance(2.9)
            cluster.partition(hf)
            await cluster.advance(4.5)
            assert not grant.is_lost
            cluster.heal()
            await cluster.advance(60.0)
            assert grant.renewals_failed == 0
            assert grant.remaining() > 5.0

    async def test_loss_code_distinguishes_outage_from_ended_session(
        self, cluster: Cluster
    ) -> None:
        """The `LockLost` error must say whether the client could not renew its lease in time or the cluster ended it.

        An outage that is shorter than the lease must not be reported as a lost lock at all.
        """
        hf, other = cluster.connect(timeout=1.0), cluster.connect()
        with pytest.raises(holdfast.LockLost) as lost:  # noqa: PT012
            async with hf.lock("k") as grant:
                cluster.partition(hf)
                await cluster.advance(5.0)
                assert (grant.is_lost, grant.renewals_failed > 0) == (False, True)
                with pytest.raises((holdfast.Unreachable, holdfast.UnknownOutcome)):
                    await cluster.run(hf.acquire_lock("other"))
                await cluster.advance(60.0)
        assert lost.value.code is holdfast.LossCode.NOT_RENEWED
        await cluster.advance(1.0)
        with pytest.raises(holdfast.LockLost) as ended:  # noqa: PT012
            async with other.lock("k") as grant:
                cluster.expire(grant)
                await cluster.advance(60.0)
        assert ended.value.code is holdfast.LossCode.SESSION_ENDED

    @pytest.mark.slow
    async def test_renewals_resume_after_outage(self, cluster: Cluster) -> None:
        hf = cluster.connect(ttl=6.0)
        async with hf.lock("k") as grant:
            for _ in range(20):
                cluster.partition(hf)
                await cluster.advance(2.0)
                cluster.heal()
                cluster.lose_reply(hf, "renew")
                await cluster.advance(4.0)
                assert not grant.is_lost
            assert grant.renewals_failed == 0

    async def test_lock_of_a_hung_task_expires_after_the_progress_timeout(
        self, cluster: Cluster
    ) -> None:
        """With `progress_within`, the client must stop renewing the lock of a task that hangs, so that others can get it.

        This must work even if the task catches and ignores its cancellation.
        """
        hf, other = cluster.connect(ttl=5.0), cluster.connect()
        over = asyncio.Event()

        async def zombie() -> None:
            async with hf.lock("k", progress_within=30.0):
                while not over.is_set():
                    try:
                        await over.wait()
                    except asyncio.CancelledError:
                        continue

        hanging = asyncio.create_task(zombie())
        await cluster.settle()
        await cluster.advance(30.0 + 5.0 + 0.1)
        async with other.lock("k") as grant:
            assert grant.previous is not None
            assert grant.previous.ended == "expired"
        over.set()
        with pytest.raises(holdfast.LockLost):
            await hanging

    @pytest.mark.parametrize("has_ended", [True, False])
    async def test_forgotten_lock_of_an_ended_task_is_logged_when_it_blocks_a_caller_much_later(
        self, cluster: Cluster, caplog: pytest.LogCaptureFixture, has_ended: bool
    ) -> None:
        """If a task ends without releasing its lock, the client must warn when that lock blocks a caller ten minutes later.

        It must not warn sooner, because the task may have handed the lock to a background task on purpose.
        """
        hf = cluster.connect(ttl=60)

        async def acquire() -> bool:
            return await hf.acquire_lock("k1234")

        assert await (asyncio.create_task(acquire()) if has_ended else acquire())
        assert await asyncio.create_task(acquire()) is False
        await cluster.advance(601)
        assert caplog.text == ""
        assert await asyncio.create_task(acquire()) is False
        assert ("'k1234' has been held for over ten minutes" in caplog.text) is has_ended

    @pytest.mark.slow
    def test_forgotten_lock_of_an_ended_thread_is_logged_once(
        self, cluster: Cluster, caplog: pytest.LogCaptureFixture
    ) -> None:
        hf = cluster.connect_sync(ttl=60)
        thread = threading.Thread(target=hf.acquire_lock, args=("k1234",))
        thread.start()
        thread.join(10)
        cluster.advance_sync(601)
        assert caplog.text == ""
        assert [hf.acquire_lock("k1234") for _ in range(2)] == [False, False]
        assert ["It is renewed until release_lock" in each for each in caplog.messages] == [True]

    async def test_the_renewer_does_not_outlive_the_client(self, cluster: Cluster) -> None:
        hf = cluster.connect()
        assert await hf.acquire_lock("k")
        assert await hf.release_lock("k")
        del cluster._link_states[hf], hf
        gc.collect()
        await cluster.settle()
        assert not cluster._node.query_table(lambda machine: machine.state.sessions)


class TestEntering:
    """Tests of what a caller can rely on when it tries to enter a lock."""

    async def test_protected_code_never_runs_when_the_acquire_fails(self, cluster: Cluster) -> None:
        holder, hf = cluster.connect(), cluster.connect(timeout=1.0)
        assert await holder.acquire_lock("k")

        @hf.locked("k")
        async def work() -> None:
            pytest.fail("the body ran without the lock")

        async def enter(wait: float) -> None:
            async with hf.lock("k", wait=wait):
                pytest.fail("the body ran without the lock")

        for attempt in (enter(0.0), enter(15.0), work()):
            with pytest.raises(holdfast.NotAcquired):
                await cluster.run(attempt)
        cluster.partition(hf)
        with pytest.raises((holdfast.Unreachable, holdfast.UnknownOutcome)):
            await cluster.run(enter(0.0))
        cluster.heal()
        cluster.lose_reply(hf, "acquire", times=1000)
        with pytest.raises(holdfast.UnknownOutcome):
            await cluster.run(enter(0.0))

    async def test_grant_that_expired_during_a_client_pause_is_replaced_before_with_block_runs(
        self, cluster: Cluster
    ) -> None:
        """A waiting client is granted a lock, but is paused for longer than its lease before it reads the response.

        When it resumes, it must not run the `async with` block on the expired grant. It must acquire the lock again first.
        """
        hf, other = cluster.connect(ttl=5.0), cluster.connect()
        assert await other.acquire_lock("k")
        tokens: list[int] = []

        async def work() -> None:
            async with hf.lock("k", wait=120) as grant:
                assert grant.remaining() > 0.0
                tokens.append(grant.token)

        working = asyncio.create_task(work())
        await cluster.settle()
        cluster.pause(hf)
        assert await other.release_lock("k")
        await cluster.settle()
        dead = cluster.held()["k"]
        await cluster.advance(20.0)
        assert cluster.held() == {}
        cluster.resume(hf)
        await cluster.run(working)
        assert len(tokens) == 1
        assert tokens[0] > dead

    async def test_wait_timeout_and_lease_ttl_do_not_affect_each_other(
        self, cluster: Cluster
    ) -> None:
        hf, other = cluster.connect(), cluster.connect()
        blocking = cluster.connect_sync()
        async with hf.lock("k", ttl=2.0, wait=30.0) as grant:
            assert 1.9 < grant.remaining() < 2.0
            started = cluster.now()
            assert await cluster.run(other.acquire_lock("k", wait=7.0)) is False
            assert cluster.now() - started == pytest.approx(7.0, abs=0.1)
        lock = blocking.lock("j", ttl=3.0)
        blocking_grant = await asyncio.to_thread(lock.__enter__)
        assert 2.9 < blocking_grant.remaining() < 3.0
        await asyncio.to_thread(lock.__exit__, None, None, None)

    async def test_refusal_names_current_holder(self, cluster: Cluster) -> None:
        hf, other = cluster.connect(owner="worker-3"), cluster.connect()
        assert await hf.acquire_lock("k")
        with pytest.raises(holdfast.NotAcquired) as refused:
            await other.lock("k").__aenter__()
        assert [each.owner for each in refused.value.holders] == ["worker-3"]
        assert refused.value.holders[0].remaining > 5.0


class TestTokens:
    """Tests of fencing tokens, and of what a grant says about the previous hold."""

    async def test_stale_holder_keeps_its_own_token(self, cluster: Cluster) -> None:
        """A holder that has lost its lock must keep seeing its own fencing token, never that of the next holder.

        With the newer token, its late writes would pass the database's fencing check.
        """
        zombie, heir = cluster.connect(ttl=5.0), cluster.connect()
        assert await zombie.acquire_lock("k")
        grant = zombie.grant_of("k")
        assert grant is not None
        before = grant.fence
        cluster.pause(zombie)
        await cluster.advance(60.0)
        assert await heir.acquire_lock("k")
        newer = heir.grant_of("k")
        assert newer is not None
        assert (grant.fence, grant.token) == (before, before)
        assert newer.fence > before
        guard = MemoryGuard()
        guard.raise_floor("k", newer.fence)
        with pytest.raises(Stale):
            guard.raise_floor("k", grant.fence)

    async def test_reentry_does_not_change_the_fencing_token(self, cluster: Cluster) -> None:
        """Taking a lock again in a nested block with `reentrant=True` must give the same fencing token.

        After a write with a higher token from the inner block, a database would reject the writes of the outer block.
        """
        hf = cluster.connect()
        async with hf.lock("k") as outer, hf.lock("k", reentrant=True) as inner:
            assert inner.fence == outer.fence

    async def test_tokens_increase_after_key_was_freed_and_forgotten(
        self, cluster: Cluster
    ) -> None:
        """Fencing tokens must keep rising even after a lock has been released and the client that held it has closed.

        A counter that restarted with each new lock would make a database reject the writes of the rightful holder.
        """
        tokens: list[int] = []
        for _ in range(20):
            hf = cluster.connect()
            for key in ("a", "b"):
                async with hf.lock(key) as grant:
                    tokens.append(grant.token)
            await hf.aclose()
        assert tokens == sorted(set(tokens))

    async def test_next_holder_learns_how_previous_hold_ended(self, cluster: Cluster) -> None:
        """A new holder must be able to see whether the previous holder released the lock or let it expire.

        Otherwise an attempt that crashed halfway looks like no attempt, and a payment could be made twice.
        """
        hf, other = cluster.connect(ttl=5.0), cluster.connect()
        async with other.lock("k") as first:
            assert first.previous is None
        async with other.lock("k") as second:
            assert second.previous == holdfast.Previous(first.token, "released")
        with pytest.raises(holdfast.LockLost):  # noqa: PT012
            async with hf.lock("k") as third:
                cluster.partition(hf)
                await cluster.advance(60.0)
        cluster.heal()
        await cluster.advance(30.0)
        async with other.lock("k") as fourth:
            assert fourth.previous == holdfast.Previous(third.token, "expired")


class TestLongWork:
    """Tests of work that takes longer than the lease."""

    @pytest.mark.slow
    async def test_lock_is_renewed_beyond_its_ttl_while_the_with_block_runs(
        self, cluster: Cluster
    ) -> None:
        hf, other = cluster.connect(ttl=5.0), cluster.connect()
        async with hf.lock("k"):
            for _ in range(10):
                await cluster.advance(60.0)
                assert await other.acquire_lock("k") is False

    async def test_guard_raises_not_enough_time_when_lease_would_expire_during_the_call(
        self, cluster: Cluster
    ) -> None:
        """`grant.guard(5.0)` must refuse to start its block if less than five seconds of the lease are left.

        Without that check, a lock could expire in the middle of a money transfer.
        """
        hf = cluster.connect(ttl=10.0)
        with pytest.raises(holdfast.LockLost):  # noqa: PT012
            async with hf.lock("k") as grant:
                with grant.guard(5.0):
                    pass
                cluster.partition(hf)
                await cluster.advance(6.0)
                with pytest.raises(holdfast.NotEnoughTime), grant.guard(5.0):
                    pytest.fail("the transfer was started")
                await cluster.advance(60.0)


class TestGivingUp:
    """Tests of cancelled, timed-out and killed callers. test_cancellation.py and test_ending.py have more cases."""

    async def test_cancelled_release_still_frees_lock(self, cluster: Cluster) -> None:
        hf, other = cluster.connect(), cluster.connect()
        assert await hf.acquire_lock("k")
        cluster.lose_reply(hf, "release", times=3)
        releasing = asyncio.create_task(hf.release_lock("k"))
        await asyncio.sleep(0)
        releasing.cancel()
        assert await cluster.run(other.acquire_lock("k", wait=5.0))

    async def test_a_wait_that_timed_out_is_not_granted_later(self, cluster: Cluster) -> None:
        hf, gone, other = cluster.connect(), cluster.connect(), cluster.connect()
        assert await hf.acquire_lock("k")
        with pytest.raises(TimeoutError):  # noqa: PT012
            async with asyncio.timeout(None) as bound:
                asking = gone.acquire_lock("k", wait=60)
                bound.reschedule(asyncio.get_running_loop().time())
                await asking
        await cluster.settle()
        assert cluster.waiting("k") == 0
        assert await hf.release_lock("k")
        await cluster.settle()
        assert cluster.held() == {}
        assert await other.acquire_lock("k")

    async def test_lock_acquired_under_wait_for_belongs_to_calling_task(
        self, cluster: Cluster
    ) -> None:
        """A lock acquired through `asyncio.wait_for` must belong to the task that called `wait_for`.

        On Python 3.11, `wait_for` runs the acquire in a temporary task, which has ended by the time the lock is used.
        """
        hf = cluster.connect()
        assert await asyncio.wait_for(hf.acquire_lock("k"), 60)
        assert hf.grant_of("k") is not None
        assert await asyncio.wait_for(hf.release_lock("k"), 60)
        assert cluster.held() == {}

    async def test_late_release_does_not_free_next_holders_lock(self, cluster: Cluster) -> None:
        hf, other = cluster.connect(ttl=5.0), cluster.connect()
        assert await hf.acquire_lock("k")
        cluster.pause(hf)
        await cluster.advance(60.0)
        assert await other.acquire_lock("k")
        cluster.resume(hf)
        assert await hf.release_lock("k") is False
        assert list(cluster.held()) == ["k"]
        assert await other.release_lock("k") is True

    async def test_lock_of_dead_process_is_freed_within_its_lease(self, cluster: Cluster) -> None:
        hf, other = cluster.connect(ttl=10.0), cluster.connect()
        assert await hf.acquire_lock("k")
        cluster.pause(hf)
        started = cluster.now()
        assert await cluster.run(other.acquire_lock("k", wait=60.0))
        assert cluster.now() - started <= 10.0


class TestCost:
    """Tests of the load and the state that locks cause in the cluster and in the client."""

    async def test_waiting_acquire_does_not_poll(self, cluster: Cluster) -> None:
        """A client that waits for a lock must resend its request only every 10 s, yet get the lock as soon as it is free."""
        hf, other = cluster.connect(), cluster.connect()
        assert await hf.acquire_lock("k")
        sent: list[str] = []
        real = other._requester.transport.send_once

        async def attempt(endpoint: str, request: object, *, seconds: float) -> object:
            sent.append(type(request).__name__)
            return await real(endpoint, request, seconds=seconds)  # type: ignore[arg-type]

        other._requester.transport.send_once = attempt  # type: ignore[method-assign, assignment]
        waiting = asyncio.create_task(other.acquire_lock("k", wait=None))
        await cluster.advance(60.0)
        assert sent.count("AcquireBody") == 7
        before = cluster.now()
        assert await hf.release_lock("k")
        assert await waiting
        assert cluster.now() == before

    @pytest.mark.slow
    async def test_released_lock_leaves_no_client_state(self, cluster: Cluster) -> None:
        """The client must keep nothing in memory for a released lock, because a service may take a new lock per payment."""
        hf = cluster.connect()
        for number in range(500):
            async with hf.lock(f"payments/{number}"):
                pass
        session = hf._core.sessions._shared
        assert session is not None
        assert (len(hf._core.holds), len(hf._core.holds._holds), len(session._holds)) == (0, 0, 0)
        assert not session.ids.unfinished
        assert not any(each.done() for each in session._background._tasks)
        assert len(session._background._tasks) == 2  # the renewer and the watcher

    async def test_several_keys_in_any_order_do_not_deadlock(self, cluster: Cluster) -> None:
        clients = [cluster.connect() for _ in range(6)]
        done: list[int] = []

        async def work(number: int, hf: holdfast.AsyncClient) -> None:
            keys = ["order", "customer", "invoice"]
            async with hf.lock(keys[number % 3 :] + keys[: number % 3], wait=None):
                await cluster.sleep(1.0)
                done.append(number)

        await cluster.run(asyncio.gather(*(work(n, hf) for n, hf in enumerate(clients))))
        assert sorted(done) == list(range(6))


class TestReaching:
    """Tests of the client during network outages, and of its independence from wall clocks and threads."""

    async def test_every_call_terminates_during_partition(self, cluster: Cluster) -> None:
        hf = cluster.connect(timeout=5.0)
        assert await hf.acquire_lock("mine")
        cluster.partition(hf)
        for call in (hf.acquire_lock("k"), hf.acquire_lock("k", wait=3.0), hf.status()):
            with pytest.raises(holdfast.HoldfastError):
                await cluster.run(call, limit=60.0)
        assert await cluster.run(hf.release_lock("mine"), limit=60.0) is False
        await cluster.run(hf.aclose(), limit=60.0)

    async def test_unlimited_wait_survives_outage(self, cluster: Cluster) -> None:
        """A caller that waits for a lock without a time limit must still get it after a network outage.

        Here the outage lasts longer than the waiting client's lease.
        """
        hf, other = cluster.connect(ttl=5.0), cluster.connect()
        assert await other.acquire_lock("k")
        waiting = asyncio.create_task(hf.acquire_lock("k", wait=None))
        await cluster.settle()
        cluster.partition(hf)
        await cluster.advance(8.0)
        cluster.heal()
        assert await other.release_lock("k")
        assert await cluster.run(waiting, limit=120.0) is True

    async def test_lease_never_reads_wall_clock(
        self, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Leases must not be timed with the wall clock (`time.time`), because that clock can jump."""

        def jumped() -> float:
            raise AssertionError("somebody looked at a wall clock")

        monkeypatch.setattr("time.time", jumped)
        hf = cluster.connect()
        async with hf.lock("k") as grant:
            await cluster.advance(60.0)
            assert grant.remaining() > 6.0

    def test_threads_sharing_a_client_use_one_session_and_still_exclude_each_other(
        self, cluster: Cluster
    ) -> None:
        hf = cluster.connect_sync()
        together, got = threading.Barrier(8), []

        def compete(number: int) -> None:
            together.wait(10)
            if hf.acquire_lock("k"):
                got.append(number)
            with hf.lock(f"own/{number}") as grant:
                assert grant.safe_for(1.0)

        threads = [threading.Thread(target=compete, args=(number,)) for number in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(20)
        assert len(got) == 1
        assert hf._thread is not None
        assert len(hf._thread.client._core.sessions) == 1
