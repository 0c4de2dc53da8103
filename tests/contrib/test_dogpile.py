"""Tests of the dogpile.cache recipe of examples/recipes/README.md. Each copy of the program has a client of its own."""

from __future__ import annotations

import contextlib
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kit.waiting import block_until

PAGE = Path(__file__).parents[2] / "examples" / "recipes" / "README.md"
SECTION = PAGE.read_text().partition("\n## dogpile.cache")[2].partition("\n## ")[0]
(PROGRAM,) = re.findall(r"^```python\n(.*?)^```$", SECTION, flags=re.MULTILINE | re.DOTALL)
PATIENCE_SECONDS = 20


class Rates:
    """A slow source, whose answer is the number of its calls."""

    def __init__(self):
        self.calls = []
        self.may_answer = threading.Event()

    def fetch(self, currency):
        self.calls.append(currency)
        assert self.may_answer.wait(PATIENCE_SECONDS)
        return len(self.calls)


@pytest.fixture
def rates():
    return Rates()


@pytest.fixture
def workers(locks, rates):
    """Yield the names of three copies of the program, which share one cache."""
    given = {
        "__name__": "page",
        "ADDRESS": locks.address,
        "CACHE_BACKEND": "dogpile.cache.memory",
        "CACHE_ARGUMENTS": {"cache_dict": {}},
        "rates": rates,
    }
    copies = [dict(given) for _ in range(3)]
    with contextlib.ExitStack() as stack:
        for names in copies:
            exec(compile(PROGRAM, PAGE.name, "exec"), names)  # noqa: S102 - our own page
            stack.enter_context(names["hf"])
        yield copies


@pytest.fixture
def pool(workers, rates):
    with ThreadPoolExecutor(12) as executor:
        yield executor
        rates.may_answer.set()


def list_locks(workers):
    return workers[0]["hf"].list_locks("cache/").locks


def expire(workers):
    for each in workers:
        each["region"].invalidate(hard=False)


@pytest.mark.parametrize("currency", ["EUR", " a\nb " + "é" * 600])
def test_missing_value_is_computed_once_for_all_workers(workers, rates, pool, currency):
    results = [pool.submit(each["exchange_rate"], currency) for each in workers * 4]
    block_until(lambda: any(each.queue_length >= 2 for each in list_locks(workers)))
    rates.may_answer.set()
    assert [each.result(PATIENCE_SECONDS) for each in results] == [1] * 12
    assert rates.calls == [currency]


def test_others_get_the_old_value_while_one_worker_computes(workers, rates, pool):
    workers[0]["exchange_rate"].set(0, "EUR")
    expire(workers)
    computing = pool.submit(workers[0]["exchange_rate"], "EUR")
    block_until(lambda: rates.calls)
    assert [each["exchange_rate"]("EUR") for each in workers] == [0, 0, 0]
    assert all(each["region"].key_is_locked("page:exchange_rate|EUR") for each in workers)
    rates.may_answer.set()
    assert computing.result(PATIENCE_SECONDS) == 1
    assert [each["exchange_rate"]("EUR") for each in workers] == [1, 1, 1]


def test_thread_that_started_a_background_refresh_waits_for_it(workers, rates, pool):
    region, exchange_rate = workers[0]["region"], workers[0]["exchange_rate"]
    refreshes, is_missing = [], threading.Event()

    def refresh(cache, key, creator, mutex):
        try:
            cache.set(key, creator())
        finally:
            mutex.release()

    def read_twice():
        old = exchange_rate("EUR")
        exchange_rate.invalidate("EUR")
        is_missing.set()
        return old, exchange_rate("EUR")

    region.async_creation_runner = lambda *given: refreshes.append(pool.submit(refresh, *given))
    exchange_rate.set(0, "EUR")
    expire(workers)
    reading = pool.submit(read_twice)
    assert is_missing.wait(PATIENCE_SECONDS)
    rates.may_answer.set()
    assert reading.result(PATIENCE_SECONDS) == (0, 1)
    assert [each.result(PATIENCE_SECONDS) for each in refreshes] == [None]
    assert (rates.calls, list(list_locks(workers))) == (["EUR"], [])


def test_lost_lock_does_not_keep_dogpile_from_releasing_its_other_keys(workers):
    hf = workers[0]["hf"]

    def compute_after_losing_one(*keys):
        first = list_locks(workers)[0]
        hf.force_release(first.key, reason="stuck", operator="ops")
        block_until(lambda: not hf.is_locked(first.key))
        return keys

    region, keys = workers[0]["region"], ["a", "b", "c"]
    assert region.get_or_create_multi(keys, compute_after_losing_one) == keys
    assert not any(map(region.key_is_locked, keys))


def test_another_worker_computes_the_value_when_the_first_loses_its_lock(workers, rates, pool):
    pool.submit(workers[0]["exchange_rate"], "EUR")
    block_until(lambda: rates.calls)
    second = pool.submit(workers[1]["exchange_rate"], "EUR")
    (lock,) = block_until(lambda: [each for each in list_locks(workers) if each.queue_length])
    workers[2]["hf"].force_release(
        lock.key, token=lock.holders[0].token, reason="stuck", operator="ops"
    )
    block_until(lambda: len(rates.calls) == 2)
    rates.may_answer.set()
    assert second.result(PATIENCE_SECONDS) == 2
