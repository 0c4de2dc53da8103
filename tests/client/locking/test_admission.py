"""Tests of the client's admission control in virtual time: overload slows calls, but fails none and loses no lock."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import Counter

import pytest

import holdfast
from holdfast.connection.admission import WAITERS_PER_KEY_MAX, Admission, Capacity
from holdfast.protocol import bodies
from holdfast.protocol.requests import RenewBody
from holdfast.testing import Cluster

pytestmark = pytest.mark.slow

CAPACITY = Capacity(places=4, seats=12, holders_per_key=10)
TIMEOUT = 15.0


class Shop:
    """A client with a small admission capacity, whose requests are recorded and take `latency` seconds, and a second client."""

    def __init__(self, cluster, **settings):
        self.cluster, self.latency = cluster, 0.1
        self.hf, self.other = cluster.connect(**settings), cluster.connect()
        self.sent, self.open, self.most_open = [], 0, 0
        requester = self.hf._core.requester
        requester.admission = self.admission = Admission(CAPACITY, TIMEOUT)
        self._inner, requester.transport = requester.transport, self

    async def send_once(self, endpoint, request, *, seconds):
        self.sent.append(request)
        self.open += 1
        self.most_open = max(self.most_open, self.open)
        try:
            await self.cluster.sleep(self.latency)
            return await self._inner.send_once(endpoint, request, seconds=seconds)
        finally:
            self.open -= 1

    async def aclose(self):
        await self._inner.aclose()

    @property
    def acquired(self):
        return [each.key for each in self.sent if type(each) is bodies.AcquireBody]

    async def cycle(self, key, seconds=0.0, **options):
        """Hold `key` for `seconds`. Return `(None, time of the grant)`, or `(error, time of the error)` on failure."""
        try:
            async with self.hf.lock(key, **options):
                granted_at = self.cluster.now()
                await self.cluster.sleep(seconds)
        except holdfast.HoldfastError as error:
            return error, self.cluster.now()
        return None, granted_at

    async def start(self, calls):
        tasks = [asyncio.ensure_future(each) for each in calls]
        await self.cluster.settle()
        return tasks

    async def run(self, calls):
        return await self.cluster.run(asyncio.gather(*calls))

    def require_all_free(self):
        admission = self.admission
        assert (admission.places.free, len(admission.places)) == (CAPACITY.places, 0)
        for room in (admission.room, admission.holders_room):
            assert (room.seats.free, room.lines, room.short_lines) == (CAPACITY.seats, {}, {})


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
        assert set(map(type, await shop.cluster.run(endings))) == {int, holdfast.NotAcquired}


async def test_default_wait_of_once_ends_behind_a_holder_that_never_releases(shop):
    @shop.hf.once("a/{number}", lock="customer")
    async def work(number):
        return number

    await shop.other.acquire_lock("customer")
    began = shop.cluster.now()
    endings = asyncio.gather(*map(work, range(100)), return_exceptions=True)
    assert set(map(type, await shop.cluster.run(endings))) == {holdfast.NotAcquired}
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


async def test_releases_that_fall_due_together_go_before_new_acquires_and_none_fails(shop):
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
    assert kinds[CAPACITY.places :][:100] == [bodies.ReleaseBody] * 100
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
    places.free -= CAPACITY.places
    first, second = await shop.start([shop.cycle("a"), shop.cycle("b")])
    places.leave()
    first.cancel()
    assert errors(await shop.run([second])) == {}
    assert shop.acquired == ["b"]
    places.free += CAPACITY.places - 1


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
        (holdfast.NotAcquired, "wait_timeout")
    }
    assert all(3 <= at - began < 3.2 for _, at in endings)
    assert len(shop.acquired) <= CAPACITY.places
    await shop.other.release_lock("hot")
    assert errors(await shop.run(patient)) == {}


async def test_readers_of_a_free_key_are_not_refused_although_their_wait_ends_in_the_line(shop):
    endings = await shop.run(shop.cycle("k", 5.0, mode="shared", wait=0.01) for _ in range(60))
    assert errors(endings) == {}


async def test_waiters_for_many_keys_take_no_place_and_one_without_a_seat_gets_its_key(shop):
    keys = [f"k{number}" for number in range(3 * CAPACITY.seats)]
    for key in keys:
        await shop.other.acquire_lock(key)
    waiters = await shop.start(shop.cycle(key, wait=120) for key in keys)
    await shop.cluster.advance(3)
    assert sum(map(shop.cluster.waiting, keys)) == CAPACITY.seats
    began = shop.cluster.now()
    await shop.other.release_lock(keys[-1])
    endings = await shop.run([waiters[-1], shop.cycle("free", wait=5)])
    assert errors(endings) == {}
    assert all(at - began < 2 for _, at in endings)
    for key in keys[:-1]:
        await shop.other.release_lock(key)
    assert errors(await shop.run(waiters)) == {}


async def test_holder_without_a_seat_gets_its_key_ahead_of_a_batch(shop):
    async def hold_and_wait():
        async with shop.hf.lock("outer"):
            return await shop.cycle("inner", wait=60)

    shop.admission.holders_room.seats.free -= CAPACITY.seats
    await shop.other.acquire_lock("inner")
    (holder,) = await shop.start([hold_and_wait()])
    await shop.cluster.advance(1)
    batch = await shop.start(shop.cycle(f"k{number}") for number in range(200))
    await shop.cluster.advance(1)
    await shop.other.release_lock("inner")
    assert errors(await shop.run([holder])) == {}
    assert sum(each.done() for each in batch) < 100
    await shop.run(batch)
    shop.admission.holders_room.seats.free += CAPACITY.seats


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
async def test_queued_calls_fail_as_not_sent_in_about_one_timeout_when_the_store_is_down(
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
    assert times[-2 * CAPACITY.places] < 1.1  # the last ones were admitted, and wait for a session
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
    assert all(at - began < 1.2 * TIMEOUT for _, at in endings[WAITERS_PER_KEY_MAX:])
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
