"""Tests of the demo's message handlers, interrupted at each step, with locks, provider and ledger in one process."""

from __future__ import annotations

import asyncio
import math
from contextlib import closing
from dataclasses import replace

import pytest

import holdfast
from holdfast_demo import link
from holdfast_demo.books import FencedBooks, NaiveBooks
from holdfast_demo.faults import BODY_STEPS, RECOVERY_STEPS, Fault, Step
from holdfast_demo.follow_up import list_open_keys
from holdfast_demo.link import DeliveryOutcome
from holdfast_demo.messages.message_queue import ReconcileJob
from holdfast_demo.messages.message_store import Message
from holdfast_demo.provider import provider_rules, provider_server
from holdfast_demo.worker import Worker

pytestmark = pytest.mark.slow

COLLECT = Message("p-1", "1234", "collect", 500, "EUR")
REFUND = Message("p-1", "1234", "refund", 200, "EUR", "r1")
EQUAL_REFUND = replace(REFUND, refund_id="r2")
ORDERS = [COLLECT, REFUND, EQUAL_REFUND]
RECONCILE = ReconcileJob(older_than=0)


class Shop:
    """A test driver that delivers messages to workers and exposes the ledger and the payment provider."""

    def __init__(self, client, books, simulated, url):
        self.client, self.books, self.provider = client, books, simulated
        self._settings = link.WorkerSettings("w1", "", "", False, 30.0, url, 30.0, False)

    def worker(self, gate, **settings):
        return Worker(replace(self._settings, **settings), self.client, self.books, gate)

    async def deliver(self, message, step=None, fault=Fault.EXCEPTION, **settings):
        worker = self.worker(lambda _, reached: fault if reached is step else None, **settings)
        return (await worker.process_message(1, message)).outcome

    async def in_doubt(self):
        return sorted(await list_open_keys(self.client))

    def moved(self):
        return [each.message for each in self.provider.statement.movements]

    def agreed(self):
        """Assert that the ledger matches the provider's statement, and return the orders that moved money."""
        assert self.books.charges_and_refunds() == self.provider.statement.movements
        return self.moved()

    def decide(self):
        """Let the provider decide or bounce a charge, and return its webhook."""
        self.provider.advance(math.inf)
        return self.provider.webhooks[-1]


@pytest.fixture
async def shop(request, tmp_path, monkeypatch):
    kind = getattr(request, "param", FencedBooks)
    monkeypatch.setattr(provider_rules, "DECISION_SECONDS", -1.0)  # a pending key is due at once
    monkeypatch.setattr(provider_rules, "IDEMPOTENCY_KEY_TTL_SECONDS", 0.0)
    simulated = provider_rules.Provider()
    listener, url = provider_server.open_loopback_listener()
    with listener, closing(kind(tmp_path / "books.db")) as books:
        async with (
            provider_server.serve(simulated, listener, 0.0),
            holdfast.connect(f"memory://{tmp_path}/tokens") as client,
        ):
            yield Shop(client, books, simulated, url)


@pytest.mark.sampled("fault")
@pytest.mark.parametrize("fault", [Fault.EXCEPTION, Fault.CANCELLATION])
@pytest.mark.parametrize("step", BODY_STEPS + RECOVERY_STEPS, ids=lambda step: step.name)
async def test_each_order_moves_money_exactly_once_after_a_fault_at_any_step(shop, step, fault):
    """A demo worker must move money exactly once for each order, at whichever step it fails.

    The simulated payment provider ignores idempotency keys here, so any repeated request would move money twice.
    Stopping a worker with SIGTERM needs a separate process, so `test_demo` covers that case.
    """
    for message in ORDERS:
        if step in RECOVERY_STEPS:
            assert await shop.deliver(message, Step.AFTER_PROVIDER) is DeliveryOutcome.RETRY
        assert await shop.deliver(message, step, fault) is DeliveryOutcome.RETRY
        assert await shop.in_doubt() == ([] if step is Step.BEFORE_ACK else [message.order.key])
        await shop.deliver(message)
        assert await shop.deliver(message) is DeliveryOutcome.ALREADY_DONE
    assert shop.agreed() == ORDERS


@pytest.mark.parametrize("step", [Step.AFTER_PROVIDER, Step.AFTER_WRITE])
async def test_retry_without_deduplication_charges_twice_although_the_ledger_balances(shop, step):
    for message in (COLLECT, REFUND):
        assert await shop.deliver(message, step, without_once=True) is DeliveryOutcome.RETRY
        assert await shop.deliver(message, without_once=True) is DeliveryOutcome.DONE
    assert shop.moved() == [COLLECT, COLLECT, REFUND, REFUND]
    assert [each.message for each in shop.books.charges_and_refunds()] == [COLLECT, REFUND]
    assert shop.books.is_balanced()


async def test_provider_idempotency_keys_prevent_double_charges_when_worker_deduplication_is_off(
    shop, monkeypatch
):
    monkeypatch.setattr(provider_rules, "IDEMPOTENCY_KEY_TTL_SECONDS", 3600.0)
    for message in ORDERS:
        await shop.deliver(message, Step.AFTER_PROVIDER, without_once=True)
        await shop.deliver(message, without_once=True)
        assert await shop.deliver(message, without_once=True) is DeliveryOutcome.ALREADY_DONE
    assert shop.agreed() == ORDERS


async def test_refused_orders_move_no_money_and_leave_no_payment_with_an_unknown_outcome(shop):
    declined = replace(COLLECT, payment="p-2", customer=provider_rules.DECLINED_CUSTOMER)
    for message, outcome in (
        (declined, DeliveryOutcome.DECLINED),
        (declined, DeliveryOutcome.DECLINED),
        (REFUND, DeliveryOutcome.NOT_COLLECTED),
        (COLLECT, DeliveryOutcome.DONE),
        (replace(COLLECT, amount=501), DeliveryOutcome.MISMATCH),
        (REFUND, DeliveryOutcome.DONE),
        (replace(EQUAL_REFUND, amount=301), DeliveryOutcome.DECLINED),
    ):
        assert await shop.deliver(message) is outcome
        assert await shop.in_doubt() == []
    assert shop.provider.statement.declined == [declined]
    assert shop.agreed() == [COLLECT, REFUND]


async def test_ledger_write_is_rejected_as_stale_after_another_worker_takes_over_the_lock(shop):
    loop = asyncio.get_running_loop()

    async def overtake():
        await shop.client.force_release(COLLECT.order.key, reason="stalled", operator="test")
        return await shop.deliver(COLLECT)

    def gate(_position, step):
        if step is Step.IN_WRITE:
            assert (
                asyncio.run_coroutine_threadsafe(overtake(), loop).result(30)
                is DeliveryOutcome.DONE
            )

    report = await shop.worker(gate).process_message(1, COLLECT)
    assert (report.outcome, report.booked) == (DeliveryOutcome.RETRY, False)
    fence, highest = report.stale
    assert fence < highest
    assert shop.agreed() == [COLLECT]


@pytest.mark.parametrize("step", [Step.BEFORE_PROVIDER, Step.AFTER_PROVIDER])
async def test_reconcile_finishes_orders_whose_message_never_returns(shop, step):
    for message in (COLLECT, REFUND):
        await shop.deliver(message, step)
        assert await shop.in_doubt() == [message.order.key]
        await shop.deliver(RECONCILE)
        assert await shop.in_doubt() == []
    assert shop.agreed() == [COLLECT, REFUND]


@pytest.mark.parametrize("has_webhook", [True, False])
async def test_refund_that_overtakes_a_pending_charge_is_paid_once_the_charge_succeeds(
    shop, has_webhook
):
    charge, refund = (
        replace(each, customer=provider_rules.PENDING_CUSTOMER) for each in ORDERS[:2]
    )
    for _ in range(2):
        assert await shop.deliver(charge) is DeliveryOutcome.PENDING
        assert await shop.deliver(refund) is DeliveryOutcome.NOT_COLLECTED
    assert (shop.agreed(), await shop.in_doubt()) == ([], [charge.order.key])
    webhook = shop.decide()
    for _ in range(2):
        await shop.deliver(webhook if has_webhook else RECONCILE)
    assert await shop.deliver(refund) is DeliveryOutcome.DONE
    assert (shop.agreed(), await shop.in_doubt()) == ([charge, refund], [])


async def test_pending_charge_that_fails_is_declined_and_never_booked(shop):
    charge = replace(COLLECT, customer=provider_rules.PENDING_FAILS_CUSTOMER)
    assert await shop.deliver(charge) is DeliveryOutcome.PENDING
    assert await shop.deliver(shop.decide()) is DeliveryOutcome.DONE
    assert (shop.agreed(), await shop.in_doubt()) == ([], [])
    assert await shop.deliver(charge) is DeliveryOutcome.DECLINED
    assert shop.provider.statement.declined == [charge]


async def test_webhook_about_an_unknown_charge_moves_no_money(shop):
    await shop.deliver(provider_rules.Webhook("succeeded", COLLECT, "psp-1"))
    assert (shop.agreed(), await shop.in_doubt()) == ([], [])


@pytest.mark.parametrize("has_webhook", [True, False])
@pytest.mark.parametrize("crash", [None, Step.AFTER_WRITE])
async def test_bounce_is_reversed_once_even_if_its_webhook_is_lost(shop, crash, has_webhook):
    charge, refund = (
        replace(each, customer=provider_rules.BOUNCED_CUSTOMER) for each in ORDERS[:2]
    )
    await shop.deliver(charge, crash)
    webhook = shop.decide()
    for _ in range(2):
        await shop.deliver(webhook if has_webhook else RECONCILE)
    assert await shop.deliver(refund) is DeliveryOutcome.DECLINED
    assert (shop.agreed(), await shop.in_doubt()) == ([charge], [])
    assert shop.books.find_entry(charge.order).reversed


@pytest.mark.parametrize("has_webhook", [True, False])
async def test_charge_that_bounces_before_its_booking_is_never_booked(shop, has_webhook):
    charge = replace(COLLECT, customer=provider_rules.BOUNCED_CUSTOMER)
    await shop.deliver(charge, Step.AFTER_PROVIDER)
    webhook = shop.decide()
    await shop.deliver(webhook if has_webhook else RECONCILE)
    assert (shop.books.charges_and_refunds(), await shop.in_doubt()) == ([], [])
    assert await shop.deliver(charge) is DeliveryOutcome.DECLINED
    assert [each.reversed for each in shop.provider.statement.movements] == [True]


@pytest.mark.parametrize("shop", [FencedBooks, NaiveBooks], indirect=True)
async def test_booked_refund_is_reversed_if_the_provider_declines_it_after_a_bounce(shop):
    charge, paid, late = (
        replace(each, customer=provider_rules.BOUNCED_CUSTOMER) for each in ORDERS
    )
    await shop.deliver(charge)
    await shop.deliver(paid, Step.AFTER_PROVIDER)
    shop.decide()
    await shop.deliver(late, Step.AFTER_PROVIDER)
    await shop.deliver(RECONCILE)
    assert (shop.agreed(), await shop.in_doubt()) == ([charge, paid], [])
    assert shop.provider.statement.declined == [late]
