"""Tests of concurrent ledger writers in threads and processes."""

from __future__ import annotations

import json
import random
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest

from holdfast.fencing import Stale
from holdfast_ledger import Duplicate, Ledger

pytestmark = pytest.mark.sampled("target", per_file=True)

WRITERS = 6
PAYMENTS = 25
KEYS = ("k/0", "k/1", "k/2")


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("postgresql", marks=pytest.mark.needs("postgres_server")),
        pytest.param("mysql", marks=pytest.mark.needs("mysql_server")),
    ]
)
def target(target: str) -> str:
    """Return the URL of a fresh ledger. MySQL takes the place of MariaDB, which the other modules use."""
    return target


class Result(NamedTuple):
    """One writer's count of each outcome, and whether the highest fencing tokens that it observed never decreased."""

    captured: int
    duplicate: int
    stale: int
    only_rose: bool


def write_all(ledger: Ledger, seed: int) -> Result:
    """Try to capture every payment, with an order and fencing tokens drawn from `seed`."""
    rng = random.Random(seed)  # noqa: S311 - a schedule, not a secret
    captured = 0
    duplicates: list[Duplicate] = []
    stales: list[Stale] = []
    floors = dict.fromkeys(KEYS, 0)
    only_rose = True
    for number in rng.sample(range(PAYMENTS), PAYMENTS):
        keys = rng.sample(KEYS, rng.randint(1, 2))
        for key in KEYS:
            floor = ledger.floor(key) or 0
            only_rose &= floor >= floors[key]
            floors[key] = floor
        try:
            ledger.capture(
                keys,
                payment=f"p-{number}",
                customer=f"c-{number % 4}",
                amount=100 + number,
                currency=("EUR", "USD")[number % 2],
                fence=rng.randint(1, 60),
            )
            captured += 1
        except Duplicate as error:
            duplicates.append(error)
        except Stale as error:
            stales.append(error)
    assert all(error.differences == () for error in duplicates)
    assert all(error.highest > error.fence for error in stales)
    return Result(captured, len(duplicates), len(stales), only_rose)


def check(ledger: Ledger, results: list[Result]) -> None:
    """Assert that the writers' results agree with the contents of the ledger."""
    books = ledger.check_balanced()
    assert books.captures == sum(result.captured for result in results)
    assert 0 < books.captures <= PAYMENTS
    assert (
        sum(result.captured + result.duplicate + result.stale for result in results)
        == len(results) * PAYMENTS
    )
    assert all(result.only_rose for result in results)
    per_currency: dict[str, int] = {}
    for (_account, currency), balance in ledger.balances().items():
        per_currency[currency] = per_currency.get(currency, 0) + balance
    assert set(per_currency.values()) == {0}


@pytest.mark.slow
def test_concurrent_threads_capture_each_payment_once(target: str) -> None:
    with Ledger(target) as ledger, ThreadPoolExecutor(WRITERS) as pool:
        results = list(pool.map(lambda seed: write_all(ledger, seed), range(WRITERS)))
        check(ledger, results)


@pytest.mark.slow
def test_concurrent_processes_capture_each_payment_once(target: str) -> None:
    writers = [
        subprocess.Popen([sys.executable, __file__, target, str(seed)], stdout=subprocess.PIPE)  # noqa: S603 - this file
        for seed in range(3)
    ]
    printed = [writer.communicate()[0] for writer in writers]
    assert [writer.returncode for writer in writers] == [0, 0, 0]
    results = [Result(*json.loads(line)) for line in printed]
    with Ledger(target) as ledger:
        check(ledger, results)


def test_racing_lock_holders_capture_a_payment_once_and_the_highest_token_is_recorded(
    target: str,
) -> None:
    start = threading.Barrier(WRITERS)

    def hold_and_capture(fence: int) -> str:
        start.wait()
        try:
            ledger.raise_floor("k", fence)
            ledger.capture("k", payment="p", customer="c", amount=5, currency="EUR", fence=fence)
        except (Stale, Duplicate) as error:
            return type(error).__name__
        return "captured"

    with Ledger(target) as ledger, ThreadPoolExecutor(WRITERS) as pool:
        outcomes = list(pool.map(hold_and_capture, range(1, WRITERS + 1)))
        assert outcomes.count("captured") == 1
        assert ledger.floor("k") == WRITERS
        assert ledger.check_balanced().captures == 1
        assert outcomes[-1] in ("captured", "Duplicate"), "the highest fence is never stale"


def test_writers_with_overlapping_keys_do_not_deadlock(target: str) -> None:
    def raise_floors(keys: tuple[str, ...]) -> None:
        for fence in range(1, 30):
            try:
                ledger.raise_floor(keys, fence)
            except Stale:
                continue

    with Ledger(target) as ledger, ThreadPoolExecutor(2) as pool:
        list(pool.map(raise_floors, [("a", "b", "c"), ("c", "b", "a")]))
        assert [ledger.floor(key) for key in "abc"] == [29, 29, 29]


if (
    __name__ == "__main__"
):  # one writer process of test_concurrent_processes_capture_each_payment_once
    with Ledger(sys.argv[1]) as own:
        sys.stdout.write(json.dumps(write_all(own, int(sys.argv[2]))))
