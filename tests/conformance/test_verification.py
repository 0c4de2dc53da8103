"""Tests of verification periods and `verify=`, on every store that supports `once`.

`test_losses.py` tests the periods that a store starts by itself.
"""

from __future__ import annotations

import asyncio

import pytest

import holdfast
from holdfast.table.once.verification import PERIODS_MAX
from kit.providers import OnceProvider
from kit.waiting import until

STORES = ("memory", "sqlite", "postgres", "mysql", "mariadb", "cluster")
OPERATOR = {"operator": "on-call", "reason": "restored größe"}

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]


@pytest.fixture
async def hf(clients, key):
    """Yield an operator's client, and end the shared cluster's verification period before and after the test."""
    client = clients()
    await client.end_verification(**OPERATOR)
    yield client
    await client.end_verification(**OPERATOR)


async def test_verify_looks_before_a_first_attempt_only_in_a_period_unless_it_is_always(
    site, hf, style, key
):
    provider = OnceProvider(charges=[f"{key}/lost", f"{key}/renamed"])
    verifying = site.once(style, provider.charge, recover=provider.find, verify=True)
    always = site.once(style, provider.charge, recover=provider.find, verify="always")
    assert (await verifying(f"{key}/before"), await always(f"{key}/renamed")) == (3, 2)
    await hf.start_verification(key, **OPERATOR)
    for _ in range(2):
        results = [await verifying(f"{key}/{name}") for name in ("lost", "before", "during")]
        assert results == [1, 3, 4]
    await hf.end_verification(key, **OPERATOR)
    assert await verifying(f"{key}/after") == 5
    assert provider.searches == [f"{key}/{name}" for name in ("renamed", "lost", "during")]


async def test_function_without_verify_runs_as_before_and_warns_once_per_period(
    site, hf, key, caplog
):
    provider = OnceProvider()
    pay = site.once("async", provider.charge, recover=provider.find)
    await pay(f"{key}/before")
    for period in (1, 2):
        await hf.start_verification(key, **OPERATOR)
        await pay(f"{key}/{period}/a")
        await pay(f"{key}/{period}/b")
        assert caplog.text.count("without a lookup") == period
        await hf.end_verification(key, **OPERATOR)
    assert (len(provider.charges), provider.searches) == (5, [])


async def test_failed_lookup_leaves_no_doubt_but_a_failed_body_after_it_does(site, hf, key):
    provider = OnceProvider(search_errors=[ConnectionError()])

    def time_out(payment):
        raise TimeoutError

    await hf.start_verification(key, **OPERATOR)
    pay = site.once("async", time_out, recover=provider.find, verify=True)
    with pytest.raises(ConnectionError):
        await pay(key)
    assert (await hf.read_lock(key)).closed is None
    with pytest.raises(TimeoutError):
        await pay(key)
    assert (await site.closure(key)).by == "in_doubt"


async def test_repeated_grant_keeps_its_period_and_an_abandoned_lookup_leaves_no_doubt(
    hf, raw, key
):
    """A client disconnects with two unfinished `once` attempts, and only one of them may be recorded as possibly done.

    The other was granted in a verification period (a time after a possible data loss), in which a handler first only asks
    the payment provider. A retried acquire must report the period of its original grant, even if that has since changed.
    """
    session, attempt = await raw.session(), {"digest": "d", "recover": True, "verify": True}

    async def read_period(name, request_id):
        response = await raw.acquire(
            session, f"{key}/{name}", request_id=request_id, attempt=attempt
        )
        assert response.status == 200, response
        return response.body.get("verification")

    assert await read_period("outside", 1) is None
    await hf.start_verification(key, **OPERATOR)
    period = await read_period("inside", 2)
    assert (await read_period("outside", 1), period > 0) == (None, True)
    await hf.end_verification(key, **OPERATOR)
    assert await read_period("inside", 2) == period
    await raw.call("/sessions/close", session=session)
    assert [each.key for each in (await hf.closures(key)).closed] == [f"{key}/outside"]


async def test_longest_prefix_decides_and_a_period_ends_by_itself(site, hf, key):
    provider = OnceProvider()
    pay = site.once("async", provider.charge, recover=provider.find, verify=True)
    await hf.start_verification(f"{key}/eu", **OPERATOR)
    await hf.start_verification(f"{key}/eu", duration=1, **OPERATOR)
    await hf.end_verification(f"{key}/eu/checked", **OPERATOR)
    running, exempt = await hf.verification_periods()
    assert (running.cause, running.reason, running.operator) == (
        "operator",
        OPERATOR["reason"],
        "on-call",
    )
    assert running.remaining == pytest.approx(30 * holdfast.DAY, abs=120)
    assert (exempt.prefix, exempt.remaining) == (f"{key}/eu/checked", 0)
    for name in ("eu/1", "eu/checked/1", "us/1"):
        await pay(f"{key}/{name}")
    await hf.end_verification(key, after=0.02, **OPERATOR)
    await until(hf.verification_periods, lambda periods: not periods)
    await pay(f"{key}/eu/2")
    assert provider.searches == [f"{key}/eu/1"]


async def test_concurrent_periods_are_all_kept_up_to_their_limit(hf, key):
    prefixes = [f"{key}/{number:03}" for number in range(PERIODS_MAX)]
    for start in range(0, PERIODS_MAX, 10):
        await asyncio.gather(
            *(hf.start_verification(each, **OPERATOR) for each in prefixes[start : start + 10])
        )
    with pytest.raises(holdfast.LimitReached):
        await hf.start_verification(f"{key}/more", **OPERATOR)
    assert [each.prefix for each in await hf.verification_periods()] == prefixes
