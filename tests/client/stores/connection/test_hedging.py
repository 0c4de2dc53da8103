"""Tests of request hedging and endpoint choice with slow or silent nodes, in virtual time."""

from __future__ import annotations

import asyncio
import math
from collections import Counter

import pytest

import holdfast
from holdfast.locks.sessions.lease import RENEW_FRACTION, RISK_FRACTION, Lease
from holdfast.locks.sessions.lease_keeper import RENEW_TRY_FRACTION, RENEW_TRY_SECONDS_MAX
from holdfast.protocol import bodies
from holdfast.protocol.requests import RenewBody, StatusBody
from holdfast.stores.connection.endpoints import Endpoints
from holdfast.stores.connection.requester import Requester
from holdfast.stores.connection.retry import REPEATS_BURST, REPEATS_PER_SECOND
from holdfast.stores.connection.transport import NoResponse, NotSent, Response
from holdfast.testing.clock import VirtualClock, VirtualTime

pytestmark = pytest.mark.slow

RENEWAL = RenewBody("a-session-of-the-test")
SILENT = math.inf


class Network:
    """A hedging transport whose endpoints respond after a latency, and a requester that uses it."""

    def __init__(self, **latencies):
        self.time = VirtualTime()
        self.clock = VirtualClock(self.time)
        self.began = self.clock.now()
        self.latencies = latencies
        self.codes = {}
        self.unconnectable = set()
        self.lock_is_free_at = 0.0
        self.sent, self.probed, self.distrusted = [], [], []
        self.open_tries = 0
        self.endpoints = Endpoints(tuple(latencies), lambda: 0.0)
        self.requester = Requester(self, self.endpoints, self.clock, lambda: 0.5, is_hedging=True)

    @property
    def elapsed(self):
        return self.clock.now() - self.began

    async def send_once(self, endpoint, request, *, seconds):
        sent_at = self.clock.now()
        self.sent.append(endpoint)
        self.open_tries += 1
        try:
            async with self.clock.timeout(seconds):
                await self.clock.sleep_until(self.began + self.lock_is_free_at)
                await self.clock.sleep_until(self.clock.now() + self.latencies[endpoint])
        except TimeoutError:
            raise (NotSent if endpoint in self.unconnectable else NoResponse)(endpoint) from None
        finally:
            self.open_tries -= 1
        return Response({}, sent_at, endpoint, self.codes.get(endpoint))

    async def probe(self, endpoint, *, seconds):
        self.probed.append(endpoint)
        latency = self.latencies[endpoint]
        await self.clock.sleep_until(self.clock.now() + min(latency, seconds))
        return latency < seconds

    def distrust_connection(self, endpoint, since):
        self.distrusted.append(endpoint)

    def renew(self, timeout=15.0):
        return self.requester.send_and_retry(RENEWAL, give_up_at=self.clock.now() + timeout)

    def wait_for_lock(self):
        return self.requester.send_waiting_acquire(
            lambda wait_ms: bodies.AcquireBody(key="k", request_id=1, wait_ms=wait_ms),
            wait_until=self.clock.now() + 60,
            give_up_at=self.clock.now() + 75,
            ended=asyncio.get_running_loop().create_future(),
        )

    async def run(self, *requests, changes=()):
        """Advance the time until the requests end, applying each `(time, endpoint, latency)` of `changes`."""
        everything, changes = asyncio.gather(*requests), list(changes)
        for _ in range(5_000):
            for _ in range(12):
                await asyncio.sleep(0)
            if everything.done():
                return everything.result()
            self.time.move_to(
                self.time.next_due(self.began + changes[0][0] if changes else math.inf)
                or self.began + changes[0][0]
            )
            while changes and self.clock.now() >= self.began + changes[0][0]:
                _, endpoint, self.latencies[endpoint] = changes.pop(0)
        raise AssertionError("the requests did not end")


async def test_fast_node_gets_no_hedged_requests():
    network = Network(a=0.01, b=0.01)
    (final,) = await network.run(network.renew())
    assert (network.sent, network.distrusted, final.may_have_acted) == (["a"], [], False)


@pytest.mark.parametrize("silent", [1, 2, 3])
async def test_each_unresponsive_node_delays_a_request_by_less_than_400_ms(silent):
    network = Network(**{name: SILENT if n < silent else 0.01 for n, name in enumerate("abcde")})
    (final,) = await network.run(network.renew())
    assert network.elapsed < 0.4 * silent
    assert final.response.endpoint == network.endpoints.current == "abcde"[silent]
    assert final.may_have_acted
    assert network.distrusted == list("abcde"[:silent])
    assert network.open_tries == 0


async def test_request_to_a_silent_sole_endpoint_is_hedged_to_that_same_endpoint():
    network = Network(proxy=SILENT)
    await network.run(network.renew(), changes=[(0.1, "proxy", 0.01)])
    assert network.elapsed < 0.4
    assert network.distrusted == ["proxy"]


@pytest.mark.parametrize("latency", [0.5, 1.0, 2.5, 4.0])
async def test_client_waits_for_uniformly_slow_cluster_and_then_sends_few_hedged_requests(latency):
    network = Network(a=latency, b=latency, c=latency)
    (final,) = await network.run(network.renew())
    assert network.elapsed == pytest.approx(latency)
    assert final.response.endpoint == network.endpoints.current == "a"
    await network.run(network.renew())
    network.sent.clear()
    for _ in range(5):
        await network.run(network.renew())
    assert len(network.sent) == (5 if latency < 3 else 10)


async def test_the_hedge_delay_recovers_after_the_cluster_was_slow():
    network = Network(a=1.0, b=1.0)
    await network.run(network.renew())
    await network.run(network.renew())
    network.latencies.update(a=SILENT, b=0.01)
    network.time.move_to(network.clock.now() + 6)
    network.began = network.clock.now()
    await network.run(network.renew())
    assert network.elapsed < 0.4


async def test_client_switches_away_from_a_slow_node_unless_it_is_the_leader():
    for leader, endpoints in (("", "aabb"), ("a", "aaaa")):
        network = Network(a=0.3, b=0.01)
        network.endpoints.leader = leader
        for _ in endpoints:
            await network.run(*release_many(network, 1))
        assert network.sent == list(endpoints)


async def test_slow_renewals_alone_do_not_make_a_client_leave_its_node():
    network = Network(a=0.3, b=0.01)
    for _ in range(4):
        await network.run(network.renew())
    assert (network.sent, network.distrusted) == (["a"] * 4, [])


def renew_lease(network, ttl, *, knows_margin=True):
    """Renew as a lease keeper does, at the time when the renewal is due."""
    lease = Lease.for_new_session(ttl, network.clock.now() - ttl * RENEW_FRACTION, ttl)
    return network.requester.send_and_retry(
        RENEWAL,
        give_up_at=math.inf,
        try_seconds=min(ttl * RENEW_TRY_FRACTION, RENEW_TRY_SECONDS_MAX),
        at_risk_at=lease.warning_due_at() if knows_margin else -math.inf,
    )


async def test_renewal_with_the_default_ttl_is_not_hedged_during_an_election():
    network = Network(a=1.0, b=1.0, c=1.0)
    await network.run(renew_lease(network, 10.0))
    assert network.sent == ["a"]


@pytest.mark.sampled("silent")
@pytest.mark.parametrize("ttl", [1.0, 2.0, 3.0, 4.0, 5.0, 10.0, 30.0, 3600.0])
@pytest.mark.parametrize("silent", [1, 2, 3])
async def test_renewal_passes_silent_nodes_before_its_lease_is_at_risk_or_as_fast_as_without_a_margin(
    ttl, silent
):
    latencies = {name: SILENT if n < silent else 0.0 for n, name in enumerate("abcdefg")}
    patient, hasty = Network(**latencies), Network(**latencies)
    await patient.run(renew_lease(patient, ttl))
    await hasty.run(renew_lease(hasty, ttl, knows_margin=False))
    until_risk = ttl * (1 - RENEW_FRACTION - RISK_FRACTION)
    assert patient.elapsed <= max(until_risk, hasty.elapsed)


async def test_fast_response_resets_raised_hedge_delay():
    network = Network(proxy=1.0)
    release = bodies.ReleaseBody(1, "session")
    await network.run(network.renew())
    await network.run(network.renew())
    network.latencies["proxy"] = 0.01
    await network.run(network.renew())
    assert network.requester.hedger.policy.delay(network.clock.now()) == 2.0
    await network.run(network.requester.send_and_retry(release, give_up_at=math.inf))
    assert network.requester.hedger.policy.delay(network.clock.now()) < 0.4


async def test_new_leader_resets_raised_hedge_delay():
    network = Network(a=1.0, b=1.0)
    network.endpoints.set_leader("a")
    await network.run(network.renew())
    await network.run(network.renew())
    network.endpoints.set_leader("a")
    assert network.requester.hedger.policy.delay(network.clock.now()) == 2.0
    network.endpoints.set_leader("b")
    assert network.requester.hedger.policy.delay(network.clock.now()) < 0.4


async def test_waiting_acquire_is_resent_through_a_proxy_even_if_liveness_checks_succeed():
    network = Network(proxy=SILENT)
    await network.run(network.wait_for_lock(), changes=[(0.1, "proxy", 0.01)])
    assert network.elapsed < 0.4
    network.sent.clear()
    network.lock_is_free_at = 30.0
    await network.run(network.wait_for_lock())
    assert len(network.sent) == 8


async def test_one_election_does_not_lengthen_the_hedge_delay():
    network = Network(a=0.6, b=0.6)
    await network.run(*(network.renew() for _ in range(10)))
    assert network.requester.hedger.policy.delay(network.clock.now()) < 0.4


async def test_slow_status_read_is_not_hedged_and_does_not_raise_the_hedge_delay():
    network = Network(a=2.0, b=2.0)
    await network.run(network.requester.send_and_retry(StatusBody(), give_up_at=math.inf))
    assert network.sent == ["a"]
    assert network.requester.hedger.policy.delay(network.clock.now()) < 0.4


async def test_a_stalled_cluster_gets_each_request_about_twice():
    network = Network(a=5.0, b=5.0, c=5.0)
    await network.run(*(network.renew() for _ in range(100)))
    assert 200 <= len(network.sent) <= 215


async def test_all_requests_switch_endpoint_once_one_finds_a_working_node():
    network = Network(a=SILENT, b=SILENT, c=0.01)
    await network.run(*(network.renew() for _ in range(100)))
    assert network.elapsed < 1.0


async def test_slow_success_is_returned_even_if_the_hedged_request_is_rate_limited_first():
    network = Network(a=0.5, b=0.01)
    network.codes["b"] = "limit_reached"
    (final,) = await network.run(network.renew())
    assert (final.response.endpoint, final.response.code) == ("a", None)


@pytest.mark.parametrize(
    ("unconnectable", "error"),
    [("ab", holdfast.Unreachable), ("a", holdfast.UnknownOutcome), ("b", holdfast.UnknownOutcome)],
)
async def test_timeout_raises_unknown_outcome_if_the_request_was_sent_to_any_node(
    unconnectable, error
):
    network = Network(a=SILENT, b=SILENT)
    network.unconnectable.update(unconnectable)
    with pytest.raises(error):
        await network.run(network.renew(timeout=2.0))
    assert network.elapsed == pytest.approx(2.0)


async def test_acquire_on_unresponsive_nodes_raises_unknown_outcome_after_wait_plus_timeout():
    network = Network(a=SILENT, b=SILENT, c=SILENT)
    with pytest.raises(holdfast.UnknownOutcome):
        await network.run(network.wait_for_lock())
    assert network.elapsed == pytest.approx(75.0)
    assert len(network.sent) < 80


async def test_waiting_acquires_share_liveness_checks_and_are_not_resent_to_a_live_node():
    network = Network(a=0.01, b=0.01, c=0.01)
    network.lock_is_free_at = 8.0
    await network.run(*(network.wait_for_lock() for _ in range(20)))
    assert Counter(network.sent) == {"a": 20}
    assert 10 <= len(network.probed) <= 14


@pytest.mark.parametrize("silent_at", [0.0, 0.5, 3.0, 3.3])
async def test_waiting_acquires_fail_over_when_their_node_stops_responding(silent_at):
    network = Network(a=0.01, b=0.01, c=0.01)
    network.lock_is_free_at = silent_at + 0.1
    waits = [network.wait_for_lock() for _ in range(20)]
    finals = await network.run(*waits, changes=[(silent_at, "a", SILENT)])
    assert {final.response.endpoint for final in finals} == {"b"}
    assert network.elapsed - silent_at < 1.0


async def test_current_members_are_tried_before_configured_addresses_that_have_left():
    network = Network(**dict.fromkeys(["x://1", "x://2", "x://3"], SILENT))
    network.latencies.update({"x://4": 0.01, "x://5": 0.01, "x://6": SILENT})
    network.endpoints.update_members("x://1", ["x://1", "x://4", "x://5", "x://6"])
    network.endpoints.update_members("x://6", ["x://4", "x://5", "x://6"])
    network.endpoints.switch_to("x://6")
    await network.run(network.renew())
    assert network.sent == ["x://6", "x://4"]


async def test_a_former_member_is_tried_when_all_members_are_silent():
    network = Network(**{"x://1": 0.01})
    network.latencies.update({"x://2": SILENT, "x://3": SILENT})
    network.endpoints.update_members("x://1", ["x://1", "x://2"])
    network.endpoints.update_members("x://2", ["x://2", "x://3"])
    network.endpoints.switch_to("x://2")
    await network.run(network.renew())
    assert network.sent == ["x://2", "x://3", "x://1"]


def release_many(network, count):
    requests = (bodies.ReleaseBody(token, "a-session-of-the-test") for token in range(count))
    give_up_at = network.clock.now() + 15
    return [network.requester.send_and_retry(each, give_up_at=give_up_at) for each in requests]


async def test_slow_cluster_gets_only_the_hedges_of_the_budget():
    network = Network(a=2.0, b=2.0, c=2.0)
    await network.run(*release_many(network, 400))
    assert 400 < len(network.sent) <= 400 + REPEATS_BURST + 2.0 * REPEATS_PER_SECOND


async def test_overloaded_cluster_gets_only_the_retries_of_the_budget_but_all_renewals():
    network = Network(a=0.01, b=0.01, c=0.01)
    network.codes = dict.fromkeys("abc", "overloaded")

    async def renew_during_the_overload():
        await network.clock.sleep_until(network.began + 2)
        before = network.clock.now()
        with pytest.raises(holdfast.Unreachable):
            await network.requester.send_and_retry(
                RENEWAL, give_up_at=before + 1, on_failure=failures.append
            )

    failures = []
    refused = asyncio.gather(*release_many(network, 200), return_exceptions=True)
    endings, _ = await network.run(refused, renew_during_the_overload())
    assert {type(each) for each in endings} == {holdfast.Unreachable}
    assert len(failures) >= 5
    assert len(network.sent) - len(failures) <= 200 + REPEATS_BURST + 15 * REPEATS_PER_SECOND


async def test_budget_does_not_delay_the_failover_of_many_requests():
    network = Network(a=SILENT, b=0.01, c=0.01)
    await network.run(*release_many(network, 400))
    assert network.elapsed < 0.6
