"""The demo's handlers with real locks, provider and ledger in one process, interrupted at each step."""

from __future__ import annotations

import asyncio
from contextlib import closing
from dataclasses import replace

import pytest

import holdfast
from holdfast_demo import link, provider, provider_server
from holdfast_demo.books import FencedBooks
from holdfast_demo.faults import BODY_STEPS, RECOVERY_STEPS, Fault, Step
from holdfast_demo.link import DeliveryOutcome
from holdfast_demo.message_store import Message
from holdfast_demo.worker import Worker

COLLECT = Message("p-1", "1234", "collect", 500, "EUR")
REFUND = Message("p-1", "1234", "refund", 200, "EUR", "r1")
EQUAL_REFUND = replace(REFUND, refund_id="r2")
ORDERS = [COLLECT, REFUND, EQUAL_REFUND]


class Shop:
    """Delivers messages to workers, and exposes both sets of books."""

    def __init__(self, client, books, statement, url):
        self.client, self.books, self.statement = client, books, statement
        self._settings = link.WorkerSettings("w1", "", "", False, 30.0, url, 30.0, False)

    def worker(self, gate, **settings):
        return Worker(replace(self._settings, **settings), self.client, self.books, gate)

    async def deliver(self, message, step=None, fault=Fault.EXCEPTION, **settings):
        worker = self.worker(lambda _, reached: fault if reached is step else None, **settings)
        return (await worker.process_message(1, message)).outcome

    async def in_doubt(self):
        return [each.key for each in (await self.client.closures(by="in_doubt")).closed]


@pytest.fixture
async def shop(tmp_path, monkeypatch):
    monkeypatch.setattr(provider, "IDEMPOTENCY_KEY_TTL_SECONDS", 0.0)
    simulated = provider.Provider()
    listener, url = provider_server.open_loopback_listener()
    with listener, closing(FencedBooks(tmp_path / "books.db")) as books:
        async with (
            provider_server.serve(simulated, listener, 0.0),
            holdfast.connect(f"memory://{tmp_path}/tokens") as client,
        ):
            yield Shop(client, books, simulated.statement, url)


@pytest.mark.parametrize("fault", [Fault.EXCEPTION, Fault.CANCELLATION])
@pytest.mark.parametrize("step", BODY_STEPS + RECOVERY_STEPS, ids=lambda step: step.name)
async def test_each_order_moves_money_exactly_once_after_a_fault_at_any_step(shop, step, fault):
    """The provider remembers no idempotency key. SIGTERM needs a process, so `test_demo` covers it."""
    for message in ORDERS:
        if step in RECOVERY_STEPS:
            assert await shop.deliver(message, Step.AFTER_PROVIDER) is DeliveryOutcome.RETRY
        assert await shop.deliver(message, step, fault) is DeliveryOutcome.RETRY
        assert await shop.in_doubt() == ([] if step is Step.BEFORE_ACK else [message.order.key])
        await shop.deliver(message)
        assert await shop.deliver(message) is DeliveryOutcome.ALREADY_DONE
    assert shop.statement.movements == shop.books.charges_and_refunds() == ORDERS


@pytest.mark.parametrize("step", [Step.AFTER_PROVIDER, Step.AFTER_WRITE])
async def test_retry_without_deduplication_charges_twice_although_the_ledger_balances(shop, step):
    for message in (COLLECT, REFUND):
        assert await shop.deliver(message, step, without_once=True) is DeliveryOutcome.RETRY
        assert await shop.deliver(message, without_once=True) is DeliveryOutcome.DONE
    assert shop.statement.movements == [COLLECT, COLLECT, REFUND, REFUND]
    assert shop.books.charges_and_refunds() == [COLLECT, REFUND]
    assert shop.books.is_balanced()


async def test_provider_idempotency_keys_prevent_double_charges_when_worker_deduplication_is_off(
    shop, monkeypatch
):
    monkeypatch.setattr(provider, "IDEMPOTENCY_KEY_TTL_SECONDS", 3600.0)
    for message in ORDERS:
        await shop.deliver(message, Step.AFTER_PROVIDER, without_once=True)
        await shop.deliver(message, without_once=True)
        assert await shop.deliver(message, without_once=True) is DeliveryOutcome.ALREADY_DONE
    assert shop.statement.movements == shop.books.charges_and_refunds() == ORDERS


async def test_refused_orders_move_no_money_and_leave_no_payment_with_an_unknown_outcome(shop):
    declined = replace(COLLECT, payment="p-2", customer=provider.DECLINED_CUSTOMER)
    for message, outcome in (
        (declined, DeliveryOutcome.DECLINED),
        (REFUND, DeliveryOutcome.NOT_COLLECTED),
        (COLLECT, DeliveryOutcome.DONE),
        (replace(COLLECT, amount=501), DeliveryOutcome.MISMATCH),
        (REFUND, DeliveryOutcome.DONE),
        (replace(EQUAL_REFUND, amount=301), DeliveryOutcome.DECLINED),
    ):
        assert await shop.deliver(message) is outcome
        assert await shop.in_doubt() == []
    assert shop.statement.movements == shop.books.charges_and_refunds() == [COLLECT, REFUND]


async def test_ledger_write_is_rejected_as_stale_after_another_worker_takes_over_the_lock(shop):
    loop = asyncio.get_running_loop()

    async def overtake():
        await shop.client.force_release(COLLECT.order.key, reason="stalled", operator="test")
        return await shop.deliver(COLLECT)

    def gate(_delivery, step):
        if step is Step.IN_WRITE:
            assert (
                asyncio.run_coroutine_threadsafe(overtake(), loop).result(30)
                is DeliveryOutcome.DONE
            )

    report = await shop.worker(gate).process_message(1, COLLECT)
    assert (report.outcome, report.booked) == (DeliveryOutcome.RETRY, False)
    fence, highest = report.stale
    assert fence < highest
    assert shop.statement.movements == shop.books.charges_and_refunds() == [COLLECT]
