"""Work of every kind for a store that a test moves, and the check that it has arrived."""

from __future__ import annotations

import contextlib

import holdfast
from holdfast import Declined, Paid, Processing

OPERATOR = ("--operator", "olga")
KINDS = ("paid", "declined", "pending", "timed-out")
ODD_NAMES = ("pâyé \U0001f4b6", "Zebra", "paid/1", "paid 1")
"""Orders that a collation other than that of code points would sort differently."""


class Shop:
    """A provider without idempotency keys, and a handler that only its record keeps from running again."""

    def __init__(self, orders):
        self.orders, self.calls = orders, []

    def define(self, hf):
        @hf.once("mails/{order}", keep=True)
        def send(order: str) -> str:
            self.calls.append(("mail", order))
            if order == "timed-out":
                raise TimeoutError
            return f"sent {order}"

        @hf.payment(
            "payments/{order}", find=self.find, book=lambda order, outcome: None, resend_for=0
        )
        def collect(order: str) -> holdfast.Outcome:
            self.calls.append(("charge", order))
            if order == "timed-out":
                raise TimeoutError
            if order == "pending":
                return Processing()
            return Declined("no funds") if order == "declined" else Paid("ch_1")

        return send, collect

    def find(self, order):
        if ("charge", order) not in self.calls:
            return None
        return Processing() if order == "pending" else holdfast.UNKNOWN

    def deliver_all(self, hf):
        for handler in self.define(hf):
            for order in self.orders:
                with contextlib.suppress(TimeoutError, holdfast.Pending, holdfast.InDoubt):
                    handler(order)


def fill(hf, orders=KINDS + ODD_NAMES):
    """Leave records of every kind in the store, and return their shop and the highest fence."""
    shop = Shop(orders)
    shop.deliver_all(hf)
    with hf.lock("renewed") as grant:
        grant.complete("first", retain=3600)
    reopening = {"reason": "r", "operator": "o", "new_idempotency_key": True}
    assert hf.resolve("renewed", token=hf.read_lock("renewed").closed.token, **reopening)
    with hf.lock("plain") as grant:
        return shop, grant.fence


def list_states(hf):
    closed = {each.key: (each.by, each.result, each.recorded) for each in hf.all_closures()}
    return closed, hf.read_lock("renewed").generation


def check_arrival(old, new, shop, fence):
    assert list_states(new) == list_states(old), (list_states(new), list_states(old))
    states = {state for state, _, _ in list_states(new)[0].values()}
    assert states == {"done", "declined", "pending", "in_doubt"}, states
    calls = list(shop.calls)
    shop.deliver_all(new)
    assert shop.calls == calls, shop.calls[len(calls) :]
    with new.lock("plain") as grant:
        assert grant.fence > fence


def grants(hf):
    try:
        with hf.lock("probe"):
            return True
    except holdfast.Sealed:
        return False
