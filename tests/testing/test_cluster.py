"""Tests of the simulated `Cluster` of `holdfast.testing`, which runs real clients with virtual time and injected faults."""

from __future__ import annotations

import asyncio
import gc
import subprocess
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

import holdfast
from holdfast.testing import Cluster
from kit.waiting import block_until

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(holdfast_cluster: Cluster) -> Cluster:
    return holdfast_cluster


async def test_lock_is_exclusive_and_waiter_is_granted_on_release(cluster: Cluster) -> None:
    first, second = cluster.connect(owner="first"), cluster.connect(owner="second")
    assert await first.acquire_lock("k")
    assert await second.acquire_lock("k") is False
    waiting = asyncio.create_task(second.acquire_lock("k", wait=5))
    await cluster.settle()
    assert cluster.waiting("k") == 1
    assert await first.release_lock("k")
    assert await waiting is True
    assert list(cluster.held()) == ["k"]
    assert (await first.read_lock("k")).holders[0].owner == "second"


async def test_virtual_time_moves_only_when_advanced(cluster: Cluster) -> None:
    hf, other = cluster.connect(), cluster.connect()
    async with hf.lock("k") as grant:
        await cluster.advance(600.0)
        assert grant.remaining() > 6.0
        started = cluster.now()
        waiting = asyncio.create_task(other.acquire_lock("k", wait=7.5))
        await cluster.advance(7.4)
        assert not waiting.done()
        await cluster.advance(0.2)
        assert await waiting is False
        assert cluster.now() == pytest.approx(started + 7.6)


async def test_session_opened_during_advance_is_renewed(cluster: Cluster) -> None:
    hf = cluster.connect(ttl=5.0)
    getting = asyncio.create_task(hf.acquire_lock("k"))
    await cluster.advance(100.0)
    assert await getting
    assert len(cluster.held()) == 1


async def test_lease_expired_by_cluster_cancels_the_with_block_at_next_renewal(
    cluster: Cluster,
) -> None:
    lost: list[int] = []
    hf, other = cluster.connect(on_lost=lambda grant: lost.append(grant.token)), cluster.connect()
    with pytest.raises(holdfast.LockLost) as raised:  # noqa: PT012
        async with hf.lock("k") as grant:
            cluster.expire(grant)
            assert not grant.is_lost
            async with other.lock("k") as next_grant:
                assert next_grant.token > grant.token
                assert next_grant.previous == holdfast.Previous(grant.token, "expired")
            await cluster.advance(5.0)
            pytest.fail("the body went on")
    assert raised.value.code is holdfast.LossCode.SESSION_ENDED
    await cluster.settle()
    assert lost == [grant.token]
    with pytest.raises(ValueError, match="hold has already ended"):
        cluster.expire(grant)


async def test_partitioned_client_is_warned_then_loses_lock_before_cluster_expiry(
    cluster: Cluster,
) -> None:
    told: list[tuple[str, float]] = []
    hf = cluster.connect(
        ttl=9.0, timeout=2.0, on_at_risk=lambda _, left: told.append(("risk", left))
    )
    other = cluster.connect()
    with pytest.raises(holdfast.LockLost) as raised:  # noqa: PT012
        async with hf.lock("k", on_lost=lambda _: told.append(("lost", cluster.now()))) as grant:
            sent_at = cluster.now()
            cluster.partition(hf)
            await cluster.advance(8.0)
            assert grant.renewals_failed > 0
            assert cluster.held() == {"k": grant.token}
            await cluster.advance(5.0)
    assert raised.value.code is holdfast.LossCode.NOT_RENEWED
    await cluster.settle()
    assert told[0] == ("risk", pytest.approx(3.0))
    assert told[1] == ("lost", pytest.approx(sent_at + 9.0 * 0.99 - 0.01))
    asking = asyncio.create_task(hf.acquire_lock("k"))
    await cluster.advance(3.0)
    with pytest.raises((holdfast.Unreachable, holdfast.UnknownOutcome)):
        await asking
    assert await other.acquire_lock("k")
    assert await other.release_lock("k")
    cluster.heal()
    assert await hf.acquire_lock("k") is True


async def test_grant_lost_in_partition_is_requested_again_after_heal(cluster: Cluster) -> None:
    hf, other = cluster.connect(), cluster.connect()
    assert await other.acquire_lock("k")
    waiting = asyncio.create_task(hf.acquire_lock("k", wait=60))
    await cluster.settle()
    cluster.partition(hf)
    assert await other.release_lock("k")
    await cluster.settle()
    assert list(cluster.held()) == ["k"]
    assert not waiting.done()
    cluster.heal()
    await cluster.settle()
    assert not waiting.done()
    await cluster.advance(12.0)
    assert await waiting is True


async def test_paused_client_discovers_lock_loss_on_resume(cluster: Cluster) -> None:
    hf, other = cluster.connect(ttl=5.0), cluster.connect()
    go_on = asyncio.Event()
    seen: list[str] = []

    async def work() -> None:
        async with hf.lock("k"):
            await go_on.wait()
            seen.append("woke up inside the block")
            await asyncio.Event().wait()

    working = asyncio.create_task(work())
    await cluster.settle()
    cluster.pause(hf)
    await cluster.advance(60.0)
    assert await other.acquire_lock("k")
    assert not working.done()
    go_on.set()
    await cluster.settle()
    assert seen
    assert not working.done()
    cluster.resume(hf)
    with pytest.raises(holdfast.LockLost):
        await working


@pytest.mark.parametrize("lose", ["lose_reply", "lose_request"])
async def test_lost_message_is_retried_and_grants_once(cluster: Cluster, lose: str) -> None:
    hf = cluster.connect()
    getattr(cluster, lose)(hf, "open")
    getattr(cluster, lose)()
    getattr(cluster, lose)(call="release", times=2)
    async with hf.lock("k") as grant:
        assert grant.token == 1
    assert cluster.held() == {}
    assert cluster._losses == []
    assert await hf.acquire_lock("k")
    assert hf.grant_of("k").token == 2  # type: ignore[union-attr]


async def test_losing_all_responses_raises_unknown_outcome_and_frees_lock(cluster: Cluster) -> None:
    hf = cluster.connect(timeout=3.0)
    await hf.acquire_lock("warm")
    cluster.lose_reply(hf, "acquire", times=1000)
    asking = asyncio.create_task(hf.acquire_lock("k"))
    await cluster.advance(5.0)
    with pytest.raises(holdfast.UnknownOutcome):
        await asking
    assert list(cluster.held()) == ["warm"]


async def test_misuse_of_simulated_cluster_raises_explanatory_errors(cluster: Cluster) -> None:
    stranger = Cluster().connect()
    with pytest.raises(ValueError, match="does not belong to this cluster"):
        cluster.partition(stranger)
    with pytest.raises(ValueError, match="call must be one of"):
        cluster.lose_reply(call="acqire")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="cannot advance time"):
        await cluster.advance(-1.0)
    assert "Cluster at 1000s" in repr(cluster)


async def test_closing_the_simulated_cluster_also_closes_its_clients() -> None:
    async with Cluster() as cluster:
        hf = cluster.connect()
        assert await hf.acquire_lock("k")
        cluster.partition(hf)
    assert cluster.held() == {}
    with pytest.raises(holdfast.ClientClosed):
        await hf.acquire_lock("k")


async def test_simulated_runs_are_deterministic() -> None:
    async def story() -> list[tuple[str, float]]:
        told: list[tuple[str, float]] = []
        async with Cluster() as cluster:
            hf = cluster.connect(
                ttl=4.0,
                on_at_risk=lambda _, left: told.append(("risk", left)),
                on_lost=lambda _: told.append(("lost", cluster.now())),
            )
            other = cluster.connect()
            assert await hf.acquire_lock("k")
            waiting = asyncio.create_task(other.acquire_lock("k", wait=30))
            cluster.lose_reply(hf, "renew", times=3)
            await cluster.advance(10.0)
            cluster.partition(hf)
            await cluster.advance(10.0)
            told.append(("granted", float(waiting.done())))
        return told

    assert await story() == await story()


async def test_run_advances_time_until_call_finishes(cluster: Cluster) -> None:
    hf, other = cluster.connect(), cluster.connect()
    assert await hf.acquire_lock("k")
    started = cluster.now()
    assert await cluster.run(other.acquire_lock("k", wait=42.0)) is False
    assert cluster.now() == pytest.approx(started + 42.0)
    with pytest.raises(TimeoutError, match="did not finish within"):
        await cluster.run(other.acquire_lock("k", wait=None), limit=100.0)
    await cluster.settle()
    assert cluster.waiting("k") == 0
    with pytest.raises(ZeroDivisionError):
        await cluster.run(asyncio.to_thread(lambda: 1 / 0))


class TestBlocking:
    """Tests of the simulated cluster with blocking clients from `connect_sync`."""

    def test_advancing_time_renews_blocking_clients_lock(self, cluster: Cluster) -> None:
        hf, other = cluster.connect_sync(ttl=5.0), cluster.connect_sync()
        with hf.lock("k") as grant:
            cluster.advance_sync(600.0)
            assert grant.remaining() > 3.0
            assert other.acquire_lock("k") is False
        assert other.acquire_lock("k") is True

    def test_blocking_acquire_times_out_when_virtual_time_passes_its_wait(
        self, cluster: Cluster
    ) -> None:
        hf, other = cluster.connect_sync(), cluster.connect_sync()
        assert hf.acquire_lock("k")
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(other.acquire_lock, "k", 30.0)
            block_until(lambda: cluster.waiting("k") == 1)
            cluster.advance_sync(29.0)
            assert not waiting.done()
            cluster.advance_sync(2.0)
            assert waiting.result(10) is False

    def test_lock_loss_calls_on_lost_and_raises_lock_lost(self, cluster: Cluster) -> None:
        told = threading.Event()
        hf = cluster.connect_sync(on_lost=lambda _: told.set())
        with pytest.raises(holdfast.LockLost), hf.lock("k") as grant:  # noqa: PT012
            cluster.expire(grant)
            cluster.advance_sync(4.0)
            assert told.wait(10)
            assert grant.is_lost

    def test_at_risk_callback_gets_remaining_time_and_lock_stays_releasable(
        self, cluster: Cluster
    ) -> None:
        told: list[tuple[float, bool]] = []
        called = threading.Event()

        def on_at_risk(grant: holdfast.Grant, left: float) -> None:
            told.append((left, grant.is_lost))
            called.set()

        hf = cluster.connect_sync(ttl=9.0, on_at_risk=on_at_risk)
        with hf.lock("k"):
            cluster.partition(hf)
            cluster.advance_sync(6.0)
            assert called.wait(10)
            cluster.heal()
            cluster.advance_sync(2.0)
        assert told == [(pytest.approx(3.0), False)]
        assert cluster.held() == {}

    def test_a_hung_worker_loses_its_lock(self, cluster: Cluster) -> None:
        hf, other = cluster.connect_sync(ttl=5.0), cluster.connect_sync()
        with pytest.raises(holdfast.LockLost), hf.lock("k", progress_within=20.0) as grant:  # noqa: PT012
            for _ in range(5):
                cluster.advance_sync(19.0)
                grant.progress()
            cluster.advance_sync(20.0)
            assert grant.is_lost
            cluster.advance_sync(5.0)
            with other.lock("k") as next_grant:
                assert next_grant.previous == holdfast.Previous(grant.token, "expired")

    async def test_blocking_and_async_clients_share_one_cluster(self, cluster: Cluster) -> None:
        blocking, hf = cluster.connect_sync(), cluster.connect()
        assert await asyncio.to_thread(blocking.acquire_lock, "k")
        assert await hf.acquire_lock("k") is False
        await cluster.advance(120.0)
        assert await hf.acquire_lock("k") is False


async def test_cluster_sleep_uses_virtual_time(cluster: Cluster) -> None:
    sleeping = asyncio.create_task(cluster.sleep(100.0))
    await cluster.advance(99.9)
    assert not sleeping.done()
    await cluster.advance(0.2)
    assert sleeping.done()


def test_pytest_plugin_imports_nothing_heavy_until_used() -> None:
    """Holdfast's pytest plugin must be cheap to import, because pytest loads it wherever Holdfast is installed."""
    script = "import sys, holdfast.pytest_plugin; print([m for m in ('aiohttp', 'asyncio') if m in sys.modules])"
    told = subprocess.run(  # noqa: S603 - our own script
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, timeout=30
    )
    assert told.stdout.strip() == "[]"


def test_closed_blocking_client_is_collected_although_its_cluster_refers_to_it() -> None:
    with Cluster().connect_sync() as client:
        assert client.acquire_lock("k")
    reference = weakref.ref(client)
    del client
    gc.collect()
    assert reference() is None
