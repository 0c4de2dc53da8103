"""Tests of a session's renewal task: its backoff after temporary refusals, and when it stops."""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace
from typing import Any, cast

import pytest

import holdfast
from holdfast import wire
from holdfast.locks.sessions.lease_keeper import RETRY_FRACTION, fail_over_and_back_off
from holdfast.protocol.bodies import ReleaseBody
from holdfast.stores.connection.transport import Response
from holdfast.table.rules import operator_rules
from holdfast.testing.link import FaultInjectingTransport


async def test_renewal_backs_off_after_transient_refusal(clock: Any) -> None:
    """If a node temporarily refuses a lease renewal, the client must pause before it retries.

    Otherwise all refused clients would retry at once and overload the cluster.
    """
    failed: list[str] = []
    requester = SimpleNamespace(
        clock=clock, endpoints=SimpleNamespace(fail_over_from=failed.append)
    )
    answer = Response({}, 0.0, "n1", "limit_reached")
    trying = asyncio.create_task(fail_over_and_back_off(cast("Any", requester), answer, 10.0))
    await asyncio.sleep(0)
    assert failed == ["n1"]
    clock.advance(10.0 * RETRY_FRACTION - 0.1)
    await asyncio.sleep(0)
    assert not trying.done()
    clock.advance(0.2)
    await trying


async def test_renewal_task_stops_after_the_only_lock_of_its_session_is_force_released(
    holdfast_cluster: Any,
) -> None:
    """A lock that is taken with its own `ttl` has a separate lease, which its own background task renews.

    When a renewal reveals that an operator has released that lock by force, the task must stop.
    """
    async with holdfast_cluster as cluster:
        hf, operator = cluster.connect(), cluster.connect()
        grant = await hf.lock("k", ttl=9.0).acquire()
        await operator.force_release("k", token=grant.token, reason="stuck", operator="test")
        await cluster.advance(3.5)
        assert grant.is_lost
        assert "holdfast: renew" not in {task.get_name() for task in asyncio.all_tasks()}


@pytest.mark.parametrize(
    ("forced", "released", "is_list_full"),
    [(3, 0, False), (4, 0, True), (6, 0, True), (6, 4, True), (3, 2, False)],
)
async def test_every_forced_holder_is_told_although_the_list_is_limited(
    holdfast_cluster: Any,
    monkeypatch: pytest.MonkeyPatch,
    forced: int,
    released: int,
    is_list_full: bool,
) -> None:
    """The list has room for four tokens, and a release takes its token off it. Other locks stay held until their lease ends."""
    for module in (wire, operator_rules):
        monkeypatch.setattr(module, "REPORTED_FORCED_TOKENS_MAX", 4)
    async with holdfast_cluster as cluster:
        hf, operator = cluster.connect(ttl=9.0), cluster.connect()
        bystander = await hf.lock("bystander").acquire()
        for _ in range(1 if is_list_full else 2):  # forces of different renewals do not add up
            locks = [hf.lock(f"shards/{number}") for number in range(forced)]
            grants = [await each.acquire() for each in locks]
            for grant in grants:
                await operator.force_release(grant.key, reason="rebalance", operator="test")
            for lock in locks[forced - released :]:
                with contextlib.suppress(holdfast.LockLost):
                    await lock.release()
            await cluster.advance(3.5)
            assert all(each.is_lost for each in grants)
        assert bystander.is_lost == is_list_full
        assert await operator.is_locked("bystander")
        await cluster.advance(10.0)
        assert await operator.is_locked("bystander") != is_list_full
        async with hf.lock("shards/0") as grant:
            assert not grant.is_lost


@pytest.mark.parametrize("are_forced", [False, True])
async def test_releases_in_transit_fill_the_list_only_if_their_holds_were_forced(
    holdfast_cluster: Any, monkeypatch: pytest.MonkeyPatch, are_forced: bool
) -> None:
    """The list has room for four tokens. A renewal lists one, while the responses to three releases are on their way."""
    for module in (wire, operator_rules):
        monkeypatch.setattr(module, "REPORTED_FORCED_TOKENS_MAX", 4)
    send_once, may_arrive = FaultInjectingTransport.send_once, asyncio.Event()

    async def delay_releases(transport: Any, endpoint: str, request: Any, **options: Any) -> Any:
        response = await send_once(transport, endpoint, request, **options)
        if isinstance(request, ReleaseBody):
            await may_arrive.wait()
        return response

    monkeypatch.setattr(FaultInjectingTransport, "send_once", delay_releases)
    async with holdfast_cluster as cluster:
        hf, operator = cluster.connect(ttl=9.0), cluster.connect()
        bystander = await hf.lock("bystander").acquire()
        locks = [hf.lock(f"shards/{number}") for number in range(4)]
        grants = [await each.acquire() for each in locks]
        for grant in grants if are_forced else grants[:1]:
            await operator.force_release(grant.key, reason="rebalance", operator="test")
        releases = asyncio.gather(*(each.release() for each in locks[1:]), return_exceptions=True)
        await cluster.advance(3.5)
        may_arrive.set()
        assert grants[0].is_lost
        await releases
        await cluster.advance(3.5)
        assert bystander.is_lost == are_forced
