"""Tests on a virtual clock that an outage of under 5 s does not bring a command's lease to the point of SIGTERM."""

from __future__ import annotations

import asyncio

import pytest

import holdfast
from holdfast.cli.run.lock_runner import TTL_SECONDS_DEFAULT, keep_lease_fresh
from holdfast.locks.grant import hold_of
from holdfast.stores.connection.transport import NotSent
from holdfast.testing import link


@pytest.fixture(params=["black hole", "refused"])
async def cluster(request, holdfast_cluster, monkeypatch):
    async def refuse(endpoint, *_):
        raise NotSent(f"{endpoint} refused the connection")

    if request.param == "refused":
        monkeypatch.setattr(link, "simulate_timeout", refuse)
    async with holdfast_cluster as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("lease_age", "begins_after"), [(0, 0), (0, 0.49), (0, 3.32), (0, 3.49), (0.49, 0), (3.3, 0)]
)
async def test_outage_of_under_5_s_never_puts_the_lease_at_risk(cluster, lease_age, begins_after):
    client = cluster.connect(ttl=TTL_SECONDS_DEFAULT)
    async with client.lock("k") as grant:
        await cluster.advance(lease_age)
        await cluster.run(keep_lease_fresh(grant))
        await cluster.advance(begins_after)
        cluster.partition(client)
        await cluster.advance(4.99)
        cluster.heal()
        assert grant.remaining() < 5
        connect_seconds = 0.5
        await cluster.advance(grant.remaining() - TTL_SECONDS_DEFAULT / 3 - connect_seconds)
        assert grant.remaining() > 9


def count_tasks(name: str) -> int:
    return [task.get_name() for task in asyncio.all_tasks()].count(f"holdfast: {name}")


async def test_extra_renewals_do_not_pile_up_in_an_outage_and_resume_after_it(cluster):
    client = cluster.connect(ttl=TTL_SECONDS_DEFAULT)
    async with client.lock("k") as grant:
        await keep_lease_fresh(grant)
        cluster.partition(client)
        for _ in range(9):
            await cluster.advance(0.5)
            assert count_tasks("extra renewal") <= 1
        cluster.heal()
        await cluster.advance(1)
        for _ in range(9):
            await cluster.advance(0.5)
            assert grant.remaining() > 9


async def test_extra_renewals_replace_the_regular_ones(holdfast_cluster):
    async with holdfast_cluster as cluster, cluster.connect(ttl=10).lock("k") as grant:
        await keep_lease_fresh(grant)
        await cluster.advance(3.1)
        remaining = grant.remaining()
        await cluster.advance(0.3)
        assert grant.remaining() == pytest.approx(remaining - 0.3)


async def test_late_answer_of_a_stalled_store_renews_the_lease(holdfast_cluster, monkeypatch):
    async with holdfast_cluster as cluster, cluster.connect(ttl=10).lock("k") as grant:
        requester = hold_of(grant).session.requester
        send = type(requester).send_and_retry

        async def send_slowly(self, request, **limits):
            await self.clock.sleep_until(self.clock.now() + 2.5)
            if limits.get("try_seconds", 0) < 2.5:
                raise holdfast.HoldfastError("the try has timed out")
            return await send(self, request, **limits)

        await keep_lease_fresh(grant)
        with monkeypatch.context() as patches:
            patches.setattr(type(requester), "send_and_retry", send_slowly)
            await cluster.advance(6.5)
        assert grant.remaining() > 6


async def test_long_lease_gets_no_extra_renewals(holdfast_cluster):
    async with holdfast_cluster as cluster, cluster.connect(ttl=30).lock("k") as grant:
        await keep_lease_fresh(grant)
        assert count_tasks("extra renewals") == 0


async def test_second_command_of_a_session_adds_no_renewals(holdfast_cluster):
    async with holdfast_cluster as cluster, cluster.connect(ttl=20).lock("k") as grant:
        await keep_lease_fresh(grant)
        await keep_lease_fresh(grant)
        assert count_tasks("extra renewals") == 1
