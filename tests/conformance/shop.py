"""Workers that pay at a provider without idempotency keys, for the tests of stores that lose data."""

from __future__ import annotations

import contextlib

import pytest

import holdfast

from .payments import Provider

OPERATOR = {"operator": "on-call", "reason": "checked"}


class Shop(contextlib.ExitStack):
    """Workers that pay at one provider, and the highest fence that they have seen."""

    def __init__(self, caplog):
        super().__init__()
        self.provider, self.fence, self._caplog = Provider(), 0, caplog

    def clear_log(self):
        self._caplog.clear()

    def connect(self, url):
        return self.enter_context(holdfast.connect_sync(url, timeout=30.0, ttl=60.0))

    def pay(self, client, *payments):
        for payment in payments:
            self.provider.handler(client)(payment)
        with client.lock("customer") as grant:
            assert grant.fence > self.fence
            self.fence = grant.fence

    def assert_one_period(self, client, url, cause):
        """Assert that no payment is repeated, and that no client starts the period again once it has been ended."""
        paid = self.provider.charges.copy()
        self.pay(client, *reversed(paid), "new")
        assert self.provider.charges == [*paid, "new"]
        assert [(each.prefix, each.cause) for each in client.verification_periods()] == [
            ("", cause)
        ]
        client.end_verification(**OPERATOR)
        assert self.connect(url).verification_periods() == client.verification_periods() == []
        assert self._caplog.text.count("may have lost records") == 1

    def assert_no_period(self, client):
        self.pay(client, *self.provider.charges, f"new {len(self.provider.charges)}")
        assert (client.verification_periods(), self.provider.searches) == ([], [])


def lose(shop, url, back_up, harm, *, is_live):
    """Pay before and after a backup, do harm, and return the same client or a new one."""
    client = shop.connect(url)
    shop.pay(client, "first")
    back_up()
    shop.pay(client, "second")
    if not is_live:
        client.close()
    harm()
    return client if is_live else shop.connect(url)


EITHER_CLIENT = pytest.mark.parametrize("is_live", [True, False], ids=["live", "new"])
