"""Tests of the polling helpers `until` and `block_until`."""

from __future__ import annotations

import asyncio

import pytest

from kit.waiting import block_until, until


@pytest.fixture(params=["until", "block_until"])
def wait(request):
    if request.param == "block_until":
        return block_until
    return lambda *arguments, **options: asyncio.run(until(*arguments, **options))


def test_wait_returns_the_first_result_that_satisfies_the_predicate(wait):
    assert wait(iter(range(5)).__next__, lambda number: number > 1) == 2


def test_timeout_quotes_the_condition_and_its_last_result(wait):
    queue = []
    with pytest.raises(TimeoutError, match=r"lambda: len\(queue\).*last result: 0"):
        wait(lambda: len(queue), seconds_max=0.01)


def test_wait_retries_after_an_ignored_exception_type_and_raises_any_other(wait):
    errors = [TimeoutError("from the probe"), ConnectionError()]

    def fail():
        raise errors.pop()

    with pytest.raises(TimeoutError, match=r"^from the probe$"):
        wait(fail, ignoring=(ConnectionError,))


async def test_until_helper_raises_timeout_error_when_the_condition_check_hangs():
    with pytest.raises(TimeoutError, match="in vain"):
        await until(asyncio.Event().wait, seconds_max=0.01)
