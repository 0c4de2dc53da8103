"""A state machine that gives the same calls to a client with a tiny capacity and to one without limits, and compares their results.

The calls are chosen so that their results do not depend on the order of grants. The small client may only take longer.
"""

import asyncio
import itertools
from unittest import mock

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

import holdfast
from holdfast.stores.connection import admission, failures, gate, turns
from holdfast.stores.connection.admission import Admission, Capacity
from holdfast.testing import Cluster

from .small_client import Shop

pytestmark = pytest.mark.slow

HOT_KEYS = [f"hot/{number}" for number in range(8)]
WAITING_KINDS = [
    "lock",
    "shared",
    "several",
    "nested",
    "child",
    "gathered",
    "once",
    "duplicate",
    "free",
]
PROMPT_KINDS = ["try", "read", "timed", "refused"]
CATCH_UP_SECONDS = 400
UNLIMITED = 10**6


def list_calls(kinds):
    return st.lists(
        st.tuples(st.sampled_from(kinds), st.sampled_from(HOT_KEYS), st.integers(1, 4)),
        min_size=1,
        max_size=6,
    )


class World(Shop):
    """One cluster, the client under test with its calls, and another client that holds the hot keys at first."""

    def __init__(self, capacity):
        super().__init__(Cluster(), capacity, ttl=60, timeout=2)
        self.latency, self.calls, self.blocked, self.pollers = 0.25, {}, {}, []

        @self.hf.once("orders/{order}", lock="hot/{account}", wait=None)
        async def post(order, account):
            return order

        @self.hf.locked("parents/{number}", wait=None)
        async def lock_in_child(number, key):
            return await asyncio.create_task(self.lock(key))

        self.post, self.lock_in_child = post, lock_in_child

    async def prepare(self):
        await self.run(self.post(-1 - number, str(number)) for number in range(len(HOT_KEYS)))
        for key in [*HOT_KEYS, "never"]:
            self.blocked[key] = await self.other.lock(key).acquire()

    async def lock(self, keys, wait=None, **options):
        error, _ = await self.cycle(keys, wait=wait, **options)
        return "granted" if error is None else (type(error), getattr(error, "code", None))

    async def nest(self, own, key):
        async with self.hf.lock(own, wait=None):
            return await self.lock(key)

    async def gather(self, own, key):
        try:
            return await asyncio.gather(self.lock(key), self.hf.acquire_lock(own, wait=None))
        finally:
            await self.hf.release_lock(own)

    async def call(self, number, kind, key):
        own, account = f"own/{number}", key.removeprefix("hot/")
        return await {
            "lock": lambda: self.lock(key),
            "shared": lambda: self.lock(key, mode="shared"),
            "several": lambda: self.lock([own, key]),
            "nested": lambda: self.nest(own, key),
            "child": lambda: self.lock_in_child(number, key),
            "gathered": lambda: self.gather(own, key),
            "once": lambda: self.post(number, account),
            "duplicate": lambda: self.post(-1 - int(account), account),
            "free": lambda: self.lock(own),
            "try": lambda: self.lock(own, wait=0),
            "read": lambda: self.hf.is_locked("never"),
            "timed": lambda: self.lock("never", wait=1),
            "refused": lambda: self.lock("never", wait=0),
        }[kind]()

    async def poll(self):
        while True:
            assert await self.hf.is_locked("never")

    async def stop_polling(self):
        assert all(each.cancel() for each in self.pollers)
        self.pollers = []

    def collect_results(self):
        return {number: each.result() for number, each in self.calls.items() if each.done()}


class AdmissionMachine(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.runner, self.numbers, self.worlds = asyncio.Runner(), itertools.count(), ()
        self.wanted = {}

    def in_both(self, step):
        for world in self.worlds:
            self.runner.run(step(world))

    @initialize(
        places=st.integers(1, 3), seats=st.sampled_from([1, 4, 12]), holders=st.integers(0, 2)
    )
    def connect(self, places, seats, holders):
        self.small, self.unlimited = self.worlds = (
            World(Capacity(places, seats, holders)),
            World(Capacity(UNLIMITED, UNLIMITED)),
        )
        self.unlimited.admission.front_max = UNLIMITED
        self.in_both(World.prepare)

    @rule(calls=list_calls(WAITING_KINDS + PROMPT_KINDS))
    def start_calls(self, calls):
        new = {next(self.numbers): (kind, key) for kind, key, count in calls for _ in range(count)}
        self.wanted |= new

        async def start(world):
            world.calls |= {each: asyncio.create_task(world.call(each, *new[each])) for each in new}
            await world.cluster.settle()

        self.in_both(start)

    @rule()
    def start_polling(self):
        """Only the small client polls, because endless reads cannot delay the other."""
        self.small.pollers += self.runner.run(self.small.start(self.small.poll() for _ in range(5)))

    @rule(seconds=st.sampled_from([0.25, 0.5, 1, 3]))
    def advance(self, seconds):
        self.in_both(lambda world: world.cluster.advance(seconds))

    @rule(keys=st.lists(st.sampled_from(HOT_KEYS), min_size=1, max_size=3))
    def free_keys(self, keys):
        async def free(world):
            for key in keys:
                if key in world.blocked:
                    assert await world.other.release_lock(world.blocked.pop(key))

        self.in_both(free)

    @rule(every=st.integers(2, 4))
    def cancel_calls(self, every):
        for world in self.worlds:
            for number in list(world.calls)[::every]:
                world.calls.pop(number).cancel()

    @rule(calls=list_calls(WAITING_KINDS))
    def stall_beyond_the_timeout(self, calls):
        self.advance(4)  # time to renew the lease after an earlier stall
        self.compare()
        self.runner.run(self.small.stop_polling())
        for world in self.worlds:
            world.cluster.partition(world.hf)
        self.start_calls(calls)
        self.advance(7)
        for world in self.worlds:
            world.cluster.heal()

    @rule(calls=list_calls(WAITING_KINDS))
    def crowd_the_hot_keys(self, calls):
        """While the hot keys are crowded, the small client still serves another key."""
        self.compare()
        for world in self.worlds:
            world.crowded_keys.update(HOT_KEYS)
        self.start_calls(calls)
        free = self.small.lock(f"own/{next(self.numbers)}", wait=0)
        assert self.runner.run(self.small.cluster.run(free, limit=CATCH_UP_SECONDS)) == "granted"
        for world in self.worlds:
            world.crowded_keys.clear()

    @rule()
    def compare(self):
        """Both clients finish the same calls alike: all but those that wait for a key of the other client."""
        blocked = self.small.blocked
        waiting = {
            number: key
            for number, (kind, key) in self.wanted.items()
            if number in self.small.calls
            and key in blocked
            and kind not in (*PROMPT_KINDS, "duplicate", "free")
        }

        async def catch_up(world):
            if due := [each for number, each in world.calls.items() if number not in waiting]:
                await world.cluster.run(asyncio.wait(due), limit=CATCH_UP_SECONDS)

        self.in_both(catch_up)
        assert self.small.collect_results() == self.unlimited.collect_results()
        capacity, keys = self.small.admission.capacity, set(waiting.values())
        seeing = self.see_waiters(keys) if len(keys) <= capacity.seats else self.see_turns(keys)
        self.runner.run(self.small.cluster.run(seeing, limit=CATCH_UP_SECONDS))

    async def see_turns(self, keys):
        while keys := {key for key in keys if not self.small.cluster.waiting(key)}:
            await self.small.cluster.sleep(0.5)

    async def see_waiters(self, keys):
        while not all(map(self.small.cluster.waiting, keys)):
            await self.small.cluster.sleep(1)

    def teardown(self):
        async def close(world):
            for each in [*world.calls.values(), *world.pollers]:
                each.cancel()
            await world.cluster.run(asyncio.gather(world.hf.aclose(), world.other.aclose()))
            await asyncio.gather(*world.calls.values(), *world.pollers, return_exceptions=True)

        with self.runner:
            try:
                if self.worlds:
                    self.compare()
                    self.runner.run(self.small.stop_polling())
                    self.free_keys(HOT_KEYS)
                    self.compare()
                    self.advance(30)
                    self.small.require_all_free()
            finally:
                self.in_both(close)


def run_machine():
    """Run seeded examples. They are short, and shrinking one would take minutes."""
    chosen = settings(
        max_examples=60,
        stateful_step_count=10,
        derandomize=True,
        database=None,
        phases=[Phase.generate],
        report_multiple_bugs=False,
    )
    with mock.patch.object(admission, "WAITERS_PER_KEY_MAX", 2):
        run_state_machine_as_test(AdmissionMachine, settings=chosen)


def test_client_with_a_tiny_capacity_gives_the_results_of_one_without_limits():
    run_machine()


def fail_waiters_in_a_stall(self, *_):
    self.fail_all(lambda: holdfast.Unreachable("silence"))


@pytest.mark.release
@pytest.mark.parametrize(
    "mistake",
    [
        (gate, "OLDEST_EVERY", UNLIMITED),
        (turns, "TURN_SECONDS", UNLIMITED),
        (Admission, "note_silence", fail_waiters_in_a_stall),
        (failures, "CROWDED_KEY_DETAIL", "another text"),
    ],
    ids=["ranks starve", "turns never end", "a stall fails waiters", "a crowded key keeps places"],
)
def test_state_machine_finds_a_planted_mistake(mistake):
    with (
        mock.patch.object(*mistake),
        pytest.raises((AssertionError, TimeoutError, holdfast.Unreachable)),
    ):
        run_machine()
