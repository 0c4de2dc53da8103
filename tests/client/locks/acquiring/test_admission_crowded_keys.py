"""Tests of calls for a crowded key in virtual time: they retry at a bounded rate, and delay no call for another key."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

import holdfast
from holdfast.locks.settings import TTL_SECONDS
from holdfast.protocol import bodies
from holdfast.stores.connection.admission import CROWDED_KEY_PERMITS, TABLE_CAPACITY
from holdfast.stores.connection.crowded_keys import PAUSE_SECONDS_MIN
from holdfast.stores.memory import node
from holdfast.table import cleanup
from holdfast.table.operations import Acquire, CloseSession, OpenSession, Terms
from holdfast.testing import Cluster

from .small_client import CAPACITY, CROWDED_KEY_DETAIL, TIMEOUT, Shop

CALLS = CROWDED_KEY_PERMITS + 3 * CAPACITY.places
RETRIES_PER_SECOND_MAX = CROWDED_KEY_PERMITS / PAUSE_SECONDS_MIN


@pytest.fixture
async def shop():
    async with Cluster() as cluster:
        shop = Shop(cluster)
        shop.latency = 0.01
        assert await cluster.run(shop.hf.acquire_lock("held"))
        shop.crowded_keys.add("hot")
        yield shop
        shop.latency = 0.0
        await cluster.advance(1)
        shop.require_all_free()


def start_call(shop, kind, number):
    @shop.hf.once("orders/{order}", lock="hot")
    async def post(order):
        return order

    async def lock(keys, **options):
        async with shop.hf.lock(keys, **options):
            pass

    async def force_release():
        with pytest.raises(holdfast.Refused, match="not_held"):
            await shop.hf.force_release("hot", reason="stuck", operator="ada", token=9)

    return {
        "no wait": lambda: lock("hot", mode="shared"),
        "wait": lambda: lock("hot", wait=5),
        "endless wait": lambda: lock("hot", wait=None),
        "several keys": lambda: lock([f"own/{number}", "hot"], wait=5),
        "once": lambda: post(number),
        "forced release": force_release,
    }[kind]()


def count_errors(endings):
    return Counter(type(error).__name__ for error, _ in endings)


async def require_prompt_calls_for_other_keys(shop):
    began = shop.cluster.now()
    (error, _), *others = await shop.run(
        [shop.cycle("free"), shop.hf.release_lock("held"), shop.hf.is_locked("never")]
    )
    assert (error, others) == (None, [True, False])
    assert shop.cluster.now() - began < 0.5


@pytest.mark.parametrize(
    "kind", ["no wait", "wait", "endless wait", "several keys", "once", "forced release"]
)
async def test_calls_for_a_crowded_key_delay_no_other_call_and_succeed_when_it_clears(shop, kind):
    crowd = await shop.start(start_call(shop, kind, number) for number in range(CALLS))
    await shop.cluster.advance(1)
    await require_prompt_calls_for_other_keys(shop)
    assert not any(each.done() for each in crowd)
    shop.crowded_keys.clear()
    await shop.cluster.run(asyncio.gather(*crowd), limit=3)


@pytest.mark.slow
async def test_refusal_of_the_real_lock_table_is_recognized(monkeypatch):
    monkeypatch.setattr(cleanup, "CROWDED_KEYS", 1)
    monkeypatch.setattr(cleanup, "KEYS_PER_ENTRY", 1)
    monkeypatch.setattr(cleanup, "KEYS_PER_MS", 0)
    monkeypatch.setattr(node, "clean_up_everything", lambda *_: iter(()))
    async with Cluster() as cluster:
        shop = Shop(cluster)
        shop.latency = 0.0
        assert await cluster.run(shop.hf.acquire_lock("held"))
        cluster._node.submit(OpenSession("readers-session-1", 60_000))
        for _ in range(2_000):
            cluster._node.submit(Acquire(("hot",), "readers-session-1", terms=Terms("shared")))
        cluster._node.submit(CloseSession("readers-session-1"))
        crowd = await shop.start(shop.cycle("hot") for _ in range(2 * CAPACITY.places))
        await cluster.advance(0.2)
        await require_prompt_calls_for_other_keys(shop)
        assert not any(each.done() for each in crowd)
        assert all(CROWDED_KEY_DETAIL in str(error) for error, _ in await shop.run(crowd))


@pytest.mark.slow
@pytest.mark.parametrize("has_other_traffic", [False, True])
async def test_large_batch_for_a_crowded_key_is_retried_at_a_bounded_rate_until_its_timeout(
    shop, has_other_traffic
):
    calls, began = 1_000, shop.cluster.now()
    crowd = await shop.start(shop.cycle("hot") for _ in range(calls))
    while has_other_traffic and shop.cluster.now() < began + TIMEOUT:
        assert await shop.cluster.run(shop.hf.is_locked("held"))
        await shop.cluster.advance(0.1)
    endings = await shop.run(crowd)
    assert count_errors(endings) == {"Unreachable": calls}
    assert all(CROWDED_KEY_DETAIL in str(error) for error, _ in endings)
    assert min(at for _, at in endings) >= began + TIMEOUT - 1
    seconds = shop.cluster.now() - began
    assert seconds < TIMEOUT + 5
    assert len(shop.acquired) <= 2 * calls + RETRIES_PER_SECOND_MAX * seconds
    assert shop.most_open <= CAPACITY.places + 1  # and a renewal


@pytest.mark.slow
async def test_call_that_gets_no_permit_before_its_timeout_succeeds_if_its_own_key_has_cleared(
    shop,
):
    crowd = await shop.start(shop.cycle("hot") for _ in range(1_000))
    await shop.cluster.advance(3)
    shop.crowded_keys.add("warm")
    call = asyncio.create_task(shop.cycle("warm"))
    await shop.cluster.advance(0.5)
    shop.crowded_keys.remove("warm")
    assert not call.done()
    assert (await shop.cluster.run(call))[0] is None
    await shop.run(crowd)


async def test_calls_keep_their_places_while_the_whole_node_is_overloaded(shop):
    shop.is_overloaded = True
    shop.sent = []
    calls = await shop.start(shop.cycle(f"k{number}") for number in range(CALLS))
    await shop.cluster.advance(3)
    assert len(set(shop.acquired)) == CAPACITY.places
    shop.is_overloaded = False
    assert count_errors(await shop.run(calls)) == {"NoneType": CALLS}


async def test_calls_for_a_crowded_key_keep_their_places_when_the_node_becomes_overloaded(shop):
    crowd = await shop.start(shop.cycle("hot", mode="shared") for _ in range(CALLS))
    await shop.cluster.advance(1)
    shop.is_overloaded = True
    shop.sent = []
    await shop.cluster.advance(3)
    retried = {each.request_id for each in shop.sent if type(each) is bodies.AcquireBody}
    assert len(retried) == CAPACITY.places
    shop.is_overloaded = False
    shop.crowded_keys.clear()
    assert count_errors(await shop.run(crowd)) == {"NoneType": CALLS}


async def test_waiter_whose_wait_ended_before_its_request_leaves_no_place_that_it_never_had():
    async with Cluster() as cluster:
        shop = Shop(cluster)
        shop.crowded_keys.add("hot")
        call = asyncio.create_task(shop.cycle("hot", wait=shop.latency / 2))  # opens the session
        for _ in range(40):
            await cluster.advance(0.05)
            assert shop.admission.places.free <= CAPACITY.places
        shop.crowded_keys.clear()
        shop.latency = 0.0
        assert (await cluster.run(call))[0] is None


async def test_cancelled_calls_for_a_crowded_key_free_their_places_and_permits(shop):
    crowd = await shop.start(shop.cycle("hot") for _ in range(CALLS))
    await shop.cluster.advance(1)
    for each in crowd:
        each.cancel()
    await shop.cluster.advance(1)
    assert all(each.cancelled() for each in crowd)
    shop.require_all_free()


async def test_closing_the_client_ends_the_calls_for_a_crowded_key(shop):
    crowd = await shop.start(shop.cycle(["hot", f"k{n}"], wait=None) for n in range(CALLS))
    await shop.cluster.advance(1)
    await shop.cluster.run(shop.hf.aclose())
    endings = await shop.cluster.run(asyncio.gather(*crowd), limit=1)
    assert count_errors(endings) == {"ClientClosed": CALLS}


async def test_waiters_for_a_crowded_key_move_to_a_new_session_within_the_places(shop):
    grant = await shop.cluster.run(shop.hf.lock("doomed").acquire())
    crowd = await shop.start(shop.cycle(["hot", f"k{n}"], wait=None) for n in range(CALLS))
    await shop.cluster.advance(1)
    shop.most_open = 0
    shop.cluster.expire(grant)
    await shop.cluster.advance(TTL_SECONDS / 2)
    assert shop.most_open <= CAPACITY.places + CAPACITY.places // 2 + 1  # and a renewal
    shop.crowded_keys.clear()
    assert count_errors(await shop.run(crowd)) == {"NoneType": CALLS}


async def test_waiters_for_a_crowded_key_fail_when_the_store_is_down(shop):
    crowd = await shop.start(shop.cycle(["hot", f"k{n}"], wait=None) for n in range(CALLS))
    await shop.cluster.advance(1)
    shop.cluster.partition(shop.hf)
    endings = await shop.cluster.run(asyncio.gather(*crowd), limit=TTL_SECONDS + 2 * TIMEOUT + 1)
    assert count_errors(endings).keys() <= {"Unreachable", "UnknownOutcome"}
    shop.cluster.heal()


@pytest.mark.parametrize("ending", ["timeout", "failed queue"])
async def test_unanswered_try_before_the_refusals_of_a_crowded_key_leaves_the_outcome_unknown(
    shop, ending
):
    shop.crowded_keys.clear()
    shop.cluster.lose_reply(shop.hf, "acquire")
    call = asyncio.create_task(shop.cycle("hot"))
    await shop.cluster.advance(shop.latency)
    assert "hot" in shop.cluster.held()
    shop.crowded_keys.add("hot")
    if ending == "failed queue":
        await shop.cluster.advance(4)
        shop.latency = 2.0
        await shop.start(shop.hf.is_locked("k") for _ in range(CAPACITY.places))
        await shop.cluster.advance(1)
        shop.admission.fail_all(lambda: holdfast.Unreachable("not sent"))
        await shop.cluster.settle()
        assert call.done()
    error, _ = await shop.cluster.run(call)
    assert type(error) is holdfast.UnknownOutcome
    await shop.cluster.advance(5)
    assert "hot" not in shop.cluster.held()


async def test_waiters_that_queue_behind_holders_after_their_key_has_cleared_keep_no_permits():
    async with Cluster() as cluster:
        shop = Shop(cluster, TABLE_CAPACITY)
        shop.latency = 0.0
        keys = [f"held/{number}" for number in range(CROWDED_KEY_PERMITS + 2)]
        holder = cluster.connect()
        for key in keys:
            assert await holder.acquire_lock(key)
        shop.crowded_keys.update(keys)
        waiters = [asyncio.create_task(shop.hf.acquire_lock(key, wait=None)) for key in keys]
        await cluster.advance(1)
        shop.crowded_keys.clear()
        await cluster.advance(2)
        assert [cluster.waiting(key) for key in keys] == [1] * len(keys)

        shop.crowded_keys.add("warm")
        call = asyncio.create_task(shop.hf.acquire_lock("warm", wait=None))
        await cluster.advance(0.5)
        shop.crowded_keys.clear()
        await cluster.advance(1)

        assert call.result() is True
        await holder.aclose()
        assert await cluster.run(asyncio.gather(*waiters)) == [True] * len(keys)
