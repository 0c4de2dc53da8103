"""Helpers for the tests of stores that lose data: workers that pay at a provider without idempotency keys."""

from __future__ import annotations

import contextlib
import logging
import secrets
import threading
from unittest import mock

import pytest

import holdfast
from holdfast.stores.address import parse_store_address
from holdfast.stores.base import StoreAcquireRequest
from holdfast.stores.pauses import Paused
from holdfast.stores.sql.calls import acquires, session_calls
from holdfast.stores.sql.runner.database import Database
from kit.providers import OnceProvider

OPERATOR = {"operator": "on-call", "reason": "checked"}


class Shop(contextlib.ExitStack):
    """A group of workers that pay at one fake provider, and the highest fencing token that they have seen."""

    def __init__(self, caplog):
        super().__init__()
        self.provider, self.fence, self._caplog = OnceProvider(), 0, caplog
        caplog.set_level(logging.INFO, "holdfast")  # the level of a period that is a precaution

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

    def assert_one_period(self, client, url, cause, *, refuses=None):
        """Assert that one verification period has begun, and that no client restarts it after it is ended.

        `refuses` says whether it refuses a handler without a lookup, as every period does by default that no failover has started.
        """
        refuses = cause != "failover" if refuses is None else refuses
        paid = self.provider.charges.copy()
        self.pay(client, *reversed(paid), "new")
        assert self.provider.charges == [*paid, "new"]
        (period,) = client.verification_periods()
        assert (period.prefix, period.cause, period.refuses) == ("", cause, refuses)
        send_mail = client.once("mails/{order}")(lambda order: "sent")
        if refuses:
            with pytest.raises(holdfast.RecordsLost, match="holdfast verification end"):
                send_mail("in the period")
        else:
            assert send_mail("in the period") == "sent"
        client.end_verification(**OPERATOR)
        assert send_mail("after the period") == "sent"
        assert self.connect(url).verification_periods() == client.verification_periods() == []
        assert self._caplog.text.count("A verification period has started") == 1

    def assert_no_period(self, client):
        paid = self.provider.charges.copy()
        self.pay(client, *paid, new := f"new {len(paid)}")
        assert (client.verification_periods(), self.provider.charges) == ([], [*paid, new])


def lose(shop, url, back_up, harm, *, is_live):
    """Pay before and after `back_up`, call `harm`, and return the same client if `is_live`, or else a new one."""
    client = shop.connect(url)
    shop.pay(client, "first")
    back_up()
    shop.pay(client, "second")
    if not is_live:
        client.close()
    harm()
    return client if is_live else shop.connect(url)


@contextlib.contextmanager
def serialize_transactions():
    """Make every transaction of a SQL store in this process take a mutex, and yield that mutex."""
    mutex, run = threading.Lock(), Database._try_transaction

    def run_alone(*arguments):
        with mutex:
            return run(*arguments)

    with mock.patch.object(Database, "_try_transaction", run_alone):
        yield mutex


def run_suite(url, empty, *, is_live):
    """Run an application's three tests of one order, with `empty` between them. Each must run its handler, which has no lookup.

    Every test has a new client. With `is_live`, it also uses a client that lasts for the whole suite, first or second in turn.
    Its renewals wait while `empty` runs. Otherwise it could create dropped tables before `empty` does, or see only some emptied.
    """
    runs = []

    def send_mail(order):
        runs.append(order)

    with (
        serialize_transactions() as mutex,
        holdfast.connect_sync(url, timeout=30.0, ttl=1.0) as lasting,
    ):
        for number in range(3):
            with holdfast.connect_sync(url, timeout=30.0, ttl=1.0) as own:
                clients = {"own": own, "lasting": lasting} if is_live else {"own": own}
                for name in sorted(clients, reverse=number == 1):
                    clients[name].once("mails/{order}")(send_mail)(name)
                assert sorted(runs) == sorted(clients)
            runs.clear()
            with mutex:
                empty()


def is_paused(url):
    """Try one acquire, and return whether a pause has refused it."""
    name = secrets.token_hex(16)
    request = StoreAcquireRequest(name, 1, (name,), 0, -1, None, None)
    with contextlib.closing(Database(parse_store_address(url))) as database:
        database.transact(session_calls.open_session, name, 3_600_000, None)
        try:
            database.transact(acquires.acquire, request, True)
        except Paused:
            return True
    return False


EITHER_CLIENT = pytest.mark.parametrize("is_live", [True, False], ids=["live", "new"])
