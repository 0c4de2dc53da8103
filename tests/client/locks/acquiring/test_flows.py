"""Tests of the guarantees that the drivers of `once` and `locked` give for every flow."""

import pytest

import holdfast
from holdfast.locks.sessions.hold import ClientHold

both_decorators = pytest.mark.parametrize("decorator", ["once", "locked"])


@pytest.fixture
def lose_before_the_body(monkeypatch):
    """Make the client's lease run out just before the next decorated function starts."""
    begin_work = ClientHold.begin_work

    def lose_and_begin(hold, user):
        monkeypatch.undo()
        hold.lease.deadline = 0.0
        begin_work(hold, user)

    monkeypatch.setattr(ClientHold, "begin_work", lose_and_begin)


@both_decorators
@pytest.mark.usefixtures("lose_before_the_body")
def test_decorated_sync_function_does_not_start_if_lock_is_lost_and_can_be_retried(decorator):
    bodies = []
    with holdfast.connect_sync(f"memory://blocking-{decorator}") as hf:
        work = getattr(hf, decorator)("k", wait=5)(lambda: bodies.append(1))
        with pytest.raises(holdfast.LockLost, match="before its body began"):
            work()
        assert bodies == []
        work()
    assert bodies == [1]


@both_decorators
@pytest.mark.usefixtures("lose_before_the_body")
async def test_decorated_async_function_does_not_start_if_lock_is_lost_and_can_be_retried(
    decorator,
):
    bodies = []
    async with holdfast.connect(f"memory://async-{decorator}") as hf:

        @getattr(hf, decorator)("k", wait=5)
        async def work():
            bodies.append(1)

        with pytest.raises(holdfast.LockLost, match="before its body began"):
            await work()
        assert bodies == []
        await work()
    assert bodies == [1]


@both_decorators
@pytest.mark.parametrize("kind", [StopIteration, GeneratorExit, RuntimeError, holdfast.NotAcquired])
def test_exception_from_decorated_function_reaches_caller_unchanged(
    holdfast_cluster, decorator, kind
):
    error = kind.__new__(kind)
    options = {"on_held": "skip"} if decorator == "locked" else {}

    @getattr(holdfast_cluster.connect_sync(), decorator)("k", **options)
    def work():
        raise error

    with pytest.raises(kind) as raised:
        work()
    assert raised.value is error
    assert holdfast_cluster.held() == {}


def test_closing_the_client_inside_a_run_once_function_keeps_its_key_locked(holdfast_cluster):
    """If a client is closed while a function decorated with `once` is running, that function's key must stay locked.

    A signal handler may close the client and then return to the interrupted function, which continues its work.
    """
    hf, held = holdfast_cluster.connect_sync(), []

    @hf.once("k")
    def collect():
        hf.close()
        held.extend(holdfast_cluster.held())

    with pytest.raises(holdfast.LockLost):
        collect()
    assert held == ["k"]


def test_release_inside_a_reentrant_block_keeps_the_lock_until_the_outer_block_exits(
    holdfast_cluster,
):
    hf = holdfast_cluster.connect_sync()
    with hf.lock("k"):
        with hf.lock("k", reentrant=True) as grant:
            assert hf.release_lock(grant)
        assert list(holdfast_cluster.held()) == ["k"]
    assert holdfast_cluster.held() == {}


def test_failed_run_once_function_is_not_rerun_after_an_interrupted_nested_acquire(
    holdfast_cluster, monkeypatch
):
    """A function decorated with `once` that raises must not be run again, because its work may have taken effect.

    This must also be true if it was interrupted, as by Ctrl-C, while re-entering its own lock. The client's background
    thread then undoes that inner acquire only after the function has ended, and must not erase the record of the failure.
    """
    hf, leave = holdfast_cluster.connect_sync(), ClientHold.leave

    def leave_and_undo(hold, *arguments):
        is_last = leave(hold, *arguments)
        hf._thread.driver.give_back(hold, None)
        return is_last

    @hf.once("k")
    def collect():
        with hf.lock("k", reentrant=True):
            pass
        monkeypatch.setattr(ClientHold, "leave", leave_and_undo)
        raise TimeoutError

    with pytest.raises(TimeoutError):
        collect()
    with pytest.raises(holdfast.InDoubt):
        collect()
