"""Checks the tables of late outcomes, reversals and restores in comparison.py. Each scenario returns its cell."""

from functools import partial

import pytest
import requests

import holdfast

from .comparison import RESULTS, play_table
from .rig import SHORT_LEASE, Clerk, Customer, open_shop

pytestmark = pytest.mark.release

DEFAULT_LEASE = 10
"""Holdfast grants nothing for one lease after a restore, so the rig's long lease would outlast a sweep's wait."""


@pytest.fixture
def shop(postgres_server, tmp_path):
    url = postgres_server.new_database()
    with open_shop(tmp_path, url) as opened:
        yield opened
    postgres_server.drop_database(url)


def judge(customer, status, moves):
    """Return what it takes until the order has this status, and the provider and the books have these moves."""
    shop = customer.shop
    correct = [status], moves, sum(moves)
    shop.deliver_events()
    if shop.variant.design == "Holdfast":
        shop.request("/reconcile/")
    shop.sweep()
    before = customer.read_books()
    shop.request("/recheck/")
    shop.sweep()
    after = customer.read_books()
    if after == correct:
        return "correct" if before == correct else "after the recheck"
    if after == (["Paid"], [20, 20], 20):
        return "charged twice"
    return repr(after)


def finish_debit_without_webhook(shop, method, status, moves):
    customer = Customer(shop)
    customer.pay(method)
    assert shop.sweep() == 1
    shop.let_days_pass()
    shop.lose_events()
    return judge(customer, status, moves)


def decline_card(shop):
    customer = Customer(shop)
    customer.pay("pm_card_authenticationRequired")
    shop.deliver_events()
    customer.assert_books(["Cancelled"], [])
    return customer


def succeed_after_decline(shop, has_webhook):
    customer = decline_card(shop)
    shop.let_days_pass()
    if not has_webhook:
        shop.lose_events()
    return judge(customer, "Cancelled", [20, -20])


def process_after_decline(shop):
    customer = decline_card(shop)
    shop.provider.change_charge(customer.user, "processing")
    shop.deliver_events()
    shop.let_days_pass()
    shop.lose_events()
    return judge(customer, "Cancelled", [20, -20])


def refund_a_part(shop):
    customer = Customer(shop)
    customer.pay("pm_card_refundFail")
    assert Clerk(shop).refund(customer, 5)
    customer.assert_books(["Paid"], [20, -5])
    return customer


def reverse_refund(shop, has_webhook):
    customer = refund_a_part(shop)
    shop.let_days_pass()
    if has_webhook:
        shop.provider.account.events *= 2  # the mock delivers the newest first
    else:
        shop.lose_events()
    return judge(customer, "Paid", [20])


def reverse_charge_during_stall(shop):
    customer = Customer(shop)
    with customer.begin_to_pay(lease=SHORT_LEASE).stall():
        shop.provider.change_charge(customer.user, "failed")
        shop.deliver_events()
        customer.assert_books(["Cancelled"], [])
    return judge(customer, "Cancelled", [])


def test_each_design_handles_late_outcomes_and_reversals_as_listed(shop):
    scenarios = {
        "a debit succeeds later; webhook lost": partial(
            finish_debit_without_webhook, method="pm_debit_succeeds", status="Paid", moves=[20]
        ),
        "a debit fails later; webhook lost": partial(
            finish_debit_without_webhook, method="pm_debit_fails", status="Cancelled", moves=[]
        ),
        "a declined card succeeds later, and must be refunded": partial(
            succeed_after_decline, has_webhook=True
        ),
        "the same; webhook lost": partial(succeed_after_decline, has_webhook=False),
        'the same; a webhook reports "processing", and the final one is lost': process_after_decline,
        "a refund is reversed; webhooks repeated and out of order": partial(
            reverse_refund, has_webhook=True
        ),
        "a refund is reversed; webhook lost": partial(reverse_refund, has_webhook=False),
        "a charge is reversed; a stalled worker then gets its earlier success": reverse_charge_during_stall,
    }
    assert play_table(shop, scenarios) == RESULTS["Late outcomes and reversals"]


def connect_to_store(shop, server):
    return holdfast.connect_sync(server.url(shop.database.info.dbname))


def lose_charge(shop, server, **variant):
    shop.vary(lease=DEFAULT_LEASE, **variant)
    if shop.variant.design == "Holdfast" and not shop.variant.has_lookup:
        with connect_to_store(shop, server) as hf:  # it refuses since the last scenario's restore
            hf.end_verification(reason="the next scenario begins", operator="test")
    Customer(shop).pay()  # so that the backup has Holdfast's tables, and an earlier payment
    customer = Customer(shop)
    customer.pay(design="never pays")
    with shop.back_up_and_restore(server):
        shop.sweep()
        customer.assert_books(["Paid"], [20])
        shop.let_days_pass()
    assert customer.read_books() == (["Pending"], [20], 0)
    try:
        return judge(customer, "Paid", [20])
    except requests.HTTPError:  # the recheck fails if the store refuses the payment
        with connect_to_store(shop, server) as hf:
            assert any(period.refuses for period in hf.verification_periods())
        assert customer.read_books() == (["Pending"], [20], 0)
        return "charged, pending"


def lose_reversal(shop, server, **variant):
    shop.vary(lease=DEFAULT_LEASE, **variant)
    customer = refund_a_part(shop)
    with shop.back_up_and_restore(server):
        shop.let_days_pass()
        shop.deliver_events()
        customer.assert_books(["Paid"], [20])
    assert customer.read_books() == (["Paid"], [20], 15)
    return judge(customer, "Paid", [20])


def lose_order(shop, server, **variant):
    shop.vary(lease=DEFAULT_LEASE, **variant)
    customer = Customer(shop)
    with shop.back_up_and_restore(server):
        customer.pay()
    shop.request("/recheck/")
    assert customer.read_books() == ([], [20], 0)
    customer.pay()
    return judge(customer, "Paid", [20])


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("heading", "has_second_database"),
    [("A restore of the only database", False), ("A restore that spares the records", True)],
)
def test_each_design_handles_a_restore_as_listed(
    shop, postgres_server, heading, has_second_database
):
    setup = {"server": postgres_server, "has_second_database": has_second_database}
    scenarios = {
        "the charge; the provider has forgotten the key": partial(lose_charge, **setup),
        "the charge; neither keys nor lookup": partial(
            lose_charge, has_keys=False, has_lookup=False, **setup
        ),
        "the reversal of a refund": partial(lose_reversal, **setup),
        "the order; the customer orders again": partial(lose_order, **setup),
    }
    assert play_table(shop, scenarios) == RESULTS[heading]
