"""Tests of lease renewal, at-risk warnings and the loss of a lock."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import holdfast
from kit.waiting import until

RENEW = "sessions/renew"


def renewals(kit: Any) -> int:
    return len(kit.cluster.calls(RENEW))


async def turns(count: int = 30) -> None:
    """Yield to the event loop `count` times, so that all ready tasks run."""
    for _ in range(count):
        await asyncio.sleep(0)


async def test_one_renewal_extends_all_locks_of_session(kit: Any) -> None:
    client = kit.client(ttl=9.0)
    async with client.lock("a") as first, client.lock("b") as second:
        kit.clock.advance(2.9)
        await turns()
        assert renewals(kit) == 0
        kit.clock.advance(0.2)
        await until(lambda: first.remaining() > 8.8)
        assert second.remaining() == first.remaining()
        assert renewals(kit) == 1


async def test_deadline_counts_from_renewal_send_time(kit: Any, step: Any) -> None:
    client = kit.client(ttl=9.0)
    async with client.lock("k") as grant:
        gate = kit.cluster.gate()
        kit.cluster.script(RENEW, step(gate=gate))
        kit.clock.advance(3.1)
        await until(lambda: renewals(kit) == 1)
        kit.clock.advance(1.0)
        gate.set()
        await until(lambda: grant.remaining() > 5.0)
        assert grant.remaining() == pytest.approx(9.0 * 0.99 - 0.01 - 1.0)


async def test_unanswered_renewal_is_resent_to_another_node(kit: Any, step: Any) -> None:
    client = kit.client(ttl=9.0)
    async with client.lock("k") as grant:
        kit.cluster.script(RENEW, step(acts=False, gate=kit.cluster.gate(), loses_reply=True))
        kit.clock.advance(3.1)
        await until(lambda: renewals(kit) == 1)
        kit.clock.advance(1.5)
        await until(lambda: grant.remaining() > 8.8)
        first, second = kit.cluster.calls(RENEW)
        assert first.node != second.node


async def test_refused_renewal_is_retried_at_another_node(kit: Any, step: Any) -> None:
    """If one node rejects the credential on a lease renewal, the client must try another node and keep its lock.

    That one node may just have an outdated list of credentials.
    """
    client = kit.client(ttl=9.0)
    async with client.lock("k") as grant:
        node = kit.cluster.calls("locks/acquire")[0].node
        kit.cluster.script(RENEW, *[step(refuse="unauthenticated", node=node)] * 1000)
        await kit.drive(lambda: grant.is_lost or renewals(kit) == 4)
        assert not grant.is_lost
        assert grant.remaining() > 5.0
        assert [each.node for each in kit.cluster.calls(RENEW)].count(node) == 1


async def fail_renewals(kit: Any, step: Any, until_done: Any) -> None:
    kit.cluster.script(RENEW, *[step(refuse="no_leader")] * 1000)
    await kit.drive(until_done, by=0.05)


async def test_at_risk_warning_precedes_lock_loss(kit: Any, step: Any) -> None:
    told: list[tuple[str, float]] = []
    client = kit.client(
        ttl=9.0,
        hooks=holdfast.locks.grant.Hooks(
            on_at_risk=(lambda grant, left: told.append(("risk", left)),),
            on_lost=(lambda grant: told.append(("lost", grant.remaining())),),
        ),
    )
    endings: list[str] = []
    raised: list[holdfast.LockLost] = []

    async def work() -> None:
        try:
            async with client.lock("k"):
                try:
                    await asyncio.Event().wait()
                except asyncio.CancelledError:
                    endings.append("cancelled")
                    raise
        except holdfast.LockLost as lost:
            raised.append(lost)
            endings.append("lost")

    working = asyncio.create_task(work())
    await turns()
    await fail_renewals(kit, step, working.done)
    await working
    assert endings == ["cancelled", "lost"]
    assert (raised[0].token, raised[0].keys) == (1, ("k",))
    assert "lease ran out" in raised[0].reason
    assert [each[0] for each in told] == ["risk", "lost"]
    assert 2.5 < told[0][1] <= 3.0
    assert told[1][1] == 0.0
    assert working.cancelling() == 0


async def test_timely_renewal_clears_at_risk_state(kit: Any, step: Any) -> None:
    told: list[float] = []
    client = kit.client(ttl=9.0)
    async with client.lock("k", on_at_risk=lambda _, left: told.append(left)) as grant:
        await fail_renewals(kit, step, lambda: told)
        kit.cluster._steps.clear()
        await kit.drive(lambda: not (grant.remaining() < 8.0), by=0.05)
        await fail_renewals(kit, step, lambda: len(told) == 2)
        kit.cluster._steps.clear()
        await kit.drive(lambda: not (grant.remaining() < 8.0), by=0.05)


async def test_session_ended_by_cluster_loses_lock_immediately(kit: Any) -> None:
    told = asyncio.Event()

    async def on_lost(grant: holdfast.Grant) -> None:
        assert grant.is_lost
        told.set()

    client = kit.client(ttl=9.0)
    with pytest.raises(holdfast.LockLost, match="session_expired"):  # noqa: PT012
        async with client.lock("k", on_lost=on_lost) as grant:
            kit.cluster.expire()
            kit.clock.advance(3.1)
            await asyncio.Event().wait()
    assert grant.remaining() == 0.0
    await told.wait()
    assert await client.acquire_lock("k") is True


async def test_with_block_that_finishes_normally_after_lock_loss_still_raises_lock_lost(
    kit: Any,
) -> None:
    """If a lease runs out while the code in `async with hf.lock(...)` blocks the event loop, the exit must raise.

    Code that never awaits cannot be cancelled, so `LockLost` at the end is how the caller learns of the loss.
    """
    client = kit.client(ttl=9.0)
    with pytest.raises(holdfast.LockLost):  # noqa: PT012
        async with client.lock("k") as grant:
            kit.clock._now += 20.0
            assert grant.is_lost
            assert not grant.safe_for(0.0)


@pytest.mark.parametrize("bound", [{}, {"max_hold": 30.0}])
async def test_with_block_ending_after_undetected_lease_expiry_raises_lock_lost(
    kit: Any, bound: dict[str, float]
) -> None:
    """A process is suspended until its lease has run out, then resumes and at once leaves its `async with` block.

    The client notices the loss only at that exit. It must still raise `LockLost` and call the `on_lost` callback, and it
    must not send a release.
    """
    lost: list[holdfast.Grant] = []
    with pytest.raises(holdfast.LockLost):
        async with kit.client().lock("k", on_lost=lost.append, **bound) as grant:
            kit.clock._now += 60.0
    await turns()
    assert lost == [grant]
    assert "k" in kit.cluster.holds


async def test_lock_loss_does_not_mask_exception_raised_in_the_with_block(kit: Any) -> None:
    with pytest.raises(KeyError):  # noqa: PT012
        async with kit.client().lock("k"):
            kit.clock._now += 20.0
            raise KeyError("stale")


async def test_external_cancellation_takes_precedence_over_lock_loss(kit: Any) -> None:
    client = kit.client(ttl=9.0)
    entered = asyncio.Event()

    async def work() -> None:
        async with client.lock("k"):
            entered.set()
            await asyncio.Event().wait()

    working = asyncio.create_task(work())
    await entered.wait()
    client._core.sessions._shared.end("lost for a test")
    working.cancel()
    with pytest.raises(asyncio.CancelledError):
        await working
    assert working.cancelled()


async def test_cancelling_a_task_inside_the_with_block_releases_the_lock(kit: Any) -> None:
    client = kit.client()
    entered = asyncio.Event()

    async def work() -> None:
        async with client.lock("k"):
            entered.set()
            await asyncio.Event().wait()

    working = asyncio.create_task(work())
    await entered.wait()
    working.cancel()
    with pytest.raises(asyncio.CancelledError):
        await working
    await until(lambda: not kit.cluster.holds)


async def test_asyncio_timeout_around_block_raises_timeout_error(kit: Any) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0), kit.client().lock("k"):
            await asyncio.Event().wait()


async def test_client_does_not_close_a_lost_session_that_still_holds_locks(
    kit: Any, step: Any
) -> None:
    """After its renewals have failed for too long, a client must leave its locks to expire on the cluster.

    Closing its session (its lease with the cluster) would record them as released normally, and the next holder would
    assume that the work was finished.
    """
    client = kit.client(ttl=9.0)
    assert await client.acquire_lock("k")
    grant = client.grant_of("k")
    await fail_renewals(kit, step, lambda: grant.is_lost)
    kit.cluster._steps.clear()
    await turns()
    assert await client.release_lock("k") is False
    assert await client.acquire_lock("k") is False
    assert kit.cluster.calls("sessions/close") == []
    kit.cluster.expire()
    assert await client.acquire_lock("k") is True


async def test_client_closes_a_lost_session_that_holds_no_locks(kit: Any, step: Any) -> None:
    client = kit.client(ttl=9.0)
    assert await client.acquire_lock("k")
    assert await client.release_lock("k")
    await fail_renewals(kit, step, lambda: len(client._core.sessions) == 0)
    await kit.drive(lambda: kit.cluster.calls("sessions/close"), by=0.05)


async def test_a_session_that_the_cluster_ended_is_not_renewed_any_more(kit: Any) -> None:
    client = kit.client(ttl=9.0)
    assert await client.acquire_lock("k")
    kit.cluster.expire()
    kit.clock.advance(3.1)
    await until(lambda: len(client._core.sessions) == 0)
    for _ in range(20):
        kit.clock.advance(3.0)
        await turns()
    assert renewals(kit) == 1


async def test_closing_the_client_while_a_with_block_runs_raises_lock_lost(kit: Any) -> None:
    client = kit.client()
    entered = asyncio.Event()

    async def work() -> None:
        async with client.lock("k"):
            entered.set()
            await asyncio.Event().wait()

    working = asyncio.create_task(work())
    await entered.wait()
    await client.aclose()
    with pytest.raises(holdfast.LockLost):
        await working


async def test_close_finishes_pending_release_and_keeps_the_lock_of_a_running_thread(
    kit: Any, step: Any
) -> None:
    """A client is closed while it is still trying to release one lock, and a running thread holds another.

    `aclose` normally frees all locks by ending the lease that they share. Here the thread must keep its lock, so `aclose`
    has to finish the pending release separately.
    """
    client, release = kit.client(), "locks/release"
    working = await client.lock("of the thread").acquire()
    await client.acquire_lock("k")
    silent = step(acts=False, gate=kit.cluster.gate())
    kit.cluster.script(release, silent, silent)
    releasing = asyncio.create_task(client.release_lock("k"))
    for count in (1, 2):
        await until(lambda count=count: len(kit.cluster.calls(release)) == count)
        releasing.cancel()
    client._core.sessions._select_holds_to_keep = lambda _: [working._hold]
    await client.aclose()
    assert list(kit.cluster.holds) == ["of the thread"]


async def test_failing_callback_does_not_prevent_lock_lost(
    kit: Any, caplog: pytest.LogCaptureFixture
) -> None:
    def on_lost(grant: holdfast.Grant) -> None:
        raise ZeroDivisionError

    client = kit.client()
    with pytest.raises(holdfast.LockLost):  # noqa: PT012
        async with client.lock("k", on_lost=on_lost):
            client._core.sessions._shared.end("for a test")
            await asyncio.Event().wait()
    await until(lambda: "callback failed" in caplog.text)


async def test_lock_object_is_reusable_but_not_nestable(kit: Any) -> None:
    lock = kit.client().lock("k")
    async with lock:
        with pytest.raises(holdfast.NotAcquired, match="caller itself"):
            async with lock:
                pytest.fail("entered twice")
    async with lock as grant:
        assert grant.token == 2


async def test_on_renewed_receives_remaining_lease_time(kit: Any) -> None:
    """After each renewal, the `on_renewed` callback must get the time that was left of the old lease.

    That is about two thirds of the lease if the renewal was on time. A callback that raises must not stop the renewals.
    """
    told: list[float] = []

    def on_renewed(seconds_left: float) -> None:
        told.append(seconds_left)
        raise ZeroDivisionError

    client = kit.client(ttl=9.0, on_renewed=on_renewed)
    async with client.lock("k"):
        await kit.drive(lambda: len(told) >= 2, by=0.005)  # a renewal takes some turns of the loop
    assert all(5.5 < left < 6.1 for left in told), told


def test_async_and_blocking_clients_accept_on_renewed() -> None:
    """The blocking client must wrap the user's `on_renewed` callback, so that it runs outside the client's event loop.

    That loop renews the locks, so a slow callback must not block it.
    """
    told: list[float] = []
    client = holdfast.connect("http://127.0.0.1:1", on_renewed=told.append)
    assert client._settings.on_renewed == told.append
    blocking = holdfast.connect_sync("http://127.0.0.1:1", on_renewed=told.append)
    assert blocking._settings.on_renewed is not None
    assert blocking._settings.on_renewed != told.append


async def test_loss_behind_a_blocked_event_loop_is_logged_once_and_names_that_cause(kit, caplog):
    caplog.set_level("WARNING", "holdfast")
    client, keys = kit.client(ttl=9.0), [f"payments/{number}" for number in range(150)]
    for key in keys:
        assert await client.acquire_lock(key)
    kit.clock.advance(15.0)  # as a blocking call does, without a turn of the loop
    assert not any([await client.release_lock(key) for key in keys])
    assert {caplog.text.count(repr(key)) for key in keys} == {1}
    assert ["the event loop was blocked" in each for each in caplog.messages] == [True, True]


async def test_loss_by_a_partition_or_an_operator_is_logged_once_with_its_cause(
    holdfast_cluster, caplog
):
    caplog.set_level("WARNING", "holdfast")
    client = holdfast_cluster.connect()
    forced = await client.lock("forced").acquire()
    await client.force_release("forced", token=forced.token, reason="stuck", operator="on call")
    await holdfast_cluster.advance(5.0)
    assert await client.acquire_lock("cut off")
    holdfast_cluster.partition(client)
    await holdfast_cluster.advance(20.0)
    by_operator, by_partition = caplog.messages
    assert "'forced' (token 1)" in by_operator
    assert by_operator.endswith("ended by an operator")
    assert "'cut off'" in by_partition
    assert "attempts failed" in by_partition
    assert "blocked" not in by_partition
