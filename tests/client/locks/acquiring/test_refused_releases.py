"""Tests of a release that the store refuses: the block raises `LockLost` on evidence of a loss, and otherwise only logs."""

import asyncio
import contextlib
import contextvars
import secrets
import threading

import pytest

import holdfast
from holdfast.locks.sessions.hold import Hooks
from kit.waiting import WITHIN_SECONDS, until

RELEASE = "locks/release"
FORCED = {"refuse": "not_held", "extra": {"ended": "forced"}}
UNEXPLAINED_REFUSALS = [
    pytest.param({"refuse": "not_held"}, id="unknown token"),
    pytest.param({"refuse": "not_held", "extra": {"ended": "expired"}}, id="expired hold"),
    pytest.param({"refuse": "no_such_session"}, id="unknown session"),
    pytest.param({"refuse": "session_expired"}, id="expired session"),
]


class Losses(list):
    """An `on_lost` callback that lists its grants."""

    def __init__(self):
        self.was_called = threading.Event()

    def __call__(self, grant):
        self.append(grant)
        self.was_called.set()

    def __bool__(self):
        return True


@pytest.fixture
def losses():
    return Losses()


@pytest.fixture
def address():
    return f"memory://{secrets.token_hex(4)}"


@pytest.fixture
def take_away(address):
    """Return a function that ends the hold of the key `k` by force, which its holder's store does not push to it."""
    with holdfast.connect_sync(address) as operator:
        yield lambda: operator.force_release("k", reason="seems hung", operator="on-call")


def use_block(hf, work):
    with hf.lock("k") as grant:
        work(grant)


def use_lock_object(hf, work):
    lock = hf.lock("k")
    work(lock.acquire())
    lock.release()


def use_decorator(hf, work):
    hf.locked("k")(lambda: work(holdfast.current_grant()))()


def use_reentrant_blocks(hf, work):
    with hf.lock("k", reentrant=True) as grant, hf.lock("k", reentrant=True):
        work(grant)


def use_own_session(hf, work):
    with hf.lock("k", max_hold=600) as grant:
        work(grant)


@pytest.mark.parametrize(
    "use", [use_block, use_lock_object, use_decorator, use_reentrant_blocks, use_own_session]
)
def test_blocking_holder_learns_of_a_forced_release_from_its_own_release(
    address, take_away, losses, use
):
    grants = []
    with holdfast.connect_sync(address, ttl=300, on_lost=losses) as hf:
        with pytest.raises(holdfast.LockLost, match="ended by an operator") as raised:
            use(hf, lambda grant: (grants.append(grant), take_away()))
        assert losses.was_called.wait(WITHIN_SECONDS)
        assert hf.acquire_lock("k")

    assert losses[:1] == grants
    assert raised.value.code is grants[0].lost_code is holdfast.LossCode.FORCED
    assert grants[0].is_lost


async def use_async_block(hf):
    async with hf.lock("k"):
        pass


async def use_async_lock_object(hf):
    lock = hf.lock("k")
    await lock.acquire()
    await lock.release()


async def use_async_decorator(hf):
    @hf.locked("k")
    async def work():
        pass

    await work()


@pytest.mark.parametrize("use", [use_async_block, use_async_lock_object, use_async_decorator])
@pytest.mark.parametrize("refusal", [pytest.param(FORCED, id="forced"), *UNEXPLAINED_REFUSALS])
async def test_refusal_of_the_first_copy_raises_after_one_callback_and_one_log_line(
    kit, step, caplog, losses, use, refusal
):
    hf = kit.client(hooks=Hooks(on_lost=(losses,)))
    kit.cluster.script(RELEASE, step(**refusal))

    with pytest.raises(holdfast.LockLost) as raised:
        await use(hf)

    [grant] = losses
    expected = holdfast.LossCode.FORCED if refusal is FORCED else holdfast.LossCode.SESSION_ENDED
    assert raised.value.code is grant.lost_code is expected
    assert caplog.text.count("lost the lock on 'k'") == 1
    assert asyncio.current_task().cancelling() == 0


async def test_all_blocks_that_end_together_raise_when_the_store_has_lost_their_session(
    kit, step, losses
):
    hf, gate = kit.client(hooks=Hooks(on_lost=(losses,))), kit.cluster.gate()
    kit.cluster.script(RELEASE, *[step(refuse="no_such_session", acts=False, gate=gate)] * 5)

    async def work(number):
        async with hf.lock(f"k/{number}"):
            pass

    blocks = asyncio.gather(*map(work, range(5)), return_exceptions=True)
    await until(lambda: len(kit.cluster.calls(RELEASE)) == 5)
    gate.set()

    assert [type(each) for each in await blocks] == [holdfast.LockLost] * 5
    assert len(losses) == 5


@pytest.mark.parametrize("refusal", UNEXPLAINED_REFUSALS)
async def test_refusal_of_a_repeated_release_only_logs(kit, step, caplog, losses, refusal):
    hf = kit.client(hooks=Hooks(on_lost=(losses,)))
    kit.cluster.script(RELEASE, step(loses_reply=True), step(**refusal))

    async with hf.lock("k") as grant:
        pass

    assert len(kit.cluster.calls(RELEASE)) == 2
    assert (grant.is_lost, list(losses)) == (False, [])
    assert "it had ended before its release" in caplog.text


async def test_repeated_release_that_is_refused_as_forced_raises(kit, step):
    kit.cluster.script(RELEASE, step(acts=False), step(**FORCED))

    with pytest.raises(holdfast.LockLost):
        await use_async_block(kit.client())


async def test_force_that_a_renewal_reports_is_left_to_the_release_under_way(kit, step):
    """An acknowledgement would make the store forget the force before it answers that release."""
    gate, unknown_token = kit.cluster.gate(), 999

    async def work_until_renewal_is_near():
        async with kit.client(ttl=9.0).lock("k"):
            kit.clock.advance(2.99)

    kit.cluster.script(RELEASE, step(gate=gate, acts=False, **FORCED))
    block = asyncio.create_task(work_until_renewal_is_near())
    await until(lambda: kit.cluster.calls(RELEASE))
    token = kit.cluster.calls(RELEASE)[0].body["token"]

    kit.cluster.script("sessions/renew", step(extra={"forced": [token, unknown_token]}))
    kit.clock.advance(0.02)
    await until(lambda: len(kit.cluster.calls(RELEASE)) > 1)
    gate.set()

    with pytest.raises(holdfast.LockLost):
        await block
    assert [each.body["token"] for each in kit.cluster.calls(RELEASE)] == [token, unknown_token]


async def test_release_after_a_try_without_effect_counts_as_the_first_copy(kit, step):
    kit.cluster.script(RELEASE, step(refuse="no_leader"), step(refuse="no_such_session"))

    block = asyncio.create_task(use_async_block(kit.client(ttl=600.0)))
    await until(lambda: kit.cluster.calls(RELEASE))
    await kit.drive(block.done, by=0.001)

    assert isinstance(block.exception(), holdfast.LockLost)


async def test_lease_that_ends_while_the_release_is_under_way_raises_nothing(kit, step, losses):
    hf, gate = kit.client(hooks=Hooks(on_lost=(losses,)), ttl=1.0), kit.cluster.gate()
    kit.cluster.script(RELEASE, step(refuse="session_expired", acts=False, gate=gate))
    kit.cluster.script("sessions/renew", step(acts=False, gate=kit.cluster.gate()))
    block = asyncio.create_task(use_async_block(hf))
    await until(lambda: kit.cluster.calls(RELEASE))

    # Without its timers, so that the response arrives before the client has ended the session.
    kit.clock._now += 1.5
    gate.set()
    await block

    assert list(losses) == []


async def test_release_that_the_closing_client_overtakes_raises_nothing(kit, step, losses):
    hf, gate = kit.client(hooks=Hooks(on_lost=(losses,))), kit.cluster.gate()
    kit.cluster.script(RELEASE, step(refuse="session_expired", acts=False, gate=gate))
    kit.cluster.script("sessions/close", step(gate=kit.cluster.gate()))
    block = asyncio.create_task(use_async_block(hf))
    await until(lambda: kit.cluster.calls(RELEASE))
    closing = asyncio.create_task(hf.aclose())
    await until(lambda: not kit.cluster.sessions)

    gate.set()
    await block

    assert list(losses) == []
    closing.cancel()


async def test_release_after_a_completion_of_unknown_outcome_raises_nothing(kit, step):
    hf = kit.client()
    kit.cluster.script("locks/complete", step(gate=kit.cluster.gate()))
    kit.cluster.script(RELEASE, step(refuse="not_held"))  # the store has forgotten the hold

    async with hf.lock("k") as grant:
        completing = asyncio.create_task(grant.complete("done", retain=60))
        await until(lambda: not kit.cluster.holds)
        completing.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await completing

    assert not grant.is_lost


def test_exception_of_the_body_wins_over_the_loss(address, take_away, losses):
    def fail(_):
        take_away()
        raise ZeroDivisionError

    with holdfast.connect_sync(address, ttl=300, on_lost=losses) as hf:
        with pytest.raises(ZeroDivisionError):
            use_block(hf, fail)
        assert losses.was_called.wait(WITHIN_SECONDS)

    assert losses[0].is_lost


async def test_release_lock_returns_false_and_reports_the_loss(kit, step, losses):
    hf = kit.client(hooks=Hooks(on_lost=(losses,)))
    assert await hf.acquire_lock("k")
    grant = hf.grant_of("k")
    kit.cluster.script(RELEASE, step(**FORCED))

    assert await hf.release_lock("k") is False
    assert (grant.is_lost, list(losses)) == (True, [grant])


async def test_settle_keeps_its_result_when_its_release_is_refused(kit, step):
    hf = kit.client()

    async def find_nothing(order):
        return holdfast.NOT_DONE

    @hf.once("k/{order}", recover=find_nothing, verify=False)
    async def ship(order: int) -> str:
        return "shipped"

    kit.cluster.script(RELEASE, step(**FORCED))

    assert await hf.settle(ship, 1) is holdfast.NOT_DONE
    assert len(kit.cluster.calls(RELEASE)) == 1


def test_callback_sees_the_context_of_the_acquire(threaded_cluster, step):
    tenant, seen = contextvars.ContextVar("tenant"), []
    hf = holdfast.connect(threaded_cluster.urls, on_lost=lambda _: seen.append(tenant.get()))
    threaded_cluster.script(RELEASE, step(**FORCED))

    async def serve():
        tenant.set("ada")
        await use_async_block(hf)

    with pytest.raises(holdfast.LockLost):
        asyncio.run(serve())
    asyncio.run(hf.aclose())

    assert seen == ["ada"]
