"""Tests of acquiring and releasing locks: the requests, their retries, and the results and errors for the caller."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import holdfast
from kit.waiting import until

pytestmark = pytest.mark.slow

ACQUIRE = "locks/acquire"


async def expired(kit: Any, key: str) -> int:
    """Let another client acquire `key` and lose it by expiry, and return the token of that hold."""
    assert await kit.client().acquire_lock(key)
    kit.cluster.expire()
    return int(kit.cluster.last_token)


async def test_grant_exposes_fencing_token_keys_previous_holder_and_remaining_time(
    kit: Any,
) -> None:
    token = await expired(kit, "1234collectPayment")
    async with kit.client().lock("1234collectPayment") as grant:
        assert (grant.token, grant.fence, grant.keys) == (2, 2, ("1234collectPayment",))
        assert grant.previous == holdfast.Previous(token, "expired")
        assert grant.remaining() == pytest.approx(9.89)
        assert grant.safe_for(9.8)
        assert not grant.safe_for(9.9)
        assert "collectPayment" not in repr(grant)
    assert grant.remaining() == 0.0
    assert not grant.is_lost
    assert kit.cluster.holds == {}


async def test_multi_key_acquire_returns_one_grant(kit: Any) -> None:
    token = await expired(kit, "order/1")
    async with kit.client().lock(["order/1", "customer/2"]) as grant:
        assert grant.keys == ("order/1", "customer/2")
        assert grant.previous_by_key == {
            "order/1": holdfast.Previous(token, "expired"),
            "customer/2": None,
        }
        assert grant.previous == holdfast.Previous(token, "expired")
    assert kit.cluster.holds == {}


async def test_lock_held_by_another_raises_not_acquired_and_with_block_does_not_run(
    kit: Any,
) -> None:
    token = kit.cluster.take("k")
    waiting = [asyncio.create_task(kit.client().acquire_lock("k", wait=60)) for _ in range(2)]
    await until(lambda: len(kit.cluster.waiters) == 2)
    with pytest.raises(holdfast.NotAcquired) as refused:
        async with kit.client().lock("k"):
            pytest.fail("the body ran without the lock")
    for each in waiting:
        each.cancel()
    assert refused.value.code == "held"
    assert refused.value.keys == ("k",)
    assert refused.value.queue_length == 2
    assert [each.token for each in refused.value.holders] == [token]


async def test_acquire_lock_and_release_lock_return_success_as_bool(kit: Any) -> None:
    first, second = kit.client(), kit.client()
    assert await first.acquire_lock("k") is True
    assert await second.acquire_lock("k") is False
    assert await first.acquire_lock("k") is False
    assert first.grant_of("k").fence == 1
    assert await second.release_lock("k") is False
    assert await first.release_lock("k") is True
    assert await first.release_lock("k") is False
    assert first.grant_of("k") is None
    assert await second.acquire_lock("k") is True


async def test_task_reacquiring_own_lock_is_refused_without_request(kit: Any) -> None:
    client = kit.client()
    async with client.lock("k"):
        asked = len(kit.cluster.seen)
        with pytest.raises(holdfast.NotAcquired):
            async with client.lock(["j", "k"], wait=60):
                pytest.fail("entered twice")
        assert await client.acquire_lock("k", wait=None) is False
        assert len(kit.cluster.seen) == asked


async def test_first_acquire_opens_one_session_for_all_locks(kit: Any) -> None:
    client = kit.client(owner="worker-3")
    await client.status()
    assert kit.cluster.sessions == {}
    assert all(await asyncio.gather(*(client.acquire_lock(f"k{n}") for n in range(20))))
    assert len(kit.cluster.calls("sessions")) == 1
    assert kit.cluster.calls("sessions")[0].body["owner"] == "worker-3"


async def test_acquires_carry_increasing_request_ids_and_acknowledge_earlier_responses(
    kit: Any,
) -> None:
    client = kit.client()
    for key in ("a", "b", "c"):
        await client.acquire_lock(key)
    bodies = [each.body for each in kit.cluster.calls(ACQUIRE)]
    assert [each["request_id"] for each in bodies] == [1, 2, 3]
    assert [each.get("settled") for each in bodies] == [None, 1, 2]


@pytest.mark.parametrize("fault", ["before", "after", "silent", "504", "proxy"])
async def test_lost_response_is_retried_with_same_request_id(
    kit: Any, step: Any, fault: str
) -> None:
    client = kit.client()
    await client.acquire_lock("warm")
    gate = kit.cluster.gate()
    if fault == "proxy":
        from aiohttp import web

        fault_step = step(raw=web.Response(status=502, text="<h1>Bad gateway</h1>"))
    else:
        fault_step = {
            "before": step(acts=False, loses_reply=True),
            "after": step(loses_reply=True),
            "silent": step(gate=gate),
            "504": step(refuse="unknown_outcome"),
        }[fault]
    kit.cluster.script(ACQUIRE, fault_step)
    asking = asyncio.create_task(client.acquire_lock("k"))
    await until(lambda: len(kit.cluster.calls(ACQUIRE)) == 2)
    if fault == "silent":
        kit.clock.advance(3.0)
    assert await asking is True
    first, second = kit.cluster.calls(ACQUIRE)[1:]
    assert first.body == second.body
    assert first.node != second.node
    assert kit.cluster.last_token == 2


@pytest.mark.parametrize("code", ["no_leader", "overloaded"])
async def test_busy_cluster_is_retried_after_backoff(kit: Any, step: Any, code: str) -> None:
    client = kit.client()
    await client.acquire_lock("warm")
    busy = step(refuse=code, extra={"retry_after_ms": 300})
    kit.cluster.script(ACQUIRE, busy, busy)
    asking = asyncio.create_task(client.acquire_lock("k"))
    for asked in (2, 3):
        await until(lambda asked=asked: len(kit.cluster.calls(ACQUIRE)) == asked)
        await until(lambda: pause_has_begun(kit))
        kit.clock.advance(0.29)
        assert not asking.done()
        kit.clock.advance(0.02)
    assert await asking is True


def pause_has_begun(kit: Any) -> bool:
    return any(0.2 < when - kit.clock.now() <= 0.3 for when, _ in kit.clock._sleepers)


async def test_connection_failure_raises_unreachable(kit: Any) -> None:
    client = kit.client(urls=["http://127.0.0.1:1"], timeout=0.01)
    with pytest.raises(holdfast.Unreachable):
        await client.acquire_lock("k")
    with pytest.raises(holdfast.Unreachable):
        await client.status()


async def test_failure_before_acquire_is_sent_raises_unreachable_not_unknown_outcome(
    kit: Any, step: Any
) -> None:
    kit.cluster.script("sessions", *[step(loses_reply=True)] * 1000)
    asking = asyncio.create_task(kit.client(timeout=5.0).acquire_lock("k"))
    await kit.drive(asking.done, by=0.1)
    with pytest.raises(holdfast.Unreachable, match="'k' was not requested"):
        await asking
    assert kit.cluster.calls(ACQUIRE) == []


async def test_timeout_error_includes_earlier_no_leader_refusal(kit: Any, step: Any) -> None:
    """If one attempt to acquire is refused for lack of a leader and the retries time out, the error must mention both.

    A bare timeout would suggest a slow network, although a node has already reported the real cause.
    """
    client = kit.client(timeout=5.0)
    await client.acquire_lock("warm")
    silent = step(acts=False, gate=kit.cluster.gate())
    kit.cluster.script(ACQUIRE, step(refuse="no_leader"), *[silent] * 100)
    asking = asyncio.create_task(client.acquire_lock("k"))
    await kit.drive(asking.done, by=0.1)
    with pytest.raises(holdfast.UnknownOutcome, match=r"did not respond .*before: .*no_leader"):
        await asking


async def test_unanswered_acquire_raises_unknown_outcome_and_is_withdrawn(
    kit: Any, step: Any
) -> None:
    """An acquire that gets no response may still have been granted, so the caller must get `UnknownOutcome`.

    The client must also cancel the request in the background, so that the lock does not stay held.
    """
    client = kit.client(timeout=5.0)
    await client.acquire_lock("warm")
    kit.cluster.script(ACQUIRE, *[step(loses_reply=True)] * 100)
    asking = asyncio.create_task(client.acquire_lock("k"))
    await kit.drive(asking.done, by=0.01)
    with pytest.raises(holdfast.UnknownOutcome, match="'k' may have been acquired"):
        await asking
    await until(lambda: "k" not in kit.cluster.holds)
    assert kit.cluster.calls("locks/cancel")[0].body["request_id"] == 2


async def test_outcome_stays_unknown_when_retry_fails_authentication(kit: Any, step: Any) -> None:
    """If an acquire gets no response and its retry fails authentication, the caller must get `UnknownOutcome`.

    The refusal of the retry says nothing about the first attempt, which may have been granted.
    """
    client = kit.client()
    await client.acquire_lock("warm")
    kit.cluster.script(ACQUIRE, step(loses_reply=True), step(refuse="unauthenticated"))
    with pytest.raises(holdfast.UnknownOutcome):
        await client.acquire_lock("k")
    await until(lambda: "k" not in kit.cluster.holds)


@pytest.mark.parametrize(
    ("code", "kind", "name", "value"),
    [
        ("bad_request", holdfast.BadRequest, "field", "key"),
        ("limit_reached", holdfast.LimitReached, "limit", "keys_held_max"),
        ("unauthenticated", holdfast.NotAllowed, "status", 401),
        ("conflict", holdfast.Refused, "code", "conflict"),
    ],
)
async def test_refusal_codes_map_to_typed_exceptions(
    kit: Any, step: Any, code: str, kind: type[Exception], name: str, value: object
) -> None:
    kit.cluster.script(ACQUIRE, step(refuse=code, extra={"field": "key", "limit": "keys_held_max"}))
    with pytest.raises(kind) as refused:
        await kit.client().acquire_lock("k")
    assert getattr(refused.value, name) == value


async def test_a_waiter_is_granted_when_the_holder_releases(kit: Any) -> None:
    kit.cluster.take("k")
    asking = asyncio.create_task(kit.client().acquire_lock("k", wait=20))
    await until(lambda: kit.cluster.waiters)
    assert kit.cluster.calls(ACQUIRE)[0].body["wait_ms"] == 20_000
    kit.cluster.give("k")
    assert await asking is True
    assert len(kit.cluster.calls(ACQUIRE)) == 1


async def test_long_wait_is_resent_with_same_id_and_keeps_queue_position(kit: Any) -> None:
    kit.cluster.take("k")
    client = kit.client(ttl=600.0)
    asking = asyncio.create_task(client.acquire_lock("k", wait=100))
    for asked in range(1, 6):
        await until(lambda asked=asked: len(kit.cluster.calls(ACQUIRE)) == asked)
        await until(lambda: kit.cluster.waiters)
        kit.clock.advance(10.0)
    await until(lambda: len(kit.cluster.calls(ACQUIRE)) == 6)
    calls = kit.cluster.calls(ACQUIRE)
    assert {each.body["request_id"] for each in calls} == {1}
    assert {each.body["wait_ms"] for each in calls} == {30_000}
    assert len({each.node for each in calls}) == 3
    assert len(kit.cluster.waiters) == 1
    kit.cluster.give("k")
    assert await asking is True


async def test_acquire_is_retried_with_new_request_id_if_node_times_out_the_wait_early(
    kit: Any,
) -> None:
    kit.cluster.take("k")
    client = kit.client()
    asking = asyncio.create_task(client.acquire_lock("k", wait=5))
    await until(lambda: kit.cluster.waiters)
    kit.clock.advance(2.0)
    kit.cluster.time_out(kit.cluster.waiters[0])
    await until(lambda: kit.cluster.waiters)
    assert [each.body["request_id"] for each in kit.cluster.calls(ACQUIRE)] == [1, 2]
    assert kit.cluster.calls(ACQUIRE)[1].body["wait_ms"] == 3000
    kit.clock.advance(3.0)
    kit.cluster.time_out(kit.cluster.waiters[0])
    assert await asking is False


async def test_retry_after_does_not_extend_wait_deadline(kit: Any, step: Any) -> None:
    client = kit.client()
    assert await client.acquire_lock("warm")
    kit.cluster.take("k")
    kit.cluster.script(ACQUIRE, step(refuse="overloaded", extra={"retry_after_ms": 5000}))
    began = kit.clock.now()
    asking = asyncio.create_task(client.acquire_lock("k", wait=2.0))
    await kit.drive(asking.done, by=0.01)
    assert await asking is False
    assert kit.clock.now() - began < 5.0


async def test_waiter_fails_over_to_another_node_with_same_request_id(kit: Any, step: Any) -> None:
    kit.cluster.take("k")
    kit.cluster.script(ACQUIRE, step(acts=False, loses_reply=True))
    asking = asyncio.create_task(kit.client().acquire_lock("k", wait=20))
    await until(lambda: kit.cluster.waiters)
    calls = kit.cluster.calls(ACQUIRE)
    assert len(calls) == 2
    assert calls[0].body == calls[1].body
    kit.cluster.give("k")
    assert await asking is True


async def test_a_cancelled_waiter_leaves_the_queue(kit: Any) -> None:
    kit.cluster.take("k")
    client = kit.client()
    asking = asyncio.create_task(client.acquire_lock("k", wait=20))
    await until(lambda: kit.cluster.waiters)
    asking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asking
    await until(lambda: not kit.cluster.waiters)
    await until(lambda: not client._core.sessions._shared.ids.unfinished)


async def test_cancelled_acquire_leaks_no_lock(kit: Any, step: Any) -> None:
    client = kit.client()
    await client.acquire_lock("warm")
    kit.cluster.script(ACQUIRE, step(gate=kit.cluster.gate()))
    asking = asyncio.create_task(client.acquire_lock("k"))
    await until(lambda: "k" in kit.cluster.holds)
    asking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asking
    await until(lambda: "k" not in kit.cluster.holds)


async def test_withdrawal_is_retried_until_acknowledged(kit: Any, step: Any) -> None:
    kit.cluster.take("k")
    client = kit.client()
    asking = asyncio.create_task(client.acquire_lock("k", wait=20))
    await until(lambda: kit.cluster.waiters)
    kit.cluster.script(
        "locks/cancel",
        step(acts=False, loses_reply=True),
        step(refuse="no_leader"),
        step(acts=False, loses_reply=True),
    )
    asking.cancel()
    await kit.drive(lambda: not (kit.cluster.waiters), by=0.05)


PASSING = ["unauthenticated", "limit_reached"]


@pytest.mark.parametrize("code", PASSING)
async def test_withdrawal_is_retried_after_transient_refusal(
    kit: Any, step: Any, code: str
) -> None:
    """When a caller abandons an acquire that was granted, the client must retry cancelling it until the cluster agrees.

    If the client gave up after a temporary refusal, it would keep renewing a lock that no caller uses.
    """
    client = kit.client()
    await client.acquire_lock("warm")
    kit.cluster.script(ACQUIRE, step(gate=kit.cluster.gate()))
    kit.cluster.script("locks/cancel", *[step(refuse=code)] * 3)
    asking = asyncio.create_task(client.acquire_lock("k"))
    await until(lambda: "k" in kit.cluster.holds)
    asking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asking
    await until(lambda: kit.cluster.calls("locks/cancel"))
    session = client._core.sessions._shared
    await kit.drive(lambda: "k" not in kit.cluster.holds or not session.ids.unfinished)
    assert "k" not in kit.cluster.holds
    await kit.drive(lambda: not session.ids.unfinished)


async def test_reacquire_succeeds_when_it_arrives_before_the_clients_own_delayed_release(
    kit: Any, step: Any
) -> None:
    client = kit.client()
    kit.cluster.script("locks/release", step(refuse="limit_reached"), step(refuse="limit_reached"))

    async def lock_twice() -> bool:
        async with client.lock("k"):
            pass
        return await client.acquire_lock("k", wait=900) and await client.release_lock("k")

    working = asyncio.create_task(lock_twice())
    await kit.drive(lambda: working.done() or len(kit.cluster.calls(ACQUIRE)) > 2, by=0.001)
    await kit.drive(working.done)
    assert await working
    assert len(kit.cluster.calls(ACQUIRE)) > 2


@pytest.mark.parametrize("ttl", [None, 5.0], ids=["shared session", "its own"])
@pytest.mark.parametrize("code", PASSING)
async def test_release_is_retried_after_transient_refusal(
    kit: Any, step: Any, code: str, ttl: float | None
) -> None:
    """If the cluster temporarily refuses a release, the client must retry it in the background.

    The client renews all its locks together, so a lock that it failed to release would otherwise stay held.
    """
    client = kit.client()
    kit.cluster.script("locks/release", *[step(refuse=code)] * 3)
    async with client.lock("k", ttl=ttl):
        pass
    assert "k" in kit.cluster.holds
    await kit.drive(lambda: "k" not in kit.cluster.holds)
    assert len(kit.cluster.calls("locks/release")) == 4


async def test_release_is_not_retried_after_not_held(kit: Any, step: Any) -> None:
    client = kit.client()
    kit.cluster.script("locks/release", step(refuse="not_held", extra={"ended": "expired"}))
    assert await client.acquire_lock("k")
    assert await client.release_lock("k") is False
    assert await client.acquire_lock("other")
    await kit.drive(lambda: len(kit.cluster.calls("sessions/renew")) == 2)
    assert len(kit.cluster.calls("locks/release")) == 1


async def test_a_cancelled_release_is_completed(kit: Any, step: Any) -> None:
    client = kit.client()
    gate = kit.cluster.gate()
    kit.cluster.script("locks/release", step(acts=False, gate=gate, refuse="no_leader"))
    assert await client.acquire_lock("k")

    releasing = asyncio.create_task(client.release_lock("k"))
    await until(lambda: kit.cluster.calls("locks/release"))
    assert "k" in kit.cluster.holds
    releasing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await releasing
    await until(lambda: "k" not in kit.cluster.holds)
    assert len(kit.cluster.calls("locks/release")) == 2


async def test_release_returns_false_instead_of_raising(kit: Any, step: Any) -> None:
    """If the cluster has no leader, `release_lock` must return False and keep trying in the background.

    It must not raise, because it is typically called in a `finally` clause.
    """
    client = kit.client(timeout=1.0)
    assert await client.acquire_lock("k")
    kit.cluster.script("locks/release", *[step(refuse="no_leader")] * 40)
    releasing = asyncio.create_task(client.release_lock("k"))
    await kit.drive(releasing.done, by=0.05)
    assert releasing.result() is False
    kit.cluster._steps.clear()
    await kit.drive(lambda: "k" not in kit.cluster.holds, by=0.05)


async def test_a_session_that_ended_while_idle_is_replaced(kit: Any) -> None:
    client = kit.client()
    assert await client.acquire_lock("a")
    assert await client.release_lock("a")
    kit.cluster.expire()
    assert await client.acquire_lock("b") is True
    assert len(kit.cluster.calls("sessions")) == 2
    assert kit.cluster.calls(ACQUIRE)[-1].body["request_id"] == 1


async def test_waiter_requeues_with_a_new_session_when_its_session_expires(kit: Any) -> None:
    kit.cluster.take("k")
    asking = asyncio.create_task(kit.client().acquire_lock("k", wait=8))
    await until(lambda: kit.cluster.waiters)
    kit.cluster.expire()
    await until(lambda: kit.cluster.waiters)
    kit.cluster.give("k")
    assert await asking is True


async def test_outcome_stays_unknown_when_session_ends_after_lost_grant(
    kit: Any, step: Any
) -> None:
    """If an acquire may have been granted, later failures must not make the client report a definite refusal.

    time 0: the cluster grants the lock, and its response is lost
    time 1: the client retries, and learns that its session (its lease with the cluster) has expired
    time 2: no node opens a new session, and the caller must get `UnknownOutcome`
    """
    client = kit.client(timeout=5.0)
    await client.acquire_lock("warm")
    kit.cluster.script(ACQUIRE, step(loses_reply=True), step(refuse="session_expired"))
    kit.cluster.script("sessions", *[step(refuse="no_leader")] * 1000)
    asking = asyncio.create_task(client.acquire_lock("k"))
    await kit.drive(asking.done, by=0.1)
    with pytest.raises(holdfast.UnknownOutcome):
        await asking


async def test_repeated_session_loss_raises_session_lost(kit: Any, step: Any) -> None:
    kit.cluster.script(ACQUIRE, *[step(refuse="session_expired")] * 10)
    asking = asyncio.create_task(kit.client().acquire_lock("k"))
    await kit.drive(asking.done, by=0.1)
    with pytest.raises(holdfast.SessionLost):
        await asking


@pytest.mark.parametrize("wait", [0, 8])
async def test_acquire_whose_openings_all_expire_raises_session_lost_after_its_wait(
    kit: Any, step: Any, wait: float
) -> None:
    kit.cluster.script("sessions", *[step(refuse="session_expired")] * 1000)
    began_at = kit.clock.now()
    asking = asyncio.create_task(kit.client().acquire_lock("k", wait=wait))
    await kit.drive(asking.done, by=0.1)
    with pytest.raises(holdfast.SessionLost):
        await asking
    assert kit.clock.now() >= began_at + wait


async def test_outage_after_an_expired_opening_is_no_unknown_outcome(kit: Any, step: Any) -> None:
    outage = [step(refuse="no_leader")] * 1000
    kit.cluster.script("sessions", step(refuse="session_expired"), *outage)
    asking = asyncio.create_task(kit.client(timeout=5.0).acquire_lock("k"))
    await kit.drive(asking.done, by=0.1)
    with pytest.raises(holdfast.Unreachable):
        await asking


async def test_grant_arriving_after_lease_deadline_is_released_and_reacquired(
    kit: Any, step: Any
) -> None:
    client = kit.client(ttl=2.0, timeout=60.0)
    await client.acquire_lock("warm")
    gate = kit.cluster.gate()
    kit.cluster.script(ACQUIRE, step(gate=gate))
    entered: list[holdfast.Grant] = []

    async def work() -> None:
        async with client.lock("k") as grant:
            entered.append(grant)

    working = asyncio.create_task(work())
    await until(lambda: "k" in kit.cluster.holds)
    late_token = kit.cluster.last_token
    kit.clock._now += 2.5  # the machine was suspended: no timer ran
    gate.set()
    await working
    assert entered[0].token > late_token
    await until(lambda: "k" not in kit.cluster.holds)


async def test_lock_with_custom_ttl_gets_a_separate_session_that_closes_on_release(
    kit: Any,
) -> None:
    client = kit.client()
    async with client.lock("k", ttl=60.0) as grant:
        assert grant.remaining() > 50
        assert list(kit.cluster.sessions.values()) == [60_000]
    await until(lambda: not kit.cluster.sessions)
    kit.cluster.take("k")
    with pytest.raises(holdfast.NotAcquired):
        async with client.lock("k", ttl=60.0):
            pytest.fail("entered")
    await until(lambda: not kit.cluster.sessions)


async def test_client_opens_new_session_when_a_long_wait_pins_too_many_cached_responses(
    kit: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One long wait for a lock must not make the cluster keep a growing number of responses for a client.

    For retries, the cluster keeps every response since the oldest unanswered request of a session (a client's lease).
    The client must therefore move new acquires to a new session, and close the old one when nothing uses it any more.
    """
    monkeypatch.setattr("holdfast.locks.acquiring.acquire_request.RETAINED_OUTCOMES_MAX", 3)
    kit.cluster.take("k")
    client = kit.client()

    async def wait_for_k() -> None:
        async with client.lock("k", wait=30):
            await until(lambda: len(kit.cluster.sessions) == 2)

    waiting = asyncio.create_task(wait_for_k())
    await until(lambda: kit.cluster.waiters)
    for number in range(6):
        assert await client.acquire_lock(f"k{number}")
    assert len(kit.cluster.sessions) == 2
    for number in range(6):
        assert await client.release_lock(f"k{number}")
    kit.cluster.give("k")
    await waiting
    await until(lambda: len(kit.cluster.sessions) == 1)


async def test_close_releases_all_locks(kit: Any) -> None:
    client = kit.client()
    assert await client.acquire_lock("a")
    assert await client.acquire_lock("b")
    await client.aclose()
    assert kit.cluster.holds == {}
    assert len(kit.cluster.calls("sessions/close")) == 1
    with pytest.raises(holdfast.ClientClosed):
        await client.acquire_lock("a")
    assert await client.release_lock("a") is False
    await client.aclose()


async def test_close_fails_pending_wait_with_client_closed(kit: Any) -> None:
    kit.cluster.take("k")
    client = kit.client()
    asking = asyncio.create_task(client.acquire_lock("k", wait=None))
    await until(lambda: kit.cluster.waiters)
    await client.aclose()
    with pytest.raises(holdfast.ClientClosed):
        await asking


async def test_status_and_lock_reads_parse_responses_with_unknown_fields(kit: Any) -> None:
    client = kit.client(urls=[*kit.cluster.urls, "http://127.0.0.1:1"])
    assert (await client.status()).nodes[0].match_index == 9
    everybody = await client.statuses()
    assert [type(each).__name__ for each in everybody.values()] == [
        *["ClusterInfo"] * 3,
        "Unreachable",
    ]
    await client.acquire_lock("a/1")
    assert [each.token for each in (await client.read_lock("a/1")).holders] == [1]
    assert (await client.read_lock("b")).holders == ()
    page = await client.list_locks("a/")
    assert [each.key for each in page.locks] == ["a/1"]
    assert page.next is None
