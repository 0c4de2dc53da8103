"""Tests of the client's admission control in virtual time: overload slows calls, but fails none and loses no lock."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import Counter

import pytest

import holdfast
from holdfast.locks.settings import TTL_SECONDS
from holdfast.protocol import bodies
from holdfast.protocol.requests import RenewBody
from holdfast.stores.connection.admission import WAITERS_PER_KEY_MAX
from holdfast.stores.connection.gate import OLDEST_EVERY
from holdfast.testing import Cluster

from .small_client import CAPACITY, TIMEOUT, Shop

pytestmark = pytest.mark.slow


@pytest.fixture
async def shop():
    async with Cluster() as cluster:
        shop = Shop(cluster)
        yield shop
        shop.latency = 0.0
        shop.require_all_free()


def errors(endings):
    return Counter(type(error).__name__ for error, _ in endings if error is not None)


@pytest.mark.parametrize("wait", [0, 1])
async def test_batch_that_outlasts_timeout_and_wait_is_granted_in_order_without_a_lost_lock(
    shop, wait
):
    shop.latency, began = 0.5, shop.cluster.now()
    keys = [f"k{number}" for number in range(200)]
    assert await shop.cluster.run(shop.hf.acquire_lock("month-end"))
    endings = await shop.run(shop.cycle(key, wait=wait) for key in keys)
    assert shop.cluster.now() - began > 2 * TIMEOUT
    assert errors(endings) == {}
    assert all(abs(shop.acquired.index(key) - n) <= 6 for n, key in enumerate(keys, 1))
    assert shop.most_open <= CAPACITY.places + CAPACITY.places // 2 + 1  # and a renewal
    assert await shop.cluster.run(shop.hf.release_lock("month-end"))


async def test_payments_of_one_customer_far_apart_in_a_batch_all_succeed(shop):
    booked = []

    async def find(payment, customer):
        return None

    async def book(payment, customer, outcome):
        booked.append(payment)

    @shop.hf.payment("p/{payment}", lock="c/{customer}", find=find, book=book, resend_for=3600)
    async def collect(payment, customer) -> holdfast.Outcome:
        return holdfast.Paid(f"ch_{payment}")

    shop.latency, began = 0.25, shop.cluster.now()
    outcomes = await shop.run(collect(number, number % 20) for number in range(300))
    assert shop.cluster.now() - began > 30
    assert outcomes == [holdfast.Paid(f"ch_{number}") for number in range(300)]
    assert sorted(booked) == list(range(300))


@pytest.mark.parametrize("customers", [1, 3, 16])
async def test_default_wait_of_once_outlasts_a_moving_line_but_a_chosen_wait_does_not(
    shop, customers
):
    async def work(number, customer):
        await shop.cluster.sleep(3)
        return number

    shop.latency = 0.25
    patient = shop.hf.once("a/{number}", lock="c/{customer}")(work)
    limited = shop.hf.once("b/{number}", lock="c/{customer}", wait=30)(work)
    calls = [(number, number * customers // 48) for number in range(48)]
    assert await shop.run(patient(*each) for each in calls) == list(range(48))
    if customers == 1:
        endings = asyncio.gather(*(limited(*each) for each in calls), return_exceptions=True)
        assert set(map(type, await shop.cluster.run(endings))) == {int, holdfast.KeyHeld}


async def test_default_wait_of_once_ends_behind_a_holder_that_never_releases(shop):
    @shop.hf.once("a/{number}", lock="customer")
    async def work(number):
        return number

    await shop.other.acquire_lock("customer")
    began = shop.cluster.now()
    endings = asyncio.gather(*map(work, range(100)), return_exceptions=True)
    assert set(map(type, await shop.cluster.run(endings))) == {holdfast.KeyHeld}
    assert 30 <= shop.cluster.now() - began < 65


async def test_queued_payment_is_not_prepared_before_its_turn(shop):
    rendered = []

    class Order:
        @property
        def id(self):
            rendered.append(self)
            return len(set(rendered))

    @shop.hf.once("p/{order.id}", payload=())
    async def ship(order):
        return 1

    tasks = await shop.start(ship(Order()) for _ in range(50))
    assert len(set(rendered)) == CAPACITY.places + CAPACITY.places // 2
    assert await shop.run(tasks) == [1] * 50


async def test_releases_that_fall_due_together_get_most_places_and_none_fails(shop):
    finish = asyncio.Event()

    async def hold(key):
        async with shop.hf.lock(key):
            await finish.wait()

    holders = await shop.start(hold(f"held{number}") for number in range(100))
    await shop.cluster.advance(5)
    shop.latency, shop.sent = 1.0, []
    later = await shop.start(shop.cycle(f"new{number}") for number in range(20))
    finish.set()
    await shop.run([*holders, *later])
    kinds = [type(each) for each in shop.sent if type(each) is not RenewBody]
    assert kinds[CAPACITY.places :][:96].count(bodies.AcquireBody) == 96 // OLDEST_EVERY
    assert errors(each.result() for each in later) == {}
    assert shop.cluster.held() == {}


@pytest.mark.parametrize("in_child_task", [False, True])
async def test_nested_acquire_overtakes_the_rest_of_a_batch_under_one_outer_lock(
    shop, in_child_task
):
    @shop.hf.locked("outer/{number}")
    async def member(number):
        nested = shop.cycle(f"inner/{number}")
        return await (asyncio.create_task(nested) if in_child_task else nested)

    @shop.hf.locked("month-end")
    async def batch():
        return await asyncio.gather(*map(member, range(100)))

    assert errors(await shop.cluster.run(batch())) == {}
    assert shop.acquired.index("inner/0") < shop.acquired.index("outer/20")


async def test_cancelled_queued_calls_send_nothing(shop):
    await shop.other.acquire_lock("hot")
    waiters = await shop.start(shop.cycle("hot", wait=60) for _ in range(20))
    await shop.cluster.advance(2)
    batch = await shop.start(shop.cycle(f"k{number}") for number in range(20))
    for each in waiters[WAITERS_PER_KEY_MAX:] + batch[CAPACITY.places :]:
        each.cancel()
    await shop.other.release_lock("hot")
    assert errors(await shop.run(waiters[:WAITERS_PER_KEY_MAX] + batch[: CAPACITY.places])) == {}
    assert not {f"k{number}" for number in range(CAPACITY.places, 20)} & set(shop.acquired)
    kinds = Counter(map(type, shop.sent))
    assert kinds[bodies.CancelBody] == 0
    assert kinds[bodies.ReleaseBody] == WAITERS_PER_KEY_MAX + CAPACITY.places


async def test_call_that_is_cancelled_as_it_gets_its_place_passes_the_place_on(shop):
    places = shop.admission.places
    for _ in range(CAPACITY.places):
        places.enter_now()
    first, second = await shop.start([shop.cycle("a"), shop.cycle("b")])
    places.leave()
    first.cancel()
    assert errors(await shop.run([second])) == {}
    assert shop.acquired == ["b"]
    for _ in range(CAPACITY.places - 1):
        places.leave()


async def test_only_a_few_waiters_for_one_key_reach_the_store_and_all_are_granted_in_order(shop):
    await shop.other.acquire_lock("hot")
    waiters = await shop.start(shop.cycle("hot", wait=60) for _ in range(100))
    await shop.cluster.advance(2)
    assert shop.cluster.waiting("hot") == WAITERS_PER_KEY_MAX
    began = shop.cluster.now()
    (cold, granted_at), (hot, refused_at) = await shop.run([shop.cycle("cold"), shop.cycle("hot")])
    assert (cold, hot.code) == (None, "held")
    assert max(granted_at, refused_at) - began == pytest.approx(shop.latency)
    await shop.other.release_lock("hot")
    endings = await shop.run(waiters)
    assert errors(endings) == {}
    assert all(a[1] < b[1] for a, b in itertools.pairwise(endings))


async def test_holder_reenters_its_key_past_a_full_line(shop):
    async def hold_and_reenter():
        async with shop.hf.lock("hot", reentrant=True) as outer:
            waiters = [asyncio.create_task(shop.cycle("hot", wait=60)) for _ in range(20)]
            await shop.cluster.sleep(2)
            async with shop.hf.lock("hot", reentrant=True, wait=1) as inner:
                assert inner.token == outer.token
        return await asyncio.gather(*waiters)

    assert errors(await shop.cluster.run(hold_and_reenter())) == {}


async def test_wait_that_ends_in_the_line_is_refused_on_time_after_a_few_requests(shop):
    await shop.other.acquire_lock("hot")
    patient = await shop.start(shop.cycle("hot", wait=60) for _ in range(WAITERS_PER_KEY_MAX))
    await shop.cluster.advance(2)
    began, shop.sent = shop.cluster.now(), []
    endings = await shop.run(shop.cycle("hot", wait=3) for _ in range(100))
    assert {(type(error), error.code) for error, _ in endings} == {
        (holdfast.KeyHeld, "wait_timeout")
    }
    assert all(3 <= at - began < 3.2 for _, at in endings)
    assert all(error.holders for error, _ in endings)
    assert len(shop.acquired) <= CAPACITY.places
    await shop.other.release_lock("hot")
    assert errors(await shop.run(patient)) == {}


async def test_readers_of_a_free_key_are_not_refused_although_their_wait_ends_in_the_line(shop):
    endings = await shop.run(shop.cycle("k", 5.0, mode="shared", wait=0.01) for _ in range(60))
    assert errors(endings) == {}


async def start_standbys(shop, count, each=1):
    keys = [f"shard{number}" for number in range(count)]
    for key in keys:
        await shop.other.acquire_lock(key)
    waiters = await shop.start(shop.cycle(key, wait=None) for key in keys for _ in range(each))
    await shop.cluster.advance(8)
    return keys, waiters


async def finish_standbys(shop, keys, waiters):
    for key in keys:
        await shop.other.release_lock(key)
    assert errors(await shop.run(waiters)) == {}


async def test_every_key_up_to_the_limit_has_a_waiter_at_the_store_however_long_the_lines_are(shop):
    keys, waiters = await start_standbys(shop, CAPACITY.seats, each=10)
    assert all(map(shop.cluster.waiting, keys))
    assert shop.admission.turns.free == CAPACITY.places
    await finish_standbys(shop, keys, waiters)


@pytest.mark.parametrize("standbys", [CAPACITY.seats, CAPACITY.seats + 3 * CAPACITY.places])
@pytest.mark.parametrize(("hold_seconds", "wait"), [(0.2, 10), (4, 60)])
async def test_waiter_beyond_the_seats_gets_a_key_that_is_never_free(
    shop, standbys, hold_seconds, wait
):
    async def contend():
        while not waiter.done():
            async with shop.other.lock("hot", wait=None):
                await shop.cluster.sleep(hold_seconds)

    keys, waiters = await start_standbys(shop, standbys)
    assert sum(map(shop.cluster.waiting, keys)) <= CAPACITY.seats + CAPACITY.places
    waiter = asyncio.create_task(shop.cycle("hot", wait=wait))
    await shop.run(contend() for _ in range(3))
    assert errors([waiter.result()]) == {}
    await finish_standbys(shop, keys, waiters)


async def start_waiters_with_grown_turns(shop, count):
    """Start waiters beyond the seats whose keys change hands for a while, and then stay with one holder."""

    async def hold(key, seconds):
        await shop.other.acquire_lock(key, wait=None)
        await shop.cluster.sleep(seconds)
        await shop.other.release_lock(key)

    keys = [f"job{number}" for number in range(count)]
    holders = await shop.start(hold(key, seconds) for key in keys for seconds in (4, 8, 16, 32))
    holders += await shop.start(shop.other.acquire_lock(key, wait=None) for key in keys)
    waiters = await shop.start(shop.cycle(key, wait=None) for key in keys)
    await shop.run(holders)
    await shop.cluster.advance(20)
    return keys, waiters


@pytest.mark.parametrize("held_seconds", [0.5, 7])
async def test_long_turns_of_other_waiters_do_not_keep_a_waiter_from_a_free_key(shop, held_seconds):
    keys, waiters = await start_standbys(shop, CAPACITY.seats)
    jobs, job_waiters = await start_waiters_with_grown_turns(shop, CAPACITY.places)
    await shop.other.acquire_lock("order")
    waiter = asyncio.create_task(shop.cycle("order", wait=60))
    await shop.cluster.advance(held_seconds)
    await shop.other.release_lock("order")
    error, _ = await shop.cluster.run(waiter, limit=2)
    assert error is None
    await finish_standbys(shop, keys + jobs, waiters + job_waiters)


async def test_first_turn_comes_within_two_seconds_however_many_waiters_take_later_turns(shop):
    shop.latency = 0.01
    keys, waiters = await start_standbys(shop, CAPACITY.seats + 15 * CAPACITY.places)
    jobs, job_waiters = await start_waiters_with_grown_turns(shop, CAPACITY.places)
    await shop.other.acquire_lock("order")
    waiter = asyncio.create_task(shop.cycle("order", wait=60))
    await shop.cluster.advance(0.1)
    await shop.other.release_lock("order")
    error, _ = await shop.cluster.run(waiter, limit=2)
    assert error is None
    await finish_standbys(shop, keys + jobs, waiters + job_waiters)


async def test_more_waiters_than_long_turns_all_get_their_keys_that_are_never_free(shop):
    async def contend(key):
        while not all(each.done() for each in contenders):
            async with shop.other.lock(key, wait=None):
                await shop.cluster.sleep(2)

    keys, waiters = await start_standbys(shop, CAPACITY.seats)
    jobs, job_waiters = await start_waiters_with_grown_turns(shop, 1)
    hot_keys = [f"hot{number}" for number in range(2 * CAPACITY.places)]
    contenders = [asyncio.create_task(shop.cycle(key, wait=300)) for key in hot_keys]
    await shop.run(contend(key) for key in hot_keys for _ in range(3))
    assert errors(each.result() for each in contenders) == {}
    await finish_standbys(shop, keys + jobs, waiters + job_waiters)


@pytest.mark.parametrize("load", ["reads", "child tasks", "checkpoints"])
async def test_acquire_is_overtaken_only_a_bounded_number_of_times_by_endless_calls(shop, load):
    is_over = False

    async def repeat(call):
        while not is_over:
            await call()

    @shop.hf.locked("job/{number}")
    async def job(number):
        call = {
            "reads": lambda: shop.hf.is_locked("k"),
            "child tasks": lambda: shop.cycle(f"child/{number}"),
            "checkpoints": lambda: holdfast.current_grant().checkpoint("half"),
        }[load]
        await asyncio.create_task(repeat(call))

    jobs = await shop.start(map(job, range(20)))
    await shop.cluster.advance(6)
    shop.sent = []
    try:
        assert await shop.cluster.run(shop.hf.acquire_lock("free"), limit=10)
    finally:
        is_over = True
    assert len(shop.sent) <= OLDEST_EVERY * (len(jobs) + 1)
    await shop.run(jobs)


async def test_duplicate_of_finished_work_does_not_wait_behind_the_line_of_its_lock(shop):
    @shop.hf.once("orders/{order}", lock="account")
    async def post(order):
        return order

    await shop.run([post(0)])
    await shop.other.acquire_lock("account")
    calls = await shop.start(map(post, range(1, 30)))
    await shop.cluster.advance(3)
    assert await shop.cluster.run(post(0), limit=2 * shop.latency) == 0
    await shop.other.release_lock("account")
    assert await shop.run(calls) == list(range(1, 30))


@pytest.mark.parametrize("order", ["ab", "ba"])
async def test_deadlock_is_detected_if_a_task_gets_a_lock_while_its_other_acquire_is_in_a_line(
    shop, order
):
    async def take_both():
        assert all(await asyncio.gather(*(shop.hf.acquire_lock(key, wait=None) for key in order)))
        await asyncio.gather(*map(shop.hf.release_lock, order))

    async def cross():
        async with shop.other.lock("b"):
            await shop.cluster.sleep(5)
            with pytest.raises(holdfast.Deadlock):
                await shop.other.lock("a", wait=3).acquire()

    tasks = await shop.start([cross(), *(shop.cycle("b", wait=None) for _ in range(20))])
    await shop.cluster.advance(2)
    await shop.run([*tasks, take_both()])


@pytest.mark.parametrize("wait", [None, 40])
async def test_stall_that_the_lease_survives_fails_no_waiter_in_any_queue(wait):
    async with Cluster() as cluster:
        shop = Shop(cluster, ttl=60, timeout=2)
        await shop.other.acquire_lock("hot")
        waiters = await shop.start(shop.cycle("hot", wait=wait) for _ in range(20))
        await cluster.advance(19)  # a renewal falls into the stall
        cluster.partition(shop.hf)

        @shop.hf.once("orders/{order}", wait=wait)
        async def post(order):
            return None, order

        waiters += await shop.start(shop.cycle(f"k{number}", wait=wait) for number in range(20))
        waiters += await shop.start(map(post, range(20)))
        await cluster.advance(8)
        cluster.heal()
        await shop.other.release_lock("hot")
        endings, shop.latency = await shop.run(waiters), 0.0
        assert errors(endings) == {}


async def test_deadlock_is_detected_although_other_waiters_fill_both_lines(shop):
    async def cross(first, second):
        async with shop.hf.lock(first):
            await shop.cluster.sleep(5)
            return await shop.cycle(second, wait=None)

    pair = await shop.start([cross("a", "b"), cross("b", "a")])
    await shop.cluster.advance(1)
    crowd = await shop.start(shop.cycle(key, wait=None) for key in "ab" * 20)
    assert errors(await shop.run(pair)) == {"Deadlock": 1}
    assert errors(await shop.run(crowd)) == {}


async def test_waiters_for_overlapping_keys_in_any_order_all_finish(shop):
    orders = list(itertools.permutations("abc", 2)) * 15
    assert errors(await shop.run(shop.cycle(list(keys), wait=None) for keys in orders)) == {}


@pytest.mark.parametrize("wait", [0, 30])
async def test_queued_calls_fail_as_not_sent_as_soon_as_sent_ones_do_when_the_store_is_down(
    shop, wait
):
    batch = await shop.start(shop.cycle(f"k{number}", wait=wait) for number in range(500))
    await shop.cluster.advance(1)
    shop.cluster.partition(shop.hf)
    began = shop.cluster.now()
    endings = await shop.run(batch)
    unsent = [each for number, each in enumerate(endings) if f"k{number}" not in shop.acquired]
    assert len(unsent) > 450
    assert errors(unsent) == {"Unreachable": len(unsent)}
    times = sorted((at - began) / TIMEOUT for _, at in unsent)
    assert times[0] > 0.5
    # A waiter outlasts its lease. The last ones were admitted, and wait for a session.
    assert times[-2 * CAPACITY.places] < 1.1 + bool(wait) * TTL_SECONDS / TIMEOUT
    assert times[-1] < 2
    shop.cluster.heal()
    await shop.cluster.advance(30)


async def test_waiters_in_a_line_fail_as_not_sent_when_the_store_is_down(shop):
    await shop.other.acquire_lock("hot")
    waiters = await shop.start(shop.cycle("hot", wait=None) for _ in range(100))
    await shop.cluster.advance(2)
    shop.cluster.partition(shop.hf)
    began = shop.cluster.now()
    endings = await shop.run(waiters)
    assert errors(endings[WAITERS_PER_KEY_MAX:]) == {"Unreachable": 100 - WAITERS_PER_KEY_MAX}
    assert all(at - began < TTL_SECONDS + TIMEOUT for _, at in endings)
    shop.cluster.heal()


async def test_queued_calls_outlast_an_outage_that_is_shorter_than_the_timeout():
    async with Cluster() as cluster:
        shop = Shop(cluster, ttl=60)
        batch = await shop.start(shop.cycle(f"k{number}") for number in range(200))
        await cluster.advance(1)
        cluster.partition(shop.hf)
        await cluster.advance(TIMEOUT / 2)
        cluster.heal()
        endings, shop.latency = await shop.run(batch), 0.0
        assert errors(endings) == {}


async def test_closing_the_client_fails_the_queued_calls(shop):
    await shop.other.acquire_lock("hot")
    waiters = await shop.start(shop.cycle("hot", wait=None) for _ in range(30))
    await shop.cluster.advance(2)
    batch = await shop.start(shop.cycle(f"k{number}") for number in range(30))
    await shop.cluster.run(shop.hf.aclose())
    assert errors(await shop.run(waiters + batch)) == {"ClientClosed": 60}


async def test_reads_of_any_number_are_bounded_and_answered(shop):
    assert await shop.run(shop.hf.is_locked(f"k{number}") for number in range(100)) == [False] * 100
    assert shop.most_open == CAPACITY.places


async def test_warning_that_a_whole_batch_causes_is_summarized(shop, caplog):
    batch = await shop.start(shop.cycle(f"k{number}", 5.0) for number in range(120))
    await shop.cluster.advance(4)
    shop.cluster.partition(shop.hf)
    with caplog.at_level(logging.WARNING, "holdfast"):
        await shop.run(batch)
    shop.cluster.heal()
    await shop.cluster.advance(30)
    lines = [each for each in caplog.messages if "is not acknowledged" in each]
    assert len(lines) == 5
    assert "(100 such warnings in" in lines[-1]


async def test_virtual_time_stands_still_while_a_large_batch_leaves_the_queue():
    async with Cluster() as cluster:
        hf, began = cluster.connect(), cluster.now()

        async def cycle(key):
            async with hf.lock(key, wait=1):
                return key

        keys = [*map(str, range(1500)), *["hot"] * 100]
        assert await cluster.run(asyncio.gather(*map(cycle, keys))) == keys
        assert cluster.now() == began


async def test_default_wait_in_a_standing_line_ends_although_standbys_take_turns(shop):
    @shop.hf.once("a/{number}", lock="shard0")
    async def work(number):
        return number

    keys, waiters = await start_standbys(shop, CAPACITY.seats + 2 * CAPACITY.places)
    waiters += await shop.start(shop.cycle("shard0", wait=None) for _ in range(WAITERS_PER_KEY_MAX))
    with pytest.raises(holdfast.NotAcquired):
        await shop.cluster.run(work(1), limit=32)
    await finish_standbys(shop, keys, waiters)


async def test_holders_that_wait_for_one_key_leave_seats_for_other_keys(shop):
    async def nest(number):
        async with shop.hf.lock(f"own/{number}"):
            return await shop.cycle("hot", wait=None)

    await shop.other.acquire_lock("hot")
    holders = await shop.start(map(nest, range(2 * CAPACITY.seats)))
    await shop.cluster.advance(8)
    keys, waiters = await start_standbys(shop, CAPACITY.seats - 1)
    assert shop.cluster.waiting("hot") == WAITERS_PER_KEY_MAX + CAPACITY.holders
    assert all(map(shop.cluster.waiting, keys))
    await finish_standbys(shop, ["hot", *keys], holders + waiters)


async def test_closing_with_many_queued_cancels_logs_nothing_and_leaves_no_waiter(shop, caplog):
    keys, waiters = await start_standbys(shop, 5 * CAPACITY.places)
    for each in waiters:
        each.cancel()
    await shop.cluster.settle()
    await shop.cluster.run(shop.hf.aclose())
    assert caplog.messages == []
    assert not any(map(shop.cluster.waiting, keys))


async def test_standbys_beyond_the_seats_delay_neither_a_holder_nor_the_rest_of_a_line(shop):
    async def nest():
        async with shop.hf.lock("outer"):
            return await shop.cycle("inner", wait=None)

    keys, waiters = await start_standbys(shop, 3 * CAPACITY.seats)
    await shop.other.acquire_lock("inner")
    waiters += await shop.start([nest(), *(shop.cycle(keys[0], wait=None) for _ in range(20))])
    await shop.cluster.advance(2)
    assert list(map(shop.cluster.waiting, ["inner", keys[0]])) == [1, WAITERS_PER_KEY_MAX]
    await finish_standbys(shop, ["inner", *keys], waiters)


async def test_waiters_that_are_held_back_for_one_key_do_not_block_the_line_of_their_next(shop):
    await shop.other.acquire_lock("a")
    waiters = await shop.start(shop.cycle(keys, wait=None) for keys in ["a"] * 8 + [["a", "b"]] * 8)
    await shop.cluster.advance(2)
    assert errors([await shop.cluster.run(shop.cycle("b", wait=None), limit=1)]) == {}
    await finish_standbys(shop, ["a"], waiters)


async def test_holder_that_was_held_back_reaches_the_store_when_other_holders_leave(shop):
    async def nest(number):
        async with shop.hf.lock(f"own/{number}"):
            return await shop.cycle("shard0", wait=None)

    keys, waiters = await start_standbys(shop, 1, each=20)
    holders = await shop.start(map(nest, range(CAPACITY.holders + 2)))
    await shop.cluster.advance(3)
    for each in holders[:-2]:
        each.cancel()
    await shop.cluster.advance(3)
    assert shop.cluster.waiting("shard0") == WAITERS_PER_KEY_MAX + 2
    await finish_standbys(shop, keys, waiters + holders[-2:])


async def test_default_waits_under_outer_locks_outlast_their_line_without_deadlock_detection():
    async with Cluster() as cluster:
        shop = Shop(cluster, CAPACITY._replace(detects_deadlocks=False))

        @shop.hf.locked("orders/{number}")
        @shop.hf.once("posts/{number}", lock="account")
        async def post(number):
            await cluster.sleep(3)
            return number

        shop.latency = 0.0
        assert await shop.run(map(post, range(30))) == list(range(30))


def count_awaiting_coroutines(task):
    count, awaited = 0, task.get_coro()
    while hasattr(awaited, "cr_await"):
        count, awaited = count + 1, awaited.cr_await
    return count


@pytest.mark.parametrize(
    ("key", "seconds", "depth_max"),
    [("free/{}", 0, 4), ("held/0", 5, 7), ("held/{}", 2.5, 7)],
    ids=["for a place", "in a line", "for a turn"],
)
async def test_queued_call_is_only_a_few_coroutines_deep(shop, key, seconds, depth_max):
    """Each level leaves garbage when a batch is cancelled. Collecting it stalls the event loop, which can cost the lease."""
    await shop.run(shop.other.acquire_lock(f"held/{number}") for number in range(60))
    calls = await shop.start(shop.cycle(key.format(number), wait=60) for number in range(60))
    await shop.cluster.advance(seconds)
    depth = count_awaiting_coroutines(calls[-1])
    for each in calls:
        each.cancel()
    await shop.cluster.run(asyncio.wait(calls))
    await shop.cluster.advance(5)
    assert 2 < depth <= depth_max
