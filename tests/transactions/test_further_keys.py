"""Tests of the keys in a call's `lock=` while a transaction keeps them: beside plain locks, and after their loss."""

from __future__ import annotations

import pytest

import holdfast
from holdfast.testing import Cluster
from kit.waiting import block_until

from .test_transactions import KEY, DjangoDatabase, Shop, both, describe_state, shop

__all__ = ["shop"]

naming = pytest.mark.parametrize("is_named", [False, True], ids=["unnamed", "named"])


def define(shop, call, *, is_named, work=None, **options):
    """Return a handler that books its order, and commits nothing."""
    work = work or shop.book
    options = (
        {"lock": "customer", "wait": 0} | options | (shop.database.options if is_named else {})
    )
    if call == "once":
        return shop.hf.once(KEY, **options)(lambda order: bool(work(order)))
    declare = shop.hf.payment(KEY, find=None, book=lambda *_: None, resend_for=0, **options)
    return declare(lambda order: work(order) and holdfast.Paid(order))


def write_under_lock(shop, row, **options):
    with shop.hf.lock("customer", **options):
        return shop.book(row)


def read_customer(shop):
    return describe_state(shop.hf.read_lock("customer"))


@both
@naming
@pytest.mark.parametrize("call", ["once", "payment"])
@pytest.mark.parametrize("is_lock_first", [False, True])
def test_plain_lock_and_call_share_a_key_in_one_transaction(shop, call, is_named, is_lock_first):
    handler = define(shop, call, is_named=is_named)
    with shop.database.begin():
        if is_lock_first:
            write_under_lock(shop, "before")
        handler("o")
        write_under_lock(shop, "between")
        handler("p")
        write_under_lock(shop, "after")
        assert (read_customer(shop), shop.state()) == ("held", "held")
    block_until(lambda: read_customer(shop) is None and "held" not in map(shop.state, "op"))
    assert (shop.state(), shop.state("p")) == ("done", "done")


@both
@naming
@pytest.mark.parametrize("has_key", [False, True], ids=["other key", "key of the call"])
def test_plain_lock_inside_a_handler_ends_with_the_result(shop, is_named, has_key, caplog):
    handler = define(
        shop,
        "once",
        is_named=is_named,
        work=lambda order: write_under_lock(shop, order, reentrant=True),
        lock="customer" if has_key else None,
    )
    with shop.database.begin():
        handler("o")
        assert (read_customer(shop), shop.state()) == ("held", "held")
    assert (read_customer(shop), shop.state(), caplog.messages) == (None, "done", [])


@pytest.fixture
def clocked(kind, shop_url):
    """Return a shop whose lock store has a virtual clock, and that store."""
    database = kind(shop_url)
    with Cluster() as cluster, cluster.connect_sync() as hf:
        yield Shop(hf, database), cluster
    database.close()


@both
@naming
def test_transaction_does_not_commit_after_a_further_key_is_lost(clocked, is_named):
    shop, cluster = clocked
    handler = define(shop, "once", is_named=is_named, max_hold=5)

    def request():
        with shop.database.begin():
            handler("o")
            cluster.advance_sync(6)
            shop.book("later")

    with pytest.raises(holdfast.LockLost, match="before its transaction committed"):
        request()
    cluster.advance_sync(60)
    assert shop.totals() == (0, 0, "in_doubt")


@pytest.mark.parametrize("kind", [DjangoDatabase])
def test_commit_of_django_after_the_loss_stores_the_result_and_says_so(clocked):
    shop, cluster = clocked
    handler = define(shop, "once", is_named=False, max_hold=5)

    def request():
        with shop.database.begin():
            handler("o")
            cluster.advance_sync(6)

    with pytest.raises(holdfast.LockLost) as raised:
        request()
    assert (raised.value.is_committed, shop.totals()) == (True, (0, 1, "done"))


@both
@naming
def test_call_without_further_keys_stores_its_result_after_a_loss(clocked, is_named):
    shop, cluster = clocked
    with shop.database.begin():
        define(shop, "once", is_named=is_named, max_hold=5, lock=None)("o")
        cluster.advance_sync(6)
        shop.book("later")
    assert shop.totals() == (0, 2, "done")
