"""Checks the table of crashes and timeouts in comparison.py. Each scenario returns its cell."""

from contextlib import contextmanager
from functools import partial

import pytest
import requests

from holdfast_coordinator.local_cluster import find_free_ports
from kit.pgbouncer import PgBouncer
from kit.waiting import WITHIN_SECONDS, block_until

from .comparison import RESULTS, play_table
from .rig import SHORT_LEASE, Customer, open_shop

pytestmark = pytest.mark.release

POOL_SIZE = 4
"""That of the kit's PgBouncer. The shop has one more worker."""
ROW_LOCKS = "state = 'idle in transaction' AND application_name <> 'holdfast'"


def describe(customer):
    match customer.read_books():
        case ["Paid"], [20], 20:
            return "paid"
        case ["Paid"], [20, 20], 20:
            return "charged twice"
        case ["Pending"], [20], 0:
            return "charged, pending"
        case ["Pending"], [], 0:
            return "pending"
        case books:
            return repr(books)


def count_connections(shop, condition):
    ours = "datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
    return shop.select(f"SELECT count(*) FROM pg_stat_activity WHERE {ours} AND {condition}")[0]  # noqa: S608 - constants


def sweep_when_unlocked(shop):
    """Sweep once, after a row lock has ended. Holdfast's call waits for the end of a lease by itself."""
    block_until(lambda: count_connections(shop, ROW_LOCKS) == 0)
    shop.sweep()


@contextmanager
def hold_checkouts(shop):
    customers = [Customer(shop) for _ in range(POOL_SIZE)]
    checkouts = [each.begin_to_pay() for each in customers]
    yield
    for checkout, customer in zip(checkouts, customers, strict=True):
        checkout.finish()
        assert describe(customer) == "paid"


def count_connections_of_slow_checkouts(shop):
    with hold_checkouts(shop):
        block_until(lambda: count_connections(shop, "application_name <> 'holdfast'") == POOL_SIZE)
        count = count_connections(shop, "true")
    return "8 or more" if count >= 8 else str(count)


def browse_during_slow_checkouts(shop, pool):
    shop.vary(database_port=pool.port)
    with hold_checkouts(shop):
        # A short timeout alone would take a busy machine for a full pool.
        is_full = count_connections(shop, ROW_LOCKS) == POOL_SIZE
        try:
            shop.request("/catalogue/", timeout=1 if is_full else WITHIN_SECONDS)
        except requests.Timeout:
            return "hang"
        return "load"


def click_repeatedly_with_faults(shop):
    customer = Customer(shop)
    shop.provider.is_down = True
    list(shop.threads.map(customer.pay, ["pm_card_visa"] * 3))
    shop.provider.is_down = False
    shop.provider.account.faults.append("drop-before")
    assert shop.sweep() == 1
    list(shop.threads.map(lambda _: shop.sweep(), range(3)))
    return describe(customer)


def retry_with_forgotten_key(shop):
    customer = Customer(shop)
    customer.pay_with_fault("drop-after")
    shop.let_days_pass()
    shop.sweep()
    return describe(customer)


def sweep_right_after_kill(shop):
    shop.vary(wait=0)
    customer = Customer(shop)
    customer.pay_and_kill_worker(lease=60)
    sweep_when_unlocked(shop)
    return describe(customer)


def sweep_right_after_stall(shop):
    shop.vary(wait=0)
    customer = Customer(shop)
    with customer.begin_to_pay().stall():
        shop.sweep()
        return describe(customer)


def resume_after_long_stall(shop):
    customer = Customer(shop)
    with customer.begin_to_pay(is_before=True, lease=SHORT_LEASE).stall():
        sweep_when_unlocked(shop)
        assert describe(customer) == "paid"
    return describe(customer)


def delay_request_without_keys(shop):
    shop.vary(has_keys=False)
    customer = Customer(shop)
    with customer.begin_to_pay(is_before=True, lease=SHORT_LEASE).stall():
        sweep_when_unlocked(shop)
    shop.sweep()
    return describe(customer)


def lose_response_without_lookup(shop):
    shop.vary(has_keys=False, has_lookup=False)
    customer = Customer(shop)
    customer.pay_with_fault("drop-after")
    shop.sweep()
    return describe(customer)


def fail_to_book_without_lookup(shop):
    shop.vary(has_keys=False, has_lookup=False)
    customer = Customer(shop)
    with shop.break_books():
        customer.pay()
    shop.sweep()
    return describe(customer)


def pay_without_cluster(shop):
    customer = Customer(shop)
    customer.pay(store=f"http://127.0.0.1:{find_free_ports(1)[0]}")
    return describe(customer)


def test_each_design_behaves_as_listed(postgres_server, tmp_path, request):
    url = postgres_server.new_database()
    request.addfinalizer(lambda: postgres_server.drop_database(url))
    with PgBouncer(postgres_server) as pool, open_shop(tmp_path, url) as shop:
        scenarios = {
            # This comes first, because Holdfast and PgBouncer keep idle connections.
            "database connections of four slow checkouts": count_connections_of_slow_checkouts,
            "other pages during four slow checkouts, with a PgBouncer pool of four": partial(
                browse_during_slow_checkouts, pool=pool
            ),
            "three clicks, an outage, a lost request, then concurrent sweeps": click_repeatedly_with_faults,
            "lost response; retry after the provider has forgotten the key": retry_with_forgotten_key,
            "worker killed after the charge; immediate sweep": sweep_right_after_kill,
            "worker stalled after the charge; immediate sweep": sweep_right_after_stall,
            "worker stalled beyond its lock; its request arrives after the sweep": resume_after_long_stall,
            "the same, at a provider without idempotency keys": delay_request_without_keys,
            "neither keys nor lookup; lost response": lose_response_without_lookup,
            "neither keys nor lookup; `book` fails once": fail_to_book_without_lookup,
            "Holdfast uses a cluster, which is unreachable": pay_without_cluster,
        }
        assert play_table(shop, scenarios) == RESULTS["Crashes and timeouts"]
