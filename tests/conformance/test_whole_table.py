"""Tests of the features that need the lock table itself, which `memory://` and a cluster run.

They cover checkpoints, results, unclean ends, operator calls, elections, events and history.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

import holdfast
from holdfast.verifying import verify

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from conformance.conftest import Raw

    Clients = Callable[..., holdfast.AsyncClient]
    QueueIs = Callable[[str, int], Awaitable[None]]
    IsFree = Callable[[str], Awaitable[None]]

pytestmark = [pytest.mark.timeout(90), pytest.mark.usefixtures("whole_table")]


async def dies_with(raw: Raw, key: str, **terms: Any) -> int:
    """Acquire `key` with the shortest possible lease, never renew it, and return the token."""
    granted = await raw.call("/locks/acquire", key=key, ttl_ms=1_000, **terms)
    assert granted.status == 200, granted
    return int(granted.body["token"])


# -- what a holder leaves behind


async def test_acquire_of_a_completed_key_gets_the_stored_result_until_an_operator_reopens_it(
    clients: Clients, key: str
) -> None:
    worker, late = clients(), clients()
    async with worker.lock(key) as grant:
        waiting = asyncio.create_task(_result_of(late, key))
        await grant.complete('{"captured": true}', retain=60)
        assert grant.remaining() == 0.0
    assert await waiting == '{"captured": true}'
    with pytest.raises(holdfast.AlreadyDone) as done:
        async with late.lock(key):
            pass
    assert done.value.result == '{"captured": true}'
    assert 50 < done.value.remaining <= 60
    closed = (await late.closures(key, by="done")).closed
    assert [(each.key, each.token, each.ended) for each in closed] == [
        (key, grant.token, "completed")
    ]
    assert await late.resolve(key, token=grant.token, reason="do it again", operator="me")
    async with late.lock(key) as again:
        assert again.previous == holdfast.Previous(grant.token, "completed")


async def _result_of(client: holdfast.AsyncClient, key: str) -> str:
    with pytest.raises(holdfast.AlreadyDone) as done:
        async with client.lock(key, wait=30.0):
            pass
    return done.value.result


@pytest.mark.slow
async def test_completed_key_can_be_locked_again_after_its_stored_result_expires(
    clients: Clients, key: str
) -> None:
    worker, late = clients(), clients()
    async with worker.lock(key) as grant:
        await grant.complete("", retain=1)
    async with late.watch(key, after=0) as watch:
        async for event in watch:
            if getattr(event, "kind", None) == "forgotten":
                break
    async with late.lock(key):
        pass


async def test_progress_saved_by_a_holder_reaches_the_next_after_a_forced_but_not_normal_release(
    clients: Clients, raw: Raw, key: str
) -> None:
    session, client = await raw.session(), clients()
    token = (await raw.acquire(session, key)).body["token"]
    for number, value in ((1, "looked up"), (3, "charged"), (2, "late")):
        note = {"session": session, "token": token, "value": value, "number": number}
        assert (await raw.call("/locks/checkpoint", **note)).status == 200
    await client.force_release(key, token=token, reason="its machine is gone", operator="me")
    async with client.lock(key, wait=30.0) as grant:
        assert grant.previous_checkpoint == holdfast.Checkpoint(token, "charged")
        await grant.checkpoint("written")
    async with client.lock(key) as grant:
        assert grant.previous_checkpoint is None


@pytest.mark.slow
async def test_refuse_policy_rejects_acquires_after_a_lease_expires_until_an_operator_resolves_it(
    clients: Clients, raw: Raw, key: str
) -> None:
    token = await dies_with(raw, key, on_unclean="refuse")
    client = clients()
    with pytest.raises(holdfast.InDoubt) as doubt:
        async with client.lock(key, wait=30.0):
            pass
    assert doubt.value.closed is not None
    assert (doubt.value.closed.token, doubt.value.closed.ended) == (token, "expired")
    assert await client.resolve(key, token=token, reason="was charged once", operator="me")
    assert not await client.resolve(key, token=token, reason="again", operator="me")
    async with client.lock(key) as grant:
        assert grant.previous == holdfast.Previous(token, "expired", resolved=True)


@pytest.mark.slow
async def test_delay_policy_postpones_the_next_grant_after_the_holders_lease_expires(
    clients: Clients, raw: Raw, key: str
) -> None:
    await dies_with(raw, key, on_unclean="delay", delay_ms=2_500)
    client = clients()
    waiting = asyncio.create_task(client.acquire_lock(key, wait=30.0))
    async with client.watch(key, after=0) as watch:
        async for event in watch:
            if getattr(event, "ended", None) == "expired":
                break
    closed = (await client.closures(key, by="delay")).closed
    assert [each.key for each in closed] == [key]
    assert not waiting.done()
    assert await waiting


@pytest.mark.slow
async def test_acquire_with_require_clean_is_refused_if_the_previous_holders_lease_expired(
    clients: Clients, raw: Raw, key: str, is_free: IsFree
) -> None:
    await dies_with(raw, key)
    await is_free(key)
    client = clients()
    with pytest.raises(holdfast.InDoubt):
        async with client.lock(key, require_clean=True):
            pass
    async with client.lock(key):
        pass


# -- an operator


@pytest.mark.slow
async def test_force_release_cancels_the_holder_and_returns_a_token_that_fences_it_out(
    clients: Clients, key: str
) -> None:
    holder, operator = clients(ttl=3.0), clients()
    with pytest.raises(holdfast.LockLost) as lost:  # noqa: PT012
        async with holder.lock(key) as grant:
            forced = await operator.force_release(key, reason="it hangs", operator="me")
            assert forced.tokens == (grant.token,)
            async with operator.lock(key) as following:
                assert grant.token < forced.floor < following.token
                assert following.previous == holdfast.Previous(grant.token, "forced", forced.floor)
            await asyncio.Event().wait()  # until the body is cancelled
    assert lost.value.code is holdfast.LossCode.FORCED
    with pytest.raises(holdfast.Refused) as refused:
        await operator.force_release(key, reason="again", operator="me")
    assert refused.value.code == "not_held"


# -- who waits for whom


async def test_acquire_that_would_deadlock_is_refused(clients: Clients, key: str) -> None:
    both_hold_one = asyncio.Barrier(2)

    async def transfer(client: holdfast.AsyncClient, source: str, target: str) -> list[str]:
        async with client.lock(source):
            await both_hold_one.wait()
            try:
                async with client.lock(target, wait=30.0):
                    return []
            except holdfast.Deadlock as deadlock:
                return sorted(step.key for step in deadlock.cycle)

    a, b = f"{key}/a", f"{key}/b"
    told = await asyncio.gather(transfer(clients(), a, b), transfer(clients(), b, a))
    assert sorted(told) == [[], [a, b]]


# -- elections, events, history


async def test_election_has_one_leader_and_hands_over_on_resign(clients: Clients, key: str) -> None:
    one, other, observer = clients(owner="one"), clients(owner="other"), clients()
    seen = observer.election(key).observe()
    assert await anext(seen) is None
    async with one.election(key).campaign() as first:
        assert await anext(seen) == holdfast.Leader("one", first.epoch)
        campaign = other.election(key).campaign()
        following = asyncio.create_task(campaign.__aenter__())
        assert await first.resign()
        second = await following
        assert second.epoch > first.epoch
        assert second.is_leader
        assert not first.is_leader
        told = await anext(seen)
        assert (told or await anext(seen)) == holdfast.Leader("other", second.epoch)
        await campaign.__aexit__(None, None, None)
    await seen.aclose()  # type: ignore[attr-defined]


async def test_watch_streams_events_in_order_and_resumes_from_revision(
    clients: Clients, key: str
) -> None:
    client, other = clients(owner="me"), clients()
    async with client.watch(f"{key}/") as watch:
        async with other.lock(f"{key}-not"), client.lock([f"{key}/a", f"{key}-too"]) as grant:
            event = await anext(watch)
            assert (event.kind, event.keys, event.token) == ("granted", (f"{key}/a",), grant.token)  # type: ignore[union-attr]
        event = await anext(watch)
        assert (event.kind, event.ended, event.owner) == ("ended", "released", "me")  # type: ignore[union-attr]
        revision = watch.revision
    async with client.lock(f"{key}/b"):
        pass
    async with other.watch(f"{key}/", after=revision) as watch:
        kinds = [(await anext(watch)).kind for _ in range(2)]  # type: ignore[union-attr]
    assert kinds == ["granted", "ended"]
    with pytest.raises(holdfast.BadRequest):
        async with other.watch(after=2**50):
            pass


async def test_key_history_is_paginated_and_the_exported_history_passes_verification(
    clients: Clients, key: str
) -> None:
    client = clients(owner="me")
    for number in range(3):
        async with client.lock([key, f"{key}/{number}"], context=f"job {number}"):
            pass
    first = await client.history_page(key, limit=4)
    rest = await client.history_page(key, after=first.next or 0)
    records = [*first.records, *rest.records]
    assert [each.kind for each in records] == ["granted", "ended"] * 3
    assert rest.next is None
    assert records[0].owner == "me"
    assert records[0].keys == (key, f"{key}/0")
    assert records[1].held is not None
    assert (await client.history_page(key, until=1.0)).records == ()
    lines = b"".join([piece async for piece in client.export_history()]).splitlines()
    assert verify(lines).last_revision >= records[-1].revision


async def test_explain_call_lists_each_waiter_with_the_holders_that_block_it(
    clients: Clients, key: str, queue_is: QueueIs
) -> None:
    holder, waiter = clients(owner="holder"), clients(owner="waiter")
    async with holder.lock(f"{key}/b") as grant:
        waiting = asyncio.create_task(waiter.acquire_lock(f"{key}/b", wait=30.0))
        await queue_is(f"{key}/b", 1)
        explained = await waiter.explain(f"{key}/b")
        [(who, blockers)] = explained.waits_for
        assert who.owner == "waiter"
        assert [(each.token, each.owner) for each in blockers] == [(grant.token, "holder")]
        assert explained.grants == 1
    assert await waiting


# -- below the client


async def test_acquire_without_session_creates_implicit_session(raw: Raw, key: str) -> None:
    granted = await raw.call("/locks/acquire", key=key, ttl_ms=60_000)
    assert granted.status == 200
    release = {"session": granted.body["session"], "token": granted.body["token"]}
    assert (await raw.call("/locks/release", **release)).status == 200


@pytest.mark.parametrize(
    ("path", "body", "field"),
    [
        ("/locks/acquire", {"key": "k"}, "session"),
        ("/locks/acquire", {"key": "k", "ttl_ms": 5_000, "limit": 2}, "limit"),
        ("/locks/acquire", {"key": "k", "ttl_ms": 5_000, "on_unclean": "delay"}, "delay_ms"),
        ("/locks/acquire", {"key": "k", "ttl_ms": "5000"}, "ttl_ms"),
        ("/locks/acquire", {"key": "k", "ttl_ms": 5_000, "nonsense": 1}, "nonsense"),
        ("/locks/complete", {"session": "s" * 20, "token": 1, "result": ""}, "retain_ms"),
        ("/locks/checkpoint", {"session": "s", "token": 1, "value": ""}, "session"),
        ("/locks/force-release", {"key": "k", "reason": " ", "operator": "me"}, "reason"),
        ("/locks/resolve", {"key": "k", "token": 0, "reason": "r", "operator": "me"}, "token"),
        ("/closed/read", {"by": "magic"}, "by"),
        ("/history/read", {"key": "k", "from_ms": 2, "to_ms": 1}, "to_ms"),
        ("/locks/explain", {"key": ""}, "key"),
    ],
)
async def test_invalid_request_field_is_named_in_400_response(
    raw: Raw, path: str, body: dict[str, Any], field: str
) -> None:
    answer = await raw.call(path, **body)
    assert (answer.status, answer.body["code"], answer.body["field"]) == (400, "bad_request", field)
