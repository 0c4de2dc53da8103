"""Tests that every call refuses a key that is too long, is not valid Unicode, or has an object's address, and says so briefly."""

import unicodedata
import weakref
from decimal import Decimal
from uuid import uuid4

import click
import pytest

import holdfast
from holdfast.cli.arguments import DurationType, SecondsRange, TimestampType
from holdfast.contrib.mutex import Mutex
from holdfast.locks.keys.key_templates import KeyTemplates, canonical_key_text

ACCENTS = "a" + "\u0315" * 25_000 + "\u0300" * 25_000
SURROGATE = "name\udce9"


class Order:
    def ship(self):
        pass


@pytest.fixture(params=["memory://{name}", "sqlite:///{folder}/locks.db"], ids=["memory", "sqlite"])
def address(request, tmp_path):
    return request.param.format(name=uuid4().hex, folder=tmp_path)


@pytest.mark.parametrize(
    ("key", "told"),
    [(ACCENTS, "longer than 512 bytes"), (SURROGATE, r"lone surrogate \(U\+DCE9\)")],
    ids=["accents", "surrogate"],
)
def test_every_call_refuses_the_key_without_normalizing_it(address, key, told, monkeypatch):
    operator = {"reason": "r", "operator": "o"}
    with holdfast.connect_sync(address) as hf:
        monkeypatch.setattr(unicodedata, "is_normalized", lambda *_: pytest.fail("normalized"))
        for call in (
            lambda: hf.acquire_lock(key),
            lambda: hf.lock(["first", key]).acquire(),
            lambda: hf.election(key).campaign().__enter__(),
            lambda: Mutex(hf, key).acquire(),
            lambda: hf.locked("orders/{order}")(lambda order: None)(key),
            lambda: hf.is_locked(key),
            lambda: hf.list_locks(key),
            lambda: hf.list_locks(after=key),
            lambda: hf.closures(key),
            lambda: hf.force_release(key, **operator),
            lambda: hf.resolve(key, token=1, **operator),
        ):
            with pytest.raises((holdfast.BadRequest, ValueError), match=told) as refused:
                call()
            assert len(str(refused.value).encode()) < 400


def test_other_texts_with_a_lone_surrogate_are_refused_alike(address):
    with (
        holdfast.connect_sync(address) as hf,
        holdfast.connect_sync(address, owner=SURROGATE) as misnamed,
        hf.lock("k") as grant,
    ):
        for call in (
            lambda: misnamed.acquire_lock("other"),
            lambda: hf.lock("other", context=SURROGATE).acquire(),
            lambda: grant.checkpoint(SURROGATE),
            lambda: grant.complete(SURROGATE, retain=60),
            lambda: hf.force_release("k", reason=SURROGATE, operator="o"),
        ):
            with pytest.raises(holdfast.BadRequest, match="lone surrogate"):
                call()


def test_limit_counts_bytes_and_the_number_of_keys_is_checked_before_the_keys():
    with holdfast.connect_sync(f"memory://{uuid4().hex}") as hf:
        assert hf.acquire_lock("\u00eb" * 256)
        with pytest.raises(holdfast.BadRequest, match="longer than 512 bytes"):
            hf.acquire_lock("\u00eb" * 256 + "a")
        with pytest.raises(holdfast.BadRequest, match="has 300 keys"):
            hf.lock([f"{number}{ACCENTS[:250]}" for number in range(300)]).acquire()


@pytest.mark.parametrize("value", ["x" * 513, (ACCENTS,), Decimal("1E+999999999")], ids=type)
def test_long_value_of_a_template_is_both_an_unfit_value_and_a_bad_request(value):
    templates = KeyTemplates(lambda order: None, "{order}", canonical_key_text)
    with pytest.raises(ValueError, match="order is longer than 512 bytes") as refused:
        templates((value,), {})
    assert isinstance(refused.value, holdfast.BadRequest)


def test_zero_with_a_huge_exponent_keeps_its_key():
    assert canonical_key_text(Decimal("0E-999999999")) == "0"


def test_key_with_the_address_of_an_object_can_be_read_but_not_acquired():
    order = Order()
    with holdfast.connect_sync(f"memory://{uuid4().hex}") as hf:
        for value in (order, [order], order.ship, lambda: None, weakref.ref(order), iter(())):
            with pytest.raises(holdfast.BadRequest, match=r"address of an object.*order\.id"):
                hf.acquire_lock(f"orders/{value}")
            assert not hf.is_locked(f"orders/{value}")
        for key in ("wallets/0x7f3a5c2d9e10", "sector at 0x08004000", "<a> at 0x08004000 <b>"):
            assert hf.acquire_lock(key)


@pytest.mark.parametrize("kind", [SecondsRange(0), DurationType(1, 60), TimestampType()], ids=type)
def test_command_refuses_a_long_time_by_its_length(kind):
    assert kind.convert("30" if kind.name == "seconds" else "30s", None, None)
    with pytest.raises(click.BadParameter, match=r"^it has 50,001 characters"):
        kind.convert(ACCENTS, None, None)
