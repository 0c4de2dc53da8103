"""Tests of checkpoints, done records and force releases in the client."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from aiohttp import web

import holdfast
from holdfast.errors import LossCode
from kit.waiting import until

RENEW, RELEASE = "sessions/renew", "locks/release"
COMPLETE, CHECKPOINT = "locks/complete", "locks/checkpoint"


def answers(step: Any, body: dict[str, Any], **more: Any) -> Any:
    return step(raw=web.json_response(body), **more)


def not_held(step: Any, ended: str) -> Any:
    return step(refuse="not_held", extra={"ended": ended})


async def test_saving_progress_sends_the_lock_token_and_is_retried_as_the_same_request(
    kit: Any, step: Any
) -> None:
    kit.cluster.script(
        CHECKPOINT,
        step(refuse="unknown_outcome"),
        answers(step, {"written": True}),
    )
    async with kit.client().lock("k") as grant:
        await grant.checkpoint("psp_called")
        first, second = kit.cluster.calls(CHECKPOINT)
        assert first.body == second.body
        assert (first.body["token"], first.body["value"]) == (grant.token, "psp_called")
        assert first.body["number"] == 1
        kit.cluster.script(CHECKPOINT, answers(step, {"written": True}))
        await grant.checkpoint("psp_answered")
        assert kit.cluster.calls(CHECKPOINT)[-1].body["number"] == 2


async def test_next_holder_receives_the_progress_saved_by_the_previous_holder(
    kit: Any, step: Any
) -> None:
    note = {"token": 7, "value": "psp_called"}
    client = kit.client()
    kit.cluster.script("locks/acquire", step(extra={"checkpoint": note}))
    async with client.lock("k") as grant:
        assert grant.previous_checkpoint == holdfast.Checkpoint(7, "psp_called")
        assert grant.checkpoint_of("k") == holdfast.Checkpoint(7, "psp_called")
    kit.cluster.script("locks/acquire", step(extra={"checkpoint": {"a": None, "b": note}}))
    async with client.lock(["a", "b"]) as grant:
        assert grant.checkpoint_of("a") is None
        assert grant.previous_checkpoint == holdfast.Checkpoint(7, "psp_called")
        with pytest.raises(KeyError):
            grant.checkpoint_of("c")


async def test_with_block_sends_no_release_after_grant_complete_has_ended_the_lock(
    kit: Any, step: Any
) -> None:
    kit.cluster.script(COMPLETE, answers(step, {"completed": True, "remaining_ms": 60_000}))
    client = kit.client()
    async with client.lock("k") as grant:
        await grant.complete("psp-77", retain=60)
        assert grant.remaining() == 0.0
        assert not grant.is_lost
    body = kit.cluster.calls(COMPLETE)[0].body
    assert (body["token"], body["result"], body["retain_ms"]) == (grant.token, "psp-77", 60_000)
    assert kit.cluster.calls(RELEASE) == []
    kit.cluster.give("k")
    async with client.lock("k"):
        pass


async def test_lock_stays_held_when_the_cluster_refuses_grant_complete(kit: Any, step: Any) -> None:
    kit.cluster.script(COMPLETE, step(refuse="limit_reached", extra={"limit": "done_max"}))
    async with kit.client().lock("k") as grant:
        with pytest.raises(holdfast.LimitReached):
            await grant.complete("psp-77", retain=60)
        assert grant.remaining() > 0
    assert len(kit.cluster.calls(RELEASE)) == 1


async def test_grant_complete_call_can_be_retried_after_unknown_outcome(
    kit: Any, step: Any
) -> None:
    client = kit.client(timeout=1.0)
    async with client.lock("k") as grant:
        kit.cluster.script(COMPLETE, *[step(refuse="unknown_outcome")] * 500)
        asking = asyncio.create_task(grant.complete("psp-77", retain=60))
        await kit.drive(asking.done)
        with pytest.raises(holdfast.UnknownOutcome):
            await asking
        assert grant.remaining() > 0
        kit.cluster._steps[COMPLETE].clear()
        kit.cluster.script(COMPLETE, answers(step, {"completed": True, "remaining_ms": 1}))
        await grant.complete("psp-77", retain=60)


@pytest.mark.parametrize("call", [CHECKPOINT, COMPLETE])
async def test_not_held_response_marks_lock_lost_immediately(
    kit: Any, step: Any, call: str
) -> None:
    kit.cluster.script(call, not_held(step, "expired"))
    with pytest.raises(holdfast.LockLost) as lost:  # noqa: PT012 - raised when the block is left
        async with kit.client().lock("k") as grant:
            if call == CHECKPOINT:
                await grant.checkpoint("late")
            else:
                await grant.complete("late", retain=60)
    assert lost.value.code == LossCode.SESSION_ENDED


async def test_invalid_progress_value_or_result_is_refused_before_any_request(kit: Any) -> None:
    async with kit.client().lock("k") as grant:
        with pytest.raises(TypeError):
            await grant.complete(b"bytes", retain=60)
        with pytest.raises(TypeError):
            await grant.checkpoint(77)
        for retain in (0.5, 31 * 24 * 3600.0, float("nan")):
            with pytest.raises(ValueError, match="retain"):
                await grant.complete("x", retain=retain)
        assert grant.remaining() > 0
    assert kit.cluster.calls(COMPLETE) == kit.cluster.calls(CHECKPOINT) == []


async def test_holder_learns_of_force_release_at_next_renewal_and_gets_lock_lost(
    kit: Any, step: Any
) -> None:
    """When an operator releases a lock by force, its holder must get `LockLost` after the next lease renewal.

    The client must acknowledge the loss by sending a release of its own, and must keep its other locks.
    """
    told: list[Any] = []
    client = kit.client(ttl=9.0)
    async with client.lock("other") as other:
        with pytest.raises(holdfast.LockLost) as lost:  # noqa: PT012 - raised when the block is left
            async with client.lock("k", on_lost=told.append) as grant:
                kit.cluster.script(RENEW, step(extra={"forced": [grant.token]}))
                kit.clock.advance(3.1)
                await asyncio.get_running_loop().create_future()
        assert lost.value.code == LossCode.FORCED
        assert "operator" in lost.value.reason
        await until(lambda: told == [grant])
        await until(lambda: len(kit.cluster.calls(RELEASE)) == 1)
        assert kit.cluster.calls(RELEASE)[0].body["token"] == grant.token
        assert other.remaining() > 0


@pytest.mark.parametrize("how", ["renewal", "checkpoint"])
async def test_lock_reacquired_after_loss_is_releasable_by_key(
    kit: Any, step: Any, how: str
) -> None:
    client = kit.client(ttl=9.0)
    assert await client.acquire_lock("k")
    lost = client.grant_of("k")
    if how == "renewal":
        kit.cluster.script(RENEW, step(extra={"forced": [lost.token]}))
        kit.clock.advance(3.1)
        await until(lambda: lost.is_lost)
    else:
        kit.cluster.script(CHECKPOINT, not_held(step, "expired"))
        with pytest.raises(holdfast.LockLost):
            await lost.checkpoint("late")
    assert client.grant_of("k") is None
    assert await client.release_lock("k") is False
    kit.cluster.give("k")
    assert await client.acquire_lock("k")
    grant = client.grant_of("k")
    assert grant.token > lost.token
    assert await client.release_lock("k") is True
    assert not kit.cluster.holds


async def test_client_sends_release_when_renewal_reports_an_unknown_force_released_token(
    kit: Any, step: Any
) -> None:
    """If a renewal response says that an operator has force-released a lock, the client must answer with a release.

    It must do so even for a lock that it does not know, or the cluster would repeat the notice in every renewal response.
    """
    client = kit.client(ttl=9.0)
    async with client.lock("k"):
        kit.cluster.script(RENEW, step(extra={"forced": [999]}))
        kit.clock.advance(3.1)
        await until(lambda: len(kit.cluster.calls(RELEASE)) == 1)
        assert kit.cluster.calls(RELEASE)[0].body["token"] == 999


async def test_grant_force_released_while_in_flight_is_lost(kit: Any, step: Any) -> None:
    """A client may hear that an operator has force-released a lock before the response that grants the lock arrives.

    The client must not acknowledge that notice yet. The cluster would then stop repeating it, and the client would
    believe forever that it holds the lock.
    """
    client = kit.client(ttl=3.0)
    async with client.lock("warm"):
        gate = kit.cluster.gate()
        kit.cluster.script("locks/acquire", step(gate=gate))
        asking = asyncio.create_task(client.acquire_lock("k"))
        await until(lambda: "k" in kit.cluster.holds)
        token = kit.cluster.give("k")

        def forced() -> dict[str, Any]:
            return {} if kit.cluster.calls(RELEASE) else {"forced": [token]}

        kit.cluster.script(RENEW, step(extra=forced()))
        kit.clock.advance(1.1)
        await until(lambda: len(kit.cluster.calls(RENEW)) == 1)
        for _ in range(30):
            await asyncio.sleep(0)
        gate.set()
        assert await asking
        grant = client.grant_of("k")
        kit.cluster.script(RENEW, step(extra=forced()))
        kit.clock.advance(1.1)
        await until(lambda: len(kit.cluster.calls(RENEW)) == 2)
        await until(lambda: grant.is_lost)
        assert grant.lost_code == LossCode.FORCED
        await until(lambda: len(kit.cluster.calls(RELEASE)) == 1)


def test_sync_client_can_save_progress_and_store_a_result(threaded_cluster: Any, step: Any) -> None:
    cluster = threaded_cluster
    cluster.script(CHECKPOINT, answers(step, {"written": True}))
    cluster.script(COMPLETE, answers(step, {"completed": True, "remaining_ms": 1}))
    with holdfast.connect_sync(cluster.urls) as client, client.lock("k") as grant:
        grant.checkpoint("psp_called")
        grant.complete("psp-77", retain=60)
        assert not grant.is_lost
    assert cluster.calls(RELEASE) == []
    assert cluster.calls("locks/acquire")[0].body["context"] == "thread 1"


async def test_retried_force_release_sends_the_same_token_as_the_first_attempt(
    kit: Any, step: Any
) -> None:
    """`force_release` must look up the current holder's token once, and name that token in every attempt.

    Otherwise a retry after a lost response could take the lock away from the next holder.
    """
    token = kit.cluster.take("k")
    kit.cluster.script(
        "locks/force-release",
        step(refuse="unknown_outcome"),
        answers(step, {"released": [token], "floor": 9}),
    )
    client = kit.client()
    forced = await client.force_release("k", reason="hung", operator="olga")
    assert forced == holdfast.Forced((token,), 9)
    bodies = [each.body for each in kit.cluster.calls("locks/force-release")]
    assert bodies[0] == bodies[1]
    assert bodies[0] == {"key": "k", "token": token, "reason": "hung", "operator": "olga"}
    with pytest.raises(holdfast.Refused) as refused:
        await client.force_release("free", reason="hung", operator="olga")
    assert refused.value.code == "not_held"


def semaphore_of(*tokens: int) -> dict[str, Any]:
    holder = {"session_ref": "r", "owner": None, "remaining_ms": 1500, "mode": "shared", "limit": 3}
    holders = [{"token": token, **holder} for token in tokens]
    return {"key": "k", "holders": holders, "waiters": [], "queue_length": 0}


async def test_force_release_of_semaphore_skips_holders_that_already_released(
    kit: Any, step: Any
) -> None:
    force = {"reason": "hung", "operator": "olga"}
    client = kit.client()
    for released in ([17], [18], []):
        kit.cluster.script("locks/read", answers(step, semaphore_of(17, 18)))
        for token in (17, 18):
            forced = answers(step, {"released": [token], "floor": token + 10})
            gone = not_held(step, "released")
            kit.cluster.script("locks/force-release", forced if token in released else gone)
        if released:
            done = await client.force_release("k", **force)
            assert done == holdfast.Forced(tuple(released), released[0] + 10)
    with pytest.raises(holdfast.Refused) as refused:
        await client.force_release("k", **force)
    assert refused.value.code == "not_held"


async def test_partial_force_release_of_semaphore_raises_unknown_outcome(
    kit: Any, step: Any
) -> None:
    """If `force_release` evicts one holder of a semaphore and is refused for the next, it must raise `UnknownOutcome`.

    Reporting a plain refusal would wrongly tell the operator that no holder was evicted.
    """
    kit.cluster.script("locks/read", answers(step, semaphore_of(17, 18)))
    kit.cluster.script(
        "locks/force-release",
        answers(step, {"released": [17], "floor": 27}),
        step(refuse="unauthenticated"),
    )
    with pytest.raises(holdfast.UnknownOutcome, match="17"):
        await kit.client().force_release("k", reason="hung", operator="olga")


async def test_force_release_removes_all_holders_of_a_large_semaphore(
    holdfast_cluster: Any,
) -> None:
    """`force_release` must evict all 130 holders of a semaphore, although the cluster lists at most 100 at a time."""
    hf, admin = holdfast_cluster.connect(), holdfast_cluster.connect()
    grants = [await hf.semaphore("s", 130).acquire() for _ in range(130)]
    forced = await admin.force_release("s", reason="drill", operator="me")
    assert sorted(forced.tokens) == sorted(each.token for each in grants)
    assert (await admin.read_lock("s")).holders == ()
    assert forced.floor > max(forced.tokens)


async def test_force_release_of_semaphore_spares_the_waiter_that_it_lets_in(
    holdfast_cluster: Any,
) -> None:
    hf, admin = holdfast_cluster.connect(), holdfast_cluster.connect()
    tokens = [(await hf.semaphore("s", 2).acquire()).token for _ in range(2)]
    waiter = asyncio.create_task(holdfast_cluster.connect().semaphore("s", 2).acquire(60))
    await until(lambda: holdfast_cluster.waiting("s"))
    forced = await admin.force_release("s", reason="drill", operator="me")
    assert sorted(forced.tokens) == tokens
    assert [each.token for each in (await admin.read_lock("s")).holders] == [(await waiter).token]


@pytest.mark.parametrize(("ended", "is_lost"), [("expired", True), ("completed", False)])
async def test_release_logs_a_lost_lock_unless_the_holder_has_completed_it(
    kit, step, caplog, ended, is_lost
):
    kit.cluster.script("locks/release", not_held(step, ended))
    client = kit.client()
    assert await client.acquire_lock("k")
    await client.release_lock("k")
    assert ("lost the lock" in caplog.text) == is_lost


@pytest.mark.parametrize(("ended", "is_reported"), [("expired", True), ("completed", False)])
async def test_background_release_warns_of_an_ended_hold_unless_the_holder_has_completed_it(
    kit, step, caplog, ended, is_reported
):
    """A cancelled call does not learn that its result was stored, so it releases a hold that the result has ended."""
    unanswered = step(gate=kit.cluster.gate(), acts=False, refuse="not_held")
    kit.cluster.script(RELEASE, unanswered, not_held(step, ended))
    client = kit.client()
    assert await client.acquire_lock("k")
    releasing = asyncio.create_task(client.release_lock("k"))
    await until(lambda: kit.cluster.calls(RELEASE))
    releasing.cancel()
    await asyncio.wait([releasing])
    assert len(kit.cluster.calls(RELEASE)) == 2
    assert ("was refused" in caplog.text) == is_reported
