"""Tests of the time limits `max_hold` and `progress_within`, of lease deadlines, and of `grant.guard`."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest

import holdfast
from holdfast.locks.grant import guaranteed_lease_seconds, suggest_ttl
from holdfast.locks.sessions.lease import HoldTimeLimit, Lease
from holdfast.stores.connection.transport import NotSent, Response
from kit.waiting import until

RENEW = "sessions/renew"


class CutOff:
    """A fake transport on which every request fails with `NotSent`."""

    async def send_once(self, endpoint: str, request: object, *, seconds: float) -> Response:
        raise NotSent(f"{endpoint} cannot be reached")

    async def aclose(self) -> None: ...


async def turns(count: int = 30) -> None:
    """Yield to the event loop `count` times, so that all ready tasks run."""
    for _ in range(count):
        await asyncio.sleep(0)


async def test_lock_is_lost_after_max_hold_seconds_despite_successful_renewals(kit: Any) -> None:
    """A lock taken with `max_hold=10` must be reported as lost after ten seconds, even if all renewals succeed.

    The client must then neither renew nor release the lock, so that it expires as if the worker had crashed.
    """
    told: list[tuple[str, float]] = []
    client = kit.client(ttl=3.0)
    with pytest.raises(holdfast.LockLost) as lost:  # noqa: PT012
        async with client.lock(
            "k",
            max_hold=10.0,
            on_at_risk=lambda _, left: told.append(("risk", left)),
            on_lost=lambda grant: told.append(("lost", grant.remaining())),
        ) as grant:
            started = kit.clock.now()
            await kit.drive(lambda: kit.clock.now() > started + 9.9, by=0.01)
            assert len(kit.cluster.calls(RENEW)) >= 3
            assert 0.0 < grant.remaining() < 0.15
            kit.clock.advance(0.2)
            await asyncio.Event().wait()
    assert lost.value.code is holdfast.LossCode.MAX_HOLD
    assert "10 s" in str(lost.value)
    assert kit.clock.now() - started < 10.3
    await turns()
    assert [each[0] for each in told] == ["risk", "lost"]
    assert told[0][1] == pytest.approx(1.0, abs=0.1)
    renewals = len(kit.cluster.calls(RENEW))
    for _ in range(40):
        kit.clock.advance(0.2)
        await turns()
    assert len(kit.cluster.calls(RENEW)) == renewals
    assert kit.cluster.calls("sessions/close") == []
    assert "k" in kit.cluster.holds


async def test_lock_with_progress_timeout_is_lost_only_when_progress_reports_stop(kit: Any) -> None:
    client = kit.client(ttl=3.0)
    with pytest.raises(holdfast.LockLost) as lost:  # noqa: PT012
        async with client.lock("k", progress_within=4.0) as grant:
            for _ in range(5):
                at = kit.clock.now() + 3.5
                await kit.drive(lambda at=at: kit.clock.now() >= at, by=0.01)
                grant.progress()
            last = kit.clock.now()
            await kit.drive(lambda: grant.is_lost, by=0.01)
            await asyncio.Event().wait()
    assert lost.value.code is holdfast.LossCode.NO_PROGRESS
    assert kit.clock.now() - last == pytest.approx(4.0, abs=0.3)
    with pytest.raises(holdfast.LockLost):
        grant.progress()


async def test_exceeding_max_hold_on_one_lock_does_not_affect_the_clients_other_locks(
    kit: Any,
) -> None:
    client = kit.client(ttl=9.0)
    async with client.lock("fine") as fine:
        with pytest.raises(holdfast.LockLost):  # noqa: PT012
            async with client.lock("hung", max_hold=2.0):
                kit.clock.advance(2.1)
                await asyncio.Event().wait()
        assert not fine.is_lost
        assert len({each.body["session"] for each in kit.cluster.calls("locks/acquire")}) == 2


async def test_no_renewal_is_sent_after_event_loop_stalls_past_max_hold(kit: Any) -> None:
    client = kit.client(ttl=60.0)
    with pytest.raises(holdfast.LockLost):  # noqa: PT012
        async with client.lock("k", max_hold=21.0) as grant:
            kit.clock.advance(
                25.0
            )  # past the renewal that is due at 20, and past the bound, but not past the lease
            assert grant.is_lost
            assert grant.lost_code is holdfast.LossCode.MAX_HOLD
            await asyncio.Event().wait()
    await turns()
    assert kit.cluster.calls(RENEW) == []


async def test_leaving_with_block_before_max_hold_releases_the_lock(kit: Any) -> None:
    client = kit.client(ttl=9.0)
    async with client.lock("k", max_hold=5.0, progress_within=3.0):
        pass
    await until(lambda: len(kit.cluster.calls("sessions/close")) == 1)
    assert kit.cluster.holds == {}
    assert await client.acquire_lock("k", max_hold=5.0) is True
    kit.clock.advance(5.1)
    await turns()
    assert client.grant_of("k") is None
    assert await client.release_lock("k") is False


async def test_max_hold_and_progress_timeout_must_be_positive_and_finite(kit: Any) -> None:
    for name in ("max_hold", "progress_within"):
        for wrong in (0.0, -1.0, float("nan"), float("inf")):
            with pytest.raises(ValueError, match=name):
                kit.client().lock("k", **{name: wrong})


async def test_on_at_risk_is_called_for_lock_granted_while_renewals_are_failing(
    kit: Any, step: Any
) -> None:
    """The `on_at_risk` callback warns a holder that its lease is about to run out because renewals are failing.

    It must also be called for a lock that is granted when the client's renewals have already been failing for a while.
    """
    told: list[float] = []
    client = kit.client(ttl=9.0)
    assert await client.acquire_lock("first")
    session = client._core.sessions._shared
    kit.cluster.script(RENEW, *[step(refuse="no_leader")] * 1000)
    await kit.drive(lambda: session._keeper.is_at_risk, by=0.05)
    left = session.lease.remaining(kit.clock.now())
    # The grant brings no better news either.
    kit.cluster.script("locks/acquire", step(extra={"remaining_ms": 1}))
    async with client.lock("second", on_at_risk=lambda _, seconds: told.append(seconds)):
        await turns()
    assert told == [pytest.approx(left, abs=0.2)]
    kit.cluster._steps.clear()


async def test_failed_renewals_are_counted_and_named_in_loss_reason(kit: Any, step: Any) -> None:
    client = kit.client(ttl=9.0)
    with pytest.raises(holdfast.LockLost) as lost:  # noqa: PT012
        async with client.lock("k") as grant:
            assert grant.renewals_failed == 0
            kit.cluster.script(RENEW, step(refuse="no_leader"))
            await kit.drive(lambda: grant.renewals_failed == 1, by=0.05)
            await kit.drive(lambda: grant.renewals_failed == 0, by=0.05)
            kit.cluster.script(RENEW, *[step(refuse="no_leader")] * 1000)
            await kit.drive(lambda: grant.is_lost, by=0.05)
            await asyncio.Event().wait()
    assert lost.value.code is holdfast.LossCode.NOT_RENEWED
    assert "no_leader" in lost.value.reason
    assert "attempts failed" in lost.value.reason


async def test_unreachable_cluster_does_not_lose_lock_before_deadline(kit: Any, step: Any) -> None:
    client = kit.client(ttl=9.0, timeout=1.0)
    async with client.lock("k") as grant:
        real, client._requester.transport = client._requester.transport, CutOff()
        asking = asyncio.create_task(client.acquire_lock("other"))
        await kit.drive(asking.done, by=0.05)
        with pytest.raises(holdfast.Unreachable):
            await asking
        client._requester.transport = real
        assert not grant.is_lost
        assert not issubclass(holdfast.Unreachable, holdfast.LockLost)
        assert not issubclass(holdfast.LockLost, holdfast.Unreachable)


async def test_with_block_is_cancelled_before_the_cluster_expires_the_lease(
    kit: Any, step: Any
) -> None:
    """If renewals keep failing, the client must cancel the `async with` block before the cluster lets the lock expire.

    To be early enough, the client counts the lease from the time at which it sent its request, and subtracts a margin.
    """
    client = kit.client(ttl=9.0)
    sent_at = kit.clock.now()
    kit.cluster.script(RENEW, *[step(refuse="no_leader")] * 10_000)
    with pytest.raises(holdfast.LockLost):  # noqa: PT012
        async with client.lock("k"):
            while True:
                kit.clock.advance(0.01)
                await asyncio.sleep(0)
    assert sent_at + 8.8 < kit.clock.now() < sent_at + 9.0
    kit.cluster._steps.clear()


class TestGuard:
    """Tests of `grant.guard(seconds)`, which refuses to start an external call that could outlast the hold."""

    async def test_guard_raises_not_enough_time_only_if_lease_is_too_short(self, kit: Any) -> None:
        async with kit.client(ttl=9.0).lock("k") as grant:
            with grant.guard(5.0) as same:
                assert same is grant
            with pytest.raises(holdfast.NotEnoughTime) as refused, grant.guard(12.0):
                pytest.fail("started a call that cannot end in time")
            assert refused.value.needed == 12.0
            assert refused.value.remaining == pytest.approx(8.9)
            assert "8.90 s more" in str(refused.value)
            assert "ttl of" in str(refused.value)

    async def test_guard_call_raises_on_too_short_lease_even_without_with_statement(
        self, kit: Any
    ) -> None:
        async with kit.client(ttl=9.0).lock("k") as grant:
            with pytest.raises(holdfast.NotEnoughTime):
                grant.guard(9.0)
            kit.clock._now += 20.0
            with pytest.raises(holdfast.NotEnoughTime):
                grant.guard(0.0)
            kit.clock._now -= 20.0
        with pytest.raises(holdfast.NotEnoughTime, match="released"):
            grant.guard(0.0)

    async def test_guard_created_earlier_raises_on_entry_if_the_lease_is_now_too_short(
        self, kit: Any
    ) -> None:
        async with kit.client(ttl=9.0).lock("k") as grant:
            guard = grant.guard(5.0)
            kit.clock._now += 5.0
            with pytest.raises(holdfast.NotEnoughTime), guard:
                pytest.fail("started too late")

    async def test_guard_exit_after_lock_loss_raises_lock_lost(self, kit: Any) -> None:
        with pytest.raises(holdfast.LockLost):  # noqa: PT012
            async with kit.client(ttl=9.0).lock("k") as grant:
                with grant.guard(1.0):
                    kit.clock._now += 20.0
                pytest.fail("went on without the lock")
        with pytest.raises(KeyError):  # noqa: PT012
            async with kit.client(ttl=9.0).lock("j") as grant:
                with grant.guard(1.0):
                    kit.clock._now += 20.0
                    raise KeyError

    async def test_guard_raises_if_the_requested_time_would_exceed_max_hold(self, kit: Any) -> None:
        async with kit.client(ttl=9.0).lock("k", max_hold=2.0) as grant:
            grant.guard(1.9)
            with pytest.raises(holdfast.NotEnoughTime):
                grant.guard(2.0)

    @pytest.mark.parametrize("ttl", [1.0, 10.0, 60.0, 3600.0])
    def test_lease_time_remaining_when_renewal_is_due_equals_the_guaranteed_minimum(
        self, ttl: float
    ) -> None:
        """While renewals succeed, a holder must always have more than 60 % of its lease left, as the documentation says.

        The test checks the worst moment, which is just before a renewal. Leases under two seconds are exempt.
        """
        lease = Lease.for_new_session(ttl, sent_at=0.0, remaining=ttl)
        assert lease.remaining(lease.renewal_due_at()) == pytest.approx(
            guaranteed_lease_seconds(ttl)
        )
        assert ttl < 2 or guaranteed_lease_seconds(ttl) > 0.6 * ttl
        assert guaranteed_lease_seconds(suggest_ttl(ttl)) >= ttl

    async def test_guard_rejects_negative_seconds(self, kit: Any) -> None:
        async with kit.client().lock("k") as grant:
            with pytest.raises(ValueError, match="seconds"):
                grant.guard(-1.0)


class TestBound:
    """Tests of the deadline arithmetic of `HoldTimeLimit`."""

    def test_reporting_progress_extends_the_lock_deadline_up_to_max_hold(self) -> None:
        bound = HoldTimeLimit(100.0, max_hold=10.0, progress_within=4.0)
        assert bound.ends_at() == 104.0
        bound.record_progress(103.0)
        assert bound.ends_at() == 107.0
        bound.record_progress(109.0)
        assert bound.ends_at() == 110.0
        assert bound.warning_due_at(ttl=30.0) == pytest.approx(110.0 - 4.0 / 3)
        assert not bound.has_exceeded_max_hold(109.9)
        assert bound.has_exceeded_max_hold(110.0)


def test_a_hung_thread_loses_its_lock(threaded_cluster: Any) -> None:
    """A thread that holds a lock and reports no progress for `progress_within` seconds must lose the lock.

    The client cannot stop a hung thread, so it stops renewing the lock and calls the `on_lost` callback.
    """
    told = threading.Event()
    with holdfast.connect_sync(threaded_cluster.urls) as hf:
        lock = hf.lock("k", progress_within=0.05, on_lost=lambda _: told.set())
        with pytest.raises(holdfast.LockLost) as lost, lock as grant:  # noqa: PT012
            assert told.wait(10)
            assert grant.remaining() == 0.0
            with pytest.raises(holdfast.NotEnoughTime):
                grant.guard(0.0)
        assert lost.value.code is holdfast.LossCode.NO_PROGRESS
    assert "k" in threaded_cluster.holds  # left to expire


async def test_reprs_show_state_and_no_keys(kit: Any) -> None:
    """The `repr` of a client, a lock or a grant must show neither lock keys nor node addresses.

    Keys may be personal data, and addresses may contain credentials.
    """
    client = kit.client()
    lock = client.lock("1234collectPayment")
    shown = [repr(client), repr(lock)]
    async with lock as grant:
        shown += [repr(client), repr(lock), repr(grant), repr(grant.guard(1.0)), str(grant)]
        kit.clock._now += 60.0
        shown.append(repr(grant))
        assert "lost" in shown[-1]
        kit.clock._now -= 60.0
    await client.aclose()
    shown.append(repr(client))
    blocking = holdfast.connect_sync("http://user:secret@127.0.0.1:1")
    shown += [repr(blocking), repr(blocking.lock("1234collectPayment"))]
    blocking.close()
    shown.append(repr(blocking))
    for each in shown:
        assert each.startswith("<")
        assert "collectPayment" not in each
        assert "127.0.0.1" not in each
        assert "0x" not in each
    assert "closed" in shown[-1]
