"""Batches of calls that exceed a client's admission, each shaped so that one promise of `acquiring/waiter.py` decides its outcome.

In every batch, the requests in flight fit the capacity, only the store refuses, no wait ends early or late, and the client
gets all its places back. Times are in seconds.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
from typing import TYPE_CHECKING, Any, Final
from unittest import mock

import holdfast
from holdfast.stores.connection import admission
from holdfast.stores.connection.gate import Gate
from holdfast_jepsen.sim.library.store import LATENCY_SECONDS, TIMEOUT_SECONDS, TTL_SECONDS, Link
from holdfast_jepsen.sim.table.pair import Mismatch, expect
from holdfast_jepsen.workload.recorder import ACQUIRE, RELEASE

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.library.store import Store

PROMPTLY: Final = 0.25
"""The time in which every call of a batch can have a place several times."""
TURN: Final = 1.0
DEFAULT_WAIT: Final = 30.0
LONG: Final = 200.0
OLDEST_EVERY: Final = 8


def run_batch(store: Store, rng: Rng) -> None:
    """Run one batch of a random shape on a client with a small random capacity, and raise `Mismatch` if a promise is broken."""
    store.run(_Batch(store, rng).run())


async def _finish(calls: list[asyncio.Task[Any]]) -> None:
    await asyncio.wait(calls)
    await asyncio.gather(*(each for each in calls if not each.cancelled()))


class _Batch:
    """The client under test, and a rival with the shipped capacity that holds its keys."""

    def __init__(self, store: Store, rng: Rng) -> None:
        self._rng, self._now = rng, store.clock.now
        self._capacity = admission.Capacity(rng.between(2, 4), rng.choice((1, 2, 8)), 2)
        self._front = rng.between(1, 3)
        self._link, self._rival = Link(store.node), store.connect()
        self._link.on_request = self._check_capacity
        with mock.patch.multiple(
            admission, TABLE_CAPACITY=self._capacity, WAITERS_PER_KEY_MAX=self._front
        ):
            self._client = store.connect(self._link)
            self._admission = self._client._core.requester.admission
        self._background: list[asyncio.Future[Any]] = []

    async def run(self) -> None:
        idle = self._describe_admission()
        await self._lock("warm-up")
        shapes = (
            self._mix_calls,
            self._mix_calls,
            self._cancel_queued_calls,
            self._share_one_key,
            self._wait_for_many_keys,
            self._wait_for_busy_key,
            self._wait_behind_long_turns,
            self._close_cycles,
            self._pay_for_few_customers,
            self._keep_places_busy,
            self._wait_behind_batch,
            self._lose_store,
            self._lose_one_request,
            self._release_late,
        )
        await self._rng.choice(shapes)()
        for task in self._background:
            if not task.cancel():
                task.result()
        await asyncio.sleep(TIMEOUT_SECONDS)
        expect("the admission of an idle client", self._describe_admission(), idle)

    # Shapes.

    async def _mix_calls(self) -> None:
        """Check that calls with several keys in any order never block each other, whichever of them give up or are cancelled."""
        rng = self._rng

        async def call() -> None:
            await asyncio.sleep(rng.choice((0, 0, rng.uniform(0, 2))))
            keys, wait = rng.sample("abc", rng.between(1, 3)), rng.choice((0, 0.5, 2, LONG, LONG))
            granted_at = await self._lock(*keys, wait=wait, work=rng.choice((0, 0.3)))
            self._require_by(30 if wait == LONG else math.inf, granted_at, "a patient call")

        calls = [asyncio.ensure_future(call()) for _ in range(25)]
        for each in rng.sample(calls, 8):
            await asyncio.sleep(rng.choice((0, LATENCY_SECONDS, LATENCY_SECONDS, 0.3)))
            each.cancel()
        await _finish(calls)

    async def _cancel_queued_calls(self) -> None:
        """Check that a cancellation, even just after the call has got its place, loses no place and no call."""
        calls = [asyncio.ensure_future(self._lock(f"k{n}", work=TURN)) for n in range(60)]
        await asyncio.sleep(0)
        await asyncio.sleep(LATENCY_SECONDS)
        for each in self._rng.sample(calls[20:], 35):
            each.cancel()
        for each in calls[:12]:  # each frees its place for a later one
            each.cancel()
            for _ in range(self._rng.below(2)):
                await asyncio.sleep(0)
        await _finish(calls)

    async def _share_one_key(self) -> None:
        """Check that only the front of a line is at the store, and that the key passes through the line without a pause."""
        free_at = await self._occupy("a", 2)
        waits = [self._rng.choice((0.5, 1.5, LONG, LONG)) for _ in range(16)]
        calls = asyncio.gather(*(self._lock("a", wait=each, work=0.1) for each in waits))
        await asyncio.sleep(PROMPTLY)
        expect("a thread may overtake the line", self._admission.is_clear(("b", "a")), False)
        expect("only the front waits at the store", 0 < self._count_waits() <= self._front, True)
        self._require_by(self._now() + PROMPTLY, await self._lock("b", wait=1), "a free key")
        patient = [at for at, wait in zip(await calls, waits, strict=True) if wait == LONG]
        for place, granted_at in enumerate(patient):
            self._require_by(free_at + 0.11 * (place + self._front), granted_at, "a call in line")

    async def _wait_for_many_keys(self) -> None:
        """Check that waiters without a seat take turns, so each gets its key soon after the release."""
        ends = {
            f"k{n}": await self._occupy(f"k{n}", self._rng.choice((3, 9, 20))) for n in range(12)
        }
        grants = await asyncio.gather(*(self._lock(key, wait=LONG) for key in ends))
        rounds = math.ceil((len(ends) - self._capacity.seats) / self._capacity.places)
        for free_at, granted_at in zip(ends.values(), grants, strict=True):
            self._require_by(free_at + rounds * TURN + PROMPTLY, granted_at, "a released key")

    async def _wait_for_busy_key(self) -> None:
        """Check that a waiter without a seat gets a key whose queue is always longer than a first turn."""

        async def keep_busy() -> None:
            for _ in range(int(LONG)):
                async with self._rival.lock("busy", wait=LONG):
                    await asyncio.sleep(TURN)

        await self._take_all_seats()
        await self._start(*(keep_busy() for _ in range(3)))
        self._require_by(self._now() + 20, await self._lock("busy", wait=20), "a busy key")

    async def _wait_behind_long_turns(self) -> None:
        """Check that waiters whose turns have grown, and who want all turns, do not keep another waiter from a free key."""

        async def change_hands(key: str) -> None:
            for seconds in (3, 6, 12, LONG):
                await self._start(hold(key, seconds), lead=3 * LATENCY_SECONDS)
            await self._start(self._lock(key, wait=LONG))

        async def hold(key: str, seconds: float) -> None:
            async with self._rival.lock(key, wait=LONG):
                await asyncio.sleep(seconds)

        await self._take_all_seats()
        for number in range(self._capacity.places):
            await change_hands(f"moving/{number}")
        await asyncio.sleep(25)
        free_at = await self._occupy("a", self._rng.choice((0.5, 4)))
        granted_at = await self._lock("a", wait=LONG)
        round_seconds = (self._capacity.places + 1) * TURN
        self._require_by(free_at + round_seconds + PROMPTLY, granted_at, "a key behind long turns")

    async def _close_cycles(self) -> None:
        """Check that holders skip the lines as soon as they have seats, so that the store sees their deadlock."""

        async def nest(outer: str, inner: str, delay: float) -> None:
            async with self._client.lock(outer):
                await asyncio.sleep(delay)
                await (pay(inner) if is_once else self._lock(inner, wait=LONG))

        @self._client.once("orders/{key}", lock="{key}", transaction=False)
        async def pay(key: str) -> None:
            pass

        is_once = self._rng.chance(0.5)
        free_at = await self._occupy("c", self._rng.choice((1, 3)))
        cycle = asyncio.gather(nest("a", "b", 1), nest("b", "a", 1), return_exceptions=True)
        await self._start(nest("x", "c", 0.7), nest("y", "c", 0.7))
        await self._start(*(self._lock(key, wait=LONG) for key in "abc" * 4))
        expect("the ends of a cycle", {*map(type, await cycle)}, {type(None), holdfast.Deadlock})
        self._require_by(free_at + 3 * TURN, self._now(), "the end of a deadlock")

    async def _pay_for_few_customers(self) -> None:
        """Check that the default wait lasts while its line moves, and ends if the line stands still."""

        @self._client.once("orders/{customer}/{order}", lock="{customer}", transaction=False)
        async def pay(customer: str, order: int) -> None:
            await asyncio.sleep(DEFAULT_WAIT / 5)

        if self._rng.chance(0.5):
            await self._take_all_seats()
        await self._occupy("stuck", 2 * LONG)
        stuck = asyncio.gather(*(pay("stuck", n) for n in range(4)), return_exceptions=True)
        await asyncio.gather(*(pay("moving", n) for n in range(12)))
        expect("the ends behind a stuck key", {*map(type, await stuck)}, {holdfast.KeyHeld})

    async def _keep_places_busy(self) -> None:
        """Check that a holder's acquire overtakes new ones, but a stream of such acquires starves no new one."""

        async def nest(key: str) -> None:
            async with self._client.lock(key):
                await asyncio.sleep(PROMPTLY - 5 * LATENCY_SECONDS)
                for _ in range(100):
                    await self._lock(f"{key}/inner")

        async with self._client.lock("outer"):
            new = asyncio.gather(*(self._lock(f"k{n}") for n in range(40)))
            await asyncio.sleep(LATENCY_SECONDS)
            expect("a thread may overtake the queue", self._admission.is_clear(("a",)), False)
            limit = self._now() + 5 * LATENCY_SECONDS
            self._require_by(limit, await self._lock("inner"), "a holder's acquire")
            await new
        holders = 2 * self._capacity.places
        await self._start(*(nest(f"k{n}") for n in range(holders)))
        limit = self._now() + OLDEST_EVERY * (holders + 1) * LATENCY_SECONDS
        self._require_by(limit, await self._lock("new"), "a new acquire")

    async def _wait_behind_batch(self) -> None:
        """Check that the time in the queue for a place is not taken from a call's wait."""
        queued_for = 20 * LATENCY_SECONDS
        await self._occupy("a", TURN + queued_for / 2)
        batch = (self._lock(f"k{n}", work=TURN) for n in range(20 * self._capacity.places))
        await self._start(*batch, lead=LATENCY_SECONDS)
        self._require_by(LONG, await self._lock("a", wait=TURN), "a key behind a batch")

    async def _lose_store(self) -> None:
        """Check that queued calls outlast an outage that their own requests would outlast, and fail together in a longer one."""

        async def call(key: str, wait: float) -> None:
            began_at = self._now()
            try:
                async with self._client.lock(key, wait=wait):
                    pass
            except holdfast.Unreachable:
                expect("a call fails in a short outage", outage > wait + TIMEOUT_SECONDS / 2, True)
                self._require_by(self._now(), began_at + 0.75 * TIMEOUT_SECONDS, "a timeout")
            self._require_by(began_at + wait + 2.5 * TIMEOUT_SECONDS, self._now(), "a call's end")

        outage, self._link.is_down = self._rng.choice((0.5, 1.5, 4)) * TIMEOUT_SECONDS, True
        calls = [asyncio.ensure_future(call(f"k{n}", 0)) for n in range(30)]
        await asyncio.sleep(TIMEOUT_SECONDS / 2)
        calls += [asyncio.ensure_future(call(f"late/{n}", n % 2 * 20)) for n in range(3)]
        await asyncio.sleep(outage - TIMEOUT_SECONDS / 2)
        self._link.is_down = False
        await asyncio.gather(*calls)

    async def _lose_one_request(self) -> None:
        """Check that a request without an answer fails no queued call, while a slow store answers the others."""
        self._link.latency, self._link.lost_key = 0.4, "k0"
        calls = (self._client.acquire_lock(f"k{number}") for number in range(50))
        _, *others = await asyncio.gather(*calls, return_exceptions=True)
        expect("the results of the other calls", {*others}, {True})

    async def _release_late(self) -> None:
        """Check that a lost lock has no successor in its client before its release, however many calls have been made since."""
        client = self._client

        def start_successor(wait: float) -> asyncio.Task[bool]:
            async def acquire() -> bool:
                return await client.acquire_lock("a", wait)

            return asyncio.create_task(acquire(), context=contextvars.Context())

        await client.acquire_lock("a")
        await self._rival.force_release("a", reason="a batch", operator="the harness")
        await asyncio.sleep(TTL_SECONDS)
        for number in range(self._rng.choice((0, 140))):
            await client.acquire_lock(f"k{number}")
            await client.release_lock(f"k{number}")
        expect("a successor has the key before the release", await start_successor(0), False)
        successor = start_successor(LONG)
        await asyncio.sleep(TURN)
        expect("the successor's wait has ended before the release", successor.done(), False)
        expect("the result of the lost lock's release", await client.release_lock("a"), False)
        expect("the successor has the key", await successor, True)
        await client.release_lock("a")
        expect("the key is locked after a late release", await self._rival.is_locked("a"), True)

    # Steps and checks.

    async def _lock(self, *keys: str, wait: float = 0, work: float = 0) -> float:
        """Hold `keys` for the time `work`, and return the time of the grant, or infinity after a refusal."""
        ends_at, granted_at = self._now() + wait, math.inf
        try:
            async with self._client.lock(keys, wait=wait):
                granted_at = self._now()
                await asyncio.sleep(work)
        except holdfast.Deadlock:
            raise
        except holdfast.NotAcquired:
            refused_at = self._link.refused_at.get(frozenset(keys), -math.inf)
            self._require_by(refused_at + LATENCY_SECONDS, ends_at, "the end of a refused wait")
        self._require_by(ends_at + PROMPTLY, min(granted_at, self._now()), "an acquire's answer")
        return granted_at

    async def _occupy(self, key: str, seconds: float) -> float:
        """Let the rival hold `key`, and return the time of its release."""

        async def hold() -> None:
            async with self._rival.lock(key):
                await asyncio.sleep(seconds)

        await self._start(hold(), lead=3 * LATENCY_SECONDS)
        return self._now() + seconds

    async def _take_all_seats(self) -> None:
        for number in range(self._capacity.seats):
            await self._occupy(f"seat/{number}", LONG)
            await self._start(self._lock(f"seat/{number}", wait=LONG))

    async def _start(self, *works: Awaitable[object], lead: float = PROMPTLY) -> None:
        self._background += map(asyncio.ensure_future, works)
        await asyncio.sleep(lead)

    def _require_by(self, limit: float, at: float, what: str) -> None:
        if at > limit:
            raise Mismatch(
                f"{what} came at {at:.3f} s, not by {limit:.3f} s, with {self._capacity}"
            )

    def _count_waits(self) -> int:
        return sum(each.wait_ms > 0 for each in self._list_acquires())

    def _list_acquires(self) -> list[Any]:
        """Return the acquires in flight. One that is being repeated counts once."""
        return [*{it.request_id: it for it in self._link.in_flight if type(it) is ACQUIRE}.values()]

    def _check_capacity(self) -> None:
        waits, seated = self._count_waits(), self._admission.seated
        requests = len(self._list_acquires()) + [*map(type, self._link.in_flight)].count(RELEASE)
        is_overdrawn = min(self._describe_admission()[0].values()) < 0
        if requests > self._capacity.places + seated or waits > seated or is_overdrawn:
            raise Mismatch(f"{requests} requests are in flight, and {waits} wait in {seated} seats")

    def _describe_admission(self) -> tuple[Any, ...]:
        it = self._admission
        free = {name: each.free for name, each in vars(it).items() if isinstance(each, Gate)}
        return free, it.seated, [*it.lines], [*it.held_back]
