"""Tests that arguments stored with `keep` are read back with the same value, digest and keys, or are refused up front."""

from __future__ import annotations

import enum
import json
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING, Any, TypedDict, Unpack
from uuid import UUID

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from holdfast.locks.keys.key_templates import ConvertedArgument, KeyTemplates, canonical_key_text
from holdfast.once.serialization.arguments import ArgumentKeeper
from holdfast.once.serialization.digest import ArgumentHasher

if TYPE_CHECKING:
    from sqlite3 import Connection

PRIVATE = "4242-private"


class Currency(enum.StrEnum):
    EUR = "eur"


class Scheme(str, enum.Enum):  # noqa: UP042 - its str() differs from its value
    SEPA = "sepa"


@dataclass
class Order:
    id: str
    amount: Decimal


@dataclass
class Noted:
    note: str = field(default="", compare=False, metadata={"exclude": True})


class Card(pydantic.BaseModel):
    id: str
    number: pydantic.SecretStr | None = None
    holder: str = pydantic.Field(default="", exclude=True)
    _session: str = ""


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class Extras(TypedDict):
    fee: Decimal


def taking(annotation):
    def function(value): ...

    function.__annotations__ = {} if annotation is None else {"value": annotation}
    return function


def bind(function, *args, **kwargs):
    return KeyTemplates(function, "key").bind_arguments(args, kwargs)


def keep(function, *args, **kwargs):
    return ArgumentKeeper(function, True, {}).encode(bind(function, *args, **kwargs))


def call(function, text, supplied=None, **options):
    args, kwargs = ArgumentKeeper(function, True, {}, **options).build_call(text, supplied or {})
    return function(*args, **kwargs)


def card_with_session():
    card = Card(id="c")
    card._session = PRIVATE
    return card


def test_annotated_arguments_are_stored_as_plain_json():
    def collect(self, payment: UUID, order: Order, *fees: int, at: datetime, **tags: str): ...

    at = datetime(2026, 1, 2, tzinfo=UTC)
    text = keep(collect, object(), UUID(int=1), Order("é", Decimal("1.50")), 3, at=at, shop="a")
    assert text == (
        '{"payment":"00000000-0000-0000-0000-000000000001","order":{"id":"é","amount":"1.50"},'
        '"fees":[3],"at":"2026-01-02T00:00:00Z","tags":{"shop":"a"}}'
    )


def test_every_kind_of_parameter_is_restored():
    def collect(a, /, b, *rest: Decimal, c, **extra: Unpack[Extras]):
        return a, b, rest, c, extra

    args, kwargs = (1, (2,), Decimal(3)), {"c": b"4", "fee": Decimal(5), "a": 6}
    assert call(collect, keep(collect, *args, **kwargs)) == collect(*args, **kwargs)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (str, 5),
        (str, None),
        (str, "\ud800"),
        (int, "5"),
        (int, True),
        (float, 5),
        (Decimal, "1.50"),
        (UUID, str(UUID(int=1))),
        (Currency, "eur"),
        (Order, {"id": "a", "amount": "1"}),
        (Card, {"id": "a"}),
        (Card, Card(id="a")),
        (pydantic.SecretStr, None),
        (list[int], (1, 2)),
        (None, {"$holdfast": 5}),
        (None, {1: Decimal("1.0")}),
        (None, 10**30),
        ("Connection", {"id": 1}),
        ("Connection | None", None),
        ("not an annotation", 1),
        (partial, "text"),
    ],
    ids=ascii,
)
def test_value_comes_back_as_it_was_whatever_its_annotation(annotation, value):
    function = taking(annotation)
    copy = ArgumentKeeper(function, True, {}).decode(keep(function, value))["value"]
    assert (type(copy), repr(copy)) == (type(value), repr(value))


def test_subclass_with_the_same_text_comes_back_as_its_base():
    assert keep(taking(str), Currency.EUR) == '{"value":"eur"}'


@pytest.mark.parametrize(
    ("annotation", "value", "reason"),
    [
        (None, pydantic.SecretStr(PRIVATE), "secret"),
        (dict, {"deep": [pydantic.SecretStr(PRIVATE)]}, "secret"),
        (pydantic.SecretStr, PRIVATE, "secret"),
        (pydantic.SecretStr | None, PRIVATE, "secret"),
        (pydantic.SecretStr | None, pydantic.SecretStr(PRIVATE), "secret"),
        (Card, Card(id="c", number=PRIVATE), "secret"),
        (Card, Card(id="c", holder=PRIVATE), "excluded"),
        (Card, {"id": "c", "number": PRIVATE}, "secret"),
        (
            Card,
            ConvertedArgument({"id": "c", "number": PRIVATE}, Card(id="c", number=PRIVATE)),
            "secret",
        ),
        (Login, {"password": PRIVATE}, "secret"),
        (Noted, Noted(PRIVATE), "excluded"),
        (Card, card_with_session(), "private field"),
        (str, Scheme.SEPA, "Scheme would not come back equal; name its class"),
        (None, Order(PRIVATE, Decimal(1)), "Order is neither plain data"),
        ("Connection", Order(PRIVATE, Decimal(1)), "import the names .* 'Connection'"),
    ],
    ids=lambda each: type(each).__name__,
)
def test_argument_that_would_change_is_refused_without_its_value(annotation, value, reason):
    with pytest.raises(TypeError, match=f"argument 'value' .*{reason}.*keep=") as refusal:
        keep(taking(annotation), value)
    assert PRIVATE not in str(refusal.value)


@pytest.mark.parametrize(
    ("annotation", "template", "value"),
    [
        (tuple, "{value}", (datetime(2026, 1, 2, fold=1, tzinfo=UTC),)),
        (list[str], "{value}", [Currency.EUR]),
        (str, "{value.name}", Currency.EUR),
    ],
)
def test_equal_argument_is_refused_only_if_it_would_give_another_key(annotation, template, value):
    function = taking(annotation)
    unaffected = ArgumentKeeper(function, True, {}, templates=[KeyTemplates(function, "key")])
    assert unaffected.decode(unaffected.encode({"value": value})) == {"value": value}
    keeper = ArgumentKeeper(function, True, {}, templates=[KeyTemplates(function, template)])
    with pytest.raises(TypeError, match="another key"):
        keeper.encode({"value": value})


def test_converted_argument_is_kept_as_it_was_sent():
    keeper = ArgumentKeeper(taking(Card), True, {})
    text = keeper.encode({"value": ConvertedArgument({"id": "c"}, Card(id="c"))})
    assert keeper.decode(text) == {"value": {"id": "c"}}


def test_unstorable_default_is_left_out_and_keeps_its_position():
    default = object()

    def collect(database: Connection = default, *rest):
        return database, rest

    text = keep(collect, default, 1)
    assert text == '{"rest":[1]}'
    assert call(collect, text) == (default, (1,))
    with pytest.raises(TypeError, match="'database'"):
        keep(collect, object())


def test_size_limit_counts_bytes_and_names_the_largest_argument():
    def collect(a: str, note: str): ...

    assert len(keep(collect, "", "é" * 2039).encode()) == 4096
    with pytest.raises(ValueError, match=r"4097 bytes.*'note'"):
        keep(collect, "x", "é" * 2039)
    with pytest.raises(ValueError, match="'note'"):
        keep(collect, "x", "é" * 5000)


def test_unknown_names_are_refused_at_once():
    with pytest.raises(ValueError, match="keep names 'other'"):
        ArgumentKeeper(taking(str), "other", {})
    with pytest.raises(TypeError, match="True or names"):
        ArgumentKeeper(taking(str), 1, {})
    with pytest.raises(ValueError, match="'new', which is not an argument"):
        ArgumentKeeper(taking(str), True, {}, renamed={"old": "new"})
    with pytest.raises(ValueError, match="'a' is still an argument"):
        ArgumentHasher(lambda a, b: None, None, {"a": "b", "b": "a"})


def test_supplied_values_fill_only_what_was_not_kept():
    def collect(self, payment: str):
        return self, payment

    assert call(collect, '{"payment":"p"}', {"self": 1, "payment": "other"}) == (1, "p")
    with pytest.raises(ValueError, match="no argument 'slef'"):
        call(collect, '{"payment":"p"}', {"slef": 1})


def test_call_survives_added_renamed_and_reordered_parameters():
    def collect(cents: int, currency: str = "eur", payment: str = "", fee: int = 0, **extra):
        return cents, currency, payment, fee, extra

    text = '{"payment": "p", "amount": { "$holdfast": 5}, "extra": {"fee": 2, "x": 3}}'
    assert call(collect, text, renamed={"amount": "cents"}) == (5, "eur", "p", 2, {"x": 3})


def test_stored_value_wins_over_the_keyword_of_a_partial():
    def collect(payment: str, currency: str):
        return payment, currency

    text = keep(partial(collect, currency="eur"), "p")
    assert call(partial(collect, currency="usd"), text) == ("p", "eur")


@pytest.mark.parametrize(
    ("annotation", "text", "message"),
    [
        (str, "{}", "requires the argument 'value'.*default"),
        (str, '{"value":"a","old":1}', "no longer has the kept argument 'old'.*renamed="),
        (str, '{"value":5}', "'value' no longer fits"),
        (int, f'{{"value":"{PRIVATE}"}}', "'value' no longer fits"),
        (Order, '{"value":{"id":"a"}}', "'value' no longer fits"),
        (Any, '{"value":{"$holdfast":["Gone",{}]}}', "'value' no longer fits"),
        (str, "[1]", "not a JSON object"),
        (str, "", "not a JSON object"),
    ],
)
def test_stored_call_that_no_longer_fits_names_the_remedy(annotation, text, message):
    with pytest.raises(ValueError, match=f"{message}.*holdfast resolve") as refusal:
        call(taking(annotation), text)
    assert PRIVATE not in str(refusal.value)


SCALARS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(),
    st.text(max_size=8),
    st.binary(max_size=4),
    st.decimals(allow_nan=False, places=2, min_value=-999, max_value=999),
    st.uuids(),
    st.dates(),
    st.datetimes(timezones=st.sampled_from([None, UTC])).map(lambda it: it.replace(fold=0)),
)
VALUES = st.one_of(
    SCALARS,
    st.lists(SCALARS, max_size=2),
    st.tuples(SCALARS, SCALARS),
    st.dictionaries(st.text(max_size=3) | st.integers(), SCALARS, max_size=2),
)


def rendered(templates, arguments):
    try:
        return templates.render_keys(arguments)
    except ValueError as refusal:
        return str(refusal)


@settings(derandomize=True, max_examples=80)
@given(
    annotation=st.sampled_from(
        [None, str, int, float, Decimal, UUID, datetime, bytes, dict, list[str], Order, int | str]
    ),
    value=VALUES,
)
def test_restored_argument_has_the_same_digest_and_keys(annotation, value):
    function = taking(annotation)
    text = keep(function, value)
    assert json.loads(text).keys() == {"value"}
    args, kwargs = ArgumentKeeper(function, True, {}).build_call(text)
    original, restored = bind(function, value), bind(function, *args, **kwargs)
    hasher = ArgumentHasher(function, None)
    assert hasher(restored) == hasher(original)
    for to_text in (str, canonical_key_text):
        templates = KeyTemplates(function, "payments/{value}", to_text)
        assert rendered(templates, restored) == rendered(templates, original)


def test_legacy_digests_cover_renames_from_separate_deploys():
    order = Order("o", Decimal(1))
    first = ArgumentHasher(lambda amount, order: None, ("amount", "order.id"))
    second = ArgumentHasher(lambda total, order: None, ("total", "order.id"))
    third = ArgumentHasher(
        lambda total, cart: None, ("total", "cart.id"), {"amount": "total", "order": "cart"}
    )
    legacy = third.legacy_digests({"total": 5, "cart": order})
    assert first({"amount": 5, "order": order}) in legacy
    assert second({"total": 5, "order": order}) in legacy
    assert first({"amount": 6, "order": order}) not in legacy
    assert third({"total": 5, "cart": order}) not in legacy


def test_legacy_digests_are_empty_without_a_compared_rename():
    assert ArgumentHasher(taking(int), None).legacy_digests({"value": 1}) == ()
    assert ArgumentHasher(taking(int), (), {"old": "value"}).legacy_digests({"value": 1}) == ()


def test_too_many_earlier_names_are_refused():
    with pytest.raises(ValueError, match="64 earlier combinations"):
        ArgumentHasher(taking(int), None, {f"old{at}": "value" for at in range(64)})


def test_only_an_empty_payload_compares_nothing():
    assert ArgumentHasher(taking(int), ()).compares_nothing
    assert not ArgumentHasher(taking(int), None).compares_nothing
