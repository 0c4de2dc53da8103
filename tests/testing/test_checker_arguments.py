"""Tests that the checker's search for an idempotency key disturbs no handler, and mistakes no other key for one."""

from __future__ import annotations

import configparser
from collections import UserDict

import pytest

from holdfast import Paid, current_grant
from holdfast.testing import UnsafeHandler, check_handler

pytestmark = pytest.mark.slow


class Provider:
    def __init__(self):
        self.charges = {}

    def charge(self, order, extra, token):
        self.charges.setdefault(token or object(), order)

    def has_charged(self, order):
        return order in self.charges.values()


def check(hf, extra, *, sends_key):
    provider = Provider()
    books = set()

    def find(order):
        return Paid(order) if provider.has_charged(order) else None

    def book(order, outcome):
        if isinstance(outcome, Paid):
            books.add(order)

    @hf.payment("payments/{order}", find=find, book=book, resend_for=3600)
    def collect(order):
        provider.charge(order, extra, current_grant().idempotency_key if sends_key else None)
        return Paid(order)

    check_handler(
        collect,
        lambda handler: handler("o-1"),
        provider=provider,
        reset=lambda: (provider.charges.clear(), books.clear()),
        charges=lambda: list(provider.charges.values()),
        bookings=lambda: list(books),
    )


def test_correct_handler_passes_with_arguments_that_raise_or_load_data_when_read(hf):
    loaded = []

    class Wrapper:
        __slots__ = ()

        def __getattr__(self, name):
            raise KeyError(name)

    class LazyRow:
        __match_args__ = ("customer",)
        customer = property(loaded.append)

    class Catalogue(UserDict):
        def __getitem__(self, number):
            if number > 1000:
                loaded.append(number)

    settings = configparser.ConfigParser()
    settings.read_string("[shop]\nbanner = 10% off\n")
    extra = [settings["shop"], Wrapper(), LazyRow(), Catalogue.fromkeys(range(2000))]
    check(hf, extra, sends_key=True)
    assert loaded == []


def test_bytes_in_a_request_are_not_passed_to_str_which_warns_under_the_option_b(hf):
    converted = []

    class Bytes(bytes):
        def __str__(self):
            converted.append(self)
            return repr(self)

    check(hf, {Bytes(b"signature"): Bytes(b"\xff")}, sends_key=True)
    assert converted == []


def test_handler_that_sends_only_an_api_key_is_told_to_send_the_idempotency_key(hf):
    with pytest.raises(UnsafeHandler, match=r"saw no idempotency key.*Send current_grant"):
        check(hf, {"X-API-Key": "test", "credentials": {"key": "test"}}, sends_key=False)
