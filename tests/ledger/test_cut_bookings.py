"""The property that the next holder books, wherever a call of the ledger is frozen or cut off (`kit/cutting.py`)."""

from __future__ import annotations

import pytest
from sqlalchemy import create_engine, text

from holdfast_ledger import Ledger
from kit.cutting import (
    POSTGRES_ROUTES,
    ROUTES,
    cut_at_every_point,
    open_route,
)

VICTIM_WAIT_MS = 1_000
PATIENCE_MS = 25_000
"""Far above the victim's deadline, for a busy machine. A row that no timeout frees stays locked for ever."""
EARLIER, VICTIM, SUCCESSOR = 1, 2, 3
"""The fences of the holders."""


@pytest.fixture(params=ROUTES)
def address(request):
    with open_route(request, request.param) as url:
        yield url


@pytest.fixture(params=POSTGRES_ROUTES)
def postgres_address(request):
    with open_route(request, request.param) as url:
        yield url


def describe(name, fence):
    return {"fence": fence, "payment": name, "exist_ok": True}


def describe_money(name, fence, amount):
    return describe(name, fence) | {"customer": name, "amount": amount, "currency": "EUR"}


def raise_floors(ledger, name, fence):
    ledger.raise_floor([name, f"{name}/other"], fence)


def capture(ledger, name, fence):
    ledger.capture(name, **describe_money(name, fence, 300), capture_id="new", reference=name)


def refund(ledger, name, fence):
    ledger.refund(name, **describe_money(name, fence, 20), refund_id="new", reference=name)


def reverse_capture(ledger, name, fence):
    ledger.reverse_capture(name, **describe(name, fence))


def reverse_refund(ledger, name, fence):
    ledger.reverse_refund(name, **describe(name, fence))


NET_AMOUNTS = {
    raise_floors: 400,
    capture: 700,
    refund: 380,
    reverse_capture: -100,
    reverse_refund: 500,
}
"""What each call leaves of a capture of 500 with a refund of 100."""


@pytest.mark.sampled("address")
@pytest.mark.parametrize("call", NET_AMOUNTS, ids=lambda each: each.__name__)
def test_next_holder_books_once_wherever_a_booking_is_cut(address, call):
    def run_victim(relay, name):
        successor.capture(name, **describe_money(name, EARLIER, 500))
        successor.refund(name, **describe_money(name, EARLIER, 100))
        with Ledger(relay.url, lock_wait_ms=VICTIM_WAIT_MS) as ledger, relay.counting():
            call(ledger, name, VICTIM)

    def run_successor(name):
        call(successor, name, SUCCESSOR)
        assert (successor.floor(name), successor.net_amount(name)) == (SUCCESSOR, NET_AMOUNTS[call])

    with Ledger(address, lock_wait_ms=PATIENCE_MS) as successor:
        assert cut_at_every_point(address, run_victim, run_successor) >= 4
        successor.check_balanced()


def test_ledger_with_the_applications_engine_blocks_nobody_either(postgres_address):
    def run_victim(relay, name):
        with (
            Ledger(create_engine(relay.url), lock_wait_ms=VICTIM_WAIT_MS) as ledger,
            relay.counting(),
        ):
            capture(ledger, name, VICTIM)

    def run_successor(name):
        capture(successor, name, SUCCESSOR)
        assert successor.net_amount(name) == 300

    with Ledger(postgres_address, lock_wait_ms=PATIENCE_MS) as successor:
        assert cut_at_every_point(postgres_address, run_victim, run_successor) >= 10


@pytest.mark.release
def test_another_worker_books_wherever_the_creation_of_the_tables_is_cut(postgres_address):
    def run_victim(relay, schema):
        with relay.counting():
            Ledger(f"{relay.url}?schema={schema}", lock_wait_ms=VICTIM_WAIT_MS // 2).close()

    def run_successor(schema):
        with Ledger(f"{postgres_address}?schema={schema}", lock_wait_ms=PATIENCE_MS) as ledger:
            capture(ledger, "p", SUCCESSOR)

    assert cut_at_every_point(postgres_address, run_victim, run_successor, at_once=1) >= 20


def test_next_holder_books_while_a_large_response_is_not_read(postgres_address):
    def read_much(connection):
        connection.execute(text("SELECT repeat('x', 100000) FROM generate_series(1, 300)"))

    def run_victim(relay, name):
        with Ledger(relay.url, lock_wait_ms=VICTIM_WAIT_MS) as ledger, relay.counting():
            ledger._write_fenced([name], VICTIM, (), read_much)

    def run_successor(name):
        capture(successor, name, SUCCESSOR)

    with Ledger(postgres_address, lock_wait_ms=PATIENCE_MS) as successor:
        assert cut_at_every_point(postgres_address, run_victim, run_successor) >= 4
