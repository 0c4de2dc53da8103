"""Tests that the documented move from PostgreSQL to a cluster charges and books each payment once."""

from __future__ import annotations

import collections
import contextlib
import itertools
import os
import re
import subprocess
import sys
import textwrap
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import holdfast
from holdfast.table.limits.definitions import INCARNATION_BITS
from holdfast_ledger import Ledger
from kit.waiting import block_until

PAGE = Path(__file__).parents[3] / "docs/operations/moving-records.md"
AMOUNT, OTHER_AMOUNT = 100, 999
KINDS = ("paid", "timed-out", "unsent", "pending")
"""`timed-out` is charged but its response is lost, `unsent` fails before its first charge, and `pending` is decided later."""
PAYMENTS_MAX = 5_000
SECONDS_MAX = 100


class Shop:
    """A fake provider without idempotency keys, a fenced ledger, and a payment handler that can be bound to any store."""

    def __init__(self, ledger):
        self.ledger = ledger
        self.charges, self.attempts = [], collections.Counter()
        self.is_decided = False

    def book(self, payment, amount):
        if payment.startswith("pending") and not self.is_decided:
            raise holdfast.Pending(check_after=0 if payment.endswith("3") else 3600)
        order = {"payment": payment, "customer": "c", "amount": amount, "currency": "EUR"}
        self.ledger.capture(holdfast.current_grant(), **order, exist_ok=True)
        return {"charged": payment}

    def declare(self, hf):
        """Return the payment handler for client `hf`, without `verify`, so that only moved records prevent a second charge."""

        def find_charge(payment: str, amount: int):
            self.ledger.raise_floor(holdfast.current_grant())
            is_charged = (payment, amount) in self.charges
            return self.book(payment, amount) if is_charged else holdfast.NOT_DONE

        @hf.once("payments/{payment}/collect", recover=find_charge, verify=True, keep=True)
        def collect(payment: str, amount: int) -> dict:
            self.ledger.raise_floor(holdfast.current_grant())
            self.attempts[payment] += 1
            if payment.startswith("unsent") and self.attempts[payment] == 1:
                raise TimeoutError
            self.charges.append((payment, amount))
            if payment.startswith("timed-out"):
                raise TimeoutError
            return self.book(payment, amount)

        return collect


def deliver(collect, payment):
    with contextlib.suppress(TimeoutError, holdfast.Pending):
        collect(payment, AMOUNT)


def create_payment(collect, payments):
    payment = f"{KINDS[len(payments) % len(KINDS)]}-{len(payments)}"
    deliver(collect, payment)
    payments.append(payment)


@contextlib.contextmanager
def run_workers(collect, payments):
    """Deliver new payments in the background during the block, plus duplicates of every third, some with another amount."""
    stopped = threading.Event()

    def deliver_new():
        while len(payments) < PAYMENTS_MAX and not stopped.wait(0.02):
            create_payment(collect, payments)

    def deliver_duplicates():
        for number in itertools.islice(itertools.count(), 10 * PAYMENTS_MAX):
            if stopped.wait(0.01):
                return
            payment = payments[number % (len(payments) // 3) * 3]
            deliver(collect, payment)
            with pytest.raises(holdfast.PayloadMismatch):
                collect(payment, OTHER_AMOUNT)

    with ThreadPoolExecutor(2) as threads:
        workers = [threads.submit(deliver_new), threads.submit(deliver_duplicates)]
        try:
            yield
            count = len(payments)
            block_until(lambda: len(payments) >= count + len(KINDS) or workers[0].done())
        finally:
            stopped.set()
    for worker in workers:
        worker.result()


@pytest.fixture
def run_step(postgres_url, cluster_endpoints, tmp_path):
    """Return a function that runs the page's next block of commands, and returns their output."""
    blocks = iter(re.findall(r"```sh\n(.*?)```", PAGE.read_text(), re.DOTALL))
    command = f'holdfast() {{ "{sys.executable}" -m holdfast "$@"; }}\n'

    def run():
        finished = subprocess.run(  # noqa: S603 - the commands of the page
            ["bash", "-eo", "pipefail", "-c", command + textwrap.dedent(next(blocks))],  # noqa: S607
            env=os.environ | {"OLD": postgres_url, "NEW": cluster_endpoints},
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=SECONDS_MAX,
            check=False,
        )
        assert finished.returncode == 0, finished.stdout + finished.stderr
        return finished.stdout

    return run


@pytest.mark.release
def test_move_from_postgresql_to_a_cluster_charges_every_payment_once(
    run_step, postgres_url, cluster_endpoints, tmp_path
):
    payments = []
    with Ledger(f"sqlite:///{tmp_path / 'ledger.db'}") as ledger:
        shop = Shop(ledger)
        with holdfast.connect_sync(postgres_url, ttl=60) as old:
            collect = shop.declare(old)
            for _ in range(6 * len(KINDS)):
                create_payment(collect, payments)
            with run_workers(collect, payments):
                assert "nothing was changed" in run_step()
            collect("timed-out-1", AMOUNT)  # the rehearsal has seen its doubt
            moved = list(payments)
            summary = run_step()
            with pytest.raises(holdfast.Sealed):
                collect("paid-forgotten", AMOUNT)
        assert "payments/timed-out-5/collect" in run_step()

        with holdfast.connect_sync(cluster_endpoints, ttl=60) as new:
            collect = shop.declare(new)
            states = {each.key.split("/")[1]: each.by for each in new.all_closures()}
            assert states.keys() == set(moved)
            assert [states[each] for each in ("timed-out-1", "timed-out-5", "pending-7")] == [
                "done",
                "in_doubt",
                "pending",
            ]
            with run_workers(collect, payments):
                for payment in moved:
                    with pytest.raises(holdfast.PayloadMismatch):
                        collect(payment, OTHER_AMOUNT)
            shop.is_decided = True
            settled = new.reconcile(collect, older_than=0).settled
            assert any("/timed-out-5/" in str(each) for each in settled)  # by its kept arguments
            for payment in payments:
                assert collect(payment, AMOUNT) == {"charged": payment}
            with new.lock("any") as grant:
                assert f"`incarnation: {(grant.fence >> INCARNATION_BITS) + 1}`" in summary

        assert sorted(shop.charges) == sorted((each, AMOUNT) for each in payments)
        assert ledger.balances()["revenue", "EUR"] == AMOUNT * len(payments)
