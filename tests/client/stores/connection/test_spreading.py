"""Tests of how a fleet's clients spread over the nodes: their orders, who counts as busy, and the return home."""

from __future__ import annotations

import asyncio
import random
import threading
from collections import Counter

import pytest

from holdfast.protocol import bodies
from holdfast.protocol.requests import RenewBody
from holdfast.stores.connection import activity, rebalancing
from holdfast.stores.connection.activity import Activity
from holdfast.stores.connection.endpoints import Endpoints
from holdfast.stores.connection.leader_endpoint import LeaderTracker
from holdfast.stores.connection.rebalancing import Rebalancer
from holdfast.stores.connection.requester import Requester
from holdfast.stores.connection.transport import NotSent, Response
from kit.activity import make_busy
from kit.waiting import until

NODES = ("https://a", "https://b", "https://c", "https://d", "https://e")
RENEWAL_SECONDS = 10 / 3


def build_fleet(nodes, size=3_000):
    draw = random.Random(1).random  # noqa: S311 - seeded
    return [Endpoints(nodes, draw) for _ in range(size)]


def assert_even(chosen, nodes):
    counts = Counter(chosen)
    assert set(counts) == set(nodes)
    assert max(counts.values()) < 1.4 * min(counts.values()), counts


async def run_ready_tasks():
    for _ in range(5):
        await asyncio.sleep(0)


@pytest.mark.parametrize("nodes", [NODES[:3], NODES])
def test_clients_of_a_failed_node_spread_over_all_others(nodes):
    fleet = build_fleet(nodes)
    assert_even((each.current for each in fleet), nodes)
    moved = [each for each in fleet if each.current == nodes[0]]
    for each in moved:
        each.fail_over_from(nodes[0])
    assert_even((each.current for each in moved), nodes[1:])


def test_client_tries_every_node_before_any_a_second_time():
    for endpoints in build_fleet(NODES, size=50):
        tried = []
        for _ in NODES:
            tried.append(endpoints.current)
            endpoints.fail_over_from(endpoints.current)
        assert sorted(tried) == list(NODES)


def test_new_member_becomes_the_home_of_its_share_and_no_other_home_changes():
    fleet = build_fleet(NODES[:3])
    before = [each.home for each in fleet]
    for _ in range(2):  # every connection repeats the list
        for each in fleet:
            each.update_members(each.current, NODES[:4])
    assert_even((each.home for each in fleet), NODES[:4])
    assert all(each.home in (home, NODES[3]) for each, home in zip(fleet, before, strict=True))


@pytest.mark.parametrize(
    ("calls_per_second", "is_busy"), [(0.1, False), (5, False), (10, True), (1e5, True)]
)
def test_client_is_busy_only_if_it_calls_often(calls_per_second, is_busy):
    counted, beginnings = Activity(), []
    counted.on_busy = lambda: beginnings.append(True)
    times = [number / calls_per_second for number in range(1_000)]
    for each in times:
        counted.record_call(each)
    assert (counted.is_busy(times[-1]), bool(beginnings)) == (is_busy, is_busy)
    assert not counted.is_busy(times[-1] + activity.WINDOW_SECONDS + activity.BUSY_MEMORY_SECONDS)


def test_occasional_bursts_of_ten_lock_cycles_do_not_make_a_client_busy():
    counted = Activity()
    for began_at in range(0, 600, 10):
        for _ in range(2 * 10):
            counted.record_call(began_at)
        assert not counted.is_busy(began_at)


@pytest.mark.parametrize(
    ("call", "is_busy"), [(RenewBody("session"), False), (bodies.ReleaseBody(1, "session"), True)]
)
async def test_calls_make_a_client_busy_and_renewals_do_not(clock, call, is_busy):
    class Answering:
        async def send_once(self, endpoint, request, *, seconds):
            return Response({}, clock.now(), endpoint)

    requester = Requester(Answering(), Endpoints(NODES, lambda: 0.0), clock, lambda: 0.0)
    for _ in range(activity.BUSY_CALLS):
        await requester.send_and_retry(call, give_up_at=clock.now() + 1)
    assert requester.endpoints.activity.is_busy(clock.now()) is is_busy


async def test_client_moves_to_the_leader_only_once_one_of_its_threads_makes_it_busy(clock):
    tried = []

    async def try_leader(endpoint):
        tried.append(endpoint)
        return True

    endpoints = Endpoints(NODES, lambda: 0.0)
    tracker = LeaderTracker(clock, try_leader, lambda _: None)
    tracker.track_leader(endpoints)
    tracker.set_leader(NODES[1])
    await run_ready_tasks()
    assert tried == []
    caller = threading.Thread(target=make_busy, args=[endpoints])
    caller.start()
    caller.join()
    await until(lambda: endpoints.current == NODES[1])
    await tracker.aclose()


class Fleet:
    """Quiet clients that renew at their nodes, and record the times at which they connect to their homes."""

    def __init__(self, clock, clients):
        self.clock = clock
        self.clients = clients
        self.down, self.leaderless = set(), set()
        self.tried_at = []
        for each in clients:
            Rebalancer(clock, self.try_home, lambda _: None).rebalance(each)

    async def try_home(self, endpoint):
        self.tried_at.append(self.clock.now())
        if endpoint in self.down:
            raise NotSent(endpoint)
        return endpoint not in self.leaderless

    async def run(self, seconds):
        for _ in range(round(seconds / RENEWAL_SECONDS)):
            self.clock.advance(RENEWAL_SECONDS)
            for each in self.clients:
                while each.current in self.down:
                    each.fail_over_from(each.current)
                each.record_success()
            await run_ready_tasks()


async def test_fleet_spreads_out_slowly_after_a_rolling_restart(clock):
    nodes = NODES[:3]
    fleet = Fleet(clock, build_fleet(nodes, size=900))
    for node in nodes:
        fleet.down = {node}
        await fleet.run(RENEWAL_SECONDS)
    assert nodes[2] not in {each.current for each in fleet.clients}
    fleet.down = set()
    await fleet.run(rebalancing.RETURN_SECONDS_MAX + RENEWAL_SECONDS)
    assert_even((each.current for each in fleet.clients), nodes)
    assert max(Counter(fleet.tried_at).values()) < len(fleet.clients) / 10
    fleet.tried_at.clear()
    await fleet.run(600)
    assert fleet.tried_at == []


@pytest.mark.parametrize("fault", ["down", "leaderless"])
async def test_client_stays_away_until_its_home_is_healthy(clock, fault):
    client = Endpoints(NODES, lambda: 0.0)
    fleet = Fleet(clock, [client])
    client.fail_over_from(client.home)
    getattr(fleet, fault).add(client.home)
    await fleet.run(100)
    assert client.current != client.home
    assert 0 < len(fleet.tried_at) <= 100 / rebalancing.RETURN_SECONDS_MIN
    getattr(fleet, fault).clear()
    await fleet.run(rebalancing.RETURN_SECONDS_MAX)
    assert client.current == client.home


async def test_client_returns_ever_more_seldom_to_a_home_that_it_keeps_leaving(clock):
    client = Endpoints(NODES, lambda: 0.0)
    fleet = Fleet(clock, [client])
    for _ in range(150):
        client.fail_over_from(client.home)
        await fleet.run(RENEWAL_SECONDS)
    stays = [b - a for a, b in zip(fleet.tried_at, fleet.tried_at[1:], strict=False)]
    assert stays[0] < stays[1] < stays[2] == pytest.approx(stays[-1], abs=1.1 * RENEWAL_SECONDS)


async def test_client_does_not_return_while_busy_or_from_https_to_http(clock):
    busy = make_busy(Endpoints(NODES, lambda: 0.0))
    secured = Endpoints(("http://a", "https://b"), lambda: 0.0)
    fleet = Fleet(clock, [busy, secured])
    for each in fleet.clients:
        each.fail_over_from(each.home)
    await fleet.run(2 * rebalancing.RETURN_SECONDS_MAX)
    assert fleet.tried_at == []
