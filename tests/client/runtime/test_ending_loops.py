"""Tests that a wait which is cancelled as its event loop ends is withdrawn, and that its caller is not held up for long."""

import asyncio
import contextlib
import gc

import pytest

import holdfast
from holdfast.locks.sessions import cleanup
from holdfast.testing import Cluster
from kit.waiting import WITHIN_SECONDS, block_until, until

CANCEL = "locks/cancel"

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")  # of loops closed by hand


@pytest.fixture
def patient(monkeypatch):
    """Let no load on the machine outlast the wait for a withdrawal."""
    monkeypatch.setattr(cleanup, "BRIEF_WAIT_SECONDS", WITHIN_SECONDS)


@pytest.fixture
def hf(threaded_cluster, caplog):
    # A captured record can keep a closed loop's transport, whose warning would then fail a later test.
    caplog.set_level("WARNING", "holdfast")
    client = holdfast.connect(threaded_cluster.urls, ttl=120)
    threaded_cluster.take("k")
    yield client
    asyncio.run(client.aclose())
    gc.collect()


def run_and_close_by_hand(work):
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        return loop.run_until_complete(work)


async def start_waiting(hf, cluster):
    waiter = asyncio.create_task(hf.acquire_lock("k", wait=None))
    await until(lambda: cluster.waiters)
    return waiter


async def cancel_and_await(hf, cluster):
    (waiter := await start_waiting(hf, cluster)).cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiter


async def cancel_and_return(hf, cluster):
    """Leave the task in its wait for the withdrawal, where `asyncio.run` cancels both it and the withdrawal."""
    (await start_waiting(hf, cluster)).cancel()
    await asyncio.sleep(0)


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize(
    ("run", "program"),
    [
        (asyncio.run, cancel_and_await),
        (asyncio.run, cancel_and_return),
        (asyncio.run, start_waiting),
        (run_and_close_by_hand, cancel_and_await),
    ],
)
def test_wait_is_withdrawn_before_its_loop_ends(hf, threaded_cluster, run, program):
    run(program(hf, threaded_cluster))

    assert threaded_cluster.waiters == []


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("run", [asyncio.run, run_and_close_by_hand])
def test_stall_of_the_loop_does_not_use_up_the_wait_for_a_withdrawal(
    hf, threaded_cluster, step, run
):
    threaded_cluster.script(CANCEL, *[step(acts=False, refuse="no_leader")] * 4)

    async def cancel_and_stall():
        (waiter := await start_waiting(hf, threaded_cluster)).cancel()
        await until(lambda: threaded_cluster.calls(CANCEL))
        loop = asyncio.get_running_loop()
        read_time = loop.time
        loop.time = lambda: read_time() + cleanup.BRIEF_WAIT_SECONDS
        await asyncio.wait([waiter])

    run(cancel_and_stall())

    assert threaded_cluster.waiters == []


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("run", [asyncio.run, run_and_close_by_hand])
def test_cancelled_release_is_repeated_before_its_loop_ends(hf, threaded_cluster, step, run):
    silent = step(acts=False, gate=threaded_cluster.gate(), refuse="no_leader")
    threaded_cluster.script("locks/release", silent)

    async def cancel_release():
        assert await hf.acquire_lock("mine")
        releasing = asyncio.create_task(hf.release_lock("mine"))
        await until(lambda: threaded_cluster.calls("locks/release"))
        releasing.cancel()
        await asyncio.wait([releasing])

    run(cancel_release())

    assert list(threaded_cluster.holds) == ["k"]


@pytest.mark.parametrize("run", [asyncio.run, run_and_close_by_hand])
@pytest.mark.parametrize("sent_by", ["the next loop", "closing"])
def test_unacknowledged_withdrawal_is_sent_later(hf, threaded_cluster, step, run, sent_by):
    silent = step(acts=False, gate=threaded_cluster.gate(), refuse="no_leader")
    threaded_cluster.script(CANCEL, *[silent] * 100)
    run(cancel_and_await(hf, threaded_cluster))
    assert len(threaded_cluster.waiters) == 1
    threaded_cluster._steps.clear()

    async def use_client():
        await hf.status()
        await until(lambda: not threaded_cluster.waiters)

    asyncio.run(use_client() if sent_by == "the next loop" else hf.aclose())

    block_until(lambda: not threaded_cluster.waiters)


async def test_ending_loop_waits_for_a_backlog_of_withdrawals_while_they_are_acknowledged(
    kit, step, monkeypatch
):
    hf, keys = kit.client(), ["a", "b", "c", "d"]
    gates = [kit.cluster.gate() for _ in keys]
    kit.cluster.script(CANCEL, *[step(gate=gate) for gate in gates])
    for key in keys:
        kit.cluster.take(key)
    waiters = [asyncio.create_task(hf.acquire_lock(key, wait=None)) for key in keys]
    await until(lambda: len(kit.cluster.waiters) == len(keys))
    session = hf._core.sessions._shared

    async def acknowledge_one(*_):
        """Stand for a brief wait in which the store acknowledges a single withdrawal."""
        if gates:
            gates.pop().set()
        await until(lambda: len(session._cleaning) == len(gates))
        await asyncio.sleep(0)

    for each in waiters:
        each.cancel()
    await asyncio.sleep(0)
    for each in waiters:
        each.cancel()  # as `asyncio.run` does
    await asyncio.wait(waiters)
    monkeypatch.setattr(cleanup, "wait_briefly", acknowledge_one)

    await session.finish_background_work()

    assert (gates, session.is_idle) == ([], True)


async def cancel_waiter_of_partitioned_client(cluster):
    hf = cluster.connect()
    assert await cluster.connect().acquire_lock("k")
    waiter = asyncio.create_task(hf.acquire_lock("k", wait=None))
    await cluster.settle()
    cluster.partition(hf)
    waiter.cancel()
    await cluster.settle()
    return waiter


async def test_cancelled_caller_waits_under_half_a_second_for_a_silent_store():
    async with Cluster() as cluster:
        waiter = await cancel_waiter_of_partitioned_client(cluster)

        await cluster.advance(0.49)

        assert waiter.cancelled()
        cluster.heal()
        await cluster.advance(5)
        assert cluster.waiting("k") == 0


async def test_cancelled_caller_ends_although_nobody_advances_the_virtual_clock():
    async with Cluster() as cluster:
        waiter = await cancel_waiter_of_partitioned_client(cluster)

        await asyncio.wait([waiter], timeout=WITHIN_SECONDS)

        assert waiter.cancelled()
        cluster.heal()


@pytest.mark.usefixtures("patient")
async def test_second_cancellation_ends_the_wait_but_not_the_withdrawal():
    async with Cluster() as cluster:
        waiter = await cancel_waiter_of_partitioned_client(cluster)
        assert not waiter.done()

        waiter.cancel()
        await cluster.settle()

        assert waiter.cancelled()
        cluster.heal()
        await cluster.advance(5)
        assert cluster.waiting("k") == 0
