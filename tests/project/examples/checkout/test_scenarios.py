"""Tests that the books of examples/oscar agree with the provider's through clicks, kills and faults.

Starting Oscar takes seconds, and each pytest worker would start its own. So one test plays all scenarios on a store.
"""

import asyncio
import os
import re
import signal
from concurrent.futures import as_completed
from uuid import uuid4

import pytest
import requests

from holdfast_coordinator.local_cluster import find_free_ports
from kit.cluster import run_in_background
from kit.waiting import WITHIN_SECONDS, block_until

from .rig import SHORT_LEASE, Clerk, Customer, open_shop, run_python

pytestmark = [pytest.mark.release, pytest.mark.slow]


def submit_the_rendered_forms(shop):
    customer = Customer(shop)
    assert "pm_card_visa" in customer.request("/checkout/payment-details/").text
    preview = customer.request("/checkout/preview/", {"method": "pm_card_visa"}).text
    form = dict(re.findall(r'type="hidden" name="(\w+)" value="([\w.]+)"', preview))
    (page,) = {customer.request("/checkout/preview/", form).headers["Location"] for _ in range(2)}
    assert "We have received your payment" in customer.request(page).text
    customer.assert_books(["Paid"], [20])
    with pytest.raises(requests.HTTPError, match="403"):
        customer.request(f"/refund/{customer.read_order_number()}/")
    with pytest.raises(requests.HTTPError, match="400"):
        customer.request("/webhook/", {"signed": "no"})


def click_three_times(shop):
    customer = Customer(shop)
    assert len(set(shop.threads.map(customer.pay, ["pm_card_visa"] * 3))) == 1
    customer.assert_books(["Paid"], [20])


def kill_workers_after_the_charge(shop):
    retrying, leaving = Customer(shop), Customer(shop)
    leaving.pay_and_kill_worker()
    shop.provider.account.events.clear()
    retrying.pay_and_kill_worker()
    assert "Please do not pay again" in retrying.request(retrying.pay()).text
    shop.deliver_events()
    retrying.assert_books(["Paid"], [20])
    assert leaving.read_books() == (["Pending"], [20], 0)
    shop.sweep_all()
    leaving.assert_books(["Paid"], [20])


def try_a_second_card(shop):
    same, changing, late = (Customer(shop) for _ in range(3))
    assert "try another card" in same.request(same.pay("pm_card_chargeDeclined")).text
    changing.pay("pm_unknown")
    changing.add_ticket()
    late.pay("pm_card_authenticationRequired")
    for customer, euros in ((same, 20), (changing, 40), (late, 20)):
        customer.pay()
        customer.assert_books(["Cancelled", "Paid"], [euros])
    shop.let_days_pass()
    shop.deliver_events()
    shop.sweep_all()
    late.assert_books(["Cancelled", "Paid"], [20, 20, -20])


def reconcile_after_lost_requests_and_outages(shop):
    lost, cancelled, unbooked, no_provider, no_store = (Customer(shop) for _ in range(5))
    assert "Please do not pay again" in lost.request(lost.pay_with_fault("drop-before")).text
    cancelled.pay_with_fault("drop-before")
    Clerk(shop).cancel(cancelled)
    with shop.break_books():
        unbooked.pay()
        assert shop.provider.account.deliver_events()["failed"] == 1
    assert unbooked.read_books() == (["Pending"], [20], 0)
    shop.provider.is_down = True
    no_provider.pay()
    shop.provider.is_down = False
    no_store.pay(store=f"http://127.0.0.1:{find_free_ports(1)[0]}")

    command = "-m holdfast reconcile billing.payments --once --older-than 0"
    run_python(shop.environment, shop.folder, *command.split())
    cancelled.assert_books(["Cancelled"], [])
    for customer in (lost, unbooked):
        customer.assert_books(["Paid"], [20])
    for customer in (no_provider, no_store):  # only the shop has a record of these
        customer.assert_books(["Pending"], [])
    shop.sweep_all()
    for customer in (no_provider, no_store):
        customer.assert_books(["Paid"], [20])


def cancel_orders(shop):
    unsent, paid, unnoticed, delayed = (Customer(shop) for _ in range(4))
    charged = paid, unnoticed, delayed
    unsent.pay_with_fault("drop-before")
    paid.pay()
    unnoticed.pay_with_fault("drop-after")
    checkout = delayed.begin_to_pay(is_before=True, lease=SHORT_LEASE)
    checkout.kill()
    clerk = Clerk(shop)
    for customer in (unsent, *charged):
        clerk.cancel(customer)
    shop.sweep_all()
    delayed.assert_books(["Cancelled"], [])
    checkout.gate.open()
    shop.deliver_events()
    shop.sweep_all()
    unsent.assert_books(["Cancelled"], [])
    for customer in charged:
        customer.assert_books(["Cancelled"], [20, -20])


def refund_concurrently(shop):
    customer, clerk = Customer(shop), Clerk(shop)
    customer.pay()
    ids = sorted([uuid4() for _ in range(4)] * 2)
    assert sum(shop.threads.map(lambda pk: clerk.refund(customer, 6, pk), ids)) == 6
    customer.assert_books(["Paid"], [20, -6, -6, -6])


def learn_outcomes_days_later(shop):
    good, bad, refunded, disputed = (Customer(shop) for _ in range(4))
    good.pay("pm_debit_succeeds")
    bad.pay("pm_debit_fails")
    refunded.pay("pm_card_refundFail")
    disputed.pay("pm_card_createDispute")
    for customer in (refunded, disputed):
        assert Clerk(shop).refund(customer, 5)
    refunded.assert_books(["Paid"], [20, -5])
    assert shop.sweep() == 2
    shop.let_days_pass()
    shop.deliver_events()
    bad.assert_books(["Cancelled"], [])
    for customer in (good, refunded, disputed):
        customer.assert_books(["Paid"], [20])


def submit_in_a_storm(shop, disturb_store):
    """Submit 32 times for 16 customers, with four faults of the provider, and six kills at arbitrary points of a request."""
    customers = [Customer(shop) for _ in range(16)]
    shop.provider.account.faults.extend(["drop-after", "drop-before", "429", "drop-after"])
    clicks = [
        shop.threads.submit(customers[number // 2].pay, tag=f"storm-{number}", lease=SHORT_LEASE)
        for number in range(32)
    ]

    killed = set()

    def kill_busy_worker():
        """Return whether a worker was killed, or all clicks have ended."""
        busy = [number for number, click in enumerate(clicks) if not click.done()]
        for file in (shop.folder / f"storm-{number}.pid" for number in busy):
            if file.exists() and (worker := file.read_text()) and worker not in killed:
                os.kill(int(worker), signal.SIGKILL)
                killed.add(worker)
                return True
        return not busy

    for count, _ in enumerate(as_completed(clicks, 2 * WITHIN_SECONDS)):
        if count in range(1, 24, 4):
            block_until(kill_busy_worker)
        if count == 8:
            disturb_store()
    errors = [each.exception(WITHIN_SECONDS) for each in clicks]
    assert {type(each) for each in errors if each} <= {
        requests.ConnectionError,
        requests.exceptions.ChunkedEncodingError,
    }
    assert any(errors)
    for number, error in enumerate(errors):
        if error:
            customers[number // 2].pay()
    shop.deliver_events()
    shop.sweep_all()
    for customer in customers:
        customer.assert_books(["Paid"], [20])


def play_scenarios(shop, disturb_store):
    submit_the_rendered_forms(shop)
    click_three_times(shop)
    kill_workers_after_the_charge(shop)
    try_a_second_card(shop)
    reconcile_after_lost_requests_and_outages(shop)
    cancel_orders(shop)
    refund_concurrently(shop)
    learn_outcomes_days_later(shop)
    submit_in_a_storm(shop, disturb_store)
    sold = "SELECT sum(quantity) FROM order_line JOIN order_order o ON order_id = o.id WHERE o.status = 'Paid'"
    assert shop.select("SELECT num_allocated FROM partner_stockrecord") == shop.select(sold)


def test_books_agree_with_the_store_in_the_shops_database(postgres_url, tmp_path):
    def cut_connections():
        assert shop.select(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
            "WHERE datname = current_database() AND application_name = 'holdfast'"
        )

    with open_shop(tmp_path, postgres_url) as shop:
        play_scenarios(shop, cut_connections)


def test_books_agree_with_the_store_on_a_cluster(postgres_url, new_cluster, tmp_path):
    def kill_leader():
        status = f"{cluster.url('n1')}/v1/cluster"
        leader = block_until(lambda: requests.get(status, timeout=30).json().get("leader"))
        asyncio.run_coroutine_threadsafe(cluster.kill(leader), loop).result(WITHIN_SECONDS)

    cluster = new_cluster(tmp_path / "cluster")
    with (
        run_in_background(cluster) as loop,
        open_shop(tmp_path, postgres_url, cluster.endpoints) as shop,
    ):
        play_scenarios(shop, kill_leader)
        assert shop.select("SELECT to_regclass('holdfast_records')") == [None]
