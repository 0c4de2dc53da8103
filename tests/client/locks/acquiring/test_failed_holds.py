"""Tests that every way of leaving work unfinished keeps the checkpoint and is reported to the next holder."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys

import pytest

import holdfast


@pytest.fixture
def hf(holdfast_cluster):
    return holdfast_cluster.connect_sync()


def by_block(hf, error=TimeoutError, **options):
    with pytest.raises(error), hf.lock("k", **options) as grant:  # noqa: PT012 - the block is under test
        grant.checkpoint("charged")
        raise error(143)


def by_sigterm(hf):
    by_block(hf, SystemExit)


def by_a_signal_handler_that_exits_with_0(hf):
    before = signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    try:
        with contextlib.suppress(SystemExit), hf.lock("k") as grant:
            grant.checkpoint("charged")
            signal.raise_signal(signal.SIGTERM)
    finally:
        signal.signal(signal.SIGTERM, before)


def by_decorator(hf):
    @hf.locked("k")
    def work():
        holdfast.current_grant().checkpoint("charged")
        raise TimeoutError

    with pytest.raises(TimeoutError):
        work()


def by_release(hf):
    lock = hf.lock("k")
    lock.acquire().checkpoint("charged")
    lock.release(failed=True)


def by_release_lock(hf):
    hf.acquire_lock("k")
    hf.grant_of("k").checkpoint("charged")
    hf.release_lock("k", failed=True)


def by_closing(hf):
    hf.lock("k").acquire().checkpoint("charged")
    hf.close()


def by_leaving_the_client(hf):
    hf.acquire_lock("k")
    hf.grant_of("k").checkpoint("charged")
    with pytest.raises(TimeoutError), hf:
        raise TimeoutError


@pytest.mark.parametrize(
    "fail",
    [
        by_block,
        by_sigterm,
        by_a_signal_handler_that_exits_with_0,
        by_decorator,
        by_release,
        by_release_lock,
        by_closing,
        by_leaving_the_client,
    ],
)
def test_failed_holder_releases_the_lock_and_next_holder_gets_its_saved_progress(
    holdfast_cluster, hf, fail
):
    fail(holdfast_cluster.connect_sync())
    with hf.lock("k", require_clean=True) as grant:
        assert (grant.previous.ended, grant.previous.failed) == ("released", True)
        assert grant.previous_checkpoint.value == "charged"
    assert [each.failed for each in hf.history("k")] == [False, True, False, False]
    assert hf.read_lock("k").checkpoint is None


def test_system_exit_0_and_handled_inner_error_are_not_recorded_as_failures(hf):
    with pytest.raises(SystemExit), hf.lock("k"):
        raise SystemExit(0)
    with hf.lock("k"):
        by_block(hf, reentrant=True)
    assert [each.failed for each in hf.history("k")] == [False] * 4


def test_exception_under_lock_blocks_later_acquires_only_with_unclean_on_error_option(hf):
    by_block(hf, on_unclean="refuse")
    by_block(hf, on_unclean="refuse", unclean_on_error=True)
    with pytest.raises(holdfast.InDoubt, match="failed"):
        hf.lock("k").acquire()


@pytest.mark.parametrize("result", ["x" * 5000, b"bytes"], ids=["too long", "not text"])
def test_acquire_with_require_clean_raises_after_previous_holder_failed_to_store_result(hf, result):
    with pytest.raises((holdfast.BadRequest, TypeError)), hf.lock("k") as grant:
        grant.complete(result, retain=60)
    with pytest.raises(holdfast.InDoubt):
        hf.lock("k", require_clean=True).acquire()


def test_result_of_a_lock_with_several_keys_is_refused_unless_it_names_its_keys(hf):
    with hf.lock(["customer", "first"]) as grant:
        with pytest.raises(TypeError, match=r"needs key=.*key=grant\.keys"):
            grant.complete("receipt", retain=60)
        assert hf.is_locked("customer")
        grant.complete("receipt", retain=60, key="first")
    with hf.lock(["customer", "second"]) as grant:
        grant.complete("receipt", retain=60, key=grant.keys)
    assert [each.key for each in hf.all_closures()] == ["customer", "first", "second"]


@pytest.mark.parametrize("lost", ["release", "acquire"])
async def test_closing_a_client_does_not_erase_an_earlier_holders_crash_and_saved_progress(
    holdfast_cluster, lost
):
    """Closing a client must not erase the record that an earlier holder of a lock crashed, or its saved progress.

    Closing releases the client's locks as if their work had succeeded. So it must first finish two kinds of pending
    request: a release that reports failed work, and the cancellation of an acquire whose response never arrived.
    """
    async with holdfast_cluster as cluster:
        crashed = await (first := cluster.connect()).lock("k").acquire()
        await crashed.checkpoint("charged")
        cluster.expire(crashed)
        hf = cluster.connect()
        (cluster.lose_request if lost == "release" else cluster.lose_reply)(hf, lost, times=100)

        async def work():
            with contextlib.suppress(TimeoutError):
                async with hf.lock("k"):
                    raise TimeoutError

        task = asyncio.create_task(work())
        await cluster.settle()
        assert "k" in cluster.held()
        cluster.mend()
        await hf.aclose()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        assert (await first.read_lock("k")).checkpoint.value == "charged"
        with pytest.raises(holdfast.InDoubt):
            await cluster.connect().lock("k", require_clean=True).acquire()


def test_error_whose_class_has_a_blank_name_still_releases_the_lock(hf):
    """The store refuses a release that names a blank error, and repeating that release would keep the lock held."""
    blank = type(" ", (Exception,), {})

    @hf.once("k/{order}")
    def work(order: int) -> None:
        raise blank

    with pytest.raises(blank):
        work(1)
    lock = hf.read_lock("k/1")
    assert (list(lock.holders), lock.closed.by) == ([], "in_doubt")
